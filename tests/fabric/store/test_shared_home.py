"""Machines that share a home directory and a settings file."""

from __future__ import annotations

import errno
import json
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.storage.faulty_disk import FaultyDisk, crashes
from support.storage.hosts import on_host
from support.storage.stores import write_tree

from frogzmq.errors import ConfigError, StoreFull
from frogzmq.fabric.config import PeerConfig
from frogzmq.fabric.daemon.build import _build_arena
from frogzmq.fabric.runtime.directories import default_state_dirs
from frogzmq.fabric.store.checkout import list_files
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import add_path
from frogzmq.fabric.store.settings import StoreSettings


@pytest.fixture
def store_dir(tmp_path):
    """The store of release a890056."""
    copy = shutil.copytree(Path(__file__).parents[2] / "stored/a890056/store", tmp_path / "home/store")
    for path in (copy, *copy.rglob("*")):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return copy


def open_on(host, store_dir, machine_id=None, state=None):
    with on_host(host, machine_id):
        state = state or default_state_dirs({"XDG_STATE_HOME": str(store_dir.parent)})[0]
        return Store.of_settings(StoreSettings.of(state, PeerConfig(store_dir=str(store_dir))))


def contents(store):
    with store:
        return {entry.name: entry.pinned for entry in store.entries() if store.check(entry.digest, read=True)}


RELEASED = {"data": True, "state": False}


def test_each_machine_has_its_own_index(tmp_path):
    store_dir = tmp_path / "store"
    for host in "abc":
        with open_on(host, store_dir) as store:
            add_path(store, write_tree(tmp_path / host, {host: b"1"}), name=host, copy=True)
            store.gc(grace_s=0)
    assert [list(contents(open_on(host, store_dir))) for host in "abc"] == [["a"], ["b"], ["c"]]
    assert len(list(store_dir.rglob("index.sqlite"))) == 3


@pytest.mark.parametrize("moment", range(3))
def test_one_of_two_racing_machines_gets_the_existing_store(store_dir, moment):
    """Machine b starts before one of the changes that a makes."""
    disk, stores = FaultyDisk(), {}

    def start_b(kind, path):
        if disk.changes == moment:
            disk.before_change = lambda *_: None
            stores["b"] = open_on("b", store_dir)

    disk.before_change = start_b
    with disk.active():
        stores["a"] = open_on("a", store_dir)
    assert (contents(stores["a"]), contents(stores["b"])) == ({}, RELEASED)
    assert all(open_on(host, store_dir).directory == store.directory for host, store in stores.items())
    assert not list(store_dir.glob(".owner*"))


@pytest.mark.parametrize("after", range(4))
def test_a_crash_during_the_claim_loses_nothing(store_dir, after):
    crashes(lambda: open_on("a", store_dir), after)
    assert contents(open_on("a", store_dir)) == RELEASED


@pytest.mark.parametrize(
    "ids",
    [("1", "1", "2"), ("old", "new", "other"), ("local",) * 3],
    ids=["machine ID", "host name", "macOS and Windows"],
)
def test_a_machine_keeps_its_store_if_it_is_renamed_or_loses_its_state(store_dir, tmp_path, ids):
    old, new, other = ids
    assert contents(open_on("old", store_dir, old, tmp_path / "state")) == RELEASED
    assert contents(open_on("other", store_dir, other, tmp_path / "other")) == {}
    assert contents(open_on("new", store_dir, new, tmp_path / "state")) == RELEASED
    assert contents(open_on("old", store_dir, old, tmp_path / "empty")) == RELEASED


def test_an_unusable_directory_is_reported_when_the_store_is_used(tmp_path):
    (tmp_path / "store").touch()
    with open_on("a", tmp_path / "store") as store, pytest.raises(ConfigError, match="`store_dir`"):
        add_path(store, write_tree(tmp_path / "data", {"a": b"1"}))


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have local state directories")
@pytest.mark.parametrize("host", "ab")
def test_the_keys_and_stores_of_other_machines_are_never_shared(store_dir, host):
    home = write_tree(store_dir.parent, {"train.py": b"pass"})
    for each in "ab":
        with on_host(each):
            write_tree(default_state_dirs({"XDG_STATE_HOME": str(home)})[0], {"keys/peer.key": b"secret"})
        with open_on(each, store_dir) as store:
            add_path(store, home / "train.py", copy=True)
    with open_on(host, store_dir) as store:
        digest = add_path(store, home, warn=lambda text: None).digest
        assert [entry.path for entry in list_files(store, digest)] == ["train.py"]


def test_each_machine_has_its_own_arena(tmp_path):
    with ExitStack() as stack:
        for host in "ab":
            with on_host(host):
                arena = _build_arena(PeerConfig(arena_dir=str(tmp_path / "shared")), tmp_path / host)
            stack.callback(arena.close)
        assert len(list(tmp_path.glob("shared/*/frogzmq-*"))) == 2


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have local state directories")
def test_the_machine_whose_peer_has_used_the_store_keeps_it(store_dir):
    with on_host("a"):
        state = default_state_dirs({"XDG_STATE_HOME": str(store_dir.parent)})[0]
    record = {"format": 1, "directory": str(store_dir), "max_bytes": 1 << 30}
    write_tree(state, {"store.json": json.dumps(record).encode()})
    assert contents(open_on("b", store_dir)) == {}
    assert contents(open_on("a", store_dir)) == RELEASED


def test_a_full_disk_does_not_hide_the_existing_store(store_dir, monkeypatch):
    with monkeypatch.context() as full:
        full.setattr(Path, "touch", Mock(side_effect=OSError(errno.EDQUOT, "Disk quota exceeded")))
        with pytest.raises(StoreFull, match="quota"):
            open_on("a", store_dir)
    assert contents(open_on("a", store_dir)) == RELEASED


def test_a_machine_keeps_its_separate_store_if_the_owner_is_gone(store_dir, tmp_path):
    open_on("a", store_dir).close()
    with open_on("b", store_dir) as store:
        add_path(store, write_tree(tmp_path / "b", {"b": b"1"}), name="b", copy=True)
    shutil.rmtree(store_dir / "owner")
    assert list(contents(open_on("b", store_dir))) == ["b"]
