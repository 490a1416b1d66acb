"""Handles of running operations: torch's ``Work`` over one operation or several, and their futures.

Futures are made on demand only (they cost more than a small op). They are completed on threads that may
block, since callbacks of communication hooks wait for further collectives.

**An error keeps its type on every way out.** ``Work.wait`` raises it in Python, and that is what ``dist.*``,
functional collectives and FSDP call. DDP's reducer does not: when the backward pass ends, it takes the
*value* of a future in C++. There an error that a callback raised is a plain ``RuntimeError`` (torch keeps its
text only), and one given to ``set_exception`` ends the process, because the reducer looks for a tensor in it.
So a future that fails is given a tensor, ``Undelivered``. In Python ``wait`` and ``value`` raise the error in
its place. The reducer cannot but read the tensor to get gradients out of it; that calls Python, which has the
engine raise the error after the reducer is done. So it does not matter whether an operation fails before the
pass ends or while it is waited for.
"""

from __future__ import annotations

import os
import queue
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from types import FrameType
from typing import Any

import torch
from torch.autograd.graph import _engine_run_backward
from torch.distributed import Work
from torch.utils._pytree import tree_leaves

from frogzmq import forks
from frogzmq.backend.errors import (
    FrogError,
    is_inner_pass,
    surface,
    untraced,
    waiting,
)
from frogzmq.backend.timeouts import Duration, to_seconds
from frogzmq.client.group import GroupHandle, OpHandle, Series
from frogzmq.client.messages import MessageHandle
from frogzmq.client.progress import progress
from frogzmq.core.events import ANY_RANK
from frogzmq.errors import FrogError as PlainError

IDLE_S = 30.0
MAX_THREADS = 32
"""Callbacks that wait for each other's collectives need a thread each; more than a few is a design error."""


@untraced
class Undelivered(torch.Tensor):
    """Stands where a result should be: whoever computes with it gets the error instead."""

    error: BaseException

    @staticmethod
    def of(error: BaseException) -> Undelivered:
        self: Undelivered = torch.Tensor._make_subclass(Undelivered, torch.empty(0))
        self.error = error
        return self

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Raise, or in a backward pass let it end with zeros and have the engine raise then.

        What is raised here while the engine ends a pass would be lost if that runs on a GPU's thread, and DDP
        would take the pass for one that goes on.
        """
        error = next(each.error for each in tree_leaves((args, kwargs)) if isinstance(each, cls))
        blank = _BLANK.get(func)
        if blank is None or torch._C._current_graph_task_id() < 0:
            raise error
        torch.autograd.Variable._execution_engine.queue_callback(partial(_raise, error))
        return blank(*args)


_BLANK: dict[Any, Callable[..., torch.Tensor]] = {
    torch.ops.aten.as_strided.default: lambda _, size, *where: torch.zeros(size),
    torch.ops.aten.slice.Tensor: lambda _, dim, start, end, *step: torch.zeros(end - start),
    torch.ops.aten.copy_.default: lambda target, *_: target,
}
"""How DDP reads a bucket: dense parameters by the first two, sparse ones by the third."""


@untraced
def _raise(error: BaseException) -> None:
    raise error


def _unwrap(value: object) -> None:
    if isinstance(value, Undelivered):
        raise value.error


@untraced
class FrogFuture(torch.futures.Future[Any]):
    """A future whose error keeps its type, through ``then`` too (see the module)."""

    def __init__(self, tensors: Sequence[torch.Tensor] = (), devices: Sequence[torch.device] = ()) -> None:
        """For a value on ``devices`` or those of ``tensors``: torch keeps a GPU's streams in step."""
        self._devices = [*devices, *dict.fromkeys(t.device for t in tensors if t.is_cuda)]
        super().__init__(devices=list(self._devices))

    def settle(self, value: Callable[[], Any]) -> None:
        """Complete with what ``value`` returns, or with the error that it raises."""
        try:
            self.set_result(value())  # which torch refuses where it is on another GPU than the future
        except BaseException as error:  # as torch does: what waits must hear of it, whatever it is
            self._set_unwrap_func(_unwrap)
            self.set_result(Undelivered.of(error))

    def then(self, callback: Callable[[torch.futures.Future[Any]], Any]) -> FrogFuture:
        """See ``torch.futures.Future``: other errors than ours become a ``RuntimeError``, as there."""
        child = FrogFuture(devices=self._devices)

        def run() -> Any:
            try:
                return callback(self)
            except PlainError:
                raise
            except BaseException as error:
                text = f"Got the following error when running the callback: {type(error).__name__}: {error}"
                raise RuntimeError(text) from error

        self.add_done_callback(lambda _: child.settle(run))
        return child


_last_pass = -1


def count_step(group: GroupHandle) -> None:
    """An op was called. A step is a backward pass that calls any, as those of DDP and FSDP do."""
    global _last_pass
    task = torch._C._current_graph_task_id()
    if task > _last_pass and not is_inner_pass():
        _last_pass = task
        progress.stepped(group.client, group.job)


def wait_before_ddp(work: Work) -> bool:
    """Where DDP's reducer calls ``get_future``: wait when the backward pass ends, just before DDP does.

    Its C++ hears no Ctrl-C, and no profile shows it waiting.
    """
    if torch._C._current_graph_task_id() >= 0 and _is_reducer(sys._getframe(1).f_back):
        torch.autograd.Variable._execution_engine.queue_callback(partial(_wait, work))
        return True
    return False


def _is_reducer(caller: FrameType | None) -> bool:
    """Whether no Python is between a call and the backward pass: communication hooks may not want to wait.

    Nor does DDP at the end of an inner pass. There is no caller on a GPU's thread.
    """
    return caller is None or (caller.f_code is _engine_run_backward.__code__ and not is_inner_pass())


def _wait(work: Work) -> None:
    with suppress(PlainError):  # the future has it, too
        work.wait()


class GroupWork(Work):
    """What torch asks of any work of ours; ``outputs`` are the tensors that hold its result."""

    outputs: Sequence[torch.Tensor]
    _name: str
    _future: FrogFuture | None = None

    def is_over(self) -> bool:
        """Whether it is completed as far as is known: unlike ``is_completed``, this changes nothing."""
        raise NotImplementedError

    def synchronize(self) -> None:
        """The same as ``wait``: results on a GPU are complete when the op is."""
        self.wait()

    def result(self) -> list[torch.Tensor]:
        if not self.is_completed():
            raise FrogError(f"{self._name}: result() before the operation is complete; call wait() first")
        return self._finish()

    def _finish(self) -> list[torch.Tensor]:
        error = self.exception()
        if error is not None:
            raise error
        return list(self.outputs)

    def source_rank(self) -> int:
        raise FrogError(f"{self._name}: source_rank() has no meaning for this operation")

    def _source_rank(self) -> int:
        return self.source_rank()


class FrogWork(GroupWork):
    """One collective or message; ``root`` is the rank that the data comes from, if it is one."""

    def __init__(
        self,
        op: OpHandle | Series | MessageHandle,
        outputs: Sequence[torch.Tensor],
        name: str,
        root: int = -1,
    ) -> None:
        super().__init__()
        self._op = op
        self.outputs = outputs
        self._name = name
        self._root = root

    @waiting
    def wait(self, timeout: Duration | None = None) -> bool:
        """``timeout`` (None, zero or negative: the op's own) bounds this wait only: the op goes on."""
        seconds = None if timeout is None else to_seconds(timeout)
        try:
            self._op.wait(seconds if seconds is None or seconds > 0 else None)
        except PlainError as error:
            raise surface(error) from None
        return True

    @property
    def timeout(self) -> timedelta:
        op = self._op.ops[0] if isinstance(self._op, Series) else self._op
        return timedelta(seconds=op.timeout_s)

    def is_over(self) -> bool:
        return self._op.done

    def is_completed(self) -> bool:
        return self._op.is_done()

    def is_success(self) -> bool:
        return self._op.is_done() and self._op.error is None

    def exception(self) -> FrogError | None:
        error = self._op.error if self._op.done else None
        return None if error is None else surface(error)

    def get_future(self) -> FrogFuture:
        by_ddp = wait_before_ddp(self)
        if self._future is None:
            future = self._future = FrogFuture(self.outputs)
            if by_ddp and not isinstance(self._op, MessageHandle):  # C++ alone has it: nothing blocks
                # With `static_graph`, the first pass's buckets come when it is over, and DDP waits at once.
                later = torch._C._current_autograd_node() is not None
                self._op.add_done_callback(lambda _: future.settle(self._finish), waited=later)
            else:
                self._op.add_done_callback(lambda _: completer.submit(lambda: future.settle(self._finish)))
        return self._future

    def source_rank(self) -> int:
        if isinstance(self._op, MessageHandle) and self._op.receives:
            if self._op.source == ANY_RANK:
                raise FrogError(f"{self._name}: source_rank() before the message has come; call wait() first")
            return self._op.source
        return self._root if self._root >= 0 else super().source_rank()


class JointWork(GroupWork):
    """Done when all of ``works`` are; fails as the first of them that failed.

    ``finish`` runs once, when somebody asks for the result.
    """

    def __init__(
        self,
        works: Sequence[Any],
        outputs: Sequence[torch.Tensor],
        name: str,
        finish: Callable[[], None] | None = None,
    ) -> None:
        super().__init__()
        self._works = works
        self.outputs = outputs
        self._name = name
        self._then = finish
        self._lock = forks.lock()

    @waiting
    def wait(self, timeout: Duration | None = None) -> bool:
        """Each of the works may take ``timeout`` (None: its own)."""
        for work in self._works:
            work.wait(timeout)
        self._complete()
        return True

    @property
    def timeout(self) -> timedelta:
        return max((work.timeout for work in self._works), default=timedelta())

    def is_over(self) -> bool:
        return all(work.is_over() for work in self._works)

    def is_completed(self) -> bool:
        return all([work.is_completed() for work in self._works])

    def is_success(self) -> bool:
        return all([work.is_success() for work in self._works])

    def exception(self) -> Any:
        return next((error for work in self._works if (error := work.exception()) is not None), None)

    def get_future(self) -> FrogFuture:
        if self._future is None:
            future = self._future = FrogFuture(self.outputs)
            parts = [work.get_future() for work in self._works]
            torch.futures.collect_all(parts).add_done_callback(lambda _: future.settle(self._finish))
        wait_before_ddp(self)
        return self._future

    def _finish(self) -> list[torch.Tensor]:
        outputs = super()._finish()
        self._complete()
        return outputs

    def _complete(self) -> None:
        if self._then is not None:
            with self._lock:  # a second thread must not go on before the first one is done
                if self._then is not None:
                    self._then()
                    self._then = None


class Completer:
    """Threads that complete futures: as many as block at once, gone when idle or stopped."""

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._lock = forks.lock()
        self._threads: list[threading.Thread] = []
        self._idle = 0
        self._waiting = 0

    def submit(self, job: Callable[[], None]) -> None:
        """Run ``job`` soon, on a thread that it may block."""
        if self._pid != os.getpid():
            self._reset()  # a forked child has none of the threads
        with self._lock:
            self._waiting += 1
            if self._waiting > self._idle and len(self._threads) < MAX_THREADS:
                thread = threading.Thread(target=self._run, name="frogzmq-futures", daemon=True)
                self._threads.append(thread)
                self._idle += 1
                thread.start()
        self._jobs.put(job)

    def _run(self) -> None:
        while True:
            told = True
            try:
                job = self._jobs.get(timeout=IDLE_S)
            except queue.Empty:
                job = None
                told = False
            with self._lock:
                if job is None and self._waiting:
                    if told:  # to end, but not before somebody has taken what waits
                        self._jobs.put(None)
                    continue
                self._idle -= 1
                if job is None:
                    self._threads.remove(threading.current_thread())
                    return
                self._waiting -= 1
            job()
            with self._lock:
                self._idle += 1

    def stop(self) -> None:
        """Let all threads finish what they do and end (called at shutdown and at exit)."""
        if self._pid != os.getpid():
            return
        with self._lock:
            threads = list(self._threads)
        for _ in threads:
            self._jobs.put(None)
        for thread in threads:
            if thread is not threading.current_thread():
                thread.join(timeout=5)


completer = Completer()
