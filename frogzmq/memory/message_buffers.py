"""The bytes of messages between ranks: what local ranks gave, and what came from other machines.

A local rank's message stays where the rank wrote it and is read (or sent) from there. One from another
machine gets room in the arena when a receive asks for it, and its chunks are placed there as they come. One
that comes whole and unasked stays in the buffer it came in if it is small, else it is put there too. All
calls but ``digest`` belong to one thread; what others write between ``target`` and ``settled`` is not given
away.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from frogzmq.core.events import MessageKey
from frogzmq.digests import digest_chunk
from frogzmq.errors import StoreFull
from frogzmq.memory.allocator import Extent
from frogzmq.memory.arena import Arena
from frogzmq.memory.client import Bytes
from frogzmq.memory.op_buffers import Buffer, as_bytes
from frogzmq.types import Digest
from frogzmq.wire.frames import split_seq
from frogzmq.wire.limits import INLINE_BYTES
from frogzmq.wire.messages import ChunkHeader

OWNER = "messages"  # name under which room for messages is leased


@dataclass(slots=True)
class _MessageBuffer:
    data: Bytes
    extent: Extent | None = None  # room that was leased for it
    step: int = 0  # bytes a chunk, where it is placed chunk by chunk
    writers: int = 0
    closed: bool = False  # it goes when nobody writes there any more


def key_of(header: ChunkHeader) -> MessageKey:
    dst, n = split_seq(header.seq)
    return MessageKey(header.gid, header.part, dst, n)


class MessageBuffers:
    """Buffers of messages by their keys. ``arena``: None for a driver without one (the simulator)."""

    def __init__(self, arena: Arena | None) -> None:
        self._arena = arena
        self._buffers: dict[MessageKey, _MessageBuffer] = {}

    def put(self, key: MessageKey, buf: Buffer) -> None:
        """A local rank's message: an arena view (of which more may be written later), or bytes."""
        self._buffers[key] = _MessageBuffer(as_bytes(buf))

    def open(self, key: MessageKey, size: int, chunk_bytes: int) -> None:
        """Make room for a message of another machine. ``StoreFull`` where there is none."""
        buffer = _MessageBuffer(np.empty(0, np.uint8), step=chunk_bytes)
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

    def target(self, header: ChunkHeader) -> Bytes | None:
        """Where a thread is to write a chunk, and then ``settled`` must be called; None: it comes whole."""
        buffer = self._buffers.get(key_of(header))
        if buffer is None or not buffer.step:
            return None
        buffer.writers += 1
        start = header.index * buffer.step
        return buffer.data[start : start + header.size]

    @staticmethod
    def write(target: Bytes, payload: Buffer) -> None:
        """Put a chunk's bytes where ``target`` said; any thread."""
        np.copyto(target, np.frombuffer(payload, np.uint8))

    def settled(self, header: ChunkHeader) -> None:
        key = key_of(header)
        buffer = self._buffers[key]
        buffer.writers -= 1
        if buffer.closed:
            self.close(key)

    def place(self, header: ChunkHeader, buf: Buffer) -> None:
        """Take a verified chunk; a message that nobody opened comes whole."""
        target = self.target(header)
        if target is not None:
            np.copyto(target, as_bytes(buf))
            self.settled(header)
            return
        buffer = self._buffers[key_of(header)] = _MessageBuffer(as_bytes(buf))
        if self._arena is not None and header.size > INLINE_BYTES:
            with suppress(StoreFull):  # it then waits here for room, until it is read
                self._to_arena(buffer, self._arena)

    def digest(self, key: MessageKey, start: int, stop: int) -> Digest | None:
        """Hash a piece of a message; None where the message is closed. Any thread."""
        buffer = self._buffers.get(key)
        return None if buffer is None else digest_chunk(buffer.data[start:stop])

    def payload(self, header: ChunkHeader, chunk_bytes: int) -> Bytes:
        """The bytes of a chunk to send, not copied. ``LookupError``: the message is closed."""
        start = header.index * chunk_bytes
        return self.whole(key_of(header))[start : start + header.size]

    def whole(self, key: MessageKey) -> Bytes:
        """All bytes of a message. ``LookupError``: it is closed."""
        return self._buffers[key].data

    def where(self, key: MessageKey) -> tuple[int, int]:
        """Segment and offset of a large message. ``StoreFull``: there is no room to put it in the arena."""
        assert self._arena is not None, "ranks read from an arena"
        buffer = self._buffers[key]
        place = self._arena.locate(buffer.data)
        if place is None:
            self._to_arena(buffer, self._arena)
            place = self._arena.locate(buffer.data)
        assert place is not None
        return place

    def close(self, key: MessageKey) -> None:
        buffer = self._buffers.get(key)
        if buffer is not None and buffer.writers:
            buffer.closed = True
        elif buffer is not None:
            del self._buffers[key]
            if buffer.extent is not None and self._arena is not None:
                self._arena.release(buffer.extent)

    def usage(self) -> dict[str, int]:
        """Messages whose bytes are here, and bytes of those that came from other machines."""
        rooms = [buffer.extent.size for buffer in self._buffers.values() if buffer.extent is not None]
        return {"messages": len(self._buffers), "room_bytes": sum(rooms)}
