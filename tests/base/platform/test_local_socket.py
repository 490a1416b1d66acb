"""The local socket: datagrams and closing in both implementations, and the portable one's authentication."""

from __future__ import annotations

import importlib
import json
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from types import ModuleType

import pytest

from frogzmq.base.platform import NAME, PORTABLE, local_socket, polling
from frogzmq.base.platform.local_socket import Connection, Listener
from frogzmq.base.platform.portable import local_socket as portable
from frogzmq.base.platform.portable import local_socket_handshake as handshake
from frogzmq.base.platform.portable import local_socket_stream as stream
from frogzmq.errors import ConfigError

WAIT_S = 30.0
LARGE = 64 << 10
ROOT = Path(__file__).resolve().parents[3]
HOLD_SCRIPT = """
import pathlib, sys
from frogzmq.base.platform import local_socket
directory = pathlib.Path(sys.argv[1])
listeners = local_socket.listen(directory / "s"), local_socket.listen_as_beacon(directory / sys.argv[2])
print("listening", flush=True)
sys.stdin.read()
"""
Pair = tuple[Connection, Connection]


@pytest.fixture(params=["portable"] if PORTABLE else ["linux", "portable"])
def implementation(request: pytest.FixtureRequest) -> ModuleType:
    return importlib.import_module(f"frogzmq.base.platform.{request.param}.local_socket")


@pytest.fixture
def path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("s") / "s"  # short enough for a Unix socket


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def is_readable(sock: Connection | Listener | socket.socket, timeout_s: float = WAIT_S) -> bool:
    return polling.wait_for(sock.fileno(), polling.READ, timeout_s)


def accept(listener: Listener) -> Connection:
    assert is_readable(listener)
    connection = listener.accept()
    connection.settimeout(WAIT_S)
    return connection


@pytest.fixture
def pair(implementation: ModuleType, path: Path) -> Iterator[Pair]:
    """The client's and the server's end of a connection."""
    with (
        closing(implementation.listen(path)) as listener,
        closing(implementation.connect(path, WAIT_S, beacon=False)) as client,
        closing(accept(listener)) as server,
    ):
        yield client, server


def read_until_closed(connection: Connection) -> list[bytes]:
    datagrams = []
    while True:
        with suppress(ConnectionResetError):
            if not (datagram := connection.recv(LARGE)):
                return datagrams
            datagrams.append(datagram)


def hold(directory: Path, beacon: str, platform: str) -> subprocess.Popen[bytes]:
    """Start a process that listens at ``directory / "s"`` and as a beacon, until its input is closed."""
    child = subprocess.Popen(
        [sys.executable, "-c", HOLD_SCRIPT, directory, beacon],
        env=os.environ | {"FROGZMQ_PLATFORM": platform, "PYTHONPATH": os.fspath(ROOT)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert child.stdout is not None
    assert child.stdout.readline().strip() == b"listening"
    return child


# ------------------------------------------------------------------------------ both implementations
def test_the_poller_reports_every_datagram(pair: Pair) -> None:
    client, server = pair
    datagrams = [b"a", os.urandom(10_000), b"bc", b"def"]
    for datagram in datagrams:
        client.send(datagram)
    for datagram in datagrams:
        assert is_readable(server)
        assert server.recv(LARGE) == datagram
    assert not is_readable(server, 0)


def test_an_oversized_datagram_is_cut_off_without_affecting_the_next(pair: Pair) -> None:
    client, server = pair
    client.send(b"0123456789")
    client.send(b"next")
    buffer = memoryview(bytearray(4))
    assert server.recv_into(buffer) == 4
    assert buffer == b"0123"
    assert server.recv(100) == b"next"


@pytest.mark.integration
def test_timeouts_raise_the_same_errors_as_a_socket(implementation: ModuleType, pair: Pair) -> None:
    client, _ = pair
    client.settimeout(0.01)
    with pytest.raises(TimeoutError):
        client.recv(1)
    implementation.set_timeouts(client, 0.01, 0.01)
    with pytest.raises(BlockingIOError):
        client.recv(1)
    implementation.set_timeouts(client, 10 * WAIT_S, WAIT_S)
    with pytest.raises(BlockingIOError):
        client.recv(1, implementation.DONT_WAIT)


def test_a_blocked_datagram_arrives_once_after_it_is_sent_again(pair: Pair) -> None:
    client, server = pair
    server.settimeout(0.0)
    sent: list[bytes] = []
    with suppress(BlockingIOError):
        while len(sent) < 2000:
            sent.append(os.urandom(LARGE - 7))
            server.send(sent[-1])
    assert len(sent) < 2000, "the socket never became full"
    with ThreadPoolExecutor(1) as pool:
        received = pool.submit(read_until_closed, client)
        server.settimeout(WAIT_S)
        server.send(sent[-1])
        server.send(sent[-1])  # this one is new
        server.shutdown(socket.SHUT_WR)
        assert received.result(WAIT_S) == [*sent, sent[-1]]


def test_datagrams_of_concurrent_threads_are_not_mixed(pair: Pair) -> None:
    client, server = pair
    datagrams = [bytes([number]) * (LARGE - number) for number in range(200)]
    with ThreadPoolExecutor(4) as pool:
        sends = [pool.submit(client.send, datagram) for datagram in datagrams]
        received = [server.recv(LARGE) for _ in sends]
    assert sorted(received) == datagrams


def test_the_last_datagram_of_a_client_arrives_although_it_has_unread_input(pair: Pair) -> None:
    client, server = pair
    server.send(b"never read")
    assert is_readable(client)
    client.send(b"bye")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(client.close)
        assert read_until_closed(server) == [b"bye"]
        server.close()


def test_the_last_datagram_of_a_server_survives_a_later_send(implementation: ModuleType, pair: Pair) -> None:
    client, server = pair
    client.send(b"never read")
    assert is_readable(server)
    server.send(b"the reason")
    implementation.drain_and_close(server)
    assert is_readable(client)
    deadline = time.monotonic() + WAIT_S
    with suppress(ConnectionError):
        while time.monotonic() < deadline:
            client.send(b"too late")
    assert time.monotonic() < deadline, "sending never failed"
    assert read_until_closed(client) == [b"the reason"]


def test_both_ends_are_identified(implementation: ModuleType, pair: Pair) -> None:
    for connection in pair:
        pid, _, is_same_user = implementation.credentials(connection)
        assert (pid, is_same_user) == (os.getpid(), True)


def test_a_closed_listener_leaves_no_file(implementation: ModuleType, path: Path) -> None:
    with closing(implementation.listen(path)) as listener:
        assert implementation.listener_pid(path) == os.getpid()
        assert listener.is_reachable
    assert not path.exists()
    assert implementation.listener_pid(path) is None
    with pytest.raises((FileNotFoundError, ConnectionRefusedError)):
        implementation.connect(path, WAIT_S, beacon=False)


def test_a_replaced_listener_keeps_the_file_of_its_successor(implementation: ModuleType, path: Path) -> None:
    with closing(implementation.listen(path)) as old:
        path.rename(path.with_name("moved"))
        with closing(implementation.listen(path)) as new:
            assert not old.is_reachable
            old.close()
            assert new.is_reachable


def test_a_beacon_has_one_holder(implementation: ModuleType, path: Path) -> None:
    address = path.with_name(f"frogzmq-test-{os.urandom(8).hex()}")
    for _ in range(2):
        with closing(implementation.listen_as_beacon(address)) as beacon:
            assert implementation.listen_as_beacon(address) is None
            with closing(implementation.connect(address, WAIT_S, beacon=True)) as client:
                with closing(accept(beacon)) as server:
                    server.send(b"here")
                assert client.recv(100) == b"here"


@pytest.mark.integration
def test_the_files_of_a_dead_listener_are_ignored_and_replaced(path: Path) -> None:
    beacon = path.with_name(f"frogzmq-test-{os.urandom(8).hex()}")
    with hold(path.parent, beacon.name, NAME):
        assert local_socket.listener_pid(path) is not None
        assert local_socket.listen_as_beacon(beacon) is None
    assert path.exists()
    assert local_socket.listener_pid(path) is None
    with pytest.raises(ConnectionRefusedError):
        local_socket.connect(path, WAIT_S)
    for listener in (local_socket.listen(path), local_socket.listen_as_beacon(beacon)):
        assert listener is not None
        listener.close()


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has two implementations")
def test_the_other_implementation_is_reported_only_while_it_runs(path: Path) -> None:
    other = "linux" if PORTABLE else "portable"
    beacon = path.with_name(f"frogzmq-test-{os.urandom(8).hex()}")
    advice = f"FROGZMQ_PLATFORM={other} frogzmq peer --stop"
    with hold(path.parent, beacon.name, other):
        with pytest.raises(ConfigError, match=advice):
            local_socket.connect(path, WAIT_S)
        with pytest.raises(ConfigError, match=advice):
            local_socket.connect(beacon, WAIT_S, beacon=True)
        with pytest.raises(ConfigError, match=advice):
            local_socket.listen_as_beacon(beacon)
    with pytest.raises(ConnectionRefusedError):
        local_socket.connect(path, WAIT_S)
    local_socket.listen(path).close()


# ------------------------------------------------------------------------ the portable implementation
def raw_connection(path: Path) -> socket.socket:
    port = json.loads(read_address_file(path))["port"]
    return socket.create_connection((portable.LOOPBACK, port), WAIT_S)


def read_address_file(path: Path) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def is_closed_without_reply(sock: socket.socket) -> bool:
    sock.settimeout(WAIT_S)
    try:
        return sock.recv(1) == b""
    except ConnectionError:
        return True


def greeting_for(path: Path) -> bytes:
    """Return a valid first message for the listener at ``path``."""
    greeting = bytes(36)
    return greeting + handshake._mac(json.loads(read_address_file(path))["secret"].encode(), 1, greeting)


def test_a_client_with_the_wrong_secret_is_not_accepted(path: Path) -> None:
    with closing(portable.listen(path)) as listener, raw_connection(path) as sock:
        with pytest.raises(ConnectionError):
            handshake.authenticate_client(sock, b"wrong", time.monotonic() + WAIT_S)
        assert not is_readable(listener, 0)


def test_a_valid_ticket_alone_grants_no_access(path: Path) -> None:
    with closing(portable.listen(path)) as listener, raw_connection(path) as sock:
        sock.sendall(greeting_for(path))
        with sock.makefile("rb") as file:
            server_proof = file.read(64)[32:]
        sock.sendall(server_proof)
        assert is_closed_without_reply(sock)
        assert not is_readable(listener, 0)


def test_a_server_without_the_secret_is_refused_and_does_not_learn_it() -> None:
    secret = os.urandom(16).hex().encode()
    with socket.create_server((portable.LOOPBACK, 0)) as listener:
        with socket.create_connection(listener.getsockname()) as client:
            server, _ = listener.accept()
            server.sendall(bytes(64))
            with pytest.raises(ConnectionRefusedError):
                handshake.authenticate_client(client, secret, time.monotonic() + WAIT_S)
        with server, server.makefile("rb") as file:
            received = file.read()
    assert len(received) == 68  # only the first message
    assert secret not in received


@pytest.mark.integration
def test_silent_connections_are_limited_and_do_not_displace_a_client(path: Path, cleanup: ExitStack) -> None:
    listener = cleanup.enter_context(closing(portable.listen(path)))
    slow_client = cleanup.enter_context(raw_connection(path))
    slow_client.sendall(greeting_for(path))
    assert is_readable(slow_client)
    challenge = slow_client.recv(64)[:32]
    silent = [cleanup.enter_context(raw_connection(path)) for _ in range(3 * handshake.MAX_ANONYMOUS)]
    assert all(map(is_closed_without_reply, silent[: -handshake.MAX_ANONYMOUS]))
    assert not is_readable(listener, 0)
    secret = json.loads(read_address_file(path))["secret"].encode()
    slow_client.sendall(handshake._mac(secret, 3, bytes(36) + challenge))
    accept(listener).close()
    with closing(portable.connect(path, WAIT_S, beacon=False)):
        accept(listener).close()


@pytest.mark.integration
def test_an_unfinished_handshake_expires(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshake, "HANDSHAKE_TIMEOUT_S", 0.1)
    with closing(portable.listen(path)), raw_connection(path) as sock:
        sock.sendall(b"x")
        assert is_closed_without_reply(sock)
        monkeypatch.undo()


@pytest.mark.skipif(sys.platform == "win32", reason="uses chmod")
def test_an_address_file_that_others_can_read_is_not_used(path: Path) -> None:
    with closing(portable.listen(path)):
        assert path.stat().st_mode & 0o777 == 0o600
        path.chmod(0o644)
        with pytest.raises(PermissionError):
            portable.connect(path, WAIT_S, beacon=False)
    path.touch()
    path.chmod(0o644)
    assert portable.listen_as_beacon(path) is None
    assert path.read_bytes() == b""


@pytest.fixture
def raw_and_stream() -> Iterator[tuple[socket.socket, stream.DatagramStream]]:
    raw, other = socket.socketpair()
    with raw, closing(stream.DatagramStream(other, 0, is_client=False)) as connection:
        connection.settimeout(0.0)
        yield raw, connection


def test_a_datagram_that_arrives_in_parts_is_returned_whole(raw_and_stream) -> None:
    raw, connection = raw_and_stream
    for byte in b"\x03\0\0\0ab":
        raw.send(bytes([byte]))
        assert is_readable(connection)
        with pytest.raises(BlockingIOError):
            connection.recv(100)
    raw.send(b"c")
    assert is_readable(connection)
    assert connection.recv(100) == b"abc"


def test_an_impossible_length_is_an_error(raw_and_stream) -> None:
    raw, connection = raw_and_stream
    raw.sendall(b"\xff" * 4)
    connection.settimeout(WAIT_S)
    with pytest.raises(OSError, match="too long"):
        connection.recv(100)


def test_closing_ends_a_wait_in_another_thread(raw_and_stream) -> None:
    _, connection = raw_and_stream
    connection.settimeout(10 * WAIT_S)
    received: list[bytes] = []
    reader = threading.Thread(target=lambda: received.append(connection.recv(100)), daemon=True)
    reader.start()
    connection.shutdown(socket.SHUT_RDWR)
    reader.join(WAIT_S)
    assert received == [b""]
