"""Buffers of point-to-point messages: where they are stored, and that none is freed during a write."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from frogzmq.base.digests import digest_chunk
from frogzmq.base.types import Digest, GroupId, Role
from frogzmq.errors import StoreFull
from frogzmq.fabric.core.events import MessageKey
from frogzmq.fabric.memory.arena import Arena
from frogzmq.fabric.memory.message_buffers import OWNER, MessageBuffers, key_of
from frogzmq.fabric.wire.frames import ChunkHeader, encode_tag_and_dtype, message_seq

KEY = MessageKey(GroupId(bytes(16)), 3, 1, 7)
CHUNK_BYTES = 64 << 10


@pytest.fixture
def arena(tmp_path: Path) -> Iterator[Arena]:
    arena = Arena(tmp_path / "a", max_bytes=1 << 20, fallback=tmp_path / "a", warn=print)
    yield arena
    arena.close()


def chunk_header(index: int, data: np.ndarray) -> ChunkHeader:
    seq = message_seq(KEY.dst, KEY.number)
    tag_and_dtype = encode_tag_and_dtype(0, "uint8")
    return ChunkHeader(
        KEY.gid, seq, Role.MESSAGE, KEY.src, index, len(data), Digest(bytes(32)), tag_and_dtype, 0
    )


def test_message_key_is_derived_from_the_chunk_header() -> None:
    assert key_of(chunk_header(5, np.zeros(1, np.uint8))) == KEY


def test_chunks_are_assembled_in_shared_memory(arena: Arena) -> None:
    buffers = MessageBuffers(arena)
    data = np.arange(150_000).astype(np.uint8)
    buffers.open(KEY, len(data), CHUNK_BYTES)
    for index in (2, 0, 1):
        part = data[index * CHUNK_BYTES : (index + 1) * CHUNK_BYTES]
        buffers.put_chunk(chunk_header(index, part), part)
    seg, off = buffers.locate(KEY)
    assert (arena.view(seg, off, len(data), OWNER) == data).all()
    assert buffers.usage()["room_bytes"] >= len(data)
    buffers.close(KEY)
    assert buffers.usage() == {"messages": 0, "room_bytes": 0}
    assert arena.usage()["leased_bytes"] == 0


@pytest.mark.parametrize("size", [0, 10, 32 << 10, (32 << 10) + 1])
def test_single_chunk_message_uses_the_arena_only_if_large(arena: Arena, size: int) -> None:
    buffers = MessageBuffers(arena)
    data = np.arange(size).astype(np.uint8)
    buffers.put_chunk(chunk_header(0, data), data)
    assert (buffers.message_bytes(KEY) == data).all()
    assert (arena.usage()["leased_bytes"] != 0) == (size > 32 << 10), "only large messages use the arena"
    buffers.close(KEY)
    assert arena.usage()["leased_bytes"] == 0


def test_single_chunk_message_is_kept_until_the_arena_has_space(arena: Arena) -> None:
    buffers = MessageBuffers(arena)
    data = np.ones(300_000, np.uint8)
    other_lease = arena.lease("others", 800_000)
    buffers.put_chunk(chunk_header(0, data), data)
    assert (buffers.message_bytes(KEY) == 1).all()
    with pytest.raises(StoreFull):
        buffers.locate(KEY)
    arena.release(other_lease)
    seg, off = buffers.locate(KEY)
    assert (arena.view(seg, off, len(data), OWNER) == 1).all()


def test_closed_buffer_is_not_freed_until_all_writes_have_ended(arena: Arena) -> None:
    buffers = MessageBuffers(arena)
    part = np.ones(CHUNK_BYTES, np.uint8)
    buffers.open(KEY, 2 * CHUNK_BYTES, CHUNK_BYTES)
    first = buffers.begin_write(chunk_header(0, part))
    second = buffers.begin_write(chunk_header(1, part))
    assert first is not None
    assert second is not None
    buffers.close(KEY)
    first[:] = part
    buffers.end_write(chunk_header(0, part))
    assert arena.usage()["leased_bytes"] != 0
    second[:] = part
    buffers.end_write(chunk_header(1, part))
    assert arena.usage()["leased_bytes"] == 0
    assert buffers.begin_write(chunk_header(0, part)) is None


def test_outgoing_message_is_sent_from_the_ranks_lease_without_copying(arena: Arena) -> None:
    buffers = MessageBuffers(arena)
    lease = arena.lease("rank", 100_000)
    view = arena.view(lease.seg, lease.off, 100_000)
    buffers.put(KEY, view)
    view[:] = 9
    assert buffers.locate(KEY) == (lease.seg, lease.off)
    assert buffers.digest(KEY, CHUNK_BYTES, 100_000) == digest_chunk(view[CHUNK_BYTES:])
    sent = buffers.payload(chunk_header(1, view[CHUNK_BYTES:]), CHUNK_BYTES)
    assert np.shares_memory(sent, view)
    assert len(sent) == 100_000 - CHUNK_BYTES
    buffers.close(KEY)
    assert buffers.digest(KEY, 0, 1) is None
    assert arena.usage()["leased_bytes"] != 0, "only the rank may release its lease"
