"""The store's chunks, entries, eviction, garbage collection and recovery."""

from __future__ import annotations

import shutil
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest
from support.storage.stores import noise, store_raw, write_tree

from frogzmq.errors import ConfigError, IntegrityError, StoreFull
from frogzmq.fabric.store.disk import MissingChunks, Store, match_prefix
from frogzmq.fabric.store.importing import add_path, add_scan
from frogzmq.fabric.store.listing import FileEntry
from frogzmq.fabric.store.scanning import Scope, scan
from frogzmq.fabric.wire.content import ChunkRef, build_manifest

SIZE = 100_000


def put(store, *seeds):
    """Store one chunk of ``SIZE`` bytes for each seed, as one file, and return its digest."""
    data = [noise(SIZE, seed) for seed in seeds]
    return store_raw(store, [FileEntry("", SIZE * len(data))], data, "file").digest


def planned(*seeds):
    return build_manifest("file", [], [ChunkRef.of(noise(SIZE, seed)) for seed in seeds])[0]


def digests(store):
    return {entry.digest for entry in store.entries()}


@pytest.fixture
def small(tmp_path):
    """A store with space for three chunks."""
    with Store(tmp_path / "small", max_bytes=int(3.5 * SIZE)) as opened:
        yield opened


def test_an_unused_store_creates_nothing(store):
    assert (store.entries(), store.version(), store.used_bytes()) == ([], 0, 0)
    assert store.read_chunk("a" * 64) is store.manifest("a" * 64) is None
    assert store.gc() == ([], 0)
    assert not store.directory.exists()


@pytest.mark.skipif(sys.platform == "win32", reason="uses permission bits")
def test_all_files_are_private(store):
    with store.hold(put(store, 1)):
        assert not [
            path for path in (store.directory, *store.directory.rglob("*")) if path.stat().st_mode & 0o77
        ]


def test_bad_arguments(store):
    put(store, 1)
    assert store.read_chunk("../index.sqlite") is None
    with pytest.raises(IntegrityError):
        store.write_chunk("a" * 64, b"something else")
    with pytest.raises(MissingChunks):
        store.commit(planned(2))
    with pytest.raises(ConfigError, match="not in this machine's store"):
        store.pin("a" * 64)
    with pytest.raises(ConfigError, match="200 printable"):
        store.commit(planned(1), label="x" * 201)


def test_digest_prefixes():
    known = ["abcd" + "0" * 60, "abcd" + "1" * 60]
    assert match_prefix(" ABCD1\n", known) == known[1]
    assert match_prefix("ffff", known) is None
    assert match_prefix("f" * 64, known) == "f" * 64
    with pytest.raises(ConfigError, match="2 digests start with abcd"):
        match_prefix("abcd", known)
    with pytest.raises(ConfigError, match="is not a digest"):
        match_prefix("data/", known)


def test_the_version_follows_changes_by_other_users_of_the_store(store):
    digest = put(store, 1)
    versions = [store.version()]
    with Store(store.directory) as second:
        with second.hold(digest):
            assert store.version() == versions[0]
        for change in (second.pin, second.unpin, second.remove):
            change(digest)
            versions.append(store.version())
    assert len(set(versions)) == 4


def test_references_fall_back_to_another_file(tmp_path, store):
    ref = ChunkRef.of(b"chunk")
    root = write_tree(tmp_path / "files", {"a": b"..chunk..", "b": b"chunk"})
    store.add_references([(ref, root / "a", 2), (ref, root / "b", 0), (ref, root / "absent", 0)])
    (root / "b").write_bytes(b"wrong")
    assert store.read_chunk(ref.digest) == b"chunk"
    (root / "a").unlink()
    assert store.read_chunk(ref.digest) is None
    assert store.missing([ref]) == [ref]


def test_the_least_recently_used_content_is_evicted(tmp_path, small):
    in_place = add_path(small, write_tree(tmp_path / "data", {"a": noise(SIZE)})).digest
    first, _, third = put(small, 1), put(small, 2), put(small, 3)
    with small.hold(first):
        pass
    fourth = put(small, 4)
    assert digests(small) == {in_place, first, third, fourth}
    on_disk = sum(path.stat().st_size for path in (small.directory / "chunks").glob("*/*"))
    assert small.used_bytes() == on_disk <= small.max_bytes


def test_shared_chunks_survive_the_removal_of_one_entry(store):
    first, second = put(store, 1, 2), put(store, 2, 3)
    assert store.remove(first)
    assert store.check(second, read=True)
    assert store.used_bytes() < 2.1 * SIZE


def test_pinned_and_held_content_stays_and_a_refusal_evicts_nothing(small):
    pinned, held, plain = put(small, 1), put(small, 2), put(small, 3)
    small.pin(pinned)
    with small.hold(held):
        with pytest.raises(StoreFull, match=r"is pinned or in use.*`store_bytes`"):
            small.begin(planned(4, 5))
        assert digests(small) == {pinned, held, plain}
        assert small.check(plain, read=True)
        assert not small.remove(held)
    new = put(small, 4, 5)
    assert digests(small) == {pinned, new}


def test_transfers_in_progress_reserve_their_space(small):
    small.begin(planned(1, 2))
    with pytest.raises(StoreFull):
        small.begin(planned(3, 4))
    assert small.gc().removed == []
    small.abandon(planned(1, 2).digest)
    small.begin(planned(3, 4))


@pytest.mark.integration
def test_a_killed_transfer_reserves_nothing(small):
    code = (
        "import os, sys; from frogzmq.fabric.store.disk import Store; "
        "from frogzmq.fabric.wire.content import *; "
        "Store(sys.argv[1]).begin(build_manifest('file', [], [ChunkRef('a' * 64, 300_000)])[0]); os._exit(0)"
    )
    subprocess.run([sys.executable, "-c", code, str(small.directory)], check=True, timeout=60)
    small.begin(planned(1, 2))
    assert len(small.gc().removed) == 1


def test_gc_removes_leftovers_only(store):
    kept, pinned = put(store, 1), put(store, 2)
    store.pin(pinned)
    used = store.used_bytes()
    store.begin(planned(3, 4))
    for data in (noise(SIZE, 3), b"orphan"):
        store.write_chunk(ChunkRef.of(data).digest, data)
    store.abandon(planned(3, 4).digest)
    write_tree(store.directory, {"tmp/killed.chunk": b"x", f"chunks/aa/{'a' * 64}": b"not indexed"})
    assert store.gc(grace_s=0).removed == [planned(3, 4).digest]
    assert digests(store) == {kept, pinned}
    assert sum(path.stat().st_size for path in (store.directory / "chunks").glob("*/*")) == used
    assert not list((store.directory / "tmp").iterdir())
    assert store.gc(everything=True).removed == [kept]


def test_gc_enforces_a_lowered_limit(store):
    _, newer = put(store, 1), put(store, 2)
    store.max_bytes = int(1.5 * SIZE)
    store.gc()
    assert digests(store) == {newer}


@pytest.mark.parametrize("start", [0, 4096])
def test_a_damaged_index_is_rebuilt(store, caplog, start):
    digest = put(store, 1, 2)
    store.close()
    path = store.directory / "index.sqlite"
    data = path.read_bytes()
    path.write_bytes(data[:start] + noise(len(data) - start))
    assert [(entry.digest, entry.complete) for entry in store.entries()] == [(digest, True)]
    assert "was damaged" in caplog.text
    assert store.check(digest, read=True)


@pytest.mark.skipif(sys.platform == "win32", reason="an open database cannot be deleted")
def test_the_directory_can_be_deleted_while_the_store_is_open(store):
    put(store, 1)
    shutil.rmtree(store.directory)
    assert store.entries() == []
    with Store(store.directory) as second:
        digest = put(second, 2)
        assert digests(store) == {digest}
        assert {digest, put(store, 3)} == digests(second)


def test_a_newer_format_is_left_alone(store):
    put(store, 1)
    store.close()
    with closing(sqlite3.connect(store.directory / "index.sqlite")) as db:
        db.execute("PRAGMA user_version = 3")
    with pytest.raises(ConfigError, match=r"format 3.*Upgrade"):
        store.entries()


def test_an_unusable_directory_names_the_setting(tmp_path):
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(ConfigError, match="`store_dir`"):
        put(Store(tmp_path / "file" / "store"), 1)


def test_concurrent_writers_stay_within_the_limit(tmp_path):
    def work(worker):
        with Store(tmp_path / "shared", max_bytes=20 * SIZE) as store:
            for number in range(15):
                put(store, (worker, number), "common")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    with Store(tmp_path / "shared") as store:
        assert 10 * SIZE < store.used_bytes() <= 20 * SIZE
        assert all(store.check(digest, read=True) for digest in digests(store))


def test_content_stays_announced_once_it_has_been(store, tmp_path):
    (tmp_path / "file").write_text("data")
    found = scan(Scope(str(tmp_path / "file")), (), print)
    states = []
    for announce in (False, True, False):
        digest = add_scan(store, found, partial(store.commit, announce=announce))[0].digest
        states.append(store.entry(digest).announced)
    assert states == [False, True, True]
