"""Takes a received chunk from the transport to its buffer, and reports it to the core.

Decrypting, decompressing, verifying and copying a chunk are one task. That needs a single handoff to a worker
thread, and each step finds the data in the CPU cache.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from frogzmq.base.digests import NO_DIGEST, digest_chunk, matches
from frogzmq.base.types import PeerId, Role
from frogzmq.errors import WireError
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.daemon.driver import Driver
from frogzmq.fabric.daemon.workers import ChunkTasks
from frogzmq.fabric.wire.blocks import SparseChunk
from frogzmq.fabric.wire.frames import ChunkHeader

log = logging.getLogger(__name__)


class EncodedChunk(NamedTuple):
    """A received chunk whose payload has not been decrypted or decompressed yet."""

    header: ChunkHeader
    decode: Callable[[], memoryview | SparseChunk]  # May raise ``WireError``. Any thread may call it.
    is_authenticated: bool  # Whether ``decode`` verifies an AES-GCM tag.
    on_invalid: Callable[[WireError], None]  # To be called in the event loop if ``decode`` has raised.


@dataclass(slots=True)
class _Arrival:
    """A chunk that is being processed. The task fills in the last three fields, and may add a digest."""

    peer: PeerId
    header: ChunkHeader
    chunk: EncodedChunk
    write: Callable[[memoryview], None] | None = None  # copies the verified payload to its destination
    payload: memoryview | SparseChunk = field(init=False)
    is_intact: bool = False
    error: WireError | None = None  # why the payload could not be decoded


class ChunkReceiver:
    """Verifies and stores the chunks that arrive for a driver.

    The core learns of a chunk only after its task has finished, so the sender's flow-control window also
    covers chunks that wait for a worker. Tasks may finish in any order, just as chunks may arrive in any.
    """

    on_store_chunk: Callable[[PeerId, ChunkHeader, memoryview], None]  # The store verifies its own chunks.

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._core = driver.core
        self.tasks = ChunkTasks(driver.workers)

    def on_chunk(self, peer: PeerId, header: ChunkHeader, payload: memoryview) -> None:
        """Handle a chunk that needs no decoding. It must match its digest."""
        driver = self._driver
        try:
            if header.role == Role.STORE:
                self.on_store_chunk(peer, header, payload)
            elif not self._core.accepts(peer, header):
                driver.feed(events.ChunkReceived(peer, header))
            elif header.role == Role.MESSAGE or header.size > driver.workers.offload_threshold_bytes:
                self._start(peer, EncodedChunk(header, lambda: payload, False, lambda error: None))
            elif matches(payload, header.digest):  # the shortest path, for small operations
                self._store(peer, header, payload, accepted=not driver.is_handling)
            else:
                self._reject(peer, header)
        except Exception as error:
            driver.handle_internal_error(header, error)

    def on_encoded_chunk(self, peer: PeerId, chunk: EncodedChunk) -> None:
        """Handle an encrypted, compressed or sparse chunk. If it is authenticated, it may have ``NO_DIGEST``.

        A chunk that is not needed is not decoded. Only its header is used, which came over the sender's link.
        """
        header = chunk.header
        try:
            if header.role == Role.STORE or self._core.accepts(peer, header):
                self._start(peer, chunk)
            else:
                self._driver.feed(events.ChunkReceived(peer, header))
        except Exception as error:
            self._driver.handle_internal_error(header, error)

    def _start(self, peer: PeerId, chunk: EncodedChunk) -> None:
        arrival = _Arrival(peer, chunk.header, chunk, self._writer(chunk.header))
        self.tasks.run(chunk.header, partial(self._process, arrival), self._finish)

    def _writer(self, header: ChunkHeader) -> Callable[[memoryview], None] | None:
        """Return a thread-safe function that copies a chunk into the buffer that a rank reads, if any."""
        driver = self._driver
        if header.role == Role.MESSAGE:
            target = driver.messages.begin_write(header)
            return None if target is None else partial(driver.messages.write, target)
        op = driver.ops.get((header.gid, header.seq))
        if header.role == Role.RESULT and op is not None and op.tag == header.descriptor:
            return partial(driver.plane.write_result, header.gid, header.seq, header.index)
        return None

    def _process(self, arrival: _Arrival) -> _Arrival:
        """Decode and verify a chunk, and only then write it. May run in any thread."""
        header = arrival.header
        try:
            payload = arrival.payload = arrival.chunk.decode()
        except WireError as error:
            arrival.error = error
            return arrival
        if header.role == Role.STORE or isinstance(payload, SparseChunk):
            return arrival
        if arrival.chunk.is_authenticated and header.digest == NO_DIGEST and header.role != Role.MESSAGE:
            arrival.is_intact = True
            if self._driver.records_digests and header.role == Role.PART:
                arrival.header = header._replace(digest=digest_chunk(payload))
        else:
            arrival.is_intact = matches(payload, header.digest)
        if arrival.is_intact and arrival.write is not None:
            arrival.write(payload)
        return arrival

    def _finish(self, arrival: _Arrival) -> None:
        peer, header = arrival.peer, arrival.header
        is_written_message = header.role == Role.MESSAGE and arrival.write is not None
        if is_written_message:
            self._driver.messages.end_write(header)
        if arrival.error is not None:
            arrival.chunk.on_invalid(arrival.error)
        elif isinstance(arrival.payload, SparseChunk):
            self._driver.reference_receiver.on_chunk(peer, header, arrival.payload)
        elif header.role == Role.STORE:
            self.on_store_chunk(peer, header, arrival.payload)
        elif not arrival.is_intact:
            self._reject(peer, header)
        elif is_written_message or not self._core.accepts(peer, header):  # A duplicate may have overtaken it.
            self._driver.feed(events.ChunkReceived(peer, header))
        else:
            self._store(peer, header, arrival.payload, accepted=not self._driver.is_handling)

    def _reject(self, peer: PeerId, header: ChunkHeader) -> None:
        log.warning("Dropped a chunk from %s because it does not match its digest.", peer)
        self._driver.feed(events.ChunkRejected(peer, header))

    def _store(self, peer: PeerId, header: ChunkHeader, payload: memoryview, *, accepted: bool) -> None:
        """Store a verified chunk that the core has just accepted, and report it.

        ``accepted`` is False if other events are queued before the report, so that the core must check again.
        """
        if self._buffer(peer, header, payload):
            self._driver.feed(events.ChunkReceived(peer, header, accepted))
        else:  # The operation treats the chunk as never received, but flow control must still count it.
            self._core.stats.drops += 1
            to_execute: list[effects.Effect] = []
            self._core.flow_control.on_chunk_received(peer, header, to_execute)
            self._driver.execute(to_execute)

    def _buffer(self, peer: PeerId, header: ChunkHeader, payload: memoryview) -> bool:
        """Put a chunk into its buffer. Return False if there is no space or its position is invalid."""
        driver = self._driver
        if header.role == Role.MESSAGE:
            driver.messages.put_chunk(header, payload)
            return True
        op = driver.ops.get((header.gid, header.seq))
        if op is not None and op.tag != header.descriptor:
            return True  # The descriptors differ. The core must see the mismatch, but the data is not needed.
        try:
            return driver.plane.put_chunk(
                header.gid, header.seq, header.role, header.part, header.index, payload
            )
        except WireError as error:
            driver.network.rejected(peer, error)
            return False
