"""Without ``ipc://``, a relayed link's loopback port admits libzmq, but no client that lacks the secret."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import zmq
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.base.platform import polling
from frogzmq.fabric.core.settings import Counters
from frogzmq.fabric.daemon.transport import relay_listener
from frogzmq.fabric.daemon.transport.reactor import Sockets
from frogzmq.fabric.daemon.transport.relay_listener import (
    MAX_UNVERIFIED,
    SOCKS_REPLIES,
    RelayListener,
    socks_requests,
)

pytestmark = pytest.mark.integration

ZMTP_SIGNATURE = b"\xff"


class Port:
    def __init__(self, path: Path) -> None:
        self.poller = polling.create_poller()
        self.sockets = Sockets(Counters(), self.poller)
        self.admitted: list[socket.socket] = []
        self.listener = RelayListener(self.sockets, path, self.admitted.append)

    def connect(self) -> socket.socket:
        number = int(self.listener.address.rpartition(":")[2].partition("/")[0])
        client = socket.create_connection(("127.0.0.1", number), DEADLINE_S)
        self.run(lambda: polling.wait_for(client.fileno(), polling.READ, 0))
        assert client.recv(100) == SOCKS_REPLIES
        return client

    def run(self, until: Callable[[], object]) -> None:
        def iterate() -> None:
            for fd, _ in self.poller.poll(0.001):
                self.sockets.mark_ready(fd)
            self.sockets.drain()

        wait_until(until, pause=iterate)

    def close(self) -> None:
        self.listener.close()
        for sock in self.admitted:
            sock.close()
        self.sockets.context.destroy(linger=0)
        self.poller.close()


@pytest.fixture
def port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Port]:
    monkeypatch.setattr("frogzmq.base.platform.network.HAS_IPC", False)
    with closing(Port(tmp_path / "unused")) as port:
        yield port


@pytest.mark.parametrize("data", [socks_requests("0" * 32), socks_requests("")[:5], b""])
def test_client_without_the_secret_is_disconnected(port: Port, data: bytes) -> None:
    with port.connect() as client:
        client.sendall(data)
        client.shutdown(socket.SHUT_WR)
        port.run(lambda: port.sockets.stats.strangers)
        assert client.recv(1) == b""
    assert not port.admitted


def test_libzmq_is_admitted_although_silent_clients_are_waiting(port: Port) -> None:
    with ExitStack() as stack:
        silent = [stack.enter_context(port.connect()) for _ in range(MAX_UNVERIFIED)]
        dealer = stack.enter_context(port.sockets.context.socket(zmq.DEALER))
        relay_listener.connect(dealer, port.listener.address)
        port.run(lambda: port.admitted)
        assert polling.wait_for(port.admitted[0].fileno(), polling.READ, DEADLINE_S)
        assert port.admitted[0].recv(1) == ZMTP_SIGNATURE
        assert silent[0].recv(1) == b""
