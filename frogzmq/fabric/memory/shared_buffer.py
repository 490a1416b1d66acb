"""The shared buffer: a file through which the ranks of one machine run collectives without the peer.

Each rank has a *row* of 64-bit words that record its progress. Only that rank writes the row, except that the
peer writes it after the rank is gone. Each rank also has two *pages* (buffers of ``INLINE_BYTES``, used in
turn) for its inputs to small ops, and several *slots* for the chunks of large ops. A rank waits for another
rank by sleeping on a word of that rank's row with a futex, which works across processes. Two ranks exchange a
few bytes in 10 us this way, compared with 100 us through the peer.

Theory of operation
-------------------
A rank can run an op in two ways. It can *publish* its input in the buffer and complete the op once all ranks
have published theirs, or it can *post* the op to the peer as usual. Each rank decides independently, and one
may time out and post just as another arrives. These rules let both paths complete the same op:

* A rank that posts an op writes ``POSTED`` before it sends the op to the peer.
* A rank that completes an op without the peer writes ``COMPLETED``. It then checks whether any rank has
  posted the op, and notifies the peer if so.
* Whenever the peer receives a posted op or such a notification, it reads the published inputs of the ranks
  that have completed the op.

As in Dekker's algorithm, if two processes each write and then read with a memory barrier (``fence``) in
between, at least one sees the other's write. Either the completing rank sees ``POSTED`` or the peer sees
``COMPLETED``, so a rank that posts always gets an answer. A rank does not reuse a page until all other ranks
have published a later op, at which point they have finished reading the page.

Asynchronous calls follow the same rules. Each rank runs its ops in sequence order. If a rank called an op
long ago but starts it only now, the other ranks simply see a late rank that either publishes or posts the op.
See ``frogzmq.fabric.client.intranode`` for how chunks are pipelined.

The buffer is used only with Linux's futexes, and only on x86-64, whose memory model guarantees that a reader
that sees a word also sees all earlier writes.
"""

from __future__ import annotations

import ctypes
import mmap
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import numpy as np

from frogzmq.base.platform import files, forks, futex
from frogzmq.base.platform.shared_memory import allocate
from frogzmq.base.types import Descriptor
from frogzmq.fabric.memory.arena import PREFIX
from frogzmq.fabric.memory.client import Bytes
from frogzmq.fabric.wire.limits import INLINE_BYTES

MAX_RANKS = 64  # Larger groups have no shared buffer, because each rank reads the rows of all others.
# The positions of the words in a row.
EVENT = 0  # The futex word. It is incremented to announce any other change to the row.
POSTED = 1  # The sequence number of the last op posted to the peer.
COMPLETED = 2  # The sequence number of the last op completed without the peer.
COMPLETED_COUNT = 3  # The number of ops completed without the peer.
STEP = 4  # The progress within the current large op. See ``client.intranode``.
FIRST_SLOT = 5  # The slot that holds the first chunk of that op.
STARTED = 6  # The sequence number of the last large op that was started.
PAGES = 8  # For each of the two pages, two words: the sequence number of its op, and that op's `tag_of` hash.
ROW_WORDS = 16
# Each rank's slots for large ops. They are small enough that the slots of all ranks stay in the CPU caches.
CHUNK_SLOTS = 4
CHUNK_BYTES = 1 << 20
# The `POSTED` value of a rank that publishes nothing, because it has not joined or has left.
ABSENT = 1 << 62
_ALL_WAITERS = 1 << 30
_WORD_BYTES = 8


def supported() -> bool:
    return futex.SUPPORTED


def tag_of(descriptor: Descriptor) -> int:
    """Return a 64-bit hash of a descriptor, with which ranks check that they called the same op."""
    return int.from_bytes(descriptor.digest(0)[:_WORD_BYTES], "little", signed=True)


def path_of(directory: Path, gid: str) -> Path:
    """Return the path of a group's buffer.

    The name starts like that of the arena's own files, so the cleanup after a dead peer removes it too.
    """
    return directory / f"{PREFIX}group-{gid}"


class SharedBuffer:
    """A mapping of the shared buffer for ``ranks`` ranks. Raises ``OSError`` if the file cannot be mapped."""

    def __init__(self, path: Path, ranks: int, *, create: bool = False) -> None:
        flags = os.O_CREAT | os.O_EXCL if create else 0
        self.path = path
        self.size = ranks
        self._pages_offset = -(-ranks * ROW_WORDS * _WORD_BYTES // mmap.PAGESIZE) * mmap.PAGESIZE
        self._slots_offset = self._pages_offset + ranks * 2 * INLINE_BYTES
        total = self._slots_offset + ranks * CHUNK_SLOTS * CHUNK_BYTES
        fd = files.open_file(path, os.O_RDWR | flags, private=True, follow_symlinks=False)
        try:
            if create:
                os.ftruncate(fd, total)
                allocate(fd, 0, self._slots_offset)
            if os.fstat(fd).st_size < total:
                raise OSError(f"The shared buffer file {path} is too short.")
            self._mapped = futex.map_file(fd, total)
        except BaseException:
            if create:
                with suppress(OSError):
                    path.unlink()
            raise
        finally:
            os.close(fd)
        self.words = memoryview(self._mapped).cast("B")[: self._pages_offset].cast("q")
        # Inputs of small ops, as [rank][page].
        self.pages = self._split_buffers(self._pages_offset, 2, INLINE_BYTES)
        # Chunks of large ops, as [rank][slot]. Call `allocate_slots` before writing to them.
        self.slots = self._split_buffers(self._slots_offset, CHUNK_SLOTS, CHUNK_BYTES)
        self._slots_allocated: bool | None = None  # None until the allocation has been attempted.
        self._lock = forks.lock()
        self._address = ctypes.addressof(self._mapped)
        self._futex = futex.load()
        self._timeout = futex.Timespec()
        if create:
            for rank in range(ranks):
                self.words[rank * ROW_WORDS + POSTED] = ABSENT

    def _split_buffers(self, start: int, count: int, size: int) -> list[list[Bytes]]:
        """Split the region at ``start`` into ``count`` buffers of ``size`` bytes for each rank."""
        flat = np.frombuffer(memoryview(self._mapped).cast("B"), np.uint8, self.size * count * size, start)
        return [list(rank_buffers) for rank_buffers in flat.reshape(self.size, count, size)]

    def allocate_slots(self, rank: int) -> bool:
        """Allocate the memory behind the slots of ``rank``, the calling rank. Return False if that fails."""
        if self._slots_allocated is None:
            self._slots_allocated = False
            with suppress(OSError):
                fd = files.open_file(self.path, os.O_RDWR, follow_symlinks=False)
                try:
                    size = CHUNK_SLOTS * CHUNK_BYTES
                    allocate(fd, self._slots_offset + rank * size, size)
                    self._slots_allocated = True
                finally:
                    os.close(fd)
        return self._slots_allocated

    def fence(self) -> None:
        """Issue a memory barrier, so that this process's writes become visible before its next reads."""
        with self._lock:  # The lock is uncontended. Acquiring it runs an atomic instruction, a full barrier.
            pass

    def wake(self, rank: int) -> None:
        """Wake all processes that are waiting for a change to the row of ``rank``."""
        words = self.words
        index = rank * ROW_WORDS + EVENT
        words[index] = (words[index] + 1) & 0x7FFFFFFF
        self._futex(self._address + index * _WORD_BYTES, futex.WAKE, _ALL_WAITERS, None)

    def wait(self, rank: int, event: int, timeout_s: float) -> None:
        """Sleep while the ``EVENT`` word of ``rank`` equals ``event``, for at most ``timeout_s``.

        A signal ends the wait early. Only one thread may call this at a time.
        """
        timeout = self._timeout
        timeout.seconds, timeout.nanoseconds = divmod(int(max(timeout_s, 0.0) * 1e9), 10**9)
        address = self._address + (rank * ROW_WORDS + EVENT) * _WORD_BYTES
        self._futex(address, futex.WAIT, event, ctypes.addressof(timeout))

    # ----------------------------------------------------------------- used by the peer
    def last_completed(self, rank: int) -> int:
        """Return the sequence number of the last op that ``rank`` completed without the peer."""
        return self.words[rank * ROW_WORDS + COMPLETED]

    def published_input(self, rank: int, seq: int, nbytes: int, descriptor: Descriptor) -> bytes | None:
        """Return the input that ``rank`` published for op ``seq``.

        Returns None unless the rank has completed that op here with the same descriptor.
        """
        row = rank * ROW_WORDS
        if self.words[row + COMPLETED] >= seq:
            for page in (0, 1):
                if self.words[row + PAGES + 2 * page] == seq:
                    same = self.words[row + PAGES + 2 * page + 1] == tag_of(descriptor)
                    return self.pages[rank][page][:nbytes].tobytes() if same else None
        return None

    def retire(self, rank: int) -> int:
        """Mark ``rank`` as gone, and return the last op to which it contributed here, or 0 if there is none.

        A fully published input counts even if the rank exited before it saw the result. The input to an
        unfinished large op does not count.
        """
        words = self.words
        row = rank * ROW_WORDS
        last = max(words[row + PAGES], words[row + PAGES + 2])
        if last == words[row + STARTED] > words[row + COMPLETED]:
            last -= 1
        words[row + COMPLETED] = max(words[row + COMPLETED], last)
        words[row + POSTED] = ABSENT
        self.wake(rank)
        return last

    def unlink(self) -> None:
        self.path.unlink(missing_ok=True)

    def progress(self) -> tuple[int, int]:
        """Return (last sequence number, count) of the ops that were completed without the peer."""
        return max(self.words[COMPLETED::ROW_WORDS].tolist()), max(
            self.words[COMPLETED_COUNT::ROW_WORDS].tolist()
        )


def find(directories: Iterable[Path], gid: str, ranks: int) -> SharedBuffer | None:
    """Open a group's buffer in the first of ``directories`` that has it, or return None."""
    if not supported():
        return None
    for directory in directories:
        with suppress(OSError):
            return SharedBuffer(path_of(directory, gid), ranks)
    return None
