"""The times, modes and links that accompany a job's files in the store."""

import json
import os
import stat
import struct
from pathlib import Path

import pytest
from support.storage.stores import read_tree, write_tree

from frogzmq.errors import WireError
from frogzmq.fabric.store.checkout import checkout
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import add_bytes, add_path
from frogzmq.fabric.store.scanning import Scope, scan
from frogzmq.fleet.remote.snapshots import Snapshot, Tree, add_snapshot

ATTRIBUTES = {"": (1, 0o755), "run": (2, 0o700), "run/model": (258, 0o600)}
RECORDS = bytes.fromhex("00ca9a3b00000000 ed01  0094357700000000 c001  0094ff113c000000 8001")
HEADER = b"FZQA\x01\x03\x00\x00\x00"


@pytest.fixture
def store(tmp_path):
    with Store(tmp_path / "store", 1 << 30) as store:
        yield store


@pytest.fixture
def source(tmp_path):
    root = write_tree(tmp_path.resolve() / "source", {"run/model": b"weights"})
    set_attributes(root)
    return root


def set_attributes(root):
    for path, (mtime, mode) in ATTRIBUTES.items():
        (root / path).chmod(mode)
        os.utime(root / path, (mtime, mtime))


def add(store, path, **options):
    found = scan(Scope(os.fspath(path), keeps_links=True), (), print)
    return add_snapshot(store, found, "test", copy=True, **options)


def read_forged(store, source, data):
    return Tree.read(store, Snapshot(add(store, source).content, add_bytes(store, data, store.commit).digest))


def check_out(store, snapshot, target, **options):
    checkout(store, snapshot.content, target, keep_chunks=True)
    return Tree.read(store, snapshot).apply(target, **options)


@pytest.mark.parametrize("path", ["", "run/model"])
def test_the_content_digest_is_the_stores_and_ignores_times_and_modes(store, source, path):
    before = add(store, source / path)
    (source / "run/model").chmod(0o644)
    os.utime(source / "run/model", (9, 9))
    after = add(store, source / path)
    assert before.content == after.content == add_path(store, source / path).digest
    assert before.attributes != after.attributes


def test_the_format_is_pinned(store, source, tmp_path):
    (source / "latest").symlink_to("run")
    set_attributes(source)
    checkout(store, add(store, source).attributes, tmp_path / "attributes")
    assert (tmp_path / "attributes").read_bytes() == HEADER + RECORDS + b'{"latest": "run"}'


@pytest.mark.parametrize("allowed", [0o777, 0o700])
def test_a_checkout_gets_the_times_modes_and_links(store, source, tmp_path, allowed):
    links, target = {"latest": "run", "run/best": "../latest/model", "dangling": "gone"}, tmp_path / "target"
    assert check_out(store, add(store, source, links=links), target, allowed=allowed) == []
    assert {path: os.readlink(target / path) for path in links} == links
    for path, (mtime, mode) in ATTRIBUTES.items():
        info = (target / path).stat()
        assert (info.st_mtime, stat.S_IMODE(info.st_mode)) == (mtime, mode & allowed)


def test_special_mode_bits_are_not_applied_and_the_owner_keeps_access(store, source):
    read_forged(store, source, HEADER + struct.pack("<qH", 0, 0o7000) * 3 + b"{}").apply(source)
    assert [stat.S_IMODE((source / path).stat().st_mode) for path in ATTRIBUTES] == [0o700, 0o700, 0o400]


def test_content_without_attributes_is_accepted(store, source, tmp_path):
    assert check_out(store, Snapshot(add_path(store, source).digest), tmp_path / "target") == []
    assert read_tree(tmp_path / "target") == {"run/model": b"weights"}


MALFORMED = {
    "empty": b"",
    "magic": b"X" + HEADER[1:] + RECORDS + b"{}",
    "format": b"FZQA\x02\x03\x00\x00\x00" + RECORDS + b"{}",
    "count": b"FZQA\x01\x02\x00\x00\x00" + RECORDS[:20] + b"{}",
    "half a record": HEADER + RECORDS[:25],
    "missing record": HEADER + RECORDS[:20],
    "no links": HEADER + RECORDS,
    "a list": HEADER + RECORDS + b"[]",
    "not text": HEADER + RECORDS + b'{"\xff": "run"}',
    "nested": HEADER + RECORDS + b"[" * 100_000,
}


@pytest.mark.parametrize("case", MALFORMED)
def test_malformed_attributes_are_refused(store, source, case):
    with pytest.raises(WireError, match="are refused"):
        read_forged(store, source, MALFORMED[case])


@pytest.mark.parametrize(
    "links",
    [
        *({"a": target} for target in ("..", "/absolute", "run/../..", "..\\x", ".. ", "", "a\0", 1)),
        *({path: "run"} for path in ("", "..", "../a", "/a", "run", "run/model/a", "absent/a")),
        {"run/a": "../.."},
        {"a": ".", "b": "a/.."},
        {"a": ".", "a/b": ".."},
        {"run/a": "..", "run/b": "a/../x"},
    ],
    ids=ascii,
)
def test_links_that_could_lead_outside_are_refused(store, source, links):
    with pytest.raises(WireError, match="could lead outside"):
        read_forged(store, source, HEADER + RECORDS + json.dumps(links).encode())


def test_targets_are_copied_where_links_cannot_be_created(store, source, tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(Path, "symlink_to", refuse)
    links = {"best": "latest/model", "latest": "run", "last": "run/model", "dangling": "gone", "run/up": ".."}
    assert check_out(store, add(store, source, links=links), tmp_path / "target") == ["dangling", "run/up"]
    copies = ["run/model", "latest/model", "last", "best"]
    assert read_tree(tmp_path / "target") == dict.fromkeys(copies, b"weights")
