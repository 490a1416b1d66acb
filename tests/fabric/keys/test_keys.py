"""The machine's key pair on disk."""

from __future__ import annotations

import os
import sys
import threading

import pytest
import zmq
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.base.platform.files import access_of
from frogzmq.errors import ConfigError
from frogzmq.fabric.keys.keys import KEY_FILE, KeyPair, is_key, load, load_or_create, peer_id_of


def test_key_pair_is_created_once_and_then_loaded(tmp_path):
    first = load_or_create(tmp_path / "run")
    again = load_or_create(tmp_path / "run")
    assert first == again
    assert zmq.curve_public(first.secret.encode()).decode() == first.public
    path = tmp_path / "run" / KEY_FILE
    assert access_of(path).is_private
    assert access_of(path.parent).is_private
    assert b"\r" not in path.read_bytes()
    assert os.listdir(path.parent) == ["peer.key"]


def test_each_directory_has_its_own_identity(tmp_path):
    one = load_or_create(tmp_path / "a")
    two = load_or_create(tmp_path / "b")
    assert peer_id_of(one.public) != peer_id_of(two.public)


def test_concurrent_callers_get_the_same_key_pair(tmp_path):
    pairs: list[KeyPair] = []
    threads = [threading.Thread(target=lambda: pairs.append(load_or_create(tmp_path))) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert len(pairs) == 8
    assert len(set(pairs)) == 1


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no mode bits")
@pytest.mark.parametrize(("name", "mode"), [("peer.key", 0o644), ("peer.key", 0o620), (".", 0o755)])
def test_key_accessible_to_other_users_is_rejected(tmp_path, name, mode):
    load_or_create(tmp_path)
    (tmp_path / "keys" / name).chmod(mode)
    with pytest.raises(
        ConfigError, match=rf"Other users can access the (file|directory) .* \(mode {mode:o}\)"
    ):
        load_or_create(tmp_path)


@pytest.mark.parametrize(
    "content", ["", "one line\n", "a" * 40 + "\n", "a" * 40 + "\n" + "ä" * 40, "x" * 5000]
)
def test_corrupt_key_file_is_rejected_but_not_overwritten(tmp_path, content):
    load_or_create(tmp_path)
    path = tmp_path / KEY_FILE
    path.write_text(content, encoding="utf-8")
    with pytest.raises(ConfigError, match="not a valid key file"):
        load_or_create(tmp_path)
    assert path.read_text(encoding="utf-8") == content


def test_symlinked_key_file_is_rejected(tmp_path):
    load_or_create(tmp_path / "a")
    (tmp_path / "b" / "keys").mkdir(parents=True, mode=0o700)
    (tmp_path / "b" / KEY_FILE).symlink_to(tmp_path / "a" / KEY_FILE)
    with pytest.raises(ConfigError, match=r"peer\.key"):
        load(tmp_path / "b" / KEY_FILE)


def test_unwritable_location_is_reported(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="Cannot create this machine's key"):
        load_or_create(tmp_path / "file")


def test_secret_key_is_not_printed(tmp_path):
    pair = load_or_create(tmp_path)
    assert pair.secret not in repr(pair)
    assert pair.secret not in f"{pair}"


def test_peer_id_derivation_is_stable():
    assert peer_id_of("Yne@$w-vo<fVvi]a<NY6T1ed:M$fCG*[IaLV{hID") == "326a48580dc2cf01"


@given(st.text(max_size=60))
def test_peer_ids_are_16_hex_digits_and_keys_40_characters(text):
    assert len(peer_id_of(text)) == 16
    assert int(peer_id_of(text), 16) >= 0
    assert not is_key(text) or len(text) == 40
