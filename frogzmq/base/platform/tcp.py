"""TCP connections: non-blocking connects, and the statistics and options that ZeroMQ does not expose.

Only Linux gives access to ZeroMQ's connections. If ``HAS_STATISTICS`` is False, no connection is listed and
options are not set.
"""

from __future__ import annotations

import errno
import socket
import sys
from collections.abc import Callable, Iterator

from frogzmq.base.platform import PORTABLE
from frogzmq.base.platform.tcp_types import Connection, TcpInfo, normalize_address

if PORTABLE:
    from frogzmq.base.platform.portable import tcp as _implementation
else:
    from frogzmq.base.platform.linux import tcp as _implementation  # type: ignore[no-redef]

__all__ = ["Connection", "TcpInfo", "normalize_address"]  # re-exported

HAS_STATISTICS: bool = _implementation.HAS_STATISTICS
HAS_ACK_TIMEOUT = not PORTABLE
"""Whether to use ZeroMQ's ``TCP_MAXRT``. macOS ignores it, and under Wine it makes every connect fail."""
IN_PROGRESS = errno.EINPROGRESS
REUSE_ADDRESS_IS_SAFE = sys.platform != "win32"  # There, SO_REUSEADDR lets two listeners share a port.


# ------------------------------------------------------------------------------------- on every system
def start_connect(host: str, port: int) -> tuple[socket.socket, int]:
    """Start a non-blocking connect to an IP address.

    Returns the socket and an errno, which is ``IN_PROGRESS`` if the attempt has not finished yet. The socket
    is polled as writable once the attempt has succeeded or failed.
    """
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        code = sock.connect_ex((host, port))
    except BaseException:
        sock.close()
        raise
    # Winsock reports a pending attempt as WSAEWOULDBLOCK. Elsewhere that name equals EAGAIN, a real failure.
    is_pending = code == errno.EWOULDBLOCK and code != errno.EAGAIN
    return sock, IN_PROGRESS if is_pending else code


def connect_error(sock: socket.socket) -> int:
    """Return the errno of a finished connection attempt, or 0 if it succeeded."""
    return sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)


def error_text(code: int) -> str:
    """Describe the errno of a failed connection attempt."""
    return _implementation.error_text(code)


def remote_address(fd: int) -> str:
    """Return the remote IP address of one of ZeroMQ's connections, or "" if it is already closed."""
    try:
        # Declared as IPv6 so that the address buffer is large enough for both address families.
        with socket.fromfd(fd, socket.AF_INET6, socket.SOCK_STREAM) as copy:
            name = copy.getpeername()
    except OSError:
        return ""
    # The descriptor may already have been reused, for example for a rank's socket, which has no address.
    return normalize_address(name[0]) if isinstance(name, tuple) else ""


# ------------------------------------------------------------------------------ with ``HAS_STATISTICS``
tcp_info: Callable[[int], TcpInfo | None] = _implementation.tcp_info
"""Return the statistics of a descriptor's connection, or None if it is closed or the kernel has none."""


def connections() -> Iterator[Connection]:
    """Iterate over this process's TCP connections. Yields nothing if it is out of file descriptors."""
    return _implementation.connections()


def traffic(sock: socket.SocketType) -> tuple[int, int] | None:
    """Return the bytes that a connection has sent and received, including headers, or None if unknown."""
    return _implementation.traffic(sock)


def limit_mss(size: int, ports: set[int]) -> bool:
    """Limit the TCP MSS to ``size`` bytes on this process's listeners on ``ports``. False if unsupported.

    The MSS (maximum segment size) is the payload size of a packet. Limiting it works around path MTU black
    holes, which silently drop large packets. ``TCP_MAXSEG`` on a listening socket applies to all connections
    that it accepts, in both directions (RFC 9293, 3.7.1). Outbound connections are limited by the other
    machine's listener, so both machines need the setting.
    """
    return _implementation.limit_mss(size, ports)


def mss_of(sock: socket.SocketType) -> int:
    """Return the MSS of an established connection. Raises ``OSError`` if it is unknown."""
    return _implementation.mss_of(sock)


def set_tag(fd: int, tag: int) -> None:
    """Label a connection with a number. It is stored as the keepalive time, which ZeroMQ can set too."""
    _implementation.set_tag(fd, tag)


def tag_of(sock: socket.SocketType) -> int:
    """Return a connection's tag or its ordinary keepalive time in seconds, or 0 if it is closed."""
    return _implementation.tag_of(sock)


def set_congestion_control(fd: int, algorithm: bytes) -> None:
    """Set a connection's congestion control algorithm, if the kernel allows this process to use it."""
    _implementation.set_congestion_control(fd, algorithm)
