"""Golden vectors that detect accidental changes to the wire format."""

from __future__ import annotations

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from support.wire.wire_samples import (
    CHUNK,
    CONTROLS,
    LOCAL_MESSAGES,
    PAYLOAD,
    VECTORS,
    decode_datagram,
    encode_datagrams,
    vectors,
)

from frogzmq.fabric.daemon.transport.aes_chunks import AesChunk, Encryption, LinkKey
from frogzmq.fabric.wire import frames, local
from frogzmq.fabric.wire.frames import CHUNK_KIND, RELAY_KIND
from frogzmq.fabric.wire.messages.base import Message

HINT = "The wire format changed. If intended, increment PROTOCOL and run tools/generate/wirevectors.py."


def name_of(message: object) -> str:
    return type(message).__name__


def test_every_message_kind_has_a_vector() -> None:
    assert {type(message) for message in CONTROLS} == set(frames.CONTROL)
    assert {type(message) for message in LOCAL_MESSAGES} == set(local.KINDS)
    assert {path.name for path in VECTORS.iterdir()} == set(vectors())


@pytest.mark.parametrize("message", CONTROLS, ids=name_of)
def test_control_message_matches_its_vector(message: Message) -> None:
    stored = (VECTORS / f"peer-{name_of(message)}.bin").read_bytes()
    assert frames.encode(message) == stored, HINT
    assert frames.decode([stored]) == message


def test_chunk_matches_its_vector() -> None:
    stored = (VECTORS / "peer-chunk.bin").read_bytes()
    head = stored[: frames.CHUNK_HEADER_BYTES]
    payload = stored[frames.CHUNK_HEADER_BYTES :]
    assert frames.encode_chunk(CHUNK) == head, HINT
    assert frames.decode([head, payload]) == frames.ChunkFrame(CHUNK, PAYLOAD)


def test_format_of_a_chunk_on_the_bulk_port() -> None:
    head = frames.encode_chunk(CHUNK)
    key_id, key = bytes(range(8)), bytes(range(32))
    encrypted = Encryption().run(head, PAYLOAD)
    assert AESGCM(encrypted.key).decrypt(bytes(12), encrypted.payload, None) == PAYLOAD, HINT
    for chunk in (encrypted, AesChunk(head, PAYLOAD)):
        sealed = AESGCM(key).encrypt(b"\2\1" + bytes(10), head + chunk.key, None)
        assert LinkKey((key_id + key).hex()).seal(258, chunk) == key_id + b"\2\1" + bytes(6) + sealed, HINT


@pytest.mark.parametrize("message", LOCAL_MESSAGES, ids=name_of)
def test_datagram_matches_its_vector(message: local.Datagram) -> None:
    stored = (VECTORS / f"rank-{name_of(message)}.bin").read_bytes()
    assert encode_datagrams(message) == [stored], HINT
    decoded = decode_datagram(stored)
    assert decoded == message
    assert type(decoded) is type(message)


def test_kind_numbers_are_unique() -> None:
    peer = [cls.KIND for cls in frames.CONTROL] + [CHUNK_KIND, RELAY_KIND]
    assert len(set(peer)) == len(peer)
    assert {type(message) for message in LOCAL_MESSAGES} == set(local.DATAGRAMS.values())
    assert max(local.DATAGRAMS) < local.FIRST_ARRAY_BYTE
    assert len(local.KINDS) == len(local.DATAGRAMS) == len(local.FROM_RANK) + len(local.FROM_PEER)
