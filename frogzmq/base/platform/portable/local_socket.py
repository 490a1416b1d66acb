"""The local socket as authenticated loopback TCP. See ``frogzmq.base.platform.local_socket``.

A listener's path is a private *address file* with its port, its pid and a random secret. The listener keeps
the file locked, so an unlocked file is a leftover, and its port may belong to another program by now.
"""

from __future__ import annotations

import errno
import json
import os
import secrets
import socket
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.platform import files
from frogzmq.base.platform.portable import local_socket_stream
from frogzmq.base.platform.portable.local_socket_handshake import Acceptor, authenticate_client
from frogzmq.base.platform.portable.local_socket_stream import DatagramStream

DONT_WAIT = SEND_NOW = local_socket_stream.DONT_WAIT
MAX_PATH_BYTES = 4096
MAX_CONNECTIONS = 256 if sys.platform == "win32" else 1024  # Python on Windows polls at most 512 sockets

LOOPBACK = "127.0.0.1"
LISTEN_TIMEOUT_S = 2.0  # readers lock the address file for a moment, to find out whether it is a leftover
RETRY_INTERVAL_S = 0.01


class Address(NamedTuple):
    """The content of an address file."""

    port: int
    pid: int
    secret: str


class Listener:
    """Takes ownership of ``fd``, the locked address file at ``path``."""

    def __init__(self, path: Path, fd: int) -> None:
        self._path = path
        self._fd = fd
        with ExitStack() as cleanup:
            cleanup.callback(os.close, fd)
            cleanup.callback(self._remove_file)
            os.ftruncate(fd, 0)
            sock = cleanup.enter_context(socket.socket(socket.AF_INET, socket.SOCK_STREAM))
            if sys.platform == "win32":  # otherwise another user could bind the same port
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
            sock.bind((LOOPBACK, 0))
            address = Address(sock.getsockname()[1], os.getpid(), secrets.token_hex(32))
            self._acceptor = Acceptor(sock, address.secret.encode())
            cleanup.callback(self._acceptor.close)
            files.write_at(fd, json.dumps(address._asdict()).encode(), 0)
            self._cleanup = cleanup.pop_all()

    @property
    def is_reachable(self) -> bool:
        return files.leads_to(self._path, self._fd)

    def accept(self) -> DatagramStream:
        return self._acceptor.accept()

    def fileno(self) -> int:
        return self._acceptor.fileno()

    def close(self) -> None:
        self._cleanup.close()

    def _remove_file(self) -> None:
        if self.is_reachable:
            with suppress(OSError):  # once it is unlocked, it is a harmless leftover
                self._path.unlink()


def _open_address_file(path: Path, flags: int = 0) -> int:
    """Open an address file. Raises ``PermissionError`` if another user could have written or read it."""
    fd = files.open_file(path, os.O_RDWR | flags, private=True, follow_symlinks=False)
    try:
        access = files.access_of(fd)
        if not access.is_own or not access.is_private or os.fstat(fd).st_nlink > 1:
            raise PermissionError(errno.EACCES, "The file is not private to this user", os.fspath(path))
    except OSError:
        os.close(fd)
        raise
    return fd


def _try_listen(path: Path) -> Listener:
    """Listen at ``path``. Raises ``OSError`` if another process has locked the address file."""
    with ExitStack() as cleanup:
        fd = _open_address_file(path, os.O_CREAT)
        cleanup.callback(os.close, fd)
        if not files.lock(fd, RETRY_INTERVAL_S) or not files.leads_to(path, fd):
            raise BlockingIOError(errno.EADDRINUSE, "Another process listens there", os.fspath(path))
        cleanup.pop_all()
    return Listener(path, fd)


def listen(path: Path) -> Listener:
    files.remove(path)
    deadline = time.monotonic() + LISTEN_TIMEOUT_S
    while time.monotonic() < deadline:
        # Windows denies access to a deleted file's name until its last reader has closed it.
        with suppress(BlockingIOError, PermissionError):
            return _try_listen(path)
        time.sleep(RETRY_INTERVAL_S)
    return _try_listen(path)


def listen_as_beacon(path: Path) -> Listener | None:
    try:
        files.make_private_dir(path.parent)
        return _try_listen(path)
    except OSError:
        return None


def _read_address(path: Path, lock_timeout_s: float = 0.0) -> Address:
    """Return a running listener's address. Raises the same errors as connecting to a Unix socket."""
    refused = ConnectionRefusedError(errno.ECONNREFUSED, "No process listens there", os.fspath(path))
    try:
        fd = _open_address_file(path)
    except OSError:
        if os.path.isfile(path) or not os.access(path.parent, os.X_OK):
            raise
        raise refused from None  # it is missing, a Unix socket, or being deleted on Windows
    try:
        if files.lock(fd, lock_timeout_s):
            raise refused
        fields = json.loads(os.read(fd, 4096))
        return Address(int(fields["port"]), int(fields["pid"]), str(fields["secret"]))
    except (ValueError, KeyError, TypeError):  # the listener has not written it yet
        raise refused from None
    finally:
        os.close(fd)


def connect(path: Path, timeout_s: float, *, beacon: bool) -> DatagramStream:
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            connection = _connect_once(_read_address(path), deadline)
        except ConnectionRefusedError:
            raise
        except ConnectionError:  # the listener is closing or has too many handshakes
            if time.monotonic() >= deadline:
                raise TimeoutError(errno.ETIMEDOUT, "The listener keeps closing the connection") from None
            time.sleep(RETRY_INTERVAL_S)
        else:
            connection.settimeout(timeout_s)
            return connection


def _connect_once(address: Address, deadline: float) -> DatagramStream:
    sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.settimeout(max(deadline - time.monotonic(), RETRY_INTERVAL_S))
        sock.connect((LOOPBACK, address.port))
        authenticate_client(sock, address.secret.encode(), deadline)
    except BaseException:
        sock.close()
        raise
    return DatagramStream(sock, address.pid, is_client=True)


def listener_pid(path: Path) -> int | None:
    try:
        return _read_address(path, RETRY_INTERVAL_S).pid  # the wait outlasts another reader's lock
    except OSError:
        return None


def credentials(connection: DatagramStream) -> tuple[int, int, bool]:
    return connection.pid, -1, True  # only this user can read the secret


set_timeouts = DatagramStream.set_timeouts
drain_and_close = DatagramStream.close  # it does not wait at the end that has accepted the connection
