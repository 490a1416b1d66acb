"""Handles for pending requests, collectives and point-to-point messages."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from frogzmq.base.digests import TensorHasher
from frogzmq.base.types import Descriptor, OpKind
from frogzmq.errors import DeadlineExceeded, FrogError, WireError
from frogzmq.fabric.memory.client import ArenaMap, Bytes


class Waitable(Protocol):
    """Anything that a thread can wait for. ``done`` changes from False to True once."""

    @property
    def done(self) -> bool: ...


@dataclass(slots=True, eq=False)
class PendingReply:
    """A minimal future for the reply to a request that is not an operation. The first ``resolve`` wins."""

    done: bool = False
    value: object = None
    error: FrogError | None = None

    def resolve(self, value: object = None, error: FrogError | None = None) -> None:
        if not self.done:
            self.value = value
            self.error = error
            self.done = True


def copy_error(error: FrogError) -> FrogError:
    """Return a copy of ``error`` to raise, because re-raising one exception keeps growing its traceback.

    A ``WireError`` is returned as it is.
    """
    return error if isinstance(error, WireError) else type(error)(str(error))


class HandleGroup(Protocol):
    """The part of ``GroupHandle`` that a ``Handle`` uses."""

    name: str
    rank: int
    size: int

    def wait(self, op: Any, timeout_s: float | None) -> None: ...
    def watch(self, op: Any, watcher: Callable[[Any], None], waited: bool) -> bool: ...
    def pump(self) -> None: ...
    def release(self, seq: int) -> None: ...


@dataclass(slots=True, eq=False, repr=False)
class Handle:
    """A pending collective or point-to-point message.

    Attributes:
        done: Whether the operation has completed or failed. After that, the caller may reuse its buffers.
        error: The reason for the failure, or None.
        src: The input buffer, or None if there is none or it is no longer needed.
        is_ready: False while the caller is still filling the buffers. See `GroupHandle.mark_ready`.
        sinks: The output buffers. They are filled one after the other as data arrives.
        finish: An optional callback that runs once after the output is complete, in the receiving thread.
        seq: The sequence number that identifies the operation to the peer.
        taken: The number of bytes copied into `sinks` so far.
        timeout_s: The operation's own timeout, in seconds.
        deadline: The `time.monotonic()` value at which the operation times out and breaks the group.
        held: The `time.monotonic()` value until which the operation is held for the intranode fast path (see
            `GroupHandle`), or 0 if it is not held.
        watchers: The callbacks registered with `add_done_callback()`, or None.
    """

    group: HandleGroup
    src: Bytes | None
    sinks: Sequence[Bytes]
    timeout_s: float
    deadline: float = math.inf
    held: float = 0.0
    is_ready: bool = True
    finish: Callable[[], None] | None = None
    seq: int = 0
    taken: int = 0
    done: bool = False
    error: FrogError | None = None
    watchers: list[Callable[[Any], None]] | None = None

    def wait(self, timeout_s: float | None = None) -> None:
        """Block until the operation is done.

        Args:
            timeout_s: How long to wait, in seconds. If this time runs out, the operation continues and can be
                waited for again. If None, only the operation's own timeout applies. Exceeding that timeout
                breaks the group.

        Raises:
            DeadlineExceeded: A timeout expired. The message names the missing ranks, if they are known.
            FrogError: The operation failed.
        """
        if not self.done:
            self.group.wait(self, timeout_s)
        if self.error is not None:
            raise self.error

    def is_done(self) -> bool:
        """Process pending replies without blocking, and return whether the operation is done."""
        if not self.done:
            self.group.pump()
        return self.done

    def add_done_callback(self, watcher: Callable[[Any], None], *, waited: bool = False) -> None:
        """Register a callback that runs once, when the operation completes or fails.

        Args:
            watcher: Called with this handle. If the operation is already done, the call is immediate. If not,
                it may come from the thread that is reading the socket, so the callback must not block.
            waited: Whether `wait()` will also be called soon. If so, the operation stays eligible for the
                intranode fast path.
        """
        if not self.group.watch(self, watcher, waited):
            watcher(self)

    def copy(self, data: Bytes) -> None:
        """Append `data` to the output buffers, starting at byte `taken`."""
        sinks = self.sinks
        if len(sinks) == 1:
            sinks[0][self.taken : self.taken + len(data)] = data
            self.taken += len(data)
            return
        start = 0
        for sink in sinks:
            stop = start + len(sink)
            if self.taken < stop and len(data):
                offset = self.taken - start
                count = min(stop - self.taken, len(data))
                sink[offset : offset + count] = data[:count]
                data = data[count:]
                self.taken += count
            start = stop

    def release(self) -> None:
        """Drop the references to the caller's buffers."""
        self.src = None
        self.sinks = ()
        self.finish = None

    def describe(self) -> str:
        """Return a description of the operation for use in error messages."""
        raise NotImplementedError

    def late(self, waited_s: float, explanation: str) -> DeadlineExceeded:
        """Build the timeout error. `explanation` says what the operation is waiting for, and may be empty."""
        status = f" Status: {explanation}" if explanation else ""
        return DeadlineExceeded(
            f"Timed out after {waited_s:g} s: rank {self.group.rank} reached its timeout while waiting for "
            f"{self.describe()}.{status}"
        )


class OpHandle(Handle):
    """A pending collective, returned by `GroupHandle.post()`.

    The operation is `done` once its result is in the output buffers, or once it has failed.

    The input `src` has `descriptor.input_bytes(rank, size)` bytes, or is None if this rank contributes
    nothing. It is copied before `post()` returns, unless the operation had to be queued. The block that a
    rank sends to itself in a scatter or all-to-all is an exception: it is read until the operation is done.

    The output buffers `sinks` have `descriptor.output_bytes(rank, size)` bytes in total. If that call returns
    -1, this rank has no output and `sinks` is empty. The buffers are filled in order as the result arrives.

    Attributes:
        descriptor: The collective's kind, reduce op, dtype, shape and root.
        fence: Whether the operation starts only after the group's earlier operations are done on this rank.
        reuse: Whether this is a broadcast that skips what its receivers hold. On a receiver, `src` is then
            None or the output buffer.
        first: The sequence number of the first segment of the same collective, or `seq` if it is not split.
        own: The block that this rank sends to itself, if it is copied directly from `src` to `sinks`.
        own_at: The byte offset of `own` in the result.
        tally: The running digest of the output copied so far, if the group records receipts.
        committed: Whether the intranode fast path has passed the point of no return. From then on `src` may
            have been overwritten, so the operation cannot fall back to the peer.
    """

    __slots__ = ("committed", "descriptor", "fence", "first", "own", "own_at", "reuse", "tally")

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
        self.fence = False
        self.reuse = False
        self.first = 0
        self.own: Bytes | None = None
        self.own_at = 0
        self.tally: TensorHasher | None = None
        self.committed = False

    def is_done(self) -> bool:
        """Return whether the operation is done, without blocking.

        A caller that polls is not going to block in `wait()`, so a held operation is submitted to the peer.
        """
        if not self.done:
            self.group.release(self.seq)
        return super().is_done()

    def keep_own(self) -> tuple[int, int]:
        """Set `own` to the block that bypasses the peer, and return its `(start, stop)` range in `src`."""
        if self.src is None:
            return 0, 0
        if self.descriptor.kind == OpKind.ALL_GATHER:
            self._keep_own_slot(self.src)
        start, stop, result_offset = self.descriptor.self_send_range(self.group.rank, self.group.size)
        if stop > start:
            self.own = self.src[start:stop]
            self.own_at = result_offset
        return start, stop

    def _keep_own_slot(self, src: Bytes) -> None:
        """Use an input that is its own slot of the output, as FSDP's is. numpy then skips the copy."""
        offset = self.group.rank * len(src)
        is_flat = len(self.sinks) == 1 and not self.descriptor.splits
        if is_flat and self.sinks[0].ctypes.data + offset == src.ctypes.data:
            self.own = src
            self.own_at = offset

    def put_runs(self, arena: ArenaMap, runs: Sequence[tuple[int, int, int]], ready: int) -> None:
        """Copy the result from the arena to the output buffers, from byte `taken` up to byte `ready`.

        The result is the concatenation of `runs`, each of which is `(arena segment, offset, size)`.
        """
        start = 0
        for seg, off, size in runs:
            stop = min(start + size, ready)
            if self.taken < stop:
                self.put(arena.view(seg, off, size)[: stop - start], start)
            start += size

    def put(self, data: Bytes, start: int = 0) -> None:
        """Copy `data`, which begins at byte `start` of the result, skipping the bytes already copied.

        The block that this rank sends to itself is taken from `own` instead.
        """
        stop = start + len(data)
        if self.own is not None:
            own_start = self.own_at
            own_stop = self.own_at + len(self.own)
            if self.taken < own_start:
                self.copy(data[self.taken - start : min(stop, own_start) - start])
            if own_start <= self.taken < min(stop, own_stop):
                self.copy(self.own[self.taken - own_start : stop - own_start])
        if self.taken < stop:
            self.copy(data if self.taken == start else data[self.taken - start :])

    def hash_since(self, before: int) -> TensorHasher:
        """Add the output from byte `before` to byte `taken` to the digest, reading it back from `sinks`."""
        tally = self.tally
        if tally is None:
            tally = self.tally = TensorHasher()
        start = 0
        for sink in self.sinks:
            stop = start + len(sink)
            if before < stop and start < self.taken:
                tally.feed(sink[max(before - start, 0) : self.taken - start])
            start = stop
        return tally

    def describe(self) -> str:
        return f"operation {self.seq} of group {self.group.name!r} ({self.descriptor.describe()})"

    def release(self) -> None:
        super().release()
        self.own = None
