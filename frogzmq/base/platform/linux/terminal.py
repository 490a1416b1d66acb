"""Reading pipes with epoll. See ``frogzmq.base.platform.terminal`` for the interface."""

from __future__ import annotations

import os
import selectors
from contextlib import suppress

from frogzmq.base.platform.portable.terminal import read_some


class OutputReader:
    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()

    def add(self, fd: int) -> None:
        os.set_blocking(fd, False)
        self._selector.register(fd, selectors.EVENT_READ)

    def read(self, timeout_s: float) -> list[tuple[int, bytes]]:
        pieces = []
        for key, _ in self._selector.select(timeout_s):
            with suppress(BlockingIOError):
                pieces.append((key.fd, read_some(key.fd)))
        return pieces

    def remove(self, fd: int) -> None:
        self._selector.unregister(fd)
        os.close(fd)

    def close(self) -> None:
        self._selector.close()
