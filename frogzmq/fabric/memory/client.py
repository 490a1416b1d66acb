"""A rank's side of the arena: its mappings of the peer's segment files, and the blocks it has leased.

A *segment* is one of the arena's files. A *block* is a byte range in a segment that the peer has leased to
this process.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable, Hashable, Iterable
from pathlib import Path
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from frogzmq.base.platform import files, forks
from frogzmq.errors import FrogError, PeerUnreachable, WireError
from frogzmq.fabric.memory.allocator import Extent
from frogzmq.fabric.memory.arena import PREFIX
from frogzmq.fabric.wire.local import encode
from frogzmq.fabric.wire.messages.session import Lease, LeaseReply, ReleaseLease

Bytes: TypeAlias = npt.NDArray[np.uint8]  # One-dimensional and contiguous.
BYTE = np.dtype(np.uint8)  # numpy accepts a dtype instance faster than the scalar type.
MIN_BLOCK_BYTES = 1 << 20
# Block sizes up to this value are powers of two. Larger sizes are multiples of a quarter of this value, which
# wastes less memory.
MAX_POWER_OF_TWO_BYTES = 1 << 26
MAX_IDLE_BYTES = 512 << 20  # Enough to reuse the gradient buckets of one step of a mid-sized model.
# Idle blocks above this size are released before a smaller one is leased, so that the peer reuses their
# pages. Otherwise, DDP's initial broadcast would leave a copy of the model in memory for the whole run.
LARGE_BLOCK_BYTES = 32 << 20


class ArenaMap:
    """Maps the peer's segment files on demand. Each is mapped once and in full.

    ``paths`` comes from the peer and lists segment files, or directories in which segments may appear later.
    """

    def __init__(self, paths: Iterable[str | Path]) -> None:
        self.directories: list[Path] = []  # The directories in which the peer keeps shared files.
        for path in map(Path, paths):
            directory = path.parent if path.name.startswith(PREFIX) else path
            if directory not in self.directories:
                self.directories.append(directory)
        self._segments: dict[int, Bytes] = {}

    def view(self, seg: int, off: int, size: int) -> Bytes:
        """Return a writable, zero-copy view of ``size`` bytes at offset ``off`` of segment ``seg``.

        A rank may access only ranges that the peer has leased to it or has announced as a result.

        Raises:
            PeerUnreachable: If the segment cannot be mapped.
            WireError: If the range is outside the segment.
        """
        segment = self._segments.get(seg)
        if segment is None:
            segment = self._map(seg)
        if off < 0 or size < 0 or off + size > len(segment):
            raise WireError(
                f"Shared memory segment {seg} has {len(segment)} bytes, so {size} bytes at offset {off} are "
                "out of range."
            )
        return segment[off : off + size]

    def _map(self, seg: int) -> Bytes:
        for directory in self.directories:
            path = directory / f"{PREFIX}{seg}"
            try:
                with open(files.open_file(path, os.O_RDWR, follow_symlinks=False), "r+b") as file:
                    self._segments[seg] = np.frombuffer(mmap.mmap(file.fileno(), 0), np.uint8)
                return self._segments[seg]
            except FileNotFoundError:
                continue
            except (OSError, ValueError) as error:
                reason = getattr(error, "strerror", None) or error
                raise PeerUnreachable(f"Cannot map the peer's shared memory file {path}: {reason}.") from None
        searched = ", ".join(map(str, self.directories)) or "none"
        raise PeerUnreachable(
            f"Cannot find the peer's shared memory segment {seg} (directories searched: {searched}). Either "
            "the peer has exited, or this process does not see the same files. In a container, mount the "
            "peer's directories."
        )


def block_size(nbytes: int) -> int:
    """Round ``nbytes`` up to a size class, so that blocks can be reused for tensors of similar size."""
    if nbytes <= MIN_BLOCK_BYTES:
        return MIN_BLOCK_BYTES
    if nbytes <= MAX_POWER_OF_TWO_BYTES:
        return 1 << (nbytes - 1).bit_length()
    step = MAX_POWER_OF_TWO_BYTES // 4
    return -(-nbytes // step) * step


class LeasePool:
    """The blocks that one connection has leased. They are kept for reuse, which avoids faulting in new pages.

    The pool is thread-safe and never blocks. If ``take`` returns None, the caller retries when its own event
    loop receives ``LeaseReply`` or ``Freed``.
    """

    def __init__(self, send: Callable[[bytes], None]) -> None:
        self._send = send
        self._lock = forks.lock()
        self._free: dict[int, list[Extent]] = {}
        self._idle_bytes = 0
        self._blocks_in_use = 0
        self._pending_requests: dict[int, int] = {}  # Maps each outstanding request ID to its block size.
        self._next_req = 1
        self._refused: tuple[int, FrogError] | None = None  # (block size, error) of the last refusal.

    def take(self, nbytes: int) -> Extent | None:
        """Return a block of at least ``nbytes``, or None if the caller must wait for one.

        None means that a block has been requested from the peer, or that a block in use must be freed first.

        Raises:
            StoreFull: If the peer refused the lease and this pool has no block that could be freed.
        """
        size = block_size(nbytes)
        evicted: list[Extent] = []
        request = 0  # 0 means that no request is sent.
        with self._lock:
            free = self._free.get(size)
            if free:
                self._idle_bytes -= size
                self._blocks_in_use += 1
                return free.pop()
            if self._refused is not None and size >= self._refused[0]:
                if not self._idle_bytes:
                    if self._blocks_in_use:
                        return None
                    error = self._refused[1]
                    self._refused = None
                    raise error
                evicted = self._evict(0)
                self._refused = None
            if size not in self._pending_requests.values():
                evicted += self._evict(0, larger_than=max(size, LARGE_BLOCK_BYTES))
                request = self._next_req
                self._next_req += 1
                self._pending_requests[request] = size
        self._unlease(evicted)
        if request:
            self._send(encode(Lease(request, size)))
        return None

    def on_leased(self, message: LeaseReply) -> None:
        with self._lock:
            size = self._pending_requests.pop(message.req, message.size)
            self._free.setdefault(size, []).append(Extent(message.seg, message.off, size))
            self._idle_bytes += size
            self._refused = None

    def on_refused(self, req: int, error: FrogError) -> bool:
        """Record that the peer refused request ``req``. Return False if it was not a lease request."""
        with self._lock:
            size = self._pending_requests.pop(req, None)
            if size is not None:
                self._refused = (size, error)
        return size is not None

    def release(self, block: Extent) -> None:
        """Return a block to the pool. Idle blocks beyond ``MAX_IDLE_BYTES`` are released to the peer."""
        with self._lock:
            self._blocks_in_use -= 1
            self._free.setdefault(block.size, []).append(block)
            self._idle_bytes += block.size
            evicted = self._evict(MAX_IDLE_BYTES)
        self._unlease(evicted)

    def _evict(self, keep: int, larger_than: int = 0) -> list[Extent]:
        """Remove and return idle blocks, largest first, until at most ``keep`` bytes remain.

        Blocks of up to ``larger_than`` bytes stay in the pool.
        """
        evicted = []
        for size in sorted(self._free, reverse=True):
            blocks = self._free[size]
            while blocks and size > larger_than and self._idle_bytes > keep:
                self._idle_bytes -= size
                evicted.append(blocks.pop(0))
        return evicted

    def _unlease(self, blocks: list[Extent]) -> None:
        for block in blocks:
            self._send(encode(ReleaseLease(block.seg, block.off)))


class BlocksInUse:
    """Keeps each input block until this process has written it and the peer no longer needs it.

    Each block belongs to one op or message, and may outlive it. ``handle`` identifies the group. ``key`` is
    the op's sequence number, or the message's (destination, number). ``on_freed`` is called after a block has
    returned to the pool. The class is thread-safe.
    """

    def __init__(self, leases: LeasePool, on_freed: Callable[[], None]) -> None:
        self._leases = leases
        self._on_freed = on_freed
        self._lock = forks.lock()
        self._blocks: dict[tuple[int, Hashable], Extent] = {}
        # The blocks that are still being written. The value is True once the peer is done with the block.
        self._writing: dict[tuple[int, Hashable], bool] = {}
        self._held: dict[int, tuple[int, int]] = {}

    def held(self, handle: int) -> tuple[int, int]:
        """Return (number of blocks, total bytes) that the group ``handle`` holds."""
        return self._held.get(handle, (0, 0))

    def _update_held(self, handle: int, blocks: int, nbytes: int) -> None:
        before = self.held(handle)
        self._held[handle] = (before[0] + blocks, before[1] + nbytes)
        if not self._held[handle][0]:
            del self._held[handle]

    def hold(self, handle: int, key: Hashable, block: Extent) -> None:
        """Hold ``block`` until both ``mark_written`` and ``mark_consumed`` have been called."""
        with self._lock:
            self._blocks[handle, key] = block
            self._writing[handle, key] = False
            self._update_held(handle, 1, block.size)

    def mark_written(self, handle: int, key: Hashable) -> None:
        """Record that this process has finished writing the block."""
        with self._lock:
            is_consumed = self._writing.pop((handle, key), False)
        if is_consumed:
            self.mark_consumed(handle, key)

    def mark_consumed(self, handle: int, key: Hashable) -> None:
        """Record that the peer no longer needs the block."""
        with self._lock:
            if (handle, key) in self._writing:
                self._writing[handle, key] = True
                return
            block = self._blocks.pop((handle, key), None)
            if block is None:
                return
            self._update_held(handle, -1, -block.size)
        self._leases.release(block)
        self._on_freed()
