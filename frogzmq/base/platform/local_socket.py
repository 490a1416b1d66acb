"""The local socket: private, reliable connections between processes of one user that carry whole datagrams.

Linux uses Unix ``SOCK_SEQPACKET`` sockets, and a ``Connection`` is a plain ``socket.socket``. The portable
implementation uses authenticated loopback TCP.

A listener is addressed by a path in a private directory. A *beacon* is a listener whose path may be in a
shared directory, and which only one process can hold. On Linux it is an abstract socket with the name of the
path's last component, so it has no file.
"""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from frogzmq.base.platform import NAME, PORTABLE, files
from frogzmq.base.platform.portable import local_socket as _portable
from frogzmq.errors import ConfigError

_implementation: Any
if PORTABLE:
    _implementation = _portable
else:
    from frogzmq.base.platform.linux import local_socket as _linux

    _implementation = _linux

DONT_WAIT: int = _implementation.DONT_WAIT
"""A flag that makes one ``recv`` raise ``BlockingIOError`` instead of waiting. See also ``set_timeouts``."""
SEND_NOW: int = _implementation.SEND_NOW
"""The same for ``send``. It also suppresses SIGPIPE."""
MAX_PATH_BYTES: int = _implementation.MAX_PATH_BYTES
MAX_CONNECTIONS: int = _implementation.MAX_CONNECTIONS
"""How many connections one process should accept."""

_LINUX_AF_UNIX = 1
_LINUX_SOCK_SEQPACKET = 5
_LINUX_SO_PEERCRED = 17


class Connection(Protocol):
    """The part of ``socket.socket`` that both implementations offer. Any thread may send.

    ``fileno()`` can be polled. It is readable if a datagram, or a part of one, has arrived.
    """

    def send(self, datagram: bytes, flags: int = 0, /) -> int:
        """Send one datagram. After ``BlockingIOError``, the next call must pass the same object again."""

    def recv(self, max_bytes: int, flags: int = 0, /) -> bytes:
        """Return the next datagram, cut off at ``max_bytes``, or empty bytes at end of file.

        ``ConnectionResetError`` is raised at most once, and further datagrams may follow it.
        """

    def recv_into(self, buffer: memoryview, max_bytes: int = 0, flags: int = 0, /) -> int: ...

    def settimeout(self, timeout_s: float | None, /) -> None: ...

    def shutdown(self, how: int, /) -> None: ...

    def fileno(self) -> int: ...

    def close(self) -> None: ...


class Listener(Protocol):
    """A listening socket. ``fileno()`` is readable while a connection is pending."""

    @property
    def is_reachable(self) -> bool:
        """Whether the path still leads to this listener. It does not once the file has been deleted."""

    def accept(self) -> Connection:
        """Return a pending connection, or raise ``BlockingIOError``. Check its ``credentials``."""

    def fileno(self) -> int: ...

    def close(self) -> None:
        """Stop listening and remove the file, unless another listener has replaced it."""


class Credentials(NamedTuple):
    """The process at the other end of a connection."""

    pid: int  # 0 if it is in another pid namespace
    uid: int  # -1 if unknown
    is_same_user: bool


def listen(path: Path) -> Listener:
    """Listen at ``path``, replacing any file there. The caller must ensure that no other listener uses it."""
    listener: Listener = _implementation.listen(path)
    return listener


def listen_as_beacon(path: Path) -> Listener | None:
    """Listen as the beacon ``path``, or return None if it is taken.

    Raises:
        ConfigError: A process that uses the other implementation holds it.
    """
    _reject_other_implementation(path, beacon=True)
    listener: Listener | None = _implementation.listen_as_beacon(path)
    return listener


def connect(path: Path, timeout_s: float, *, beacon: bool = False) -> Connection:
    """Connect to the listener at ``path``. ``timeout_s`` also becomes the timeout of the connection.

    Raises:
        FileNotFoundError, NotADirectoryError, ConnectionRefusedError: Nothing listens there.
        TimeoutError: The listening process does not respond.
        ConfigError: The listener uses the other implementation.
    """
    try:
        connection: Connection = _implementation.connect(path, timeout_s, beacon=beacon)
    except (FileNotFoundError, ConnectionRefusedError):
        _reject_other_implementation(path, beacon=beacon)
        raise
    return connection


def listener_pid(path: Path) -> int | None:
    """Return the pid of the process that listens at ``path`` (0 if unknown), or None if there is none.

    This does not wait for the process, so it also works if the process is suspended.
    """
    pid: int | None = _implementation.listener_pid(path)
    return pid


def credentials(connection: Connection) -> Credentials:
    """Identify the process at the other end."""
    return Credentials(*_implementation.credentials(connection))


def set_timeouts(connection: Connection, receive_s: float, send_s: float) -> None:
    """Make calls wait for at most these times, and then raise ``BlockingIOError``.

    On Linux this saves the ``poll`` that ``settimeout`` adds to every call.
    """
    _implementation.set_timeouts(connection, receive_s, send_s)


def drain_and_close(connection: Connection) -> None:
    """Close a connection without waiting, so that the other end can still read what was sent to it.

    Closing it with unread datagrams would reset the connection instead.
    """
    _implementation.drain_and_close(connection)


def _reject_other_implementation(path: Path, *, beacon: bool) -> None:
    """Raise ``ConfigError`` if the implementation that is not selected listens at ``path``."""
    if sys.platform != "linux":
        return
    if PORTABLE:
        other = "linux"
        is_listening = _is_unix_socket_listening(f"\0{path.name}" if beacon else os.fspath(path))
    else:
        other = "portable"
        is_listening = _portable.listener_pid(path) is not None
    if is_listening:
        where = "This machine's peer" if beacon else f"The peer in {path.parent}"
        raise ConfigError(
            f"{where} runs with FROGZMQ_PLATFORM={other}, but this process uses {NAME}. Set the same value "
            f"for both, or stop the peer with: FROGZMQ_PLATFORM={other} frogzmq peer --stop"
        )


def _is_unix_socket_listening(address: str) -> bool:
    """Whether this user listens on a Unix socket. Only for Linux, but it needs none of its names."""
    if not address.startswith("\0") and not Path(address).is_socket():
        return False
    try:
        with socket.socket(_LINUX_AF_UNIX, _LINUX_SOCK_SEQPACKET) as sock:
            sock.setblocking(False)
            sock.connect(address)
            ucred = sock.getsockopt(socket.SOL_SOCKET, _LINUX_SO_PEERCRED, 12)
    except OSError:
        return False
    return str(int.from_bytes(ucred[4:8], sys.byteorder)) == files.current_user()
