"""Addresses that were dead are asked by one connection attempt before ZeroMQ is set on them."""

from __future__ import annotations

import select
import socket
from collections.abc import Callable, Iterator

import pytest

from frogzmq.daemon.transport.connect import ConnectProbe


class Epoll:
    """Watches descriptors as the fabric does."""

    def __init__(self) -> None:
        self.ready: dict[int, Callable[[], bool]] = {}
        self._epoll = select.epoll()

    def watch_fd(self, fd: int, ready: Callable[[], bool] | None, events: int = select.EPOLLIN) -> None:
        if ready is None:
            del self.ready[fd]
            self._epoll.unregister(fd)
        else:
            self.ready[fd] = ready
            self._epoll.register(fd, events)

    def turn(self) -> None:
        for fd, _ in self._epoll.poll(5.0):
            self.ready[fd]()


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    """Somebody who listens, on a port of its own."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


def knock(endpoint: str) -> list[str]:
    epoll = Epoll()
    said = []
    knocker = ConnectProbe(epoll)
    knocker.start(endpoint, endpoint, said.append)
    while not said:
        epoll.turn()
    assert not epoll.ready
    return said


def test_who_listens_is_found_and_who_does_not_is_told_why(listener: socket.socket) -> None:
    endpoint = f"tcp://127.0.0.1:{listener.getsockname()[1]}"
    assert knock(endpoint) == [""]
    listener.close()
    assert knock(endpoint) == ["cannot connect: connection refused, nobody listens there"]
    assert "cannot connect" in knock("tcp://nonsense:x")[0]


def test_nothing_is_heard_of_an_attempt_that_was_given_up() -> None:
    epoll = Epoll()
    said = []
    knocker = ConnectProbe(epoll)
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full:
        endpoint = f"tcp://127.0.0.1:{full.getsockname()[1]}"
        others = [socket.socket() for _ in range(4)]  # fill its queue: further attempts wait
        for other in others:
            other.setblocking(False)
            other.connect_ex(full.getsockname())
        knocker.start(endpoint, endpoint, said.append)
        knocker.cancel(endpoint)
        knocker.cancel(endpoint)
        for other in others:
            other.close()
    assert not epoll.ready
    assert said == []


def test_only_addresses_are_remembered_as_dead() -> None:
    knocker = ConnectProbe(Epoll())
    for endpoint in ("tcp://10.0.0.1:1", "via://a/b", "from://a"):
        knocker.record_result(endpoint, dead=True)
    assert [knocker.is_dead(e) for e in ("tcp://10.0.0.1:1", "via://a/b", "from://a")] == [True, False, False]
    knocker.record_result("tcp://10.0.0.1:1", dead=False)
    assert not knocker.is_dead("tcp://10.0.0.1:1")
