"""A background thread that cannot keep the process from exiting."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeAlias, TypeVar

EXIT_TIMEOUT_S = 10.0

T = TypeVar("T")
_Tasks: TypeAlias = "SimpleQueue[Callable[[], None] | None]"


class BackgroundThread:
    """Runs functions in the order of their submission. It ends when this object is deleted.

    Python would wait at exit for a ``ThreadPoolExecutor``, even if its disk never responds.
    """

    def __init__(self, name: str) -> None:
        self._tasks: _Tasks = SimpleQueue()
        thread = threading.Thread(target=_work, args=(self._tasks,), name=name, daemon=True)
        thread.start()
        weakref.finalize(self, _stop, self._tasks, thread)

    def submit(self, function: Callable[..., T], *args: Any) -> Future[T]:
        future: Future[T] = Future()
        self._tasks.put(partial(_run, future, partial(function, *args)))
        return future


def _run(future: Future[T], function: Callable[[], T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)


def _work(tasks: _Tasks) -> None:
    while (task := tasks.get()) is not None:
        task()
        del task  # it refers to its result


def _stop(tasks: _Tasks, thread: threading.Thread) -> None:
    tasks.put(None)
    if not threading.main_thread().is_alive() and thread is not threading.current_thread():
        thread.join(EXIT_TIMEOUT_S)  # the process would abort if it ended while the thread is inside torch
