"""The text encoding of invite tokens."""

from __future__ import annotations

import pytest
import zmq
from hypothesis import given, settings
from hypothesis import strategies as st

from frogzmq.errors import ConfigError
from frogzmq.fabric.keys.keys import Token, make_token, read_token, write_token

KEY = zmq.curve_keypair()[0].decode()
ENDPOINTS = ["tcp://192.168.1.7:29650", "tcp://[fd00::7]:1", "tcp://attic.example.org:65535"]


@pytest.mark.parametrize("count", [0, 1, 3])
def test_token_round_trips(count: int) -> None:
    token = make_token(KEY, ENDPOINTS[:count])
    text = write_token(token)
    assert read_token(text) == token
    assert read_token(f" {text[:30]}\n  {text[30:]}\n") == token
    assert read_token(text).key_pair() == token.key_pair()
    assert len(text) < 150
    assert token.secret.hex() not in repr(token)


def test_each_token_has_its_own_secret() -> None:
    assert make_token(KEY, []).key_pair() != make_token(KEY, []).key_pair()


@settings(max_examples=50, deadline=None)
@given(position=st.integers(0, 70), replacement=st.sampled_from(["", "A", "_", "é", "!"]))
def test_token_with_a_changed_character_is_rejected(position: int, replacement: str) -> None:
    text = write_token(Token(KEY, bytes(16), ("tcp://10.0.0.1:29650",)))
    corrupted = text[:position] + replacement + text[position + 1 :]
    if corrupted != text:
        with pytest.raises(ConfigError, match="not a complete invite token"):
            read_token(corrupted)


@given(st.text(max_size=200))
def test_arbitrary_text_raises_config_error(text: str) -> None:
    with pytest.raises(ConfigError):
        read_token(text)


def test_token_tolerates_copy_and_paste_artifacts() -> None:
    token = make_token(KEY, ENDPOINTS[:2])
    text = write_token(token)
    for copied in (f"'{text}'", f"frogzmq join {text}", f"`{text[:40]}\r\n{text[40:]}`\r\n", f"<{text}>."):
        assert read_token(copied) == token
    for invalid in ("TOKEN", f"my {text}", text[:-4]):
        with pytest.raises(ConfigError, match="Copy it again from the output of `frogzmq invite`"):
            read_token(invalid)
