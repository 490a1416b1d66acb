"""Non-blocking connects, and access to connections by descriptor."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator

import pytest
from support.running.tcp import needs_tcp_statistics

from frogzmq.base.platform import network, polling, tcp

WAIT_S = 30.0


@pytest.fixture
def server() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(WAIT_S)
        yield listener


def test_connect_finishes_in_the_background(server: socket.socket) -> None:
    sock, code = tcp.start_connect(*server.getsockname())
    with sock:
        assert code in (0, tcp.IN_PROGRESS)
        assert polling.wait_for(sock.fileno(), polling.WRITE, WAIT_S)
        assert tcp.connect_error(sock) == 0
        fd = sock.fileno()
        assert tcp.remote_address(fd) == "127.0.0.1"
        assert sock.send(b"x") == 1, "the descriptor must stay open"
    assert tcp.remote_address(fd) == ""


def test_winsock_errors_are_described() -> None:
    assert tcp.error_text(errno.EHOSTUNREACH) == "No route to host"
    assert tcp.error_text(10055) == "Winsock error 10055"


@needs_tcp_statistics
def test_tagged_connection_is_listed_with_its_traffic(server: socket.socket) -> None:
    with socket.create_connection(server.getsockname()) as client, server.accept()[0] as accepted:
        accepted.sendall(bytes(1000))
        assert len(client.recv(1000, socket.MSG_WAITALL)) == 1000
        tcp.set_tag(client.fileno(), 9_999)
        ((address, is_remote, (_, received)),) = [
            (address, is_remote, tcp.traffic(sock))
            for sock, address, is_remote in tcp.connections()
            if tcp.tag_of(sock) == 9_999
        ]
    assert (address, is_remote) == (server.getsockname(), False)
    assert 1000 < received < 1500


def test_portable_machine_id_depends_on_the_host_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """With equal ids, two machines would dial each other only on loopback."""
    compute = network._machine_fingerprint.__wrapped__
    own = compute()
    monkeypatch.setattr(socket, "gethostname", lambda: "another-machine")
    assert own
    assert compute() not in ("", own)
