"""The local socket as a Unix ``SOCK_SEQPACKET`` socket. See ``frogzmq.base.platform.local_socket``."""

from __future__ import annotations

import os
import socket
import struct
from contextlib import suppress
from pathlib import Path

# Plain integers, because combining enum flags takes a quarter of the time of a send call.
DONT_WAIT = int(socket.MSG_DONTWAIT)
SEND_NOW = int(socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
MAX_PATH_BYTES = 107  # what fits into `sockaddr_un.sun_path`, without the closing zero
MAX_CONNECTIONS = 1024

_BACKLOG = 128
_SEND_BUFFER_BYTES = 1 << 20
_CREDENTIALS = struct.Struct("iII")  # struct ucred: pid, uid, gid


class Listener:
    def __init__(self, path: Path, *, beacon: bool) -> None:
        self._path = path
        self._file: os.stat_result | None = None  # an abstract socket has none
        self._sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        try:
            self._sock.bind(_address(path, beacon))
            if not beacon:
                path.chmod(0o600)
                self._file = path.stat()
            self._sock.listen(_BACKLOG)
        except OSError:
            self._sock.close()
            raise

    @property
    def is_reachable(self) -> bool:
        try:
            return self._file is None or os.path.samestat(self._path.stat(), self._file)
        except OSError:
            return False

    def accept(self) -> socket.socket:
        sock, _ = self._sock.accept()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        return sock

    def fileno(self) -> int:
        return self._sock.fileno()

    def close(self) -> None:
        if self._file is not None and self._sock.fileno() >= 0 and self.is_reachable:
            self._path.unlink(missing_ok=True)
        self._sock.close()


def _address(path: Path, beacon: bool) -> str:
    return f"\0{path.name}" if beacon else os.fspath(path)


def listen(path: Path) -> Listener:
    path.unlink(missing_ok=True)
    return Listener(path, beacon=False)


def listen_as_beacon(path: Path) -> Listener | None:
    try:
        return Listener(path, beacon=True)
    except OSError:
        return None


def connect(path: Path, timeout_s: float, *, beacon: bool) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        sock.settimeout(timeout_s)
        sock.connect(_address(path, beacon))
    except BaseException:
        sock.close()
        raise
    return sock


def listener_pid(path: Path) -> int | None:
    try:
        with connect(path, 0.0, beacon=False) as sock:
            return credentials(sock)[0]
    except BlockingIOError:  # its backlog is full
        return 0
    except OSError:
        return None


def credentials(sock: socket.socket) -> tuple[int, int, bool]:
    pid, uid, _ = _CREDENTIALS.unpack(
        sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    )
    return pid, uid, uid == os.getuid()


def set_timeouts(sock: socket.socket, receive_s: float, send_s: float) -> None:
    sock.settimeout(None)
    for option, seconds in ((socket.SO_RCVTIMEO, receive_s), (socket.SO_SNDTIMEO, send_s)):
        whole_seconds, microseconds = divmod(int(seconds * 1e6), 10**6)
        sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", whole_seconds, microseconds))


def drain_and_close(sock: socket.socket) -> None:
    with suppress(OSError):
        sock.shutdown(socket.SHUT_RD)
        while sock.recv(1):
            pass
    sock.close()
