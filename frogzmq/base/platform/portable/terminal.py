"""Reading pipes with one thread each, since Windows cannot poll them.

See ``frogzmq.base.platform.terminal`` for the interface.
"""

from __future__ import annotations

import errno
import os
import queue
import threading
from contextlib import suppress

READ_BYTES = 64 << 10
MAX_QUEUED_READS = 64  # beyond this, the pipes fill up and the writers wait
_RETRY_INTERVAL_S = 0.5


def read_some(fd: int) -> bytes:
    """Read from a pipe or a pseudo-terminal. The result is empty at its end."""
    try:
        return os.read(fd, READ_BYTES)
    except OSError as error:
        if error.errno != errno.EIO:  # how a pseudo-terminal reports its end
            raise
        return b""


class OutputReader:
    def __init__(self) -> None:
        self._pieces: queue.Queue[tuple[threading.Thread, int, bytes]] = queue.Queue(MAX_QUEUED_READS)
        self._threads: dict[int, threading.Thread] = {}

    def add(self, fd: int) -> None:
        # The thread has a copy, because closing a descriptor during a read blocks on macOS and Windows.
        thread = threading.Thread(
            target=self._pump, args=(fd, os.dup(fd)), name="frogzmq-output", daemon=True
        )
        self._threads[fd] = thread
        thread.start()

    def _pump(self, fd: int, copy: int) -> None:
        thread = threading.current_thread()
        try:
            while self._threads.get(fd) is thread and (data := read_some(copy)):
                self._put(thread, fd, data)
        finally:
            os.close(copy)
            self._put(thread, fd, b"")

    def _put(self, thread: threading.Thread, fd: int, data: bytes) -> None:
        while self._threads.get(fd) is thread:
            with suppress(queue.Full):
                return self._pieces.put((thread, fd, data), timeout=_RETRY_INTERVAL_S)

    def read(self, timeout_s: float) -> list[tuple[int, bytes]]:
        try:
            pieces = [self._pieces.get(timeout=timeout_s)]
        except queue.Empty:
            return []
        pieces += [self._pieces.get_nowait() for _ in range(self._pieces.qsize())]
        return [(fd, data) for thread, fd, data in pieces if self._threads.get(fd) is thread]

    def remove(self, fd: int) -> None:
        del self._threads[fd]
        os.close(fd)

    def close(self) -> None:
        """Do nothing, because each thread ends after its current read."""
