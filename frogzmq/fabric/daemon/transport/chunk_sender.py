"""Takes an outgoing chunk from its buffer to the transport.

Omitting blocks of a chunk, compressing it, and then encrypting it or computing a missing digest, are one
task. Only the event loop uses sockets.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from frogzmq.base.digests import NO_DIGEST, digest_chunk
from frogzmq.base.types import PeerId
from frogzmq.fabric.core.connections.flow_control import cost_of
from frogzmq.fabric.daemon.bandwidth.compression import Compression, Compressor
from frogzmq.fabric.daemon.driver import Driver
from frogzmq.fabric.daemon.transport.aes_chunks import AesChunk, Encryption
from frogzmq.fabric.daemon.transport.transport import SMALL_CHUNK_BYTES, Transport
from frogzmq.fabric.daemon.workers import ChunkTasks
from frogzmq.fabric.wire import frames as codec
from frogzmq.fabric.wire.blocks import SPARSE_WIDTH, Sparsifier, encode_sparse
from frogzmq.fabric.wire.frames import ChunkHeader


@dataclass(slots=True)
class _Departure:
    """A chunk that is being encoded."""

    peer: PeerId
    header: ChunkHeader
    payload: Any
    dtype: str | None
    compresses: bool  # whether the link was slow enough for compression
    compression: Compression | None
    encryption: Encryption | None  # None unless it is meant for the AES port
    sparsify: Sparsifier | None = None
    included_bytes: int = 0  # the size of the payload without the omitted blocks
    data: Any = None  # the payload after compression
    width: int = 0  # the element size if ``data`` is compressed, or ``SPARSE_WIDTH``
    encrypted: AesChunk | None = None

    def encode(self) -> _Departure:
        """Fill in the last four fields, and the header's digest if it is needed. May run in any thread."""
        compression = self.compression
        sparse = None if self.sparsify is None else self.sparsify(memoryview(self.payload))
        self.included_bytes = self.header.size if sparse is None else sparse.included_bytes
        if sparse is not None:
            self.data = encode_sparse(sparse, 0 if compression is None else compression.width)
            self.width = SPARSE_WIDTH
            self.encryption = self.encryption if len(self.data) > SMALL_CHUNK_BYTES else None
        elif compression is not None:
            self.data, self.width = compression.run(self.payload)
        else:
            self.data, self.width = self.payload, 0
        if self.encryption is not None:
            self.encrypted = self.encryption.run(codec.encode_chunk(self.header, self.width), self.data)
        elif self.header.digest == NO_DIGEST:
            self.header = self.header._replace(digest=digest_chunk(self.payload))
        return self

    @property
    def saved_bytes(self) -> int:
        """What compression has saved."""
        return max(self.included_bytes - len(self.data), 0)


class ChunkSender:
    """Encodes and sends chunks. ``should_compress`` decides whether that saves time on the link to a peer.
    ``on_compressed`` gets a chunk's size and the bytes that were saved.

    A task reads the payload from the buffer of its operation or message, which is reused once that has been
    closed. The tag or digest could then be valid for the wrong bytes, so such a chunk is discarded.
    """

    def __init__(
        self,
        driver: Driver,
        transport: Transport,
        should_compress: Callable[[PeerId, ChunkHeader], bool],
        on_compressed: Callable[[int, int], None],
    ) -> None:
        self._driver = driver
        self._transport = transport
        self._should_compress = should_compress
        self._on_compressed = on_compressed
        self.compressor = Compressor()
        self.tasks = ChunkTasks(driver.workers)
        self._shared: tuple[object, Encryption] | None = None  # see ``_prepare_encryption``

    def send(
        self,
        peer: PeerId,
        header: ChunkHeader,
        payload: Any,
        dtype: str | None,
        sparsify: Sparsifier | None = None,
    ) -> None:
        """See ``DriverNetwork.send_chunk``."""
        compresses = self._should_compress(peer, header)
        compression = self._prepare_compression(header, dtype) if compresses else None
        encryption = None
        if self._transport.admit_encrypted(peer, header):
            encryption = Encryption() if sparsify else self._prepare_encryption(header, compression)
        self._start(_Departure(peer, header, payload, dtype, compresses, compression, encryption, sparsify))

    def _prepare_encryption(self, header: ChunkHeader, compression: Compression | None) -> Encryption:
        """Share one encryption among the receivers of a chunk, which are served one after the other.

        Each of them then knows the key, so the digest must prevent it from forging the chunk for the others.
        """
        if header.digest == NO_DIGEST:
            return Encryption()
        content = header._replace(done=0), compression
        if self._shared is None or self._shared[0] != content:
            self._shared = content, Encryption()
        return self._shared[1]

    def clear_caches(self) -> None:
        self.compressor.clear_cache()
        self._shared = None

    def _prepare_compression(self, header: ChunkHeader, dtype: str | None) -> Compression | None:
        op = self._driver.ops.get((header.gid, header.seq))
        may_fan_out = op is not None and not op.local_plan.has_one_receiver(header.role)
        return self.compressor.prepare(header, dtype, cache=may_fan_out)

    def _start(self, chunk: _Departure) -> None:
        if chunk.encryption or chunk.compression or chunk.sparsify or chunk.header.digest == NO_DIGEST:
            self.tasks.run(chunk.header, chunk.encode, self._finish)
        else:
            self._finish(chunk.encode())

    def _finish(self, chunk: _Departure) -> None:
        driver = self._driver
        if not driver.has_open_buffer(chunk.header):
            driver.execute(driver.core.refund_credit(chunk.peer, cost_of(chunk.header)))
            return
        saved_bytes = chunk.saved_bytes
        if chunk.encrypted is None:
            # The uplink may turn out to be slow while the chunk is queued, so decide again when it is sent.
            build_frames = None if chunk.compresses else partial(self._encode_queued, chunk)
            self._transport.send_chunk(chunk.peer, chunk.header, chunk.data, chunk.width, build_frames)
        elif not self._transport.send_encrypted(chunk.peer, chunk.encrypted):
            chunk.encryption = chunk.encrypted = None
            self._start(chunk)
            return
        driver.core.stats.bytes_saved += saved_bytes
        if chunk.compression is not None:
            self._on_compressed(chunk.included_bytes, saved_bytes)
        if chunk.sparsify is not None:
            driver.core.count_sent_bytes(chunk.peer, chunk.header, chunk.included_bytes)

    def _encode_queued(self, chunk: _Departure) -> tuple[bytes, Any]:
        """Encode a queued chunk as (header frame, payload), compressed if the link has proved slow."""
        if self._should_compress(chunk.peer, chunk.header):
            chunk.compression = self._prepare_compression(chunk.header, chunk.dtype)
            self._driver.core.stats.bytes_saved += chunk.encode().saved_bytes
        return codec.encode_chunk(chunk.header, chunk.width), chunk.data
