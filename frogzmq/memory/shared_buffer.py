"""The shared buffer: a file in which the ranks of one machine show each other what they give to operations.

Each rank has a row that only it writes (the peer too, once the rank is gone): words that say how far it is.
Beside them are two pages for what it gives to small ops, and places for chunks of large ones. Who waits for a
rank sleeps on a word of its row (a futex, which works between processes), so two ranks exchange a few bytes
in 10 us, where a peer between them costs 100.

Theory of operation
-------------------
A rank may *show* what it gives to an op and complete it as soon as all have shown theirs; or *post* the op to
the peer as usual. Ranks choose each for themselves, and some ranks' patience ends while others arrive. So:

* who posts says so in its row (``POSTED``) before it sends; who completes an op without the peer says that
  (``MET``) and looks after that whether anybody has posted it, and then tells the peer;
* the peer, when an op is posted or it is told so, takes what the ranks have shown that are through with it.

Of two writers who each write and then look, at least one sees the other (Dekker), given a memory barrier in
between (``fence``); so whoever posts gets an answer. A rank keeps a page until all others have shown a later
op, who are through with the first by then.

Calls that do not wait change none of this. Each rank does its ops in the order of their numbers, and one that
was called long ago is to the others what a rank that comes late is: it shows, or it has posted. How chunks
follow each other: ``frogzmq.client.intranode``.

x86-64 only: there a reader that sees a word sees all that was written before it.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import platform
import weakref
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import numpy as np

from frogzmq import forks
from frogzmq.memory.arena import PREFIX, allocate
from frogzmq.memory.client import Bytes
from frogzmq.types import Descriptor
from frogzmq.wire.limits import INLINE_BYTES

MOST_RANKS = 64  # larger groups have none: each rank looks at all others' rows
EVENT = 0
POSTED = 1
MET = 2
COUNT = 3
STEP = 4
FIRST = 5
UNDER = 6
PAGES = 8
"""Words of a row. EVENT changes with every other change. Then come the latest op posted; the latest done
without the peer, and how many were; how far a large one is, where its first chunk stands, and which was the
latest that was begun (``client.intranode``); for each of two pages the op that it belongs to and its tag."""
ROW = 16
# for a rank's large ops; so small that those of all ranks stay in caches
PLACES = 4
CHUNK_BYTES = 1 << 20
AWAY = 1 << 62  # `POSTED` of a rank that shows nothing: it has not come here yet, or has left
_SYS_FUTEX = 202
_WAIT = 0
_WAKE = 1
_ALL = 1 << 30
_WORD = 8


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


def _map(fd: int, size: int) -> ctypes.Array[ctypes.c_char]:
    """Map a file, shared, until nobody has the array any more.

    Not by the standard library: before Python 3.13 its maps keep a descriptor each, and a process may have
    thousands of groups.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    libc.mmap.restype = ctypes.c_void_p
    libc.mmap.argtypes = (
        ctypes.c_void_p,
        ctypes.c_size_t,
        ctypes.c_int,
        ctypes.c_int,
        ctypes.c_int,
        ctypes.c_long,
    )
    libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
    address = libc.mmap(None, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, 0)
    if address in (None, ctypes.c_void_p(-1).value):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    mapped = (ctypes.c_char * size).from_address(address)
    weakref.finalize(mapped, libc.munmap, address, size).atexit = False  # threads may still be at it
    return mapped


def supported() -> bool:
    return platform.system() == "Linux" and platform.machine() == "x86_64"


def tag_of(descriptor: Descriptor) -> int:
    return int.from_bytes(descriptor.digest(0)[:_WORD], "little", signed=True)


def path_of(directory: Path, gid: str) -> Path:
    """The file of a group; what a dead peer left goes as its segments do."""
    return directory / f"{PREFIX}group-{gid}"


class SharedBuffer:
    """It, mapped, for ``ranks`` ranks. ``OSError`` where the file cannot be mapped."""

    def __init__(self, path: Path, ranks: int, *, create: bool = False) -> None:
        flags = os.O_CREAT | os.O_EXCL if create else 0
        self.path = path
        self.size = ranks
        self._data = -(-ranks * ROW * _WORD // mmap.PAGESIZE) * mmap.PAGESIZE
        self._chunks = self._data + ranks * 2 * INLINE_BYTES
        total = self._chunks + ranks * PLACES * CHUNK_BYTES
        fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | flags, 0o600)
        try:
            if create:
                os.ftruncate(fd, total)
                allocate(fd, 0, self._chunks)
            if os.fstat(fd).st_size < total:
                raise OSError(f"{path} is too short")
            self._mapped = _map(fd, total)
        except BaseException:
            if create:
                with suppress(OSError):
                    path.unlink()
            raise
        finally:
            os.close(fd)
        self.words = memoryview(self._mapped).cast("B")[: self._data].cast("q")
        self.pages = self._rooms(self._data, 2, INLINE_BYTES)  # room for what each rank gives to small ops
        self.places = self._rooms(self._chunks, PLACES, CHUNK_BYTES)  # for large ones: `claim` it first
        self._claimed: bool | None = None
        self._lock = forks.lock()
        self._address = ctypes.addressof(self._mapped)
        self._futex = ctypes.CDLL(None).syscall
        self._futex.argtypes = (
            ctypes.c_long,
            ctypes.c_void_p,
            ctypes.c_int,
            ctypes.c_uint,
            ctypes.c_void_p,
        )
        self._futex.restype = ctypes.c_long
        self._span = _Timespec()
        if create:
            for rank in range(ranks):
                self.words[rank * ROW + POSTED] = AWAY

    def _rooms(self, start: int, count: int, size: int) -> list[list[Bytes]]:
        flat = np.frombuffer(memoryview(self._mapped).cast("B"), np.uint8, self.size * count * size, start)
        return [list(each) for each in flat.reshape(self.size, count, size)]

    def claim(self, rank: int) -> bool:
        """Have memory behind the places of ``rank``, which is this process; False where there is none."""
        if self._claimed is None:
            self._claimed = False
            with suppress(OSError):
                fd = os.open(self.path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
                try:
                    size = PLACES * CHUNK_BYTES
                    allocate(fd, self._chunks + rank * size, size)
                    self._claimed = True
                finally:
                    os.close(fd)
        return self._claimed

    def fence(self) -> None:
        """Let everybody see what this process has written before it looks at anything else."""
        with self._lock:  # nobody else has it; taking it is a locked instruction, which is the barrier
            pass

    def wake(self, rank: int) -> None:
        """Wake who waits for ``rank``, whose row has changed."""
        words = self.words
        at = rank * ROW + EVENT
        words[at] = (words[at] + 1) & 0x7FFFFFFF
        self._futex(_SYS_FUTEX, self._address + at * _WORD, _WAKE, _ALL, None)

    def wait(self, rank: int, event: int, timeout_s: float) -> None:
        """Sleep while ``rank``'s EVENT is ``event``; returns early for signals. One thread at a time."""
        span = self._span
        span.seconds, span.nanoseconds = divmod(int(max(timeout_s, 0.0) * 1e9), 10**9)
        at = self._address + (rank * ROW + EVENT) * _WORD
        self._futex(_SYS_FUTEX, at, _WAIT, event, ctypes.addressof(span))

    # ----------------------------------------------------------------- the peer
    def latest(self, rank: int) -> int:
        return self.words[rank * ROW + MET]

    def shown(self, rank: int, seq: int, nbytes: int, descriptor: Descriptor) -> bytes | None:
        """What ``rank`` gave to op ``seq``, if it is through with that op and called it the same."""
        row = rank * ROW
        if self.words[row + MET] >= seq:
            for page in (0, 1):
                if self.words[row + PAGES + 2 * page] == seq:
                    same = self.words[row + PAGES + 2 * page + 1] == tag_of(descriptor)
                    return self.pages[rank][page][:nbytes].tobytes() if same else None
        return None

    def retire(self, rank: int) -> int:
        """``rank`` is gone: the last op to which it gave something here, or 0.

        What it gave counts as given, also where it did not live to see the result; but not a part of it.
        """
        words = self.words
        row = rank * ROW
        last = max(words[row + PAGES], words[row + PAGES + 2])
        if last == words[row + UNDER] > words[row + MET]:
            last -= 1
        words[row + MET] = max(words[row + MET], last)
        words[row + POSTED] = AWAY
        self.wake(rank)
        return last

    def unlink(self) -> None:
        self.path.unlink(missing_ok=True)

    def progress(self) -> tuple[int, int]:
        """The latest op that was done here without the peer, and how many were."""
        return max(self.words[MET::ROW].tolist()), max(self.words[COUNT::ROW].tolist())


def find(directories: Iterable[Path], gid: str, ranks: int) -> SharedBuffer | None:
    for directory in directories:
        with suppress(OSError):
            return SharedBuffer(path_of(directory, gid), ranks)
    return None
