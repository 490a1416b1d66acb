"""Writing stored content to a destination, with crashes, full disks and existing files."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
import unicodedata
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.storage.stores import noise, read_tree, store_raw, transfer, write_tree

from frogzmq.base.platform import files
from frogzmq.errors import ConfigError, StoreFull, WireError
from frogzmq.fabric.store.checkout import checkout, is_intact
from frogzmq.fabric.store.disk import MissingChunks, Store
from frogzmq.fabric.store.importing import add_bytes, add_path
from frogzmq.fabric.store.listing import FileEntry

posix_only = pytest.mark.skipif(sys.platform == "win32", reason="needs links or permission bits")
FILES = {
    "a/small": b"small",
    "a/twin": noise(600_000),
    "big": noise(1_300_000),
    "z": noise(600_000),
    "0": b"",
}

PAUSED_CHECKOUT = """
import sys
import unicodedata
from frogzmq.fabric.store.checkout import checkout
from frogzmq.fabric.store.disk import Store

def pause(done, total):
    if done > total // 2:
        print("halfway", flush=True)
        sys.stdin.read()

checkout(Store(sys.argv[1]), sys.argv[2], sys.argv[3], merge=True, progress=pause)
"""


@pytest.fixture
def manifest(tmp_path, store, other):
    """``FILES``, fetched into ``store`` from ``other``."""
    added = add_path(other, write_tree(tmp_path / "src", FILES))
    transfer(other, store, added)
    return added


@pytest.fixture
def dest(tmp_path):
    (tmp_path / "parent").mkdir()
    return tmp_path / "parent" / "dest"


@pytest.fixture
def small_disk(tmp_path):
    path = tmp_path / "disk"
    path.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", path]
    if sys.platform != "linux" or subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("needs permission to mount a tmpfs")
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


def fill(directory):
    with pytest.raises(OSError, match="No space"), (directory / "filler").open("ab", buffering=0) as file:  # noqa: PT012
        while True:
            file.write(bytes(1 << 16))


def test_a_checkout_replaces_the_stored_copy_and_still_serves(store, manifest, dest):
    checkout(store, manifest.digest, dest)
    assert read_tree(dest) == FILES
    assert os.listdir(dest.parent) == ["dest"]
    assert store.used_bytes() < 1000
    assert sum(path.stat().st_size for path in (store.directory / "chunks").glob("*/*")) < 1000
    assert store.check(manifest.digest, read=True)


@pytest.mark.parametrize("reason", ["pinned", "keep_chunks"])
def test_the_stored_copy_can_be_kept(store, manifest, dest, reason):
    if reason == "pinned":
        store.pin(manifest.digest)
    checkout(store, manifest.digest, dest, keep_chunks=reason == "keep_chunks")
    shutil.rmtree(dest)
    assert store.check(manifest.digest, read=True)


@posix_only
@pytest.mark.parametrize("data", [b"", b"#!/bin/sh\n"])
def test_a_single_file_keeps_its_executable_bit(tmp_path, store, dest, data):
    path = write_tree(tmp_path / "src", {"run": data}) / "run"
    path.chmod(0o755)
    digest = add_path(store, path).digest
    checkout(store, digest, dest)
    assert dest.read_bytes() == data
    assert dest.stat().st_mode & 0o100
    with pytest.raises(ConfigError, match="Give a file name"):
        checkout(store, digest, dest.parent, merge=True)


def test_an_empty_directory(tmp_path, store, dest):
    checkout(store, add_path(store, write_tree(tmp_path / "src", {})).digest, dest)
    assert os.listdir(dest) == []


def test_a_second_checkout_does_nothing_until_a_file_changes(store, manifest, dest):
    assert not is_intact(store, manifest.digest, dest)
    checkout(store, manifest.digest, dest, keep_chunks=True)
    inode = (dest / "big").stat().st_ino
    (dest / "extra").write_bytes(b"mine")
    checkout(store, manifest.digest, dest)
    assert (dest / "big").stat().st_ino == inode
    (dest / "a/small").write_bytes(b"SMALL")
    assert not is_intact(store, manifest.digest, dest)
    with pytest.raises(ConfigError, match=r"already exists.*--force"):
        checkout(store, manifest.digest, dest)
    assert (dest / "a/small").read_bytes() == b"SMALL"
    checkout(store, manifest.digest, dest, merge=True)
    assert read_tree(dest) == FILES | {"extra": b"mine"}
    assert is_intact(store, manifest.digest, dest)


def test_an_existing_empty_directory_is_filled(store, manifest, dest):
    dest.mkdir()
    checkout(store, manifest.digest, dest)
    assert read_tree(dest) == FILES


def test_an_update_in_place_reuses_the_files_that_it_replaces(tmp_path, store, other, manifest, dest):
    checkout(store, manifest.digest, dest)
    updated = add_path(other, write_tree(tmp_path / "src", {"a/small": b"new"}))
    assert transfer(other, store, updated) < 1000
    checkout(store, updated.digest, dest, merge=True)
    assert read_tree(dest) == FILES | {"a/small": b"new"}
    assert store.check(updated.digest, read=True)


def test_concurrent_checkouts_to_one_destination(store, manifest, dest):
    def run(_):
        with Store(store.directory) as own:
            checkout(own, manifest.digest, dest)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(run, range(4)))
    assert read_tree(dest) == FILES
    assert os.listdir(dest.parent) == ["dest"]


def test_a_directory_is_intact_as_soon_as_it_appears(store, manifest, dest, monkeypatch):
    seen = []

    def sync_directory(path):
        if dest.exists():
            seen.append(is_intact(store, manifest.digest, dest))

    monkeypatch.setattr(files, "sync_directory", sync_directory)
    checkout(store, manifest.digest, dest)
    assert seen == [True]


def test_a_file_that_is_edited_during_a_merge_is_not_trusted(store, manifest, dest, monkeypatch):
    def replace(source, target):
        os.replace(source, target)
        if target.name == "z":
            (dest / "a/small").write_bytes(b"SMALL")

    dest.mkdir()
    monkeypatch.setattr(files, "replace", replace)
    checkout(store, manifest.digest, dest)
    assert not is_intact(store, manifest.digest, dest)
    assert store.check(manifest.digest, read=True)


def test_a_destination_that_appears_meanwhile_is_not_replaced(tmp_path, store, dest):
    digest = add_path(store, write_tree(tmp_path / "src", FILES) / "big").digest
    with pytest.raises(ConfigError, match="already exists"):
        checkout(store, digest, dest, progress=lambda *_: dest.write_bytes(b"mine"))
    assert dest.read_bytes() == b"mine"


@posix_only
def test_merging_never_writes_through_a_link_that_leaves_the_destination(tmp_path, store, manifest, dest):
    outside = write_tree(tmp_path / "outside", {"small": b"mine"})
    dest.mkdir()
    (dest / "a").symlink_to("hop")
    (dest / "hop").symlink_to(outside)
    (dest / "big").symlink_to(outside / "small")
    with pytest.raises(ConfigError, match="Refusing to write through"):
        checkout(store, manifest.digest, dest, merge=True)
    assert sorted(os.listdir(dest)) == ["a", "big", "hop"]
    (dest / "hop").unlink()
    (dest / "hop").mkdir()
    checkout(store, manifest.digest, dest, merge=True)
    assert (dest / "hop/small").read_bytes() == b"small"
    assert not (dest / "big").is_symlink()
    assert read_tree(outside) == {"small": b"mine"}


@pytest.mark.parametrize("existing", [{"a": b"file"}, {"z/inner": b"in a directory"}])
def test_a_conflict_of_types_changes_nothing(store, manifest, dest, existing):
    write_tree(dest, existing)
    with pytest.raises(ConfigError, match="Move it away"):
        checkout(store, manifest.digest, dest, merge=True)
    assert read_tree(dest) == existing


def test_an_unsafe_listing_writes_nothing(store, dest):
    digest = store_raw(store, [FileEntry("../escaped", 1)], [b"x"]).digest
    with pytest.raises(WireError, match="escaped"):
        checkout(store, digest, dest)
    assert os.listdir(dest.parent) == []


@pytest.mark.parametrize("names", [("README", "readme"), ("e\u0301", "\u00e9")])
def test_names_that_the_file_system_cannot_tell_apart(store, dest, monkeypatch, names):
    def open_folded(path, flags, **options):
        if path.parent.name == "content":
            path = path.with_name(unicodedata.normalize("NFC", path.name).lower())
        return open_file(path, flags, **options)

    open_file = files.open_file
    digest = store_raw(store, [FileEntry(name, 1) for name in names], [b"12"]).digest
    monkeypatch.setattr(files, "open_file", open_folded)
    with pytest.raises(ConfigError, match="only in case or Unicode normalization"):
        checkout(store, digest, dest)
    assert os.listdir(dest.parent) == []


@pytest.mark.parametrize("name", ["NUL", "com1.txt", "ab:stream", "dot.", ".. ", "what?"])
def test_names_that_windows_reserves(store, dest, monkeypatch, name):
    monkeypatch.setattr(files, "_HAS_RESERVED_NAMES", True)
    assert not any(map(files.is_reserved_name, ["null.txt", "console", ".env", "a b"]))
    with pytest.raises(ConfigError, match="does not allow that name"):
        checkout(store, store_raw(store, [FileEntry(name)], []).digest, dest)


def test_all_corrupt_chunks_are_found_by_one_attempt(store, other, manifest, dest):
    damaged = [manifest.data[0], manifest.data[4]]
    for ref in damaged:
        (store.directory / "chunks" / ref.digest[:2] / ref.digest).write_bytes(bytes(ref.size))
    with pytest.raises(MissingChunks):
        checkout(store, manifest.digest, dest)
    assert os.listdir(dest.parent) == []
    assert transfer(other, store, manifest) == sum(ref.size for ref in damaged)
    checkout(store, manifest.digest, dest)
    assert read_tree(dest) == FILES


@pytest.mark.integration
@pytest.mark.parametrize("cleanup", ["rerun", "gc"])
def test_a_killed_checkout_leaves_no_partial_file(store, manifest, dest, cleanup):
    existing = {"big": b"old"} if cleanup == "gc" else {}
    if existing:
        write_tree(dest, existing)
    command = [sys.executable, "-c", PAUSED_CHECKOUT, store.directory, manifest.digest, dest]
    with subprocess.Popen(list(map(str, command)), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline().strip() == b"halfway"
        assert store.gc(everything=True, grace_s=0) == ([], 0)  # it is held, and its staging is locked
        process.kill()
    if cleanup == "gc":
        report = store.gc(everything=True)
        assert report.removed == [manifest.digest]
        assert report.freed_bytes > manifest.size
        assert read_tree(dest) == existing
    else:
        assert not dest.exists()
        checkout(store, manifest.digest, dest)
        assert read_tree(dest) == FILES
    assert os.listdir(dest.parent) == ["dest"]


def test_files_are_flushed_before_they_get_their_names(store, manifest, dest, monkeypatch):
    flushed = set()

    def sync_file(path):
        assert not dest.exists()
        flushed.add(path.name)

    monkeypatch.setattr(files, "sync_file", sync_file)
    checkout(store, manifest.digest, dest)
    assert flushed == {name.rpartition("/")[2] for name in FILES}


def test_a_write_error_leaves_nothing(store, manifest, dest, monkeypatch):
    def write_at(fd, data, offset):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(files, "write_at", write_at)
    with pytest.raises(StoreFull, match="quota"):
        checkout(store, manifest.digest, dest)
    assert os.listdir(dest.parent) == []


@pytest.mark.integration
def test_a_destination_disk_that_fills_up(store, manifest, small_disk):
    with pytest.raises(StoreFull, match="Cannot write to"):
        checkout(
            store, manifest.digest, small_disk / "dest", progress=lambda done, _: done and fill(small_disk)
        )
    assert os.listdir(small_disk) == ["filler"]
    with pytest.raises(StoreFull, match=r"needs 2\.4 MiB, but the disk .* has only"):
        checkout(store, manifest.digest, small_disk / "dest")
    (small_disk / "filler").unlink()
    checkout(store, manifest.digest, small_disk / "dest")
    assert read_tree(small_disk / "dest") == FILES


@pytest.mark.integration
def test_a_store_on_a_disk_that_fills_up(tmp_path, other, manifest, small_disk):
    with Store(small_disk / "store") as store:
        huge = add_path(other, write_tree(tmp_path / "huge", {"a": noise(9 << 20)}))
        with pytest.raises(StoreFull, match=r"has only .* free.*`store_dir`"):
            store.begin(huge)
        store.begin(manifest)
        first, second = manifest.data[1:3]
        store.write_chunk(first.digest, other.read_chunk(first.digest))
        fill(small_disk)
        with pytest.raises(StoreFull, match="is full"):
            store.write_chunk(second.digest, other.read_chunk(second.digest))
        assert store.missing([first, second]) == [second]
        assert os.listdir(small_disk / "store/tmp") == []
    fill(small_disk)
    with Store(small_disk / "store") as store:
        assert store.gc(grace_s=0).freed_bytes > first.size
        (small_disk / "filler").unlink()
        transfer(other, store, manifest)
        assert store.check(manifest.digest, read=True)


@pytest.mark.parametrize("owner", ["nobody", "alice"])
def test_staging_directory_must_have_the_same_owner_as_new_files(tmp_path, store, monkeypatch, owner):
    """NFS with squashed users reports that this user's files belong to ``nobody``."""

    def access_of(target, real=files.access_of, **options):
        access = real(target, **options)
        return access._replace(is_own=False, owner=owner if access.is_directory else "nobody")

    manifest = add_bytes(store, b"weights", store.commit)
    monkeypatch.setattr(files, "access_of", access_of)
    if owner == "nobody":
        checkout(store, manifest.digest, tmp_path / "copy")
        assert (tmp_path / "copy").read_bytes() == b"weights"
    else:
        with pytest.raises(ConfigError, match="is a link or belongs to another user"):
            checkout(store, manifest.digest, tmp_path / "copy")
