"""A store whose user has a disk quota, which the free space of the disk does not show."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
from support.storage.quota import Quota
from support.storage.stores import noise, store_raw, write_tree

from frogzmq.errors import StoreFull
from frogzmq.fabric.config import PeerConfig
from frogzmq.fabric.store import space
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import add_path
from frogzmq.fabric.store.listing import FileEntry
from frogzmq.fabric.store.settings import StoreSettings

MIB = 1 << 20


def put(store, name, mebibytes=5):
    data = [noise(MIB, (name, part)) for part in range(mebibytes)]
    manifest = store_raw(store, [FileEntry("", MIB * mebibytes)], data, "file")
    store.commit(manifest, name=name)
    return manifest.digest


def names(store):
    return {entry.name for entry in store.entries() if store.check(entry.digest, read=True)}


@pytest.mark.parametrize("free_bytes", [MIB, 0, -MIB], ids=["at a chunk", "full", "at the index"])
def test_the_least_recently_used_content_is_evicted(store, free_bytes):
    for name in ("pinned", "old", "recent"):
        digest = put(store, name, 6)
        if name == "pinned":
            store.pin(digest)
    with Quota(store.directory, free_bytes):
        put(store, "new", 3)
    assert names(store) == {"pinned", "recent", "new"}
    assert (store.directory / space.RESERVE_NAME).exists()


@pytest.mark.parametrize("free_bytes", [MIB, -MIB], ids=["at a chunk", "at the index"])
def test_the_error_names_the_quota_if_nothing_can_be_evicted(store, tmp_path, free_bytes):
    add_path(store, write_tree(tmp_path / "data", {"a": b"1"}), name="in place")
    with (
        store.hold(put(store, "held", 2)),
        Quota(store.directory, free_bytes),
        pytest.raises(StoreFull, match=r"disk quota exceeded\)\. Free up space, or set"),
    ):
        put(store, "new")
    assert names(store) == {"in place", "held"}
    assert not [*store.directory.glob(".space-test*"), *store.directory.glob("tmp/*")]


def test_the_size_limit_is_not_taken_for_a_quota(store):
    put(store, "old", 1)
    store.max_bytes = 2 * MIB
    with pytest.raises(StoreFull, match="`store_bytes`"):
        put(store, "new", 3)
    assert names(store) == {"old"}


def test_the_reserve_lets_content_be_unpinned_and_removed(store):
    digest = put(store, "pinned", 1)
    store.pin(digest)
    store.close()
    with Quota(store.directory, 0):
        store.unpin(digest)
        assert store.gc(everything=True).removed == [digest]


def test_an_existing_store_is_claimed_with_a_full_quota(store, tmp_path, monkeypatch):
    put(store, "old", 1)
    touch = Path.touch

    def touch_if_released(path):
        if (store.directory / space.RESERVE_NAME).exists():
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        touch(path)

    monkeypatch.setattr(Path, "touch", touch_if_released)
    with Store.of_settings(StoreSettings.of(tmp_path, PeerConfig(store_dir=str(store.directory)))) as claimed:
        assert names(claimed) == {"old"}
