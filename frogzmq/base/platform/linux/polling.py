"""Polling with epoll and eventfd. See ``frogzmq.base.platform.polling`` for the interface."""

from __future__ import annotations

import os
import select

READ = select.EPOLLIN
WRITE = select.EPOLLOUT

Poller = select.epoll


class Wakeup:
    def __init__(self) -> None:
        self.fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def set(self) -> None:
        os.eventfd_write(self.fd, 1)

    def clear(self) -> bool:
        try:
            os.eventfd_read(self.fd)
        except BlockingIOError:
            return False
        return True

    def close(self) -> None:
        os.close(self.fd)


def wait_for(fd: int, events: int, timeout_s: float) -> bool:
    poller = select.poll()  # uses the same event bits as epoll, and needs no descriptor
    poller.register(fd, events)
    return bool(poller.poll(timeout_s * 1000))
