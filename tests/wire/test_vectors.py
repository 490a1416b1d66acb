"""Golden vectors that detect accidental changes to the wire format."""

from __future__ import annotations

import pytest
from support.wire_samples import CHUNK, CONTROLS, LOCAL_MESSAGES, PAYLOAD, VECTORS, encode_datagrams, vectors

from frogzmq.wire import frames, local, messages
from frogzmq.wire.frames import (
    ANNOUNCE_ENCRYPTED_KIND,
    ANNOUNCE_KIND,
    CHUNK_KIND,
    RELAY_KIND,
    ChunkAnnouncement,
    announce,
    announce_encrypted,
    decode_announcement,
)
from frogzmq.wire.messages.base import Message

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


def test_chunk_announcement_format() -> None:
    head = frames.encode_chunk(CHUNK)
    assert announce(head) == b"FZ" + bytes((messages.PROTOCOL, 34)) + head[4:], HINT
    assert decode_announcement(announce(head)) == ChunkAnnouncement(head, head)
    name = bytes(range(16))
    key = bytes(range(32))
    assert (
        announce_encrypted(name, key, head) == b"FZ" + bytes((messages.PROTOCOL, 35)) + name + key + head[4:]
    ), HINT
    assert decode_announcement(announce_encrypted(name, key, head)) == ChunkAnnouncement(name, head, key)


@pytest.mark.parametrize("message", LOCAL_MESSAGES, ids=name_of)
def test_datagram_matches_its_vector(message: local.Datagram) -> None:
    stored = (VECTORS / f"rank-{name_of(message)}.bin").read_bytes()
    assert encode_datagrams(message) == [stored], HINT
    decoded = local.decode(stored)
    assert decoded == message
    assert type(decoded) is type(message)


def test_kind_numbers_are_unique() -> None:
    peer = [cls.KIND for cls in frames.CONTROL] + [
        CHUNK_KIND,
        RELAY_KIND,
        ANNOUNCE_KIND,
        ANNOUNCE_ENCRYPTED_KIND,
    ]
    assert len(set(peer)) == len(peer)
    assert len(local.KINDS) == len(local.DATAGRAMS) == len(local.FROM_RANK) + len(local.FROM_PEER)
