"""Datagrams over a TCP connection, each preceded by its length."""

from __future__ import annotations

import errno
import math
import os
import socket
import struct
import threading
import time
from collections import deque
from contextlib import suppress

from frogzmq.base.platform import polling

DONT_WAIT = 1
MAX_DATAGRAM_BYTES = 1 << 20
LINGER_S = 1.0  # how long `close` waits for the other end to read the last datagrams
WAIT_SLICE_S = 0.2  # Windows does not interrupt a wait for Ctrl-C, or if another thread closes the socket

_LENGTH = struct.Struct("<I")
_PEEK_BYTES = 1 << 16
_MAX_DRAIN_READS = 256
_NO_SIGPIPE = getattr(socket, "MSG_NOSIGNAL", 0)


def wait_until_ready(sock: socket.socket, events: int, deadline: float) -> bool:
    """Wait for ``events`` for a short time. Return False, without waiting, if ``deadline`` has passed."""
    remaining_s = deadline - time.monotonic()
    if remaining_s <= 0:
        return False
    with suppress(ValueError):  # another thread has closed the socket, which the next call reports
        polling.wait_for(sock.fileno(), events, min(remaining_s, WAIT_SLICE_S))
    return True


class DatagramStream:
    """A TCP socket that behaves like a ``SOCK_SEQPACKET`` socket (see ``local_socket.Connection``).

    It never reads beyond the current datagram, so a poller reports every datagram that has not been returned.

    The results of the socket's calls are stored with ``list.extend(map(...))``. Unlike an assignment, that
    cannot be interrupted by ``KeyboardInterrupt``, which would lose the position in the stream.

    Args:
        sock: The connected socket.
        pid: The process at the other end.
        is_client: Whether this end has connected rather than accepted. Only a client waits in ``close``.
    """

    def __init__(self, sock: socket.socket, pid: int, *, is_client: bool) -> None:
        sock.setblocking(False)
        self.pid = pid
        self._sock = sock
        self._is_client = is_client
        self._owner_pid = os.getpid()
        self._receive_timeout_s = self._send_timeout_s = math.inf
        self._timeout_error: type[OSError] = TimeoutError
        self._send_lock = threading.RLock()
        self._is_sending = False
        self._frames: deque[tuple[memoryview, list[int]]] = deque()  # with the sizes of the parts sent so far
        self._blocked_datagram: bytes | None = None  # is in `_frames`, and the caller will pass it again
        self._receive_lock = threading.RLock()
        self._parts: list[bytes] = []  # of the frame that is being received
        self._peeked = memoryview(b"")  # a copy of the next unread bytes
        self._has_stopped_reading = False

    def fileno(self) -> int:
        return self._sock.fileno()

    def settimeout(self, timeout_s: float | None) -> None:
        self._receive_timeout_s = self._send_timeout_s = math.inf if timeout_s is None else timeout_s
        self._timeout_error = TimeoutError if timeout_s else BlockingIOError

    def set_timeouts(self, receive_s: float, send_s: float) -> None:
        self._receive_timeout_s = receive_s
        self._send_timeout_s = send_s
        self._timeout_error = BlockingIOError

    def _wait(self, events: int, deadline: float, flags: int) -> None:
        if flags & DONT_WAIT:
            raise BlockingIOError(errno.EAGAIN, "The socket is not ready")
        if not wait_until_ready(self._sock, events, deadline):
            raise self._timeout_error("timed out")

    # ------------------------------------------------------------------ sending
    def send(self, datagram: bytes, flags: int = 0) -> int:
        if len(datagram) > MAX_DATAGRAM_BYTES:
            raise OSError(errno.EMSGSIZE, "Message too long")
        if self._is_client:
            self._peek()
        with self._send_lock:
            if datagram is not self._blocked_datagram:
                self._frames.append((memoryview(_LENGTH.pack(len(datagram)) + datagram), []))
            self._blocked_datagram = None
            if self._is_sending:  # a signal handler or finalizer has interrupted `_flush`, which will resume
                return len(datagram)
            try:
                self._is_sending = True
                self._flush(flags)
            except BlockingIOError:
                self._blocked_datagram = datagram
                raise
            except ConnectionError:
                self._frames.clear()
                raise
            finally:
                self._is_sending = False
        return len(datagram)

    def _flush(self, flags: int) -> None:
        deadline = time.monotonic() + self._send_timeout_s
        while self._frames:
            frame, sent_sizes = self._frames[0]
            unsent = frame[sum(sent_sizes) :]
            if not unsent:
                self._frames.popleft()
                continue
            try:
                sent_sizes.extend(map(self._sock.send, [unsent], [_NO_SIGPIPE]))
            except BlockingIOError:
                self._wait(polling.WRITE, deadline, flags)
            except OSError as error:
                if error.errno == errno.EPROTOTYPE:  # macOS reports this while the other end is closing
                    raise BrokenPipeError(errno.EPIPE, "Broken pipe") from None
                raise

    def _peek(self) -> None:
        """Copy the unread bytes before sending.

        If the other end has closed, sending causes a reset. Windows and macOS then discard the unread bytes,
        which may include the reason for the close.
        """
        with self._receive_lock, suppress(OSError):
            self._peeked = memoryview(self._sock.recv(_PEEK_BYTES, socket.MSG_PEEK) or self._peeked)

    # ---------------------------------------------------------------- receiving
    def recv(self, max_bytes: int, flags: int = 0) -> bytes:
        deadline = time.monotonic() + self._receive_timeout_s
        while not self._has_stopped_reading:
            with self._receive_lock, suppress(BlockingIOError):
                return self._read_datagram()[:max_bytes]
            self._wait(polling.READ, deadline, flags)
        return b""

    def recv_into(self, buffer: memoryview, max_bytes: int = 0, flags: int = 0) -> int:
        datagram = self.recv(max_bytes or len(buffer), flags)
        buffer[: len(datagram)] = datagram
        return len(datagram)

    def _read_datagram(self) -> bytes:
        """Return the next datagram, or empty bytes at end of file. Raises ``BlockingIOError``."""
        while True:
            received = b"".join(self._parts)
            size = _LENGTH.unpack_from(received)[0] if len(received) >= _LENGTH.size else 0
            if size > MAX_DATAGRAM_BYTES:
                raise OSError(errno.EMSGSIZE, "Message too long")
            missing = _LENGTH.size + size - len(received)
            if not missing:
                self._parts = []
                return received[_LENGTH.size :]
            self._parts = [received]
            try:
                self._parts.extend(map(self._sock.recv, [missing]))
            except ConnectionError:
                self._parts.append(b"")
            if not self._parts[-1]:
                self._parts[-1] = bytes(self._peeked[:missing])
            if not self._parts[-1]:
                return b""
            self._peeked = self._peeked[len(self._parts[-1]) :]

    # ------------------------------------------------------------------ closing
    def shutdown(self, how: int) -> None:
        # The socket stays open for reading, because Windows would otherwise reset the connection.
        if how != socket.SHUT_WR:
            self._has_stopped_reading = True
        if how != socket.SHUT_RD:
            self._sock.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Discard the input and close the socket. A client first waits briefly for the other end to close.

        Closing with unread input resets the connection, and the other end may then lose the last datagrams.
        """
        deadline = time.monotonic() + (LINGER_S if self._is_client else 0.0)
        try:
            if os.getpid() != self._owner_pid:  # a forked child must not end its parent's connection
                return
            self.shutdown(socket.SHUT_RDWR)
            for _ in range(_MAX_DRAIN_READS):
                try:
                    if not self._sock.recv(MAX_DATAGRAM_BYTES):
                        return
                except BlockingIOError:
                    if not wait_until_ready(self._sock, polling.READ, deadline):
                        return
        except OSError:
            pass
        finally:
            self._sock.close()
