"""Decides when outgoing chunks are compressed, and compresses them."""

from __future__ import annotations

from typing import Any

from frogzmq.core.connections.contact import AMPLE_BPS
from frogzmq.daemon.bandwidth.meter import (
    LAN_RTT_S,
)
from frogzmq.types import DTYPES, Role
from frogzmq.wire.floats import WIDTHS, compress_floats
from frogzmq.wire.frames import dtype_hash
from frogzmq.wire.messages import ChunkHeader

# On faster uplinks, saving a sixth of the bytes is not worth the CPU time on both sides.
SLOW_LINK_BPS = 600e6
MIN_COMPRESS_BYTES = 4 << 10
# Compressed chunks are cached because a result is sent to all machines, one after the other.
COMPRESSION_CACHE_SIZE = 64
# After an incompressible chunk, this many chunks of the same element width are not compressed.
SKIP_AFTER_INCOMPRESSIBLE = 32


def is_slow_link(rate: float, rtt_s: float = 0.0, *, lossy: bool = False) -> bool:
    """Return whether compression is worthwhile on an uplink of ``rate`` bits per second (0 if unknown).

    Measuring an uplink takes seconds, and small tensors never yield a measurement. Until there is a
    measurement, any path that leaves the LAN counts as slow, judging by ``rtt_s``. The same applies if the
    uplink was never the bottleneck (``rate`` is ``AMPLE_BPS``) and some paths are lossy (``lossy``), because
    packet loss may have kept the uplink from being saturated.
    """
    if not rate or (lossy and rate == AMPLE_BPS):
        return rtt_s >= LAN_RTT_S
    return rate < SLOW_LINK_BPS


def _width(name: str) -> int:
    """Return the size in bytes of one float of the named dtype, or 0 if the dtype is not compressed."""
    dtype = DTYPES[name]
    width = dtype.itemsize // 2 if dtype.kind == "complex" else dtype.itemsize
    return width if dtype.kind in ("float", "half", "complex") and width in WIDTHS else 0


_WIDTH = {name: _width(name) for name in DTYPES}
_WIDTH_BY_DTYPE_TAG = {dtype_hash(name): width for name, width in _WIDTH.items()}


class Compressor:
    """Losslessly compresses floating-point chunks (see ``wire.frames``), and caches recent results."""

    def __init__(self) -> None:
        self.enabled = True
        self._cache: dict[tuple[Any, ...], bytes] = {}
        # element width -> number of chunks still to be sent uncompressed
        self._skip_counts: dict[int, int] = {}

    def compress(self, header: ChunkHeader, payload: Any, dtype: str | None) -> tuple[Any, int]:
        """Return (data to send, element width in bytes). The width is 0 if the data is not compressed.

        ``dtype`` is None for point-to-point messages, whose header encodes the dtype.
        """
        width = _WIDTH_BY_DTYPE_TAG.get(header.descriptor[4:], 0) if dtype is None else _WIDTH[dtype]
        if not width or header.size < MIN_COMPRESS_BYTES or not self.enabled:
            return payload, 0
        # ``header[:5]`` is the chunk's position, without its size and digests.
        compressed = self._cache.get(header[:5])
        if compressed is None:
            to_skip = self._skip_counts.get(width, 0)
            if to_skip:
                self._skip_counts[width] = to_skip - 1
                return payload, 0
            compressed = compress_floats(memoryview(payload), width)
            if compressed is None:
                self._skip_counts[width] = SKIP_AFTER_INCOMPRESSIBLE
                return payload, 0
            if header.role != Role.STORE:  # Each copy of a store chunk has a different position.
                self._cache[header[:5]] = compressed
            if len(self._cache) > COMPRESSION_CACHE_SIZE:
                del self._cache[next(iter(self._cache))]
        return compressed, width

    def clear_cache(self) -> None:
        self._cache.clear()
