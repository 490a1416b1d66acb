"""Writes checkpoints in the background, without ever blocking the training thread."""

from __future__ import annotations

import atexit
import logging
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from multiprocessing.util import Finalize

from frogzmq.base.platform import forks
from frogzmq.team.state.content import Content

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.005

_writers: weakref.WeakSet[BackgroundWriter] = weakref.WeakSet()
_pids_with_exit_hook: set[int] = set()
_exiting_pids: set[int] = set()


class BackgroundWriter:
    """Calls ``write`` in a thread, for one snapshot at a time. At most one more waits: the newest.

    A signal handler may call any method while the main thread is inside another. Callers therefore take no
    lock. They append to a deque, which is atomic, and start a thread that ends at once if another is writing.

    At exit, the process waits up to ``exit_timeout_s`` for the remaining writes.
    """

    def __init__(self, write: Callable[[Content], None], exit_timeout_s: float) -> None:
        self._write = write
        self._exit_timeout_s = exit_timeout_s
        self._pending: deque[Content] = deque(maxlen=1)
        self._writing = forks.lock()  # held by the thread that writes, and never waited for
        _writers.add(self)

    @property
    def busy(self) -> bool:
        # The order matters: a thread acquires the lock before it takes the pending snapshot.
        return bool(self._pending) or self._writing.locked()

    def submit(self, content: Content) -> None:
        """Write ``content`` as soon as the current write, if any, has finished."""
        pid = os.getpid()
        if pid not in _pids_with_exit_hook:
            Finalize(None, _finish_writes, exitpriority=0)  # multiprocessing's children skip ``atexit``
            _pids_with_exit_hook.add(pid)
        self._pending.append(content)
        self._start_thread()
        if pid in _exiting_pids:  # called from an exit handler that runs after ours
            self.finish()

    def wait(self, timeout_s: float) -> bool:
        """Wait until every submitted snapshot is written or replaced. Return False on timeout."""
        deadline = time.monotonic() + timeout_s
        while self.busy:
            if time.monotonic() >= deadline:
                return False
            self._start_thread()  # a signal may have interrupted ``submit`` before it started one
            time.sleep(POLL_INTERVAL_S)
        return True

    def finish(self) -> None:
        """Wait for the remaining writes before the process exits."""
        if not self.wait(self._exit_timeout_s):
            logger.warning(
                "Exiting without the last checkpoint, which was not written in %g s.", self._exit_timeout_s
            )
            self._exit_timeout_s = 0.0  # a second exit hook must not wait again

    def _start_thread(self) -> None:
        if not self._pending or self._writing.locked():
            return
        try:
            threading.Thread(target=self._write_pending, name="frogzmq-checkpoint", daemon=True).start()
        except RuntimeError:  # the thread limit is reached, or Python 3.12 is shutting down
            self._write_pending()

    def _write_pending(self) -> None:
        # Checking again after the release picks up a snapshot that was submitted while the lock was held.
        while self._pending and self._writing.acquire(blocking=False):
            try:
                if self._pending:
                    self._write(self._pending.popleft())
            finally:
                self._writing.release()


@atexit.register
def _finish_writes() -> None:
    _exiting_pids.add(os.getpid())
    for writer in list(_writers):
        writer.finish()


@forks.in_child
def _leave_writes_to_the_parent() -> None:
    for writer in list(_writers):
        writer._pending.clear()
