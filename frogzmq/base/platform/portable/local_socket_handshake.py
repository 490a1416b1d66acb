"""Mutual authentication on a loopback TCP connection, with a secret that is never sent.

1. The client sends a random challenge, its pid, and a *ticket*: a MAC of both.
2. The server sends its own challenge, and a MAC of everything so far.
3. The client sends another MAC of the same data.

The MACs of steps 2 and 3 prove that each end knows the secret now. The ticket could be replayed, so it grants
no access. It only lets the server prefer the user's own processes if there are too many handshakes.
"""

from __future__ import annotations

import errno
import hmac
import os
import secrets
import selectors
import socket
import struct
import threading
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass

from frogzmq.base.platform import polling
from frogzmq.base.platform.portable.local_socket_stream import DatagramStream, wait_until_ready

HANDSHAKE_TIMEOUT_S = 10.0
MAX_ANONYMOUS = 16  # handshakes without a valid ticket; a further one replaces the oldest
BACKLOG = 128  # limits the handshakes with a ticket, and the finished ones that have not been accepted
ACCEPT_PAUSE_S = 0.1  # if no file descriptor is free

_CHALLENGE_BYTES = _MAC_BYTES = 32
_GREETING = struct.Struct(f"<{_CHALLENGE_BYTES}sI")  # challenge, pid
_SEND_BUFFER_BYTES = 1 << 20


def _mac(secret: bytes, step: int, transcript: bytes) -> bytes:
    return hmac.digest(secret, b"frogzmq local socket %d " % step + transcript, "sha256")


def _configure(sock: socket.socket) -> None:
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)


def authenticate_client(sock: socket.socket, secret: bytes, deadline: float) -> None:
    """Do the client's part of the handshake.

    Raises:
        ConnectionRefusedError: The server does not know the secret.
        ConnectionError: The server closed the connection.
        TimeoutError: The server did not answer by ``deadline`` (monotonic seconds).
    """
    _configure(sock)
    greeting = _GREETING.pack(secrets.token_bytes(_CHALLENGE_BYTES), os.getpid())
    sock.sendall(greeting + _mac(secret, 1, greeting))
    reply = b""
    while missing := _CHALLENGE_BYTES + _MAC_BYTES - len(reply):
        try:
            part = sock.recv(missing)
        except BlockingIOError:
            if not wait_until_ready(sock, polling.READ, deadline):
                raise TimeoutError(errno.ETIMEDOUT, "The listening process does not respond") from None
            continue
        if not part:
            raise ConnectionResetError(errno.ECONNRESET, "The listener closed the connection")
        reply += part
    transcript = greeting + reply[:_CHALLENGE_BYTES]
    if not hmac.compare_digest(reply[_CHALLENGE_BYTES:], _mac(secret, 2, transcript)):
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Another program listens on the port")
    sock.sendall(_mac(secret, 3, transcript))


@dataclass(slots=True)
class _Handshake:
    """The server's state of an unfinished handshake."""

    deadline: float
    received: bytes = b""  # of the current step
    transcript: bytes = b""  # empty until a valid ticket has arrived


class Acceptor:
    """Accepts and authenticates connections in a thread, so that its owner sees only authenticated ones.

    It takes ownership of ``listener``, a bound socket.
    """

    def __init__(self, listener: socket.socket, secret: bytes) -> None:
        self._listener = listener
        self._secret = secret
        self._handshakes: dict[socket.socket, _Handshake] = {}  # oldest first; used only by the thread
        self._lock = threading.Lock()  # keeps `_has_ready` consistent with `_ready`
        self._ready: deque[DatagramStream] = deque()
        self._has_ready = polling.Wakeup()
        self._stop = polling.Wakeup()
        listener.setblocking(False)
        listener.listen(socket.SOMAXCONN)
        self._selector = selectors.DefaultSelector()
        self._selector.register(listener, selectors.EVENT_READ)
        self._selector.register(self._stop.fd, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._run, name="frogzmq-accept", daemon=True)
        self._thread.start()

    def fileno(self) -> int:
        """Return a descriptor that is readable while ``accept`` has a connection to return."""
        return self._has_ready.fd

    def accept(self) -> DatagramStream:
        with self._lock:
            if len(self._ready) <= 1:
                self._has_ready.clear()
            if not self._ready:
                raise BlockingIOError(errno.EAGAIN, "No connection is pending")
            return self._ready.popleft()

    def close(self) -> None:
        self._stop.set()
        self._thread.join(HANDSHAKE_TIMEOUT_S)
        self._selector.close()
        for sock in (self._listener, *self._handshakes):
            sock.close()
        for connection in self._ready:
            connection.close()
        self._has_ready.close()
        self._stop.close()

    def _run(self) -> None:
        while True:
            oldest = next(iter(self._handshakes.values()), None)
            timeout_s = None if oldest is None else max(0.0, oldest.deadline - time.monotonic())
            ready = [key.fileobj for key, _ in self._selector.select(timeout_s)]
            if self._stop.fd in ready:
                return
            now = time.monotonic()
            for sock, handshake in list(self._handshakes.items()):
                if now >= handshake.deadline:
                    self._reject(sock)
                elif sock in ready:
                    self._advance(sock)
            if self._listener in ready:
                self._start_handshake()

    def _start_handshake(self) -> None:
        try:
            sock, _ = self._listener.accept()
        except (BlockingIOError, ConnectionError):
            return
        except OSError:
            time.sleep(ACCEPT_PAUSE_S)
            return
        try:
            _configure(sock)
            self._selector.register(sock, selectors.EVENT_READ)
        except OSError:  # macOS rejects options on a connection that has already been reset
            sock.close()
            return
        self._handshakes[sock] = _Handshake(time.monotonic() + HANDSHAKE_TIMEOUT_S)
        self._advance(sock)
        anonymous = [other for other, handshake in self._handshakes.items() if not handshake.transcript]
        if len(anonymous) > MAX_ANONYMOUS:
            self._reject(anonymous[0])

    def _advance(self, sock: socket.socket) -> None:
        """Read what has arrived, and close the connection if it is not the expected message."""
        handshake = self._handshakes[sock]
        size = _MAC_BYTES if handshake.transcript else _GREETING.size + _MAC_BYTES
        with suppress(OSError):
            try:
                part = sock.recv(size - len(handshake.received))
            except BlockingIOError:
                return
            handshake.received += part
            if part and len(handshake.received) < size:
                return
            step = self._finish if handshake.transcript else self._challenge
            if part and step(sock, handshake):
                return
        self._reject(sock)

    def _challenge(self, sock: socket.socket, handshake: _Handshake) -> bool:
        """Check the ticket and send the server's challenge. Return whether the handshake continues."""
        greeting = handshake.received[: _GREETING.size]
        is_valid = hmac.compare_digest(handshake.received[_GREETING.size :], _mac(self._secret, 1, greeting))
        if not is_valid or len(self._handshakes) > BACKLOG:
            return False
        challenge = secrets.token_bytes(_CHALLENGE_BYTES)
        handshake.transcript = greeting + challenge
        handshake.received = b""
        sock.sendall(challenge + _mac(self._secret, 2, handshake.transcript))
        return True

    def _finish(self, sock: socket.socket, handshake: _Handshake) -> bool:
        """Check the client's proof and queue the connection. Return whether it was queued."""
        is_valid = hmac.compare_digest(handshake.received, _mac(self._secret, 3, handshake.transcript))
        if not is_valid or len(self._ready) >= BACKLOG:
            return False
        connection = DatagramStream(sock, _GREETING.unpack_from(handshake.transcript)[1], is_client=False)
        self._forget(sock)
        with self._lock:
            self._ready.append(connection)
            self._has_ready.set()
        return True

    def _forget(self, sock: socket.socket) -> None:
        self._selector.unregister(sock)
        del self._handshakes[sock]

    def _reject(self, sock: socket.socket) -> None:
        self._forget(sock)
        sock.close()
