"""The local socket through which libzmq reaches a relayed link. Other users cannot use it.

On Linux it is a Unix socket in the private runtime directory. Without ``ipc://`` it is a loopback TCP port,
and a client must begin by sending a secret. libzmq can do that through its support for SOCKS5 proxies (RFC
1928): the port acts as the proxy, and the secret is the host name that libzmq asks for.
"""

from __future__ import annotations

import errno
import secrets
import socket
from collections.abc import Callable
from pathlib import Path

import zmq

from frogzmq.base.platform import network, polling
from frogzmq.fabric.daemon.transport.reactor import Sockets
from frogzmq.fabric.daemon.transport.sockets import ZmqSocket

SOCKS_SCHEME = "socks://"  # followed by PROXY_HOST:PORT/SECRET
MAX_UNVERIFIED = 16  # clients that have not sent the secret yet; a further one replaces the oldest
# Both replies of the proxy: "no authentication", and "connected" with an empty address.
SOCKS_REPLIES = bytes((5, 0, 5, 0, 0, 1, 0, 0, 0, 0, 0, 0))


def socks_requests(secret: str) -> bytes:
    """Return what libzmq sends to a proxy: a greeting, and a request for port 1 of the host ``secret``."""
    return bytes((5, 1, 0, 5, 1, 0, 3, len(secret))) + secret.encode() + bytes((0, 1))


def connect(sock: ZmqSocket, address: str) -> None:
    """Connect to a ZeroMQ address or to a ``RelayListener.address``."""
    if address.startswith(SOCKS_SCHEME):
        proxy, _, secret = address.removeprefix(SOCKS_SCHEME).partition("/")
        sock.setsockopt(zmq.SOCKS_PROXY, proxy.encode())
        address = f"tcp://{secret}:1"
    sock.connect(address)


class RelayListener:
    """Listens at ``address``, and passes each of libzmq's connections to ``on_connection``.

    ``path`` is the name of the Unix socket, if one is used.
    """

    def __init__(self, sockets: Sockets, path: Path, on_connection: Callable[[socket.socket], None]) -> None:
        self._sockets = sockets
        self._on_connection = on_connection
        self._path = path if network.HAS_IPC else None
        self._secret = secrets.token_hex(16)
        self._unverified: dict[socket.socket, bytes] = {}  # the bytes received so far, oldest client first
        if self._path is not None:
            self._listener = network.listen_ipc(path)
            self.address = network.ipc_address(path)
        else:
            self._listener = socket.create_server(("127.0.0.1", 0))
            self.address = f"{SOCKS_SCHEME}127.0.0.1:{self._listener.getsockname()[1]}/{self._secret}"
        self._listener.setblocking(False)
        sockets.watch_fd(self._listener.fileno(), self._accept)

    def _accept(self) -> bool:
        """Return True if a connection was accepted, so that the event loop calls again for further ones."""
        try:
            sock, _ = self._listener.accept()
        except OSError as error:
            # Without a free descriptor, the connection stays pending and the poller would report it forever.
            if error.errno in (errno.EMFILE, errno.ENFILE):
                self.close()
            return False
        if self._path is not None:
            self._on_connection(sock)
            return True
        if len(self._unverified) >= MAX_UNVERIFIED:
            self._release(next(iter(self._unverified))).close()
        self._unverified[sock] = b""
        self._sockets.watch_fd(sock.fileno(), lambda: self._verify(sock), polling.READ)
        try:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.send(SOCKS_REPLIES)
        except OSError:
            self._release(sock).close()
        return True

    def _verify(self, sock: socket.socket) -> bool:
        expected = socks_requests(self._secret)
        try:
            data = sock.recv(len(expected) - len(self._unverified[sock]))
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        received = self._unverified[sock] = self._unverified[sock] + data
        if data and len(received) < len(expected):
            return False
        self._release(sock)
        if secrets.compare_digest(received, expected):
            self._on_connection(sock)
        else:
            self._sockets.stats.strangers += 1
            sock.close()
        return False

    def _release(self, sock: socket.socket) -> socket.socket:
        del self._unverified[sock]
        self._sockets.watch_fd(sock.fileno(), None)
        return sock

    def close(self) -> None:
        """Stop listening. libzmq closes the established connections itself."""
        for sock in list(self._unverified):
            self._release(sock).close()
        if self._listener.fileno() >= 0:
            self._sockets.watch_fd(self._listener.fileno(), None)
            self._listener.close()
            if self._path is not None:
                self._path.unlink(missing_ok=True)
