"""TCP statistics and options on Linux. See ``frogzmq.base.platform.tcp`` for the interface."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from frogzmq.base.platform.tcp_types import Connection, TcpInfo, normalize_address

HAS_STATISTICS = True
HEADER_BYTES = 52  # per packet: the IPv4 header plus the TCP header with timestamps
_INTERNET_FAMILIES = (socket.AF_INET, socket.AF_INET6)
_INFO = struct.Struct("=2xB13xI4xII24xI8xI8xI16xIQ8xQ16xII4xI8xQQ")
_COUNTS = struct.Struct("=120xQQII")  # bytes acked, bytes received, packets out, packets in


def tcp_info(fd: int) -> TcpInfo | None:
    try:
        # This runs hundreds of times per second, and the base class takes a third of the time of
        # ``borrow_socket``.
        sock = socket.SocketType(socket.AF_INET6, socket.SOCK_STREAM, 0, fd)
    except OSError:
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
    except OSError:
        return None
    finally:
        sock.detach()
    return TcpInfo._make(_INFO.unpack(info)) if len(info) == _INFO.size else None


def traffic(sock: socket.SocketType) -> tuple[int, int] | None:
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _COUNTS.size)
        acked, received, packets_out, packets_in = _COUNTS.unpack(info)
    except (OSError, struct.error):
        return None
    return acked + HEADER_BYTES * packets_out, received + HEADER_BYTES * packets_in


@contextmanager
def borrow_socket(fd: int) -> Iterator[socket.socket]:
    """Wrap the descriptor of one of ZeroMQ's connections in a socket object, without closing it on exit."""
    # Declared as IPv6 so that the address buffer is large enough for both address families.
    sock = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, fileno=fd)
    try:
        yield sock
    finally:
        sock.detach()


def tcp_sockets() -> Iterator[socket.SocketType]:
    """Iterate over this process's TCP sockets. Each is borrowed, as described for ``Connection``."""
    try:
        entries = os.listdir("/proc/self/fd")
    except OSError:  # The process is out of file descriptors.
        return
    for entry in entries:
        try:
            sock = socket.SocketType(fileno=int(entry))  # faster than its subclass, as in ``tcp_info``
        except OSError:  # not a socket, or closed since it was listed
            continue
        try:
            if sock.family in _INTERNET_FAMILIES and sock.type == socket.SOCK_STREAM:
                yield sock
        finally:
            sock.detach()


def connections() -> Iterator[Connection]:
    for sock in tcp_sockets():
        try:
            local = sock.getsockname()
            remote = sock.getpeername()
        except OSError:
            continue
        yield Connection(sock, (normalize_address(remote[0]), *remote[1:]), local[0] != remote[0])


def limit_mss(size: int, ports: set[int]) -> bool:
    for sock in tcp_sockets():
        try:
            ours = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) and sock.getsockname()[1] in ports
        except OSError:
            continue
        if ours:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, size)
    return True


def set_tag(fd: int, tag: int) -> None:
    with suppress(OSError), borrow_socket(fd) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, tag)


def tag_of(sock: socket.SocketType) -> int:
    try:
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
    except OSError:
        return 0


def set_congestion_control(fd: int, algorithm: bytes) -> None:
    with suppress(OSError), borrow_socket(fd) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, algorithm)


def mss_of(sock: socket.SocketType) -> int:
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)


def error_text(code: int) -> str:
    return os.strerror(code)
