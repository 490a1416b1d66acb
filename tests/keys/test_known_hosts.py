"""The list of known machines on disk."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
import zmq

from frogzmq.config import state_dir
from frogzmq.errors import ConfigError
from frogzmq.keys import known_hosts
from frogzmq.keys.keys import format_key, peer_id_of, read_key
from frogzmq.keys.known_hosts import KnownHosts, KnownHostsData


def key() -> str:
    return zmq.curve_keypair()[0].decode()


def test_what_is_written_is_read_and_private(tmp_path: Path) -> None:
    book = KnownHosts(tmp_path)
    bob = key()
    assert book.fingerprint() is None
    assert book.read().machines == []
    with book.edit() as contents:
        contents.allow(bob, "bob", ["tcp://10.0.0.2:29650"], "by hand")
    first = book.fingerprint()
    assert book.path.stat().st_mode & 0o777 == 0o600
    with book.edit() as contents:
        contents.allow(bob)
    assert book.fingerprint() == first
    (row,) = book.read().machines
    assert (row.key, row.peer, row.addresses) == (bob, peer_id_of(bob), ["tcp://10.0.0.2:29650"])


def test_a_full_list_drops_a_forgotten_entry_but_no_denial(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(known_hosts, "MAX_MACHINES", 3)
    contents = KnownHostsData()
    revoked, forgotten, kept = (contents.allow(key()) for _ in range(3))
    revoked.set_revoked(True)
    revoked.set_forgotten(True)
    forgotten.set_forgotten(True)
    new = contents.allow(key())
    assert contents.machines == [revoked, kept, new]
    with pytest.raises(ConfigError, match="frogzmq forget"):
        contents.allow(key())


def test_an_edit_that_fails_changes_nothing(tmp_path: Path) -> None:
    book = KnownHosts(tmp_path)

    def half() -> None:
        with book.edit() as contents:
            contents.allow(key())
            read_key("nobody")

    with pytest.raises(ConfigError):
        half()
    assert book.fingerprint() is None


def test_edits_at_the_same_time_are_all_kept(tmp_path: Path) -> None:
    def add() -> None:
        for _ in range(5):
            with KnownHosts(tmp_path).edit() as contents:
                contents.allow(key())

    threads = [threading.Thread(target=add) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert len(KnownHosts(tmp_path).read().machines) == 20


@pytest.mark.parametrize("text", ["", "[]", '{"machines": [{"key": "short"}]}', '{"machnes": []}'])
def test_a_damaged_file_is_refused_by_its_name(tmp_path: Path, text: str) -> None:
    book = KnownHosts(tmp_path)
    with book.edit() as contents:
        contents.allow(key())
    book.path.write_text(text)
    with pytest.raises(ConfigError, match=r"known\.json: not a list of known machines"):
        book.read()


def test_a_file_that_others_can_read_is_refused(tmp_path: Path) -> None:
    book = KnownHosts(tmp_path)
    with book.edit() as contents:
        contents.allow(key())
    book.path.chmod(0o644)
    with pytest.raises(ConfigError, match="others can get at this file"):
        book.read()


def test_keys_for_people_are_hex() -> None:
    one = key()
    assert len(format_key(one)) == 64
    assert read_key(format_key(one)) == read_key(one) == one
    with pytest.raises(ConfigError, match="64 hex digits"):
        read_key("abc")


def test_the_state_outlives_a_default_runtime_folder_only(tmp_path: Path) -> None:
    env = {"XDG_RUNTIME_DIR": str(tmp_path), "HOME": str(tmp_path)}
    kept = state_dir(tmp_path / "frogzmq", env)
    assert kept.parent == tmp_path / ".local/state/frogzmq"
    assert state_dir(tmp_path / "frogzmq", env | {"FROGZMQ_RUNTIME_DIR": str(tmp_path / "frogzmq")}) == kept
    assert state_dir(tmp_path / "other", env) == tmp_path / "other"
    assert state_dir(tmp_path / "frogzmq", env | {"HOME": "/nowhere"}) == tmp_path / "frogzmq"
    state = env | {"XDG_STATE_HOME": str(tmp_path)}
    assert state_dir(tmp_path / "frogzmq", state).parent == tmp_path / "frogzmq"


def test_an_edit_that_never_ends_holds_no_other_up_for_ever(tmp_path: Path) -> None:
    second = KnownHosts(tmp_path, lock_timeout_s=0.05)
    with KnownHosts(tmp_path).edit(), pytest.raises(ConfigError, match="another process"), second.edit():
        pass
    with second.edit() as contents:
        assert contents.machines == []
