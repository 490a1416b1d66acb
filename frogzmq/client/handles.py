"""Handles for pending requests, collectives and point-to-point messages."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from frogzmq.errors import DeadlineExceeded, FrogError, WireError
from frogzmq.memory.client import Bytes


class Waitable(Protocol):
    """Anything that a thread can wait for. ``done`` changes from False to True once."""

    @property
    def done(self) -> bool: ...


class PendingReply:
    """A minimal future for the reply to a request that is not an operation. The first ``resolve`` wins."""

    __slots__ = ("done", "error", "value")

    def __init__(self) -> None:
        self.done = False
        self.value: object = None
        self.error: FrogError | None = None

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


class Handle:
    """A pending collective or point-to-point message.

    Attributes:
        done: Whether the operation has completed or failed. After that, the caller may reuse its buffers.
        error: The reason for the failure, or None.
        src: The input buffer, or None if there is none or it is no longer needed.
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

    __slots__ = (
        "deadline",
        "done",
        "error",
        "finish",
        "group",
        "held",
        "seq",
        "sinks",
        "src",
        "taken",
        "timeout_s",
        "watchers",
    )

    def __init__(
        self, group: HandleGroup, src: Bytes | None, sinks: Sequence[Bytes], timeout_s: float
    ) -> None:
        self.group = group
        self.src = src
        self.sinks = sinks
        self.timeout_s = timeout_s
        self.deadline = math.inf
        self.held = 0.0
        self.finish: Callable[[], None] | None = None
        self.seq = 0
        self.taken = 0
        self.done = False
        self.error: FrogError | None = None
        self.watchers: list[Callable[[Any], None]] | None = None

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
