"""Adding files and directories to the store."""

from __future__ import annotations

import os
import sys

import pytest
from support.storage.stores import noise, read_tree, transfer, write_tree

from frogzmq.errors import ConfigError, StoreFull
from frogzmq.fabric.store import importing, listing, spans
from frogzmq.fabric.store.checkout import checkout, list_files
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import add_path, add_scan
from frogzmq.fabric.store.scanning import Scope, scan

posix_only = pytest.mark.skipif(sys.platform == "win32", reason="needs links, pipes or permission bits")
FILES = {"big": noise(1_300_000), "empty": b"", "a/one": b"1", "a/b/é": noise(5000), "a.txt": b"text"}


def add_only(store, root, files):
    found = scan(Scope(os.path.realpath(root), files), store.private_dirs, print)
    return add_scan(store, found, store.commit)[0]


@pytest.fixture
def reads(monkeypatch):
    """The names of the files that ``add_path`` reads."""
    names = set()

    def read_spans(wanted):
        names.update(os.path.basename(span.path) for span in wanted)
        return spans.read_spans(wanted)

    monkeypatch.setattr(importing, "read_spans", read_spans)
    return names


def test_the_digest_is_stable(tmp_path, store):
    """It must be equal on all machines and in all releases."""
    root = write_tree(tmp_path / "src", FILES)
    assert add_path(store, root).digest == "470735626a7a9cd7c14865b8630739e364404925d35b05c6594b7ac30d5f43b2"


@posix_only
def test_the_digest_depends_only_on_content_names_and_the_executable_bit(tmp_path, store):
    digest = add_path(store, write_tree(tmp_path / "first", FILES)).digest
    root = write_tree(tmp_path / "second", dict(reversed(FILES.items())))
    os.utime(root / "big", (1, 1))
    (root / "big").chmod(0o600)
    assert add_path(store, root, copy=True).digest == digest
    (root / "big").chmod(0o700)
    executable = add_path(store, root).digest
    (root / "empty").rename(root / "renamed")
    assert len({digest, executable, add_path(store, root).digest}) == 3


def test_files_are_not_copied_and_only_changed_ones_are_read_again(tmp_path, store, reads):
    root = write_tree(tmp_path / "src", FILES)
    first = add_path(store, root)
    assert store.used_bytes() < 1000
    reads.clear()
    assert add_path(store, root) == first
    assert not reads
    before = (root / "big").stat()
    (root / "big").write_bytes(noise(1_300_000, "other"))
    os.utime(root / "big", ns=(before.st_atime_ns, before.st_mtime_ns + (sys.platform == "win32") * 10**6))
    second = add_path(store, root)
    assert reads == {"big"}
    assert {entry.digest: entry.complete for entry in store.entries()} == {
        first.digest: False,
        second.digest: True,
    }


def test_a_file_is_read_again_if_its_timestamp_was_too_recent_to_trust(tmp_path, store, reads, monkeypatch):
    monkeypatch.setattr(spans, "FINE_TICK_NS", 3600 * 10**9)
    root = write_tree(tmp_path / "src", {"a": b"1"})
    add_path(store, root)
    reads.clear()
    add_path(store, root)
    assert reads == {"a"}


def test_a_file_that_changes_while_it_is_read(tmp_path, store):
    root = write_tree(tmp_path / "src", {"big": noise(1_300_000)})
    versions = [noise(1_300_001)]

    def change_once(done, total):
        if versions:
            (root / "big").write_bytes(versions.pop())

    checkout(store, add_path(store, root, progress=change_once).digest, tmp_path / "out")
    assert read_tree(tmp_path / "out") == {"big": noise(1_300_001)}

    def append(done, total):
        with (root / "big").open("ab") as file:
            file.write(b"x")

    append(0, 0)
    with pytest.raises(ConfigError, match="big keeps changing"):
        add_path(store, root, progress=append)


@pytest.mark.integration
def test_small_edits_of_many_small_files_transfer_little(tmp_path, store, other):
    files = {f"{number % 20}/{number}.txt": noise(1500, number) for number in range(3000)}
    root = write_tree(tmp_path / "src", files)
    manifest = add_path(store, root)
    assert len(manifest.chunks) < 100
    assert transfer(store, other, manifest) > 4_500_000
    for edit in (
        lambda: (root / "0/0.txt").write_bytes(b"edited"),
        lambda: (root / "0/00.txt").write_bytes(b"added"),
        (root / "7/7.txt").unlink,
    ):
        edit()
        assert 0 < transfer(store, other, add_path(store, root)) < 700_000


@pytest.mark.parametrize("damage", ["edit", "truncate", "delete"])
def test_a_changed_source_is_never_served(tmp_path, store, damage):
    root = write_tree(tmp_path / "src", {"a": b"original"})
    manifest = add_path(store, root)
    version = store.version()
    (root / "a").unlink()
    if damage != "delete":
        (root / "a").write_bytes(b"modified" if damage == "edit" else b"ori")
    assert store.read_chunk(manifest.data[0].digest) is None
    assert store.missing(manifest.chunks) == list(manifest.data)
    assert not store.entries()[0].complete
    assert store.version() != version


def test_check_tells_a_touched_file_from_an_edited_one(tmp_path, store):
    root = write_tree(tmp_path / "src", {"a": b"original"})
    digest = add_path(store, root).digest
    os.utime(root / "a", (5, 5))
    assert store.check(digest)
    (root / "a").write_bytes(b"modified")
    assert not store.check(digest)
    (root / "a").write_bytes(b"original")
    assert add_path(store, root).digest == digest
    assert store.check(digest)


def test_a_copy_survives_changes_to_the_source_and_to_a_checkout(tmp_path, store):
    root = write_tree(tmp_path / "src", FILES)
    add_path(store, root)
    digest = add_path(store, root, copy=True).digest
    checkout(store, digest, tmp_path / "first")
    for directory in (root, tmp_path / "first"):
        (directory / "big").unlink()
    checkout(store, digest, tmp_path / "second")
    assert read_tree(tmp_path / "second") == FILES


def test_a_copy_that_does_not_fit_leaves_nothing(tmp_path):
    root = write_tree(tmp_path / "src", FILES)
    with Store(tmp_path / "small", max_bytes=1 << 20) as small:
        with pytest.raises(StoreFull, match=r"1\.2 MiB, but its limit is 1\.0 MiB.*`store_bytes`"):
            add_path(small, root, copy=True)
        assert (small.entries(), small.used_bytes()) == ([], 0)
        assert small.check(add_path(small, root).digest)  # references do not count


@posix_only
def test_links_arrive_as_content_and_unusable_files_are_reported(tmp_path, store):
    root = write_tree(tmp_path / "src", {"sub/a": b"a"})
    write_tree(tmp_path / "blobs", {"blob": b"weights"})
    (root / "model").symlink_to("../blobs/blob")
    (root / "data").symlink_to(tmp_path / "blobs")
    (root / "nothing").mkdir()
    for name, target in {"broken": "gone", "self": "self", "sub/up": "..", "parent": ".."}.items():
        (root / name).symlink_to(target)
    os.mkfifo(root / "pipe")
    warnings = []
    checkout(store, add_path(store, root, warn=warnings.append).digest, tmp_path / "out")
    assert read_tree(tmp_path / "out") == {"sub/a": b"a", "model": b"weights", "data/blob": b"weights"}
    assert (tmp_path / "out/nothing").is_dir()
    assert not any(path.is_symlink() for path in (tmp_path / "out").rglob("*"))
    skipped = {os.path.basename(text.partition(": ")[0]) for text in warnings}
    assert skipped == {"broken", "self", "up", "parent", "pipe"}


@posix_only
def test_a_named_link_exposes_only_named_files(tmp_path, store):
    root = write_tree(tmp_path / "src", {"lib/deep/a.py": b"a", "lib/.env": b"secret", "other": b"x"})
    (root / "alias").symlink_to("lib")
    digest = add_only(store, root, ["alias", "lib/deep/a.py"]).digest
    assert [entry.path for entry in list_files(store, digest)] == ["lib/deep/a.py"]


def test_the_store_and_the_key_are_never_added(tmp_path):
    home = write_tree(tmp_path / "home", {"state/keys/secret": b"key", "notes": b"n"})
    with Store(home / "state/store", private_dirs=[home / "state/keys"]) as store:
        add_path(store, home / "notes")
        assert [entry.path for entry in list_files(store, add_path(store, home).digest)] == ["notes"]
        with pytest.raises(ConfigError, match="the peer's key"):
            add_path(store, home / "state/keys/secret")
        (home / "link").symlink_to(home / "state")
        named = add_only(store, home, ["notes", "state/keys/secret", "link/keys/secret"])
        assert [entry.path for entry in list_files(store, named.digest)] == ["notes"]


def test_bad_paths_are_refused(tmp_path, store, monkeypatch):
    root = write_tree(tmp_path / "src", FILES)
    with pytest.raises(ConfigError, match=r"Cannot read .*typo"):
        add_path(store, tmp_path / "typo")
    with pytest.raises(ConfigError, match=r"Cannot read .*typo"):
        add_only(store, root, ["typo"])
    with pytest.raises(ConfigError, match=r"'\.\.' part"):
        add_only(store, root, ["../src/big"])
    with pytest.raises(ConfigError, match="is empty"):
        add_path(store, "")
    monkeypatch.setattr(listing, "MAX_ENTRIES", 3)
    with pytest.raises(ConfigError, match="limit of 3 files"):
        add_path(store, root)
    assert store.entries() == []


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not allow these names")
@pytest.mark.parametrize(("name", "message"), [("caf\udce9", "not valid UTF-8"), ("a\\b", "backslash")])
def test_unportable_names_are_refused(tmp_path, store, name, message):
    with pytest.raises(ConfigError, match=f"{message}.* Rename"):
        add_path(store, write_tree(tmp_path / "src", {name: b"x"}))


def test_an_unreadable_file_is_an_error(tmp_path, store, monkeypatch):
    def deny(wanted):
        raise PermissionError(13, "Permission denied", wanted[0].path)

    monkeypatch.setattr(importing, "read_spans", deny)
    with pytest.raises(ConfigError, match=r"Cannot read .*private: Permission denied"):
        add_path(store, write_tree(tmp_path / "src", {"private": b"x"}))
