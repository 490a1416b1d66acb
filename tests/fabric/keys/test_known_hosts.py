"""The known hosts file."""

from __future__ import annotations

import sys
import threading
from pathlib import Path

import pytest
import zmq

from frogzmq.base.files import file_version
from frogzmq.base.platform.files import access_of
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.keys import known_hosts
from frogzmq.fabric.keys.keys import format_key, peer_id_of, read_key
from frogzmq.fabric.keys.known_hosts import KnownHosts, KnownHostsData


def new_key() -> str:
    return zmq.curve_keypair()[0].decode()


def test_entries_round_trip_through_a_private_file(tmp_path: Path) -> None:
    hosts = KnownHosts(tmp_path)
    bob = new_key()
    assert file_version(hosts.path) is None
    assert hosts.read().machines == []
    with hosts.edit() as contents:
        contents.allow(bob, "bob", ["tcp://10.0.0.2:29650"], "by hand")
    first = file_version(hosts.path)
    assert access_of(hosts.path).is_private
    with hosts.edit() as contents:
        contents.allow(bob)
    assert file_version(hosts.path) == first
    (row,) = hosts.read().machines
    assert (row.key, row.peer, row.addresses) == (bob, peer_id_of(bob), ["tcp://10.0.0.2:29650"])


def test_full_list_evicts_a_forgotten_entry_but_never_a_revoked_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(known_hosts, "MAX_MACHINES", 3)
    contents = KnownHostsData()
    revoked, forgotten, kept = (contents.allow(new_key()) for _ in range(3))
    revoked.set_revoked(True)
    revoked.set_forgotten(True)
    forgotten.set_forgotten(True)
    new = contents.allow(new_key())
    assert contents.machines == [revoked, kept, new]
    with pytest.raises(ConfigError, match="frogzmq forget"):
        contents.allow(new_key())


def test_failed_edit_changes_nothing(tmp_path: Path) -> None:
    hosts = KnownHosts(tmp_path)

    def failing_edit() -> None:
        with hosts.edit() as contents:
            contents.allow(new_key())
            read_key("nobody")

    with pytest.raises(ConfigError):
        failing_edit()
    assert file_version(hosts.path) is None


def test_concurrent_edits_are_all_kept(tmp_path: Path) -> None:
    def add() -> None:
        for _ in range(5):
            with KnownHosts(tmp_path).edit() as contents:
                contents.allow(new_key())

    threads = [threading.Thread(target=add) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert len(KnownHosts(tmp_path).read().machines) == 20


@pytest.mark.parametrize("text", ["", "[]", '{"machines": [{"key": "short"}]}', '{"machnes": []}'])
def test_corrupt_file_is_rejected_and_named(tmp_path: Path, text: str) -> None:
    hosts = KnownHosts(tmp_path)
    with hosts.edit() as contents:
        contents.allow(new_key())
    hosts.path.write_text(text)
    with pytest.raises(ConfigError, match=r"known\.json is not a valid list of known machines"):
        hosts.read()


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no mode bits")
def test_file_readable_by_other_users_is_rejected(tmp_path: Path) -> None:
    hosts = KnownHosts(tmp_path)
    with hosts.edit() as contents:
        contents.allow(new_key())
    hosts.path.chmod(0o644)
    with pytest.raises(ConfigError, match="Other users can access the file"):
        hosts.read()


def test_keys_are_displayed_and_parsed_as_hex() -> None:
    public_key = new_key()
    assert len(format_key(public_key)) == 64
    assert read_key(format_key(public_key)) == read_key(public_key) == public_key
    with pytest.raises(ConfigError, match="64 hex digits"):
        read_key("abc")


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not use the XDG directories")
def test_state_is_stored_separately_only_for_the_default_runtime_directory(tmp_path: Path) -> None:
    env = {"XDG_RUNTIME_DIR": str(tmp_path), "HOME": str(tmp_path)}
    kept = state_dir(tmp_path / "frogzmq", env)
    assert kept.parent == tmp_path / ".local/state/frogzmq"
    assert state_dir(tmp_path / "frogzmq", env | {"FROGZMQ_RUNTIME_DIR": str(tmp_path / "frogzmq")}) == kept
    assert state_dir(tmp_path / "other", env) == tmp_path / "other"
    assert state_dir(tmp_path / "frogzmq", env | {"HOME": "/nowhere"}) == tmp_path / "frogzmq"
    state = env | {"XDG_STATE_HOME": str(tmp_path)}
    assert state_dir(tmp_path / "frogzmq", state).parent == tmp_path / "frogzmq"


@pytest.mark.integration
def test_edit_times_out_if_another_holds_the_lock(tmp_path: Path) -> None:
    second = KnownHosts(tmp_path, lock_timeout_s=0.05)
    with KnownHosts(tmp_path).edit(), pytest.raises(ConfigError, match="Another process"), second.edit():
        pass
    with second.edit() as contents:
        assert contents.machines == []
