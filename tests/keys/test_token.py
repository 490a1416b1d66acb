"""Join tokens as text."""

from __future__ import annotations

import pytest
import zmq
from hypothesis import given, settings
from hypothesis import strategies as st

from frogzmq.errors import ConfigError
from frogzmq.keys.keys import Token, make_token, read_token, write_token

KEY = zmq.curve_keypair()[0].decode()
ENDPOINTS = ["tcp://192.168.1.7:29650", "tcp://[fd00::7]:1", "tcp://attic.example.org:65535"]


@pytest.mark.parametrize("count", [0, 1, 3])
def test_what_was_written_is_read(count: int) -> None:
    token = make_token(KEY, ENDPOINTS[:count])
    text = write_token(token)
    assert read_token(text) == token
    assert read_token(f" {text[:30]}\n  {text[30:]}\n") == token
    assert read_token(text).key_pair() == token.key_pair()
    assert len(text) < 150
    assert token.secret.hex() not in repr(token)


def test_two_tokens_have_two_secrets() -> None:
    assert make_token(KEY, []).key_pair() != make_token(KEY, []).key_pair()


@settings(max_examples=50, deadline=None)
@given(cut=st.integers(0, 70), put=st.sampled_from(["", "A", "_", "é", "!"]))
def test_a_token_with_a_wrong_letter_is_noticed(cut: int, put: str) -> None:
    text = write_token(Token(KEY, bytes(16), ("tcp://10.0.0.1:29650",)))
    wrong = text[:cut] + put + text[cut + 1 :]
    if wrong != text:
        with pytest.raises(ConfigError, match="not a whole token"):
            read_token(wrong)


@given(st.text(max_size=200))
def test_any_text_is_a_token_or_an_error_in_words(text: str) -> None:
    with pytest.raises(ConfigError):
        read_token(text)


def test_a_token_is_read_as_people_copy_it() -> None:
    token = make_token(KEY, ENDPOINTS[:2])
    text = write_token(token)
    for copied in (f"'{text}'", f"frogzmq join {text}", f"`{text[:40]}\r\n{text[40:]}`\r\n", f"<{text}>."):
        assert read_token(copied) == token
    for other in ("TOKEN", f"my {text}", text[:-4]):
        with pytest.raises(ConfigError, match="copy it once more from what `frogzmq invite` printed"):
            read_token(other)
