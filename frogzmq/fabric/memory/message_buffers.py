"""Buffers for point-to-point messages, both from local ranks and from other machines.

A message from a local rank stays where the rank wrote it, and is read or sent from there. A message from
another machine gets a buffer in the arena when a receive requests it, and its chunks are copied in as they
arrive. A single-chunk message that arrives unrequested stays in its network buffer if it is small, and is
copied to the arena otherwise.

All methods except ``digest`` and ``write`` must be called from one thread. Other threads may write to a
buffer between ``begin_write`` and ``end_write``, and the buffer is not released during that time.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from frogzmq.base.digests import digest_chunk
from frogzmq.base.types import Digest
from frogzmq.errors import StoreFull
from frogzmq.fabric.core.events import MessageKey
from frogzmq.fabric.memory.allocator import Extent
from frogzmq.fabric.memory.arena import Arena
from frogzmq.fabric.memory.client import Bytes
from frogzmq.fabric.memory.op_buffers import Buffer, as_bytes
from frogzmq.fabric.wire.frames import ChunkHeader, split_seq
from frogzmq.fabric.wire.limits import INLINE_BYTES

OWNER = "messages"  # The arena owner name under which message buffers are leased.


@dataclass(slots=True)
class _MessageBuffer:
    data: Bytes
    extent: Extent | None = None  # The arena lease, if the peer leased space for this message.
    chunk_bytes: int = 0  # The chunk size if the message is assembled chunk by chunk, otherwise 0.
    writers: int = 0
    closed: bool = False  # The buffer is released when the last writer finishes.


def key_of(header: ChunkHeader) -> MessageKey:
    """Return the key of the message that a chunk belongs to: group, sender, receiver and message number."""
    dst, n = split_seq(header.seq)
    return MessageKey(header.gid, header.part, dst, n)


class MessageBuffers:
    """Message buffers by key. ``arena`` is None in the simulator, whose driver has no arena."""

    def __init__(self, arena: Arena | None) -> None:
        self._arena = arena
        self._buffers: dict[MessageKey, _MessageBuffer] = {}

    def put(self, key: MessageKey, buf: Buffer) -> None:
        """Register a local rank's message: bytes, or an arena view that the rank may still be writing."""
        self._buffers[key] = _MessageBuffer(as_bytes(buf))

    def open(self, key: MessageKey, size: int, chunk_bytes: int) -> None:
        """Allocate a buffer for a message from another machine. Raises ``StoreFull`` if out of space."""
        buffer = _MessageBuffer(np.empty(0, np.uint8), chunk_bytes=chunk_bytes)
        if self._arena is None or size <= INLINE_BYTES:
            buffer.data = np.empty(size, np.uint8)
        else:
            self._lease(buffer, self._arena, size)
        self._buffers[key] = buffer

    @staticmethod
    def _lease(buffer: _MessageBuffer, arena: Arena, size: int) -> None:
        buffer.extent = arena.lease(OWNER, size)
        buffer.data = arena.view(buffer.extent.seg, buffer.extent.off, size)

    def _to_arena(self, buffer: _MessageBuffer, arena: Arena) -> None:
        data = buffer.data
        self._lease(buffer, arena, len(data))
        np.copyto(buffer.data, data)

    def begin_write(self, header: ChunkHeader) -> Bytes | None:
        """Return the slice to which a chunk must be written. Call ``end_write`` afterwards.

        Returns None if no buffer was opened for the message, which means that it arrives as a single chunk.
        """
        buffer = self._buffers.get(key_of(header))
        if buffer is None or not buffer.chunk_bytes:
            return None
        buffer.writers += 1
        start = header.index * buffer.chunk_bytes
        return buffer.data[start : start + header.size]

    @staticmethod
    def write(target: Bytes, payload: Buffer) -> None:
        """Copy a chunk into the slice that ``begin_write`` returned. May be called from any thread."""
        np.copyto(target, np.frombuffer(payload, np.uint8))

    def end_write(self, header: ChunkHeader) -> None:
        """Finish a write that ``begin_write`` started, and release the buffer if it was closed meanwhile."""
        key = key_of(header)
        buffer = self._buffers[key]
        buffer.writers -= 1
        if buffer.closed:
            self.close(key)

    def put_chunk(self, header: ChunkHeader, buf: Buffer) -> None:
        """Store a verified chunk. If no buffer was opened for its message, it is the whole message."""
        target = self.begin_write(header)
        if target is not None:
            np.copyto(target, as_bytes(buf))
            self.end_write(header)
            return
        buffer = self._buffers[key_of(header)] = _MessageBuffer(as_bytes(buf))
        if self._arena is not None and header.size > INLINE_BYTES:
            with suppress(StoreFull):  # Keep the message on the heap. `locate` retries when it is read.
                self._to_arena(buffer, self._arena)

    def digest(self, key: MessageKey, start: int, stop: int) -> Digest | None:
        """Hash a range of a message, or return None if it is closed. May be called from any thread."""
        buffer = self._buffers.get(key)
        return None if buffer is None else digest_chunk(buffer.data[start:stop])

    def is_open(self, header: ChunkHeader) -> bool:
        """Return whether the message that a chunk belongs to still has its buffer."""
        return key_of(header) in self._buffers

    def payload(self, header: ChunkHeader, chunk_bytes: int) -> Bytes:
        """Return a zero-copy view of a chunk to send. Raises ``LookupError`` if the message is closed."""
        start = header.index * chunk_bytes
        return self.message_bytes(key_of(header))[start : start + header.size]

    def message_bytes(self, key: MessageKey) -> Bytes:
        """Return all bytes of a message. Raises ``LookupError`` if the message is closed."""
        return self._buffers[key].data

    def locate(self, key: MessageKey) -> tuple[int, int]:
        """Return (segment, offset) of a large message, copying it to the arena first if necessary.

        Raises ``StoreFull`` if the arena has no space for it.
        """
        assert self._arena is not None, "Ranks can read large messages only from an arena."
        buffer = self._buffers[key]
        location = self._arena.locate(buffer.data)
        if location is None:
            self._to_arena(buffer, self._arena)
            location = self._arena.locate(buffer.data)
        assert location is not None
        return location

    def close(self, key: MessageKey) -> None:
        """Release a message's buffer, or defer that until the writes in progress have finished."""
        buffer = self._buffers.get(key)
        if buffer is not None and buffer.writers:
            buffer.closed = True
        elif buffer is not None:
            del self._buffers[key]
            if buffer.extent is not None and self._arena is not None:
                self._arena.release(buffer.extent)

    def usage(self) -> dict[str, int]:
        """Return the number of buffered messages, and the arena bytes leased for them (``room_bytes``)."""
        leased_sizes = [buffer.extent.size for buffer in self._buffers.values() if buffer.extent is not None]
        return {"messages": len(self._buffers), "room_bytes": sum(leased_sizes)}
