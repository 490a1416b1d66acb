"""An address that has failed is probed with a single TCP connect before ZeroMQ sockets are opened to it."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator

import pytest
from support.running.ports import free_port

from frogzmq.base.platform import polling
from frogzmq.fabric.core.events import LinkFailure, LinkFault
from frogzmq.fabric.daemon.transport.connect import ConnectProbe

pytestmark = pytest.mark.integration


class Watcher:
    """Watches file descriptors, as the transport does."""

    def __init__(self) -> None:
        self.ready: dict[int, Callable[[], bool]] = {}
        self._poller = polling.create_poller()

    def watch_fd(self, fd: int, ready: Callable[[], bool] | None, events: int = polling.READ) -> None:
        if ready is None:
            del self.ready[fd]
            self._poller.unregister(fd)
        else:
            self.ready[fd] = ready
            self._poller.register(fd, events)

    def dispatch(self) -> None:
        for fd, _ in self._poller.poll(5.0):
            self.ready[fd]()


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    """A listening TCP socket whose port stays unused after it is closed."""
    with socket.create_server(("127.0.0.1", free_port())) as server:
        yield server


def run_probe(endpoint: str) -> list[LinkFailure | None]:
    watcher = Watcher()
    results = []
    probe = ConnectProbe(watcher)
    probe.start(endpoint, endpoint, results.append)
    while not results:
        watcher.dispatch()
    assert not watcher.ready
    return results


def test_probe_reports_success_or_the_reason_for_failure(listener: socket.socket) -> None:
    endpoint = f"tcp://127.0.0.1:{listener.getsockname()[1]}"
    assert run_probe(endpoint) == [None]
    listener.close()
    assert run_probe(endpoint) == [
        ("cannot connect: connection refused, nothing is listening on that port", LinkFault.REFUSED)
    ]
    assert "cannot connect" in run_probe("tcp://nonsense:x")[0].reason


def test_canceled_probe_does_not_call_back() -> None:
    watcher = Watcher()
    results = []
    probe = ConnectProbe(watcher)
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full:
        endpoint = f"tcp://127.0.0.1:{full.getsockname()[1]}"
        others = [socket.socket() for _ in range(4)]  # Fill the listen backlog, so that new attempts hang.
        for other in others:
            other.setblocking(False)
            other.connect_ex(full.getsockname())
        probe.start(endpoint, endpoint, results.append)
        probe.cancel(endpoint)
        probe.cancel(endpoint)
        for other in others:
            other.close()
    assert not watcher.ready
    assert results == []


def test_only_tcp_endpoints_are_remembered_as_dead() -> None:
    probe = ConnectProbe(Watcher())
    for endpoint in ("tcp://10.0.0.1:1", "via://a/b", "from://a"):
        probe.record_result(endpoint, dead=True)
    assert [probe.is_dead(e) for e in ("tcp://10.0.0.1:1", "via://a/b", "from://a")] == [True, False, False]
    probe.record_result("tcp://10.0.0.1:1", dead=False)
    assert not probe.is_dead("tcp://10.0.0.1:1")
