"""Lets background threads ask the training thread to use a device on their behalf."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, wait
from typing import TypeVar

from torch import Tensor

from frogzmq.devices.accelerator import is_accelerator
from frogzmq.errors import GroupBroken

POLL_INTERVAL_S = 0.1

T = TypeVar("T")


class Handoff:
    """Runs jobs that read or write ``tensors`` in a thread that may do so.

    On the CPU, any thread may, so jobs run at once. On an accelerator, they wait until the training thread
    calls ``serve``: a second thread can abort the process on MPS, and break the capture of a CUDA graph.
    ``wake`` interrupts the training thread if it is idle.

    Attributes:
        background: The thread that takes a member's steps, if that is not the training thread.
    """

    def __init__(self, tensors: Iterable[Tensor], wake: Callable[[], None] = lambda: None) -> None:
        self._is_needed = any(map(is_accelerator, {tensor.device for tensor in tensors}))
        self._wake = wake
        self._jobs: deque[Callable[[], None]] = deque()
        self._is_closed = False
        self.background: threading.Thread | None = None

    def submit(self, job: Callable[[], None]) -> None:
        """Run ``job`` now or later, unless it is already waiting. Any thread may call this."""
        if not self._is_needed:
            job()
        elif job not in self._jobs.copy():
            self._jobs.append(job)
            self._wake()

    def call(self, job: Callable[[], T]) -> T:
        """Return the result of ``job``. Only the training thread and ``background`` may call this.

        ``background`` waits until the script's current step ends, however long that takes. The team's timeout
        applies to that step.

        Raises:
            GroupBroken: If ``close`` is called first.
        """
        if not self._is_needed or threading.current_thread() is not self.background:
            return job()
        future: Future[T] = Future()

        def run() -> None:
            try:
                future.set_result(job())
            except BaseException as error:
                future.set_exception(error)
                if not isinstance(error, Exception):  # Ctrl-C is meant for the script
                    raise

        self.submit(run)
        while not wait([future], POLL_INTERVAL_S).done:
            if self._is_closed:
                raise GroupBroken("The training loop has ended.")
        return future.result()

    def serve(self) -> None:
        """Run the jobs that are waiting. In ``background``, this does nothing."""
        while self._jobs and threading.current_thread() is not self.background:
            self._jobs.popleft()()

    def close(self) -> None:
        """Declare that the training thread no longer serves."""
        self._is_closed = True
