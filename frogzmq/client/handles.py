"""Handles of what a rank has asked its peer for; started in turn, done when the answer is there."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np

from frogzmq import forks
from frogzmq.digests import Tally
from frogzmq.errors import DeadlineExceeded, FrogError, WireError
from frogzmq.memory.client import ArenaMap, Bytes
from frogzmq.types import Descriptor


class Starter:
    """Starts what waits (for a block of the arena, for room in the window), one thread at a time.

    Whoever notices that something became possible calls ``run`` and never waits: if another thread is at it
    (and holds ``lock``), that one goes on with what has become possible meanwhile.
    """

    def __init__(self) -> None:
        self.lock = forks.lock()
        self._news = object()  # another one after each call: something may have become possible since

    def run(self, possible: Callable[[], bool], start: Callable[[], bool]) -> None:
        """Call ``start`` while ``possible``, until it returns False: what it needs is not there yet.

        Who makes that possible must call ``run`` again, at any time after ``start`` has asked for it.
        """
        self._news = object()
        while possible() and self.lock.acquire(blocking=False):
            stuck, news = False, self._news
            try:
                while not stuck and possible():
                    stuck = not start()
            finally:
                self.lock.release()
            if stuck and news is self._news:
                return


class PendingReply:
    """The answer to one request that is not an op."""

    __slots__ = ("done", "error", "value")

    def __init__(self) -> None:
        self.done = False
        self.value: object = None
        self.error: FrogError | None = None

    def resolve(self, value: object = None, error: FrogError | None = None) -> None:
        if not self.done:
            self.value, self.error = value, error
            self.done = True


def again(error: FrogError) -> FrogError:
    """A fresh copy: raising one exception twice would chain its tracebacks without bound."""
    return error if isinstance(error, WireError) else type(error)(str(error))


class HandleGroup(Protocol):
    """What handles need of their ``GroupHandle``."""

    name: str
    rank: int
    size: int

    def wait(self, op: Any, timeout_s: float | None) -> None: ...
    def watch(self, op: Any, watcher: Callable[[Any], None], waited: bool) -> bool: ...
    def pump(self) -> None: ...
    def release(self, seq: int) -> None: ...


class Handle:
    """A collective or message that was called: ``done`` once its memory is the caller's again, or it failed.

    ``sinks`` receive its bytes, one after the other, as they arrive. ``finish`` runs once after that, in
    whichever thread receives.
    """

    __slots__ = (
        "deadline", "done", "error", "finish", "group", "held", "seq", "sinks", "src", "taken", "timeout_s",
        "watchers",
    )  # fmt: skip

    def __init__(
        self, group: HandleGroup, src: Bytes | None, sinks: Sequence[Bytes], timeout_s: float
    ) -> None:
        self.group, self.src, self.sinks, self.timeout_s = group, src, sinks, timeout_s
        self.deadline = math.inf  # when it breaks the group (monotonic seconds)
        self.held = 0.0  # until when an op stays in the queue, as somebody may wait for it: see `GroupHandle`
        self.finish: Callable[[], None] | None = None
        self.seq = 0  # by which number the peer knows it
        self.taken = 0  # bytes that have been copied into the sinks
        self.done = False
        self.error: FrogError | None = None
        self.watchers: list[Callable[[Any], None]] | None = None

    def wait(self, timeout_s: float | None = None) -> None:
        """Return when done; raise the handle's error, or ``DeadlineExceeded`` after ``timeout_s``.

        Without ``timeout_s`` its own time counts, and running out of it breaks the group: the error says who
        has not arrived. A shorter wait that runs out leaves it going on.
        """
        if not self.done:
            self.group.wait(self, timeout_s)
        if self.error is not None:
            raise self.error

    def is_done(self) -> bool:
        """Take in what has arrived, without waiting, and say whether it is done."""
        if not self.done:
            self.group.pump()
        return self.done

    def add_done_callback(self, watcher: Callable[[Any], None], *, waited: bool = False) -> None:
        """Call ``watcher(op)`` once when done, at once if it is; in a receiving thread: it must not block.

        ``waited``: somebody will also wait for it before long.
        """
        if not self.group.watch(self, watcher, waited):
            watcher(self)

    def copy(self, data: Bytes) -> None:
        """Copy the next bytes into the sinks (``taken`` says from where on)."""
        sinks = self.sinks
        if len(sinks) == 1:
            np.copyto(sinks[0][self.taken : self.taken + len(data)], data)
            self.taken += len(data)
            return
        start = 0
        for sink in sinks:
            stop = start + len(sink)
            if self.taken < stop and len(data):
                at = self.taken - start
                take = min(stop - self.taken, len(data))
                np.copyto(sink[at : at + take], data[:take])
                data = data[take:]
                self.taken += take
            start = stop

    def release(self) -> None:
        """Let go of the caller's memory."""
        self.src, self.sinks, self.finish = None, (), None

    def describe(self) -> str:
        raise NotImplementedError

    def late(self, waited_s: float, explanation: str) -> DeadlineExceeded:
        missing = f"; {explanation}" if explanation else ""
        return DeadlineExceeded(
            f"Timed out after {waited_s:g} s: timeout while waiting for {self.describe()} "
            f"on rank {self.group.rank}{missing}"
        )


class OpHandle(Handle):
    """A collective that was called: ``done`` once its result stands in the sinks, or it failed.

    ``src`` has ``descriptor.gives(rank, size)`` bytes (or is None: the rank gives none), and is read until it
    has been copied, which is before ``post`` returns unless the op had to queue; what a rank deals out to
    itself is read until the op is done. ``sinks`` receive the result's bytes, one after the other,
    ``descriptor.gets(rank, size)`` in all (none where that is -1); they are written as the result arrives.
    """

    __slots__ = ("committed", "descriptor", "fence", "first", "own", "own_at", "tally")

    def __init__(
        self,
        group: HandleGroup,
        descriptor: Descriptor,
        src: Bytes | None,
        sinks: Sequence[Bytes],
        timeout_s: float,
    ) -> None:
        super().__init__(group, src, sinks, timeout_s)
        self.descriptor = descriptor
        self.deadline = time.monotonic() + timeout_s
        self.fence = False  # the op is held back until all earlier ops of the group are done here
        self.first = 0  # number of the first segment of the same op
        self.own: Bytes | None = None  # given to itself, where that goes straight from `src` to the sinks
        self.own_at = 0  # where in the result `own` stands
        self.tally: Tally | None = None  # where a receipt is kept: the root of what has been copied so far
        self.committed = False  # done without the peer, with no way back: `src` may be written over

    def is_done(self) -> bool:
        """See ``Handle``. Who asks does something else meanwhile: the op is not held back any longer."""
        if not self.done:
            self.group.release(self.seq)
        return super().is_done()

    def keep_own(self) -> tuple[int, int]:
        """Decide what goes straight to the sinks: the bytes of ``src`` that the peer need not have."""
        if self.src is None:
            return 0, 0
        start, stop, at = self.descriptor.own(self.group.rank, self.group.size)
        if stop > start:
            self.own, self.own_at = self.src[start:stop], at
        return start, stop

    def put_runs(self, arena: ArenaMap, runs: Sequence[tuple[int, int, int]], ready: int) -> None:
        """Copy what is not taken yet of the first ``ready`` bytes; they stand at ``runs``, end to end."""
        start = 0
        for seg, off, size in runs:
            upto = min(start + size, ready)
            if self.taken < upto:
                self.put(arena.view(seg, off, size)[: upto - start], start)
            start += size

    def put(self, data: Bytes, start: int = 0) -> None:
        """Copy what is not taken yet of ``data``, the result from byte ``start`` on; its own from ``own``."""
        stop = start + len(data)
        if self.own is not None:
            first, last = self.own_at, self.own_at + len(self.own)
            if self.taken < first:
                self.copy(data[self.taken - start : min(stop, first) - start])
            if first <= self.taken < min(stop, last):
                self.copy(self.own[self.taken - first : stop - first])
        if self.taken < stop:
            self.copy(data[self.taken - start :])

    def hash_since(self, before: int) -> Tally:
        """Count what stands in the sinks from byte ``before`` to ``taken``, read back from there."""
        tally = self.tally
        if tally is None:
            tally = self.tally = Tally()
        start = 0
        for sink in self.sinks:
            stop = start + len(sink)
            if before < stop and start < self.taken:
                tally.feed(sink[max(before - start, 0) : self.taken - start])
            start = stop
        return tally

    def describe(self) -> str:
        return f"op {self.seq} of group {self.group.name!r}: {self.descriptor.describe()}"

    def release(self) -> None:
        super().release()
        self.own = None
