"""TCP without access to the kernel's statistics. See ``frogzmq.base.platform.tcp`` for the interface.

macOS and Windows offer no common way to find ZeroMQ's connections, so none is listed, read or tuned.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator

from frogzmq.base.platform.tcp_types import Connection, TcpInfo

HAS_STATISTICS = False
# On Windows these names have Winsock's numbers, which ``os.strerror`` does not know.
_ERROR_TEXTS = {
    errno.ECONNREFUSED: "Connection refused",
    errno.ECONNRESET: "Connection reset by peer",
    errno.ETIMEDOUT: "Connection timed out",
    errno.ENETDOWN: "Network is down",
    errno.ENETUNREACH: "Network is unreachable",
    errno.EHOSTUNREACH: "No route to host",
    errno.EADDRNOTAVAIL: "Cannot assign requested address",
    10013: "Permission denied, probably by a firewall",  # WSAEACCES
}
_FIRST_WINSOCK_ERROR = 10_000


def tcp_info(fd: int) -> TcpInfo | None:
    return None


def traffic(sock: socket.SocketType) -> tuple[int, int] | None:
    return None


def connections() -> Iterator[Connection]:
    return iter(())


def limit_mss(size: int, ports: set[int]) -> bool:
    return False


def set_tag(fd: int, tag: int) -> None:
    pass


def tag_of(sock: socket.SocketType) -> int:
    return 0


def set_congestion_control(fd: int, algorithm: bytes) -> None:
    pass


def mss_of(sock: socket.SocketType) -> int:
    raise OSError(errno.ENOPROTOOPT, "This system does not report the segment size of TCP connections.")


def error_text(code: int) -> str:
    if code in _ERROR_TEXTS:
        return _ERROR_TEXTS[code]
    return f"Winsock error {code}" if code >= _FIRST_WINSOCK_ERROR else os.strerror(code)
