"""A rank's view of the arena: the peer's files mapped, and the blocks that this rank has leased."""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from frogzmq import forks
from frogzmq.errors import FrogError, PeerUnreachable, WireError
from frogzmq.memory.arena import PREFIX
from frogzmq.wire.local import Leased, encode_lease, encode_unlease

Bytes: TypeAlias = npt.NDArray[np.uint8]  # one-dimensional and contiguous
BYTE = np.dtype(np.uint8)  # numpy takes this sooner than the class
MIN_BLOCK = 1 << 20
COARSE = 1 << 26  # above this size blocks are multiples of a quarter of it, not powers of two: less is wasted
KEEP_BYTES = 512 << 20  # in idle blocks at most: enough for the buckets of one step, little beside a model


class ArenaMap:
    """The peer's segment files, each mapped whole and once, until the last array that uses it goes.

    ``paths`` come from the peer: segment files, or directories in which segments may appear later.
    """

    def __init__(self, paths: Iterable[str | Path]) -> None:
        self.directories: list[Path] = []  # where the peer keeps what it shares
        for path in map(Path, paths):
            directory = path.parent if path.name.startswith(PREFIX) else path
            if directory not in self.directories:
                self.directories.append(directory)
        self._bytes: dict[int, Bytes] = {}

    def view(self, seg: int, off: int, size: int) -> Bytes:
        """``size`` bytes at ``off`` of segment ``seg``, shared, writable.

        Only what the peer leased to this rank, or named in a result, may be touched. ``PeerUnreachable``
        where the segment cannot be mapped, ``WireError`` where the bytes are outside it.
        """
        whole = self._bytes.get(seg)
        if whole is None:
            whole = self._map(seg)
        if off < 0 or size < 0 or off + size > len(whole):
            raise WireError(f"segment {seg} has {len(whole)} bytes; {size} bytes at {off} are outside it")
        return whole[off : off + size]

    def _map(self, seg: int) -> Bytes:
        for directory in self.directories:
            path = directory / f"{PREFIX}{seg}"
            try:
                fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
            except FileNotFoundError:
                continue
            except OSError as error:
                raise PeerUnreachable(
                    f"cannot map the peer's shared memory {path}: {error.strerror}"
                ) from None
            try:
                self._bytes[seg] = np.frombuffer(mmap.mmap(fd, 0), np.uint8)
                return self._bytes[seg]
            except (OSError, ValueError) as error:
                raise PeerUnreachable(f"cannot map the peer's shared memory {path}: {error}") from None
            finally:
                os.close(fd)
        where = ", ".join(map(str, self.directories)) or "no directory"
        raise PeerUnreachable(
            f"the peer's shared memory segment {seg} is not in {where}: the peer is gone, or this process "
            "does not see the same files (a container needs the peer's directories mounted)"
        )


@dataclass(slots=True)
class LeasedBlock:
    seg: int
    off: int
    size: int


def block_size(nbytes: int) -> int:
    if nbytes <= MIN_BLOCK:
        return MIN_BLOCK
    if nbytes <= COARSE:
        return 1 << (nbytes - 1).bit_length()
    step = COARSE // 4
    return -(-nbytes // step) * step


class LeasePool:
    """Blocks that one connection has leased, kept for reuse: the pages of a used block are warm.

    Safe from any thread, and nothing waits: who got no block from ``take`` is told by the caller's own loop
    when ``Leased`` or ``Freed`` arrives.
    """

    def __init__(self, send: Callable[[bytes], None]) -> None:
        self._send = send
        self._lock = forks.lock()
        self._free: dict[int, list[LeasedBlock]] = {}
        self._idle_bytes = 0
        self._busy = 0
        self._asked: dict[int, int] = {}
        self._next_req = 1
        self._refused: tuple[int, FrogError] | None = None

    def take(self, nbytes: int) -> LeasedBlock | None:
        """Return a block of at least ``nbytes``, or None: one has been asked for, or must come free first.

        Raise the peer's ``StoreFull`` where it has refused and nothing of ours could come free.
        """
        size = block_size(nbytes)
        returned: list[LeasedBlock] = []
        request = 0
        with self._lock:
            free = self._free.get(size)
            if free:
                self._idle_bytes -= size
                self._busy += 1
                return free.pop()
            if self._refused is not None and size >= self._refused[0]:
                if not self._idle_bytes:
                    if self._busy:
                        return None
                    error = self._refused[1]
                    self._refused = None
                    raise error
                returned = self._drain(0)
                self._refused = None
            if size not in self._asked.values():
                request, self._next_req = self._next_req, self._next_req + 1
                self._asked[request] = size
        self._return(returned)
        if request:
            self._send(encode_lease(request, size))
        return None

    def on_leased(self, message: Leased) -> None:
        with self._lock:
            size = self._asked.pop(message.req, message.size)
            self._free.setdefault(size, []).append(LeasedBlock(message.seg, message.off, size))
            self._idle_bytes += size
            self._refused = None

    def on_refused(self, req: int, error: FrogError) -> bool:
        with self._lock:
            size = self._asked.pop(req, None)
            if size is not None:
                self._refused = (size, error)
        return size is not None

    def give_back(self, block: LeasedBlock) -> None:
        """The block may be used again; blocks beyond ``KEEP_BYTES`` of idle ones go back to the peer."""
        with self._lock:
            self._busy -= 1
            self._free.setdefault(block.size, []).append(block)
            self._idle_bytes += block.size
            returned = self._drain(KEEP_BYTES)
        self._return(returned)

    def _drain(self, keep: int) -> list[LeasedBlock]:
        out = []
        for size in sorted(self._free, reverse=True):
            blocks = self._free[size]
            while blocks and self._idle_bytes > keep:
                self._idle_bytes -= size
                out.append(blocks.pop(0))
        return out

    def _return(self, blocks: list[LeasedBlock]) -> None:
        for block in blocks:
            self._send(encode_unlease(block.seg, block.off))


class BlocksInUse:
    """Blocks that hold what this process gives, until the peer needs them no more and nobody writes there.

    Each belongs to an op or a message (``key``) of a group (``handle``), and may outlive it. Safe from any
    thread. ``freed`` is called when a block has gone back to the pool.
    """

    def __init__(self, leases: LeasePool, freed: Callable[[], None]) -> None:
        self._leases = leases
        self._freed = freed
        self._lock = forks.lock()
        self._blocks: dict[tuple[int, Hashable], LeasedBlock] = {}
        self._writing: dict[tuple[int, Hashable], bool] = {}  # whether the peer needs them no more meanwhile
        self._held: dict[int, tuple[int, int]] = {}

    def held(self, handle: int) -> tuple[int, int]:
        return self._held.get(handle, (0, 0))

    def _count(self, handle: int, blocks: int, nbytes: int) -> None:
        before = self.held(handle)
        self._held[handle] = (before[0] + blocks, before[1] + nbytes)
        if not self._held[handle][0]:
            del self._held[handle]

    def hold(self, handle: int, key: Hashable, block: LeasedBlock) -> None:
        """Keep ``block`` until both ``done`` and ``written`` were called."""
        with self._lock:
            self._blocks[handle, key] = block
            self._writing[handle, key] = False
            self._count(handle, 1, block.size)

    def written(self, handle: int, key: Hashable) -> None:
        with self._lock:
            over = self._writing.pop((handle, key), False)
        if over:
            self.done(handle, key)

    def done(self, handle: int, key: Hashable) -> None:
        with self._lock:
            if (handle, key) in self._writing:
                self._writing[handle, key] = True
                return
            block = self._blocks.pop((handle, key), None)
            if block is None:
                return
            self._count(handle, -1, -block.size)
        self._leases.give_back(block)
        self._freed()
