"""torch ``Work`` handles for one or several operations in flight, and their futures.

Futures are created only on demand, because a future costs more than a small op. They are completed on threads
that are allowed to block, because the callbacks of DDP communication hooks wait for further collectives. On a
device that only the caller's thread may use, such as MPS, ``get_future`` waits for the operation instead.

**Errors keep their type on every path to the caller.** ``dist.*``, functional collectives and FSDP call
``Work.wait``, which raises the error in Python. DDP's reducer instead reads the *value* of a future in C++ at
the end of the backward pass. On that path, an error raised by a callback becomes a plain ``RuntimeError``
with only the message preserved. An error passed to ``set_exception`` crashes the process, because the reducer
expects a tensor.

A failed future is therefore completed with an ``ErrorTensor``. In Python, ``wait`` and ``value`` raise the
error instead of returning that tensor. The reducer has to read the tensor to extract the gradients, which
invokes ``__torch_dispatch__``. That method makes the autograd engine raise the error after the reducer is
done. The outcome is the same whether the operation fails before the end of the pass or during the final wait.
"""

from __future__ import annotations

import queue
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial
from types import FrameType
from typing import Any

import torch
from torch.autograd.graph import _engine_run_backward
from torch.distributed import Work
from torch.utils._pytree import tree_leaves

from frogzmq.backend import Duration, to_seconds
from frogzmq.backend.errors import FrogError, in_nested_backward, profiled_wait, to_torch_error, untraced
from frogzmq.base.platform import forks
from frogzmq.devices.accelerator import accelerator_of, need_one_thread
from frogzmq.devices.staging import Staging, run_deferred_write_backs
from frogzmq.errors import FrogError as PlainError
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.client.handles import OpHandle
from frogzmq.fabric.client.messages import MessageHandle
from frogzmq.fabric.client.progress import progress
from frogzmq.fabric.client.segments import Series
from frogzmq.fabric.core.events import ANY_RANK

MAX_THREADS = 32
"""The maximum number of threads that complete futures. Each callback that blocks on a collective uses one."""


@untraced
class ErrorTensor(torch.Tensor):
    """A placeholder for the result of a failed operation. Computing with it raises the operation's error."""

    error: BaseException
    result_device: torch.device | str  # where the result would have been

    @staticmethod
    def of(error: BaseException, result_device: torch.device | str = "cpu") -> ErrorTensor:
        self: ErrorTensor = torch.Tensor._make_subclass(ErrorTensor, torch.empty(0, device="cpu"))
        self.error = error
        self.result_device = result_device
        return self

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Raise the error, or defer it if DDP is reading a bucket during a backward pass.

        If the error is deferred, DDP reads zeros, and the autograd engine raises the error at the end of the
        backward pass. Raising directly would leave DDP believing that the pass is still running. The error
        would also be lost if the engine finishes the pass on a GPU thread.
        """
        error = next(leaf.error for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, cls))
        substitute = _BUCKET_READ_SUBSTITUTES.get(func)
        if substitute is None or torch._C._current_graph_task_id() < 0:
            raise error
        torch.autograd.Variable._execution_engine.queue_callback(partial(_raise, error))
        return substitute(*args)


def _zeros(placeholder: ErrorTensor, size: Sequence[int]) -> torch.Tensor:
    """Return zeros on the result's device, because ``gradient_as_bucket_view`` makes them a gradient."""
    return torch.zeros(size, device=placeholder.result_device)


_BUCKET_READ_SUBSTITUTES: dict[Any, Callable[..., torch.Tensor]] = {
    torch.ops.aten.as_strided.default: lambda tensor, size, *where: _zeros(tensor, size),
    torch.ops.aten.slice.Tensor: lambda tensor, dim, start, end, *step: _zeros(tensor, [end - start]),
    torch.ops.aten.copy_.default: lambda target, *_: target,
}
"""Substitutes for the ops with which DDP reads a bucket.

DDP uses ``as_strided`` and ``slice`` for dense parameters, and ``copy_`` for sparse ones.
"""


@untraced
def _raise(error: BaseException) -> None:
    raise error


def _unwrap(value: object) -> None:
    if isinstance(value, ErrorTensor):
        raise value.error


@untraced
class FrogFuture(torch.futures.Future[Any]):
    """A future that preserves the type of its error, also through ``then``. See the module docstring."""

    def __init__(self, tensors: Sequence[torch.Tensor] = (), devices: Sequence[torch.device] = ()) -> None:
        """Create a future for a value on ``devices`` or on the devices of ``tensors``.

        torch synchronizes the streams of those devices if it can. Otherwise ``then`` waits for the device.
        """
        self._devices = [*devices, *dict.fromkeys(t.device for t in tensors if not t.is_cpu)]
        supported = (device for device in self._devices if accelerator_of(device).supports_futures)
        super().__init__(devices=list(supported))

    def complete_with(self, compute: Callable[[], Any]) -> None:
        """Complete the future with the result of ``compute()``, or with the error that it raises."""
        # torch runs the callbacks with the current device of the completing thread.
        on_device = accelerator_of(self._devices[0]).select() if self._devices else nullcontext()
        with on_device:
            try:
                # torch rejects a result on a GPU that is not among the future's devices.
                self.set_result(compute())
            except BaseException as error:  # As in torch, waiters must receive any kind of error.
                self._set_unwrap_func(_unwrap)
                self.set_result(ErrorTensor.of(error, *self._devices[:1]))

    def then(self, callback: Callable[[torch.futures.Future[Any]], Any]) -> FrogFuture:
        """Chain a callback. frogzmq errors keep their type. Others become ``RuntimeError``, as in torch."""
        child = FrogFuture(devices=self._devices)

        def run() -> Any:
            try:
                result = callback(self)
                for accelerator in map(accelerator_of, self._devices):
                    if not accelerator.supports_futures:
                        accelerator.synchronize()
                return result
            except PlainError:
                raise
            except BaseException as error:
                text = f"Got the following error when running the callback: {type(error).__name__}: {error}"
                raise RuntimeError(text) from error

        self.add_done_callback(lambda _: child.complete_with(run))
        return child


_last_backward_id = -1


def count_step(group: GroupHandle) -> None:
    """Count a training step if the op just posted is the first one in the current backward pass.

    A step is a top-level backward pass that posts at least one op, as those of DDP and FSDP do.
    """
    global _last_backward_id
    task = torch._C._current_graph_task_id()
    if task > _last_backward_id and not in_nested_backward():
        _last_backward_id = task
        progress.record_step(group.client, group.job)


def queue_wait_if_called_by_ddp(work: Work) -> bool:
    """Queue a wait for ``work`` at the end of the backward pass, if DDP's reducer is calling ``get_future``.

    This wait runs just before the reducer's own wait in C++, which ignores Ctrl-C and does not appear in
    profiles. Returns whether the caller is the reducer.
    """
    if torch._C._current_graph_task_id() >= 0 and _is_reducer(sys._getframe(1).f_back):
        torch.autograd.Variable._execution_engine.queue_callback(partial(_wait_ignoring_errors, work))
        return True
    return False


def _is_reducer(caller: FrameType | None) -> bool:
    """Return whether the call comes directly from the backward pass, with no Python frame in between.

    The result is False for a communication hook, which may not want to wait for the op. It is also False in a
    nested backward pass, because DDP does not wait at the end of one. ``caller`` is None on a GPU's autograd
    thread, where only the reducer can be calling.
    """
    return caller is None or (caller.f_code is _engine_run_backward.__code__ and not in_nested_backward())


def _wait_ignoring_errors(work: Work) -> None:
    # PlainError is the torch-independent base of all frogzmq errors. The future also carries the error.
    with suppress(PlainError):
        work.wait()


class GroupWork(Work):
    """Base class of frogzmq's ``Work`` handles. ``outputs`` are the tensors that hold the result."""

    outputs: Sequence[torch.Tensor]
    _name: str
    _future: FrogFuture | None = None

    def is_over(self) -> bool:
        """Return whether the work is known to be complete. Unlike ``is_completed``, this does no I/O."""
        raise NotImplementedError

    def synchronize(self) -> None:
        """Equivalent to ``wait``, because results have reached the GPU by the time the op completes."""
        self.wait()

    def result(self) -> list[torch.Tensor]:
        if not self.is_completed():
            raise FrogError(
                f"{self._name}: result() was called before the operation completed. Call wait() first."
            )
        return self._finish()

    def _finish(self) -> list[torch.Tensor]:
        """Return the outputs of the completed work, or raise its error."""
        error = self.exception()
        if error is not None:
            raise error
        return list(self.outputs)

    def _complete_in_calling_thread(self, future: FrogFuture, *, after_backward: bool = False) -> None:
        """Wait for the work and complete ``future``, either now or at the end of the backward pass."""

        def wait_for_outputs() -> list[torch.Tensor]:
            self.wait()
            return self._finish()

        complete = partial(future.complete_with, wait_for_outputs)
        if after_backward:
            torch.autograd.Variable._execution_engine.queue_callback(complete)
        else:
            complete()

    def source_rank(self) -> int:
        raise FrogError(f"{self._name}: source_rank() is not defined for this operation.")

    def _source_rank(self) -> int:
        return self.source_rank()


class FrogWork(GroupWork):
    """The ``Work`` of one collective or message. ``root`` is the op's root rank, or -1 if it has none."""

    def __init__(
        self,
        op: OpHandle | Series | MessageHandle,
        outputs: Sequence[torch.Tensor],
        name: str,
        root: int = -1,
        staging: Staging | None = None,
    ) -> None:
        super().__init__()
        self._op = op
        self.outputs = outputs
        self._name = name
        self._root = root
        self._staging = staging

    @profiled_wait
    def wait(self, timeout: Duration | None = None) -> bool:
        """Wait for the op to complete.

        ``timeout`` limits only this wait, and the op continues after it expires. If it is None, zero or
        negative, the op's own timeout applies.
        """
        seconds = 0.0 if timeout is None else to_seconds(timeout)
        limit_s = seconds if seconds > 0 else None
        try:
            if self._staging is not None:
                self._staging.wait_for_inputs(limit_s or self.timeout.total_seconds())
            self._op.wait(limit_s)
            if self._staging is not None:
                self._staging.wait_for_outputs(limit_s or self.timeout.total_seconds())
        except PlainError as error:
            raise to_torch_error(error) from None
        run_deferred_write_backs(self.outputs)
        return True

    @property
    def timeout(self) -> timedelta:
        op = self._op.ops[0] if isinstance(self._op, Series) else self._op
        return timedelta(seconds=op.timeout_s)

    def is_over(self) -> bool:
        return self._op.done and not (self._staging and self._staging.is_writing)

    def is_completed(self) -> bool:
        is_done = self._op.is_done() and self.is_over()
        run_deferred_write_backs(self.outputs)
        return is_done

    def is_success(self) -> bool:
        return self.is_completed() and self._op.error is None

    def exception(self) -> FrogError | None:
        error = self._op.error if self._op.done else None
        return None if error is None else to_torch_error(error)

    def _finish(self) -> list[torch.Tensor]:
        if self._staging is not None:
            self.wait()
        return super()._finish()

    def get_future(self) -> FrogFuture:
        by_ddp = queue_wait_if_called_by_ddp(self)
        if self._future is None:
            future = self._future = FrogFuture(self.outputs)
            # Normally DDP calls this from an autograd node and waits at the end of the backward pass. The
            # exception is the first iteration with `static_graph`: DDP then reduces its buckets after the
            # pass has ended, and waits for them immediately.
            waits_later = by_ddp and torch._C._current_autograd_node() is not None
            if need_one_thread(self.outputs):
                self._complete_in_calling_thread(future, after_backward=waits_later)
            elif by_ddp and self._staging is None and not isinstance(self._op, MessageHandle):
                # DDP's future is held only by C++, so it has no callbacks that could block. It can therefore
                # be completed directly, without the thread pool.
                self._op.add_done_callback(lambda _: future.complete_with(self._finish), waited=waits_later)
            else:
                self._op.add_done_callback(
                    lambda _: completer.submit(lambda: future.complete_with(self._finish)), waited=waits_later
                )
        return self._future

    def source_rank(self) -> int:
        if isinstance(self._op, MessageHandle) and self._op.receives:
            if self._op.source == ANY_RANK:
                raise FrogError(
                    f"{self._name}: source_rank() was called before the message arrived. Call wait() first."
                )
            return self._op.source
        return self._root if self._root >= 0 else super().source_rank()


class CompositeWork(GroupWork):
    """A ``Work`` that completes when all of ``works`` have. It raises the first failed work's error.

    ``finish`` runs once, the first time that the caller waits for the result or requests it.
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
        self._finalizer = finish
        self._lock = forks.lock()

    @profiled_wait
    def wait(self, timeout: Duration | None = None) -> bool:
        """Wait for all works. ``timeout`` applies to each one separately; None means each work's own."""
        for work in self._works:
            work.wait(timeout)
        self._run_finalizer()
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
            if need_one_thread(self.outputs):
                self._complete_in_calling_thread(future)
            else:
                all_done = torch.futures.collect_all([work.get_future() for work in self._works])
                all_done.add_done_callback(lambda _: future.complete_with(self._finish))
        queue_wait_if_called_by_ddp(self)
        return self._future

    def _finish(self) -> list[torch.Tensor]:
        outputs = super()._finish()
        self._run_finalizer()
        return outputs

    def _run_finalizer(self) -> None:
        if self._finalizer is not None:
            with self._lock:  # A second thread must not return before the first has finished the callback.
                if self._finalizer is not None:
                    self._finalizer()
                    self._finalizer = None


class FutureCompleter:
    """A thread pool that completes futures. It grows whenever all threads are busy, up to ``MAX_THREADS``.

    Python would wait at exit for a ``ThreadPoolExecutor``, even if a callback is blocked on a collective.
    """

    def __init__(self) -> None:
        self._lock = forks.lock()
        self._unfinished_jobs = 0
        self._reset()
        forks.in_child(self._reset)  # A forked child does not inherit the threads.

    def _reset(self) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._threads: list[threading.Thread] = []

    def submit(self, job: Callable[[], None]) -> None:
        """Run ``job`` on a pool thread. The job is allowed to block."""
        with self._lock:
            self._unfinished_jobs += 1
            self._jobs.put(job)
            if len(self._threads) < min(self._unfinished_jobs, MAX_THREADS):
                run = partial(self._run, self._jobs)
                self._threads.append(threading.Thread(target=run, name="frogzmq-futures", daemon=True))
                self._threads[-1].start()

    def _run(self, jobs: queue.SimpleQueue[Callable[[], None] | None]) -> None:
        while (job := jobs.get()) is not None:
            job()
            del job  # it refers to tensors
            with self._lock:
                self._unfinished_jobs -= 1

    def stop(self) -> None:
        """Stop all threads after their remaining jobs. A later job starts a new thread."""
        with self._lock:
            jobs, threads = self._jobs, self._threads
            self._reset()
        for _ in threads:
            jobs.put(None)
        for thread in threads:
            if thread is not threading.current_thread():
                thread.join(timeout=5)


completer = FutureCompleter()
