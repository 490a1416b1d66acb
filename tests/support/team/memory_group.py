"""A process group whose ranks are threads, with the parts of ``GroupHandle`` that a team uses.

It fails as the real one does: an operation completes if every rank has contributed, even if some have left
since. Otherwise it raises ``RankLost``, or ``Mismatch`` if the ranks called different collectives.
"""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from collections.abc import Callable, Sequence

import numpy as np

from frogzmq.base.types import Descriptor, OpKind, dtype_of
from frogzmq.errors import GroupBroken, Mismatch, RankLost
from frogzmq.fabric.reduce.kernels import reduce_into


class Operation:
    """A pending collective, send or receive."""

    def __init__(self, rank: MemoryRank, sinks: Sequence[np.ndarray] = ()) -> None:
        self._rank = rank
        self._sinks = sinks
        self._done = threading.Event()
        self._callbacks: list[Callable[[Operation], None]] = []
        self.error: Exception | None = None
        self.is_all_reduce = False

    def complete(self, data: np.ndarray | None = None, error: Exception | None = None) -> None:
        if self._done.is_set():
            return
        if data is not None and self._sinks:
            assert len(data) == sum(map(len, self._sinks))
            for sink in self._sinks:
                sink[:], data = data[: len(sink)], data[len(sink) :]
        self.error = error
        self._rank.failure = self._rank.failure or error
        self._rank.pending.discard(self)
        self._done.set()
        for callback in self._callbacks:
            callback(self)

    def add_done_callback(self, callback: Callable[[Operation], None]) -> None:
        with self._rank.group.lock:
            self._callbacks.append(callback)
            if self._done.is_set():
                callback(self)

    def wait(self) -> None:
        """Block until the operation is done. The test's own deadline ends this by killing the member."""
        self._done.wait()
        if self.error is not None:
            raise self.error
        if self.is_all_reduce and self._rank.loses_result():
            raise RankLost("The last chunk did not arrive.")


class MemoryGroup:
    """The state that the ranks of one group share."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.lock = threading.RLock()
        self.departed: set[int] = set()
        # Each rank's contributions to the collectives that have not completed, oldest first.
        self.posted = [deque[tuple[Descriptor, np.ndarray | None, Operation]]() for _ in range(size)]
        # By (sender, receiver, tag).
        self.sent = defaultdict[tuple[int, int, int], deque[np.ndarray]](deque)
        self.receiving = defaultdict[tuple[int, int, int], deque[Operation]](deque)

    def settle(self) -> None:
        """Complete or fail every operation whose outcome is known. Hold the lock."""
        self._settle_collectives()
        self._settle_messages()

    def _settle_collectives(self) -> None:
        while all(self.posted):
            descriptors, inputs, operations = zip(*(queue.popleft() for queue in self.posted), strict=True)
            if len(set(descriptors)) == 1:
                result = _result_of(descriptors[0], inputs)
                for operation in operations:
                    operation.complete(result)
            else:
                for operation in operations:
                    operation.complete(error=Mismatch(f"The ranks called {descriptors}."))
        for rank in self.departed:
            for queue in self.posted:
                for _, _, operation in list(queue)[len(self.posted[rank]) :]:
                    operation.complete(error=RankLost(f"Rank {rank} has left the group."))

    def _settle_messages(self) -> None:
        for key, receives in self.receiving.items():
            while receives and self.sent[key]:
                receives.popleft().complete(self.sent[key].popleft())
            while receives and key[0] in self.departed:
                receives.popleft().complete(error=RankLost(f"Rank {key[0]} has left the group."))


def _result_of(descriptor: Descriptor, inputs: Sequence[np.ndarray | None]) -> np.ndarray | None:
    if descriptor.kind == OpKind.ALL_REDUCE:
        result = np.empty_like(inputs[0])
        reduce_into(result, inputs, dtype_of(descriptor.dtype), descriptor.reduce)
        return result
    if descriptor.kind == OpKind.ALL_GATHER:
        return np.concatenate(inputs)
    assert descriptor.kind in (OpKind.BROADCAST, OpKind.BARRIER), descriptor
    return inputs[descriptor.root]


class MemoryRank:
    """One rank's handle. ``loses_result`` is asked whether a completed all-reduce fails on this rank."""

    def __init__(self, group: MemoryGroup, rank: int, loses_result: Callable[[], bool]) -> None:
        self.group = group
        self.rank = rank
        self.size = group.size
        self.sites: tuple[int, ...] = ()
        self.machines = tuple(map(str, range(group.size)))
        self.messages = self
        self.loses_result = loses_result
        self.left = False
        self.failure: Exception | None = None
        self.pending: set[Operation] = set()

    def _start(self, sinks: Sequence[np.ndarray] = ()) -> Operation:
        if self.failure is not None:
            raise self.failure
        operation = Operation(self, sinks)
        self.pending.add(operation)
        return operation

    def post(self, descriptor: Descriptor, data: np.ndarray | None, sinks: Sequence[np.ndarray]) -> Operation:
        with self.group.lock:
            operation = self._start(sinks)
            operation.is_all_reduce = descriptor.kind == OpKind.ALL_REDUCE
            copy = None if data is None else data.copy()
            self.group.posted[self.rank].append((descriptor, copy, operation))
            self.group.settle()
        return operation

    def send(self, receiver: int, tag: int, dtype: str, data: np.ndarray) -> Operation:
        with self.group.lock:
            operation = self._start()
            self.group.sent[self.rank, receiver, tag].append(data.copy())
            operation.complete()
            self.group.settle()
        return operation

    def receive(self, sender: int, tag: int, dtype: str, sinks: Sequence[np.ndarray]) -> Operation:
        with self.group.lock:
            operation = self._start(sinks)
            self.group.receiving[sender, self.rank, tag].append(operation)
            self.group.settle()
        return operation

    def error(self) -> Exception | None:
        return self.failure

    def leave(self, clean: bool, reason: str, error: Exception | None = None) -> None:
        with self.group.lock:
            if self.left:
                return
            self.left = True
            self.failure = error or self.failure or GroupBroken(f"The group is closed: {reason}")
            for operation in list(self.pending):
                operation.complete(error=self.failure)
            self.group.departed.add(self.rank)
            self.group.settle()
