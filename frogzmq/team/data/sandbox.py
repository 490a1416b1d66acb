"""A disposable worker process for loading samples that may crash or hang."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from multiprocessing.connection import Connection, wait
from typing import Any, TypeVar, cast

import torch
from torch.utils.data import DataLoader
from torch.utils.data._utils import worker as torch_worker

from frogzmq.base.platform import children
from frogzmq.team.data.inspection import SampleInspector
from frogzmq.team.data.seeding import seed_generators

STARTUP_TIMEOUT_S = 120.0  # the spawn start method imports the user's script again
CALL_TIMEOUT_S = 60.0  # unless the DataLoader has a timeout
_EXIT_TIMEOUT_S = 5.0

Result = TypeVar("Result")


class StartupError(Exception):
    """The process failed for a reason that is unrelated to any sample."""


class InspectorProcess:
    """Runs a ``SampleInspector`` in a process that looks like a DataLoader worker to the dataset.

    A second DataLoader would not do: torch's SIGCHLD handler reports the crash of any of its workers by
    raising an exception at an arbitrary point in the main thread.
    """

    def __init__(self, dataloader: DataLoader[Any]) -> None:
        self._dataloader = dataloader
        self._process: Any = None
        self._connection: Any = None

    def call(self, method: Callable[..., Result], *arguments: int) -> Result:
        """Call a method of ``SampleInspector`` in the process, which is started if necessary.

        Raises:
            StartupError: If the process could not be started or prepared.
            ChildProcessError: If the process died during the call.
            TimeoutError: If the call did not return in time.
        """
        try:
            if self._process is None or not self._process.is_alive():
                self._start()
            self._connection.send((method, arguments))
            result = self._receive(self._dataloader.timeout or CALL_TIMEOUT_S)
            if isinstance(result, StartupError):
                raise result
        except BaseException:
            self.stop()  # a late reply must not be taken for the result of the next call
            raise
        return cast(Result, result)

    def _start(self) -> None:
        self.stop()
        loader = self._dataloader
        context = loader.multiprocessing_context or torch.multiprocessing
        self._connection, child_end = context.Pipe()
        with child_end:
            options = loader.dataset, loader.collate_fn, loader.worker_init_fn, loader.num_workers
            process = context.Process(target=_serve, args=(child_end, os.getpid(), *options), daemon=True)
            process.start()
            self._process = process
        try:
            error = self._receive(STARTUP_TIMEOUT_S)
        except (ChildProcessError, TimeoutError) as failure:
            raise StartupError(str(failure)) from failure
        if error is not None:
            raise error

    def _receive(self, timeout_s: float) -> Any:
        if not wait([self._connection, self._process.sentinel], timeout_s):
            raise TimeoutError(f"The sample inspection process did not reply within {timeout_s:g} s.")
        try:
            if self._connection.poll():
                return self._connection.recv()
        except (EOFError, OSError):
            pass
        raise ChildProcessError("The sample inspection process exited unexpectedly.")

    def stop(self) -> None:
        """Kill the process if it is running. The next call starts a new one."""
        if self._process is not None:
            self._process.kill()
            self._process.join(_EXIT_TIMEOUT_S)
            self._process = None
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def _serve(
    connection: Connection,
    parent_pid: int,
    dataset: Any,
    collate: Callable[[Any], Any],
    worker_init_fn: Callable[[int], None] | None,
    num_workers: int,
) -> None:
    """Answer calls until the parent process exits."""
    # The pipe does not always reveal that exit: a call may hang, and forked siblings hold the other end too.
    children.ExitWatch(parent_pid, lambda: os._exit(1), "frogzmq-parent")
    children.kill_with_parent()  # also ends a call that hangs while it holds the GIL
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a forked process inherits the parent's handler
    torch.set_num_threads(1)
    seed_generators(0)  # worker_init_fn must prepare the dataset in the same way on all members
    torch_worker._worker_info = torch_worker.WorkerInfo(
        id=0, num_workers=num_workers, seed=0, dataset=dataset
    )
    inspector = SampleInspector(dataset, collate)
    try:
        if worker_init_fn is not None:
            worker_init_fn(0)
        connection.send(None)
        while True:
            method, arguments = connection.recv()
            connection.send(method(inspector, *arguments))
    except (EOFError, ConnectionError):
        return
    except Exception as error:  # from worker_init_fn or set_epoch
        connection.send(StartupError(repr(error)))
