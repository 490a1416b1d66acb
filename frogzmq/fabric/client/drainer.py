"""Starts queued work from whichever thread finds that it is ready."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from frogzmq.base.platform import forks

T = TypeVar("T")


class QueueDrainer:
    """Starts the items of a queue, in one thread at a time.

    An item is queued while it waits for an arena block, or for the number of open operations to drop below
    the limit.

    Any thread that notices that an item may have become ready calls ``run``, which never blocks. If another
    thread is already draining the queue (and holds ``lock``), that thread picks up the new work.
    """

    def __init__(self) -> None:
        self.lock = forks.lock()
        # Every call to `run` replaces this token, which tells the draining thread to check again.
        self._wakeup_token = object()

    def run(self, head: Callable[[], T | None], start: Callable[[T], bool]) -> None:
        """Call ``start`` on each item that ``head`` returns, until there is none or ``start`` returns False.

        ``start`` returns False if the item needs a resource that is not available yet. The code that provides
        the resource must call ``run`` again, which is safe at any time after ``start`` has requested it.
        """
        self._wakeup_token = object()
        while head() is not None and self.lock.acquire(False):
            token = self._wakeup_token
            try:
                item = head()  # another thread may have started the item in the meantime
                blocked = item is not None and not start(item)
            finally:
                self.lock.release()
            if blocked and token is self._wakeup_token:
                return
