"""Decides when outgoing chunks are compressed, and compresses them."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from frogzmq.base.types import DTYPES
from frogzmq.fabric.core.connections.contact import AMPLE_BPS
from frogzmq.fabric.daemon.bandwidth.measurement import SLOW_LINK_BPS
from frogzmq.fabric.daemon.bandwidth.meter import LAN_RTT_S
from frogzmq.fabric.wire.floats import WIDTHS, compress_floats
from frogzmq.fabric.wire.frames import ChunkHeader, dtype_hash

CPU_S_PER_BYTE = 1e-9  # typical cost of compressing one outgoing byte and decompressing one incoming byte
MAX_LINK_BPS = 3e9  # On a faster link, compressing a chunk takes longer than sending the bytes that it saves.
MAX_HALVING_BPS = 1.5e9  # Up to here, compression that halves the traffic pays even without an idle core.
# On a fast link, compression stops if less than this remains idle. Even a job that is limited by its CPUs has
# some idle time, because the machines wait for each other.
MIN_IDLE_CORES = 0.15
HISTORY_BYTES = 64 << 20  # The weight of a sample falls to 1/e once this many further bytes were sent.
SAVING_HISTORY_BYTES = 4 << 20  # The same for the savings, in bytes that were compressed.
MIN_SAMPLE_BYTES = 1 << 20
# Smaller chunks belong to short transfers, in which compression cannot overlap with sending.
MIN_FAST_LINK_CHUNK_BYTES = 256 << 10
MIN_COMPRESS_BYTES = 4 << 10
# Compressed chunks are cached because a result is sent to all machines, one after the other.
MAX_CACHED_CHUNKS = 64
MAX_CACHED_BYTES = 16 << 20
# After an incompressible chunk, this many chunks of the same element width are not compressed.
SKIP_AFTER_INCOMPRESSIBLE = 32


def is_slow_link(rate: float, rtt_s: float = 0.0, *, lossy: bool = False) -> bool:
    """Return whether compression is always worthwhile at ``rate`` bits per second (0 if unknown).

    Measuring an uplink takes seconds, and small tensors never yield a measurement. Until there is a
    measurement, any path that leaves the LAN counts as slow, judging by ``rtt_s``. The same applies if the
    uplink was never the bottleneck (``rate`` is ``AMPLE_BPS``) and some paths are lossy (``lossy``), because
    packet loss may have kept the uplink from being saturated.
    """
    if not rate or (lossy and rate == AMPLE_BPS):
        return rtt_s >= LAN_RTT_S
    return rate < SLOW_LINK_BPS


class CpuClocks(NamedTuple):
    """Cumulative times in seconds."""

    wall_s: float
    idle_s: float  # of all cores that the peer may use
    loop_s: float  # CPU time of the event loop's thread


class FastLinkPolicy:
    """Decides whether to compress on a fast link, such as a gigabit LAN. Performs no I/O.

    If a core is idle while chunks are being sent, training is waiting for the link or does not need that
    core, so compression is free. If no core is idle, the transfer is limited by the CPU or hidden behind the
    backward pass, so compression would only take time from training. It is used nevertheless if it
    halves the traffic, because encrypting and sending the other half would take nearly as much CPU time. An
    occasional trial shows that. It is also used if the link is slow while busy, although it is rarely full.

    Samples are weighted by the bytes sent. Pauses between transfers therefore count for nothing, and the
    next job starts with the decision of the previous one. ``cores`` is the number that the peer may use.
    """

    def __init__(self, cores: int) -> None:
        self.compresses = False
        self._cores = cores
        self._clocks = CpuClocks(0.0, 0.0, 0.0)
        # Exponentially decaying sums
        self._bytes = self._busy_idle_s = self._busy_bytes = self._busy_s = 0.0
        self._tried_bytes = self._saved_bytes = 0.0
        self._bytes_until_trial = 0
        self._link_bps = math.inf

    def wants_compressed(self, size: int) -> bool:
        if size < MIN_FAST_LINK_CHUNK_BYTES and self._link_bps >= SLOW_LINK_BPS:
            return False
        return self.compresses or (self._bytes_until_trial <= 0 and self._link_bps < MAX_HALVING_BPS)

    def note_compressed(self, size: int, saved_bytes: int) -> None:
        self._bytes_until_trial = HISTORY_BYTES
        decay = math.exp(-size / SAVING_HISTORY_BYTES)
        self._tried_bytes = self._tried_bytes * decay + size
        self._saved_bytes = self._saved_bytes * decay + saved_bytes

    def start(self, clocks: CpuClocks) -> None:
        """Begin a sample after a pause."""
        self._clocks = clocks

    def sample(self, clocks: CpuClocks, sent_bytes: int, busy_s: float) -> None:
        """Update ``compresses``. ``busy_s`` is the time that the link needed, or 0 if that is unknown."""
        previous, self._clocks = self._clocks, clocks
        elapsed_s = clocks.wall_s - previous.wall_s
        if sent_bytes < MIN_SAMPLE_BYTES or elapsed_s <= 0:
            return
        # Idle time counts only while the link is busy, so all work is assumed to fall into that time.
        # Compression may run in the event loop, so other idle cores do not help if that thread is busy.
        busy_s = max(busy_s, 0.0)
        pause_s = max(elapsed_s - busy_s, 0.0)
        cores_idle_s = clocks.idle_s - previous.idle_s - self._cores * pause_s
        idle_s = min(cores_idle_s, elapsed_s - pause_s - (clocks.loop_s - previous.loop_s))
        decay = math.exp(-sent_bytes / HISTORY_BYTES)
        self._bytes = self._bytes * decay + sent_bytes
        self._bytes_until_trial -= sent_bytes
        self._busy_idle_s = self._busy_idle_s * decay + max(idle_s, 0.0)
        self._busy_bytes = self._busy_bytes * decay + (sent_bytes if busy_s > 0 else 0)
        self._busy_s = self._busy_s * decay + busy_s
        has_backlog = self._busy_bytes >= self._bytes / 2
        halves = 2 * self._saved_bytes > self._tried_bytes
        if has_backlog:
            self._link_bps = 8 * self._busy_bytes / self._busy_s
        elif not (self.compresses and halves) or 8 * sent_bytes > MAX_HALVING_BPS * elapsed_s:
            self._link_bps = math.inf  # otherwise, it is compression that keeps the queue short
        needed_cores = MIN_IDLE_CORES + (0.0 if self.compresses else self._link_bps / 8 * CPU_S_PER_BYTE)
        if self._busy_idle_s >= needed_cores * self._busy_s:
            max_bps = MAX_LINK_BPS
        elif halves:
            max_bps = MAX_HALVING_BPS
        else:
            max_bps = SLOW_LINK_BPS
        self.compresses = self._link_bps < max_bps


def _width(name: str) -> int:
    """Return the size in bytes of one float of the named dtype, or 0 if the dtype is not compressed."""
    dtype = DTYPES[name]
    width = dtype.itemsize // 2 if dtype.kind == "complex" else dtype.itemsize
    return width if dtype.kind in ("float", "half", "complex") and width in WIDTHS else 0


_WIDTH = {name: _width(name) for name in DTYPES}
_WIDTH_BY_DTYPE_TAG = {dtype_hash(name): width for name, width in _WIDTH.items()}


class Compression:
    """The compression of one chunk. It runs once, however many receivers and threads need the result."""

    def __init__(self, width: int, size: int, on_incompressible: Callable[[], None]) -> None:
        self.size = size  # of the uncompressed chunk
        self.width = width
        self._on_incompressible = on_incompressible
        self._lock = threading.Lock()
        self._is_done = False
        self._compressed: memoryview | None = None

    def run(self, payload: Any) -> tuple[Any, int]:
        """Return (data to send, element width in bytes). The width is 0 if the data did not shrink."""
        with self._lock:
            if not self._is_done:
                self._compressed = compress_floats(memoryview(payload), self.width)
                self._is_done = True
                if self._compressed is None:
                    self._on_incompressible()
        return (payload, 0) if self._compressed is None else (self._compressed, self.width)


class Compressor:
    """Selects the chunks that are losslessly compressed (see ``wire.floats``), and caches recent results."""

    def __init__(self) -> None:
        self.enabled = True
        self._cache: dict[tuple[Any, ...], Compression] = {}
        # element width -> number of chunks still to be sent uncompressed
        self._skip_counts: dict[int, int] = {}

    def prepare(self, header: ChunkHeader, dtype: str | None, *, cache: bool = True) -> Compression | None:
        """Return the compression of a chunk, which any thread may run, or None if it is not worthwhile.

        ``dtype`` is None for point-to-point messages, whose header encodes the dtype. Pass ``cache=False``
        if the chunk has only one receiver.
        """
        width = _WIDTH_BY_DTYPE_TAG.get(header.descriptor[4:], 0) if dtype is None else _WIDTH[dtype]
        if not width or header.size < MIN_COMPRESS_BYTES or not self.enabled:
            return None
        # ``header[:5]`` is the chunk's position, without its size and digests.
        if header[:5] in self._cache:
            return self._cache[header[:5]]
        to_skip = self._skip_counts.get(width, 0)
        if to_skip:
            self._skip_counts[width] = to_skip - 1
            return None
        compression = Compression(width, header.size, partial(self._skip, width))
        if cache:
            self._add_to_cache(header[:5], compression)
        return compression

    def _skip(self, width: int) -> None:
        self._skip_counts[width] = SKIP_AFTER_INCOMPRESSIBLE

    def _add_to_cache(self, position: tuple[Any, ...], compression: Compression) -> None:
        cache = self._cache
        cache[position] = compression
        while len(cache) > MAX_CACHED_CHUNKS or sum(item.size for item in cache.values()) > MAX_CACHED_BYTES:
            del cache[next(iter(cache))]

    def clear_cache(self) -> None:
        self._cache.clear()
