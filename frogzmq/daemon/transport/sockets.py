"""Low-level ZeroMQ support: polling, access to its TCP connections, and heap and file limits."""

from __future__ import annotations

import ctypes
import logging
import os
import resource
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import zmq

from frogzmq.core.settings import Counters
from frogzmq.errors import ConfigError
from frogzmq.platform import polling
from frogzmq.wire import limits

log = logging.getLogger("frogzmq.peer")

# ----------------------------------------------------------------------------------------------------
# Direct access to ZeroMQ's TCP connections, for statistics and options that ZeroMQ does not expose.


class TcpInfo(NamedTuple):
    """The fields of the kernel's ``struct tcp_info`` (Linux 4.10) that are used. Packets are TCP segments."""

    retransmits: int = 0  # how often the oldest unacknowledged packet has been retransmitted
    mss: int = 0
    unacked_packets: int = 0
    # packets that were selectively acknowledged because they arrived after a lost one
    sacked_packets: int = 0
    since_last_ack_ms: int = 0  # time since the last acknowledgment was received
    rtt_us: int = 0
    cwnd_packets: int = 0  # congestion window
    total_retransmits: int = 0  # packets retransmitted over the connection's lifetime
    pacing_rate: int = 0  # bytes per second
    acked_bytes: int = 0
    # bytes in the send buffer that were not sent yet; while nonzero, packets are full-sized
    unsent_bytes: int = 0
    min_rtt_us: int = 0  # minimum over the last few minutes
    packets_sent: int = 0  # over the connection's lifetime
    busy_us: int = 0  # total time with data in flight
    rwnd_limited_us: int = 0  # the part of ``busy_us`` in which the receive window was full


_INFO = struct.Struct("=2xB13xI4xII24xI8xI8xI16xIQ8xQ16xII4xI8xQQ")


def tcp_info(fd: int) -> TcpInfo | None:
    """Return a connection's TCP statistics, or None if it is closed or the kernel does not provide them."""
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


@contextmanager
def borrow_socket(fd: int) -> Iterator[socket.socket]:
    """Wrap the descriptor of one of ZeroMQ's connections in a socket object, without closing it on exit."""
    # Declared as IPv6 so that the address buffer is large enough for both address families.
    sock = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, fileno=fd)
    try:
        yield sock
    finally:
        sock.detach()


def tcp_sockets() -> Iterator[socket.socket]:
    """Iterate over this process's TCP sockets. Yields nothing if the process is out of file descriptors.

    Each socket is valid only until the next one is yielded, and must not be closed. ZeroMQ's I/O thread may
    close it at any moment, so every call on it can raise ``OSError``.
    """
    try:
        entries = os.listdir("/proc/self/fd")
    except OSError:
        return
    for entry in entries:
        try:
            sock = socket.socket(fileno=int(entry))
        except OSError:  # not a socket, or closed since it was listed
            continue
        try:
            if sock.family in (socket.AF_INET, socket.AF_INET6) and sock.type == socket.SOCK_STREAM:
                yield sock
        finally:
            sock.detach()


def connections() -> Iterator[tuple[socket.socket, tuple[Any, ...], bool]]:
    """Yield (socket, remote address, whether the remote end is another machine) for each TCP connection."""
    for sock in tcp_sockets():
        try:
            local = sock.getsockname()
            remote = sock.getpeername()
        except OSError:
            continue
        yield sock, (normalize_address(remote[0]), *remote[1:]), local[0] != remote[0]


def normalize_address(address: str) -> str:
    """Strip the IPv4-mapped prefix, so that IPv4 and dual-stack listeners report the same address."""
    return address.removeprefix("::ffff:")


def set_tcp_mss(size: int, ports: set[int]) -> None:
    """Limit the TCP MSS to ``size`` bytes on this process's listeners on ``ports``.

    The MSS (maximum segment size) is the payload size of a packet. Limiting it works around path MTU black
    holes, which silently drop large packets. ``TCP_MAXSEG`` on a listening socket applies to all connections
    that it accepts, in both directions (RFC 9293, 3.7.1). Outbound connections are limited by the other
    machine's listener, so both machines need the setting.
    """
    for sock in tcp_sockets():
        try:
            ours = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) and sock.getsockname()[1] in ports
        except OSError:
            continue
        if ours:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, size)


# ------------------------------------------------------------------------ sockets in the event loop

ZmqSocket = zmq.Socket[bytes]
ZmqContext = zmq.Context[ZmqSocket]

# Precomputed, because combining the enums costs as much as sending a frame.
NOBLOCK_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
_EVENTS = int(zmq.EVENTS)
_READABLE = int(zmq.POLLIN)
DRAIN_BUDGET = 64  # maximum number of messages read from one socket before the other sockets are served
CONTROL_HWM = 20_000  # high-water mark, in messages, at each end of a connection that does not carry chunks


class Sockets:
    """Integrates the sockets of one ZeroMQ context into the event loop, each with a read callback.

    Queues are bounded by high-water marks. A message that does not fit is dropped and counted in
    ``stats.drops``. This happens only if a peer stops reading. Dropped chunks are requested again, and
    failure detection handles a peer that stays unresponsive.

    A socket is *dirty* if it may have unread messages (see ``drain``).
    """

    def __init__(self, stats: Counters, poller: polling.Poller) -> None:
        self.stats = stats
        self._poller = poller
        self._callbacks: dict[int, Callable[[], bool]] = {}
        self._fds: dict[ZmqSocket, int] = {}
        self._dirty: set[int] = set()
        self._deferred: set[int] = set()
        # the descriptor that the poller last reported, or -1; a hint for ``watch_messages``
        self._last_reported_fd = -1
        self.context: ZmqContext = zmq.Context(io_threads=1)
        self.context.set(zmq.MAX_SOCKETS, 16_384)

    def watch(self, socket: ZmqSocket, drain: Callable[[], bool]) -> None:
        """Call ``drain`` whenever ``socket`` may have messages. ``drain`` returns True if any remain."""
        fd = socket.getsockopt(zmq.FD)
        assert isinstance(fd, int)
        self._fds[socket] = fd
        self.watch_fd(fd, drain)
        self._dirty.add(fd)

    def watch_messages(
        self, socket: ZmqSocket, on_message: Callable[[Any, list[zmq.Frame]], None], *, routed: bool = False
    ) -> None:
        """Call ``on_message(first frame, remaining frames)`` for each message received on ``socket``.

        If ``routed`` is true, the socket is a ROUTER and the first frame is the sender's routing id, as
        bytes.
        """

        def drain() -> bool:
            for _ in range(DRAIN_BUDGET):
                # If the poller just reported this socket, a message is almost certainly there, so skip the
                # costly ``readable`` check.
                if self._last_reported_fd == fd:
                    self._last_reported_fd = -1
                elif socket.closed or not readable(socket):  # The previous message may have closed the link.
                    return False
                try:
                    frame: Any = socket.recv(zmq.NOBLOCK, routed)  # ``copy=routed``: a copy is plain bytes
                except zmq.Again:
                    return False
                on_message(frame, recv_remaining_frames(socket) if routed or frame.more else [])
            return True

        self.watch(socket, drain)
        fd = self._fds[socket]

    def unwatch(self, socket: ZmqSocket) -> None:
        """Stop watching ``socket``. Must be called before the socket is closed."""
        fd = self._fds.pop(socket, None)
        if fd is not None:
            self.watch_fd(fd, None)
            self._deferred.discard(fd)

    def watch_fd(self, fd: int, ready: Callable[[], bool] | None, events: int = polling.READ) -> None:
        """Call ``ready`` when a plain file descriptor has one of ``events``. Pass None to stop watching.

        ``ready`` returns True to be called again without waiting for the poller.
        """
        known = fd in self._callbacks
        if ready is None:
            if known:
                del self._callbacks[fd]
                self._dirty.discard(fd)
                self._poller.unregister(fd)
            return
        self._callbacks[fd] = ready
        if known:
            self._poller.modify(fd, events)
        else:
            self._poller.register(fd, events)

    def mark_ready(self, fd: int) -> bool:
        """Record that the poller reported ``fd``. Return False if this object does not watch it."""
        if fd in self._callbacks:
            self._dirty.add(fd)
            self._last_reported_fd = fd
            return True
        return False

    @property
    def has_unread(self) -> bool:
        """Whether messages may be waiting that the poller will not report. If so, ``drain`` first."""
        return bool(self._dirty)

    def drain(self) -> None:
        """Read the messages that have arrived. Some may remain: see ``has_unread``.

        A ZeroMQ descriptor signals new internal commands, not waiting messages, and a send may consume such a
        command. Every socket that was reported or used since the last call must therefore be read until it is
        empty.
        """
        dirty, self._dirty = self._dirty, set()
        fd = -1
        try:
            while dirty:
                fd = dirty.pop()
                drain = self._callbacks.get(fd)
                if drain is not None and drain():
                    self._dirty.add(fd)
        except BaseException:  # The poller may never report the current and remaining sockets again.
            self._dirty |= dirty | {fd}
            raise

    def drain_deferred(self) -> None:
        """Read the sockets that were passed to ``mark_dirty_deferred``."""
        if self._deferred:
            self._dirty |= self._deferred
            self._deferred.clear()
            self.drain()

    def mark_dirty(self, socket: ZmqSocket) -> None:
        """Schedule ``socket`` to be read. Call this before any other use of it, even a use that may fail.

        A send can consume the signal that the poller would have reported (see ``drain``).
        """
        fd = self._fds.get(socket)
        if fd is not None:
            self._dirty.add(fd)

    def publish(self, socket: ZmqSocket, *frames: bytes) -> None:
        """Send on a watched PUB socket without missing new subscriptions. Drops if the queue is full."""
        self.mark_dirty(socket)
        socket.send_multipart(frames, zmq.NOBLOCK)

    def mark_dirty_deferred(self, socket: ZmqSocket) -> None:
        """Like ``mark_dirty``, for a socket that rarely receives. It is read when the event loop is idle."""
        self._deferred.add(self._fds[socket])


def apply_limits(sock: ZmqSocket, hwm: int) -> ZmqSocket:
    """Apply the size limits and timeouts shared by all sockets to other machines, and return the socket."""
    sock.setsockopt(zmq.LINGER, 0)
    sock.setsockopt(zmq.MAXMSGSIZE, limits.FRAME_BYTES)
    sock.setsockopt(zmq.SNDHWM, hwm)
    sock.setsockopt(zmq.RCVHWM, hwm)
    sock.setsockopt(zmq.HANDSHAKE_IVL, 5_000)
    sock.setsockopt(zmq.CONNECT_TIMEOUT, 5_000)
    return sock


_EVENT = struct.Struct("=hi")  # first frame of a socket monitor event: (event code, value)


def monitor_events(monitor: ZmqSocket) -> Iterator[tuple[int, int]]:
    """Yield (event code, value) for each pending event of a socket monitor."""
    while True:
        try:
            frames = monitor.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:
            return
        yield _EVENT.unpack(frames[0])


def readable(socket: ZmqSocket) -> bool:
    """Return whether a message is waiting. This is 4 times faster than catching ``zmq.Again``.

    A following ``recv`` can still fail, because messages are discarded when their connection closes.
    """
    events = socket.get(_EVENTS)
    assert isinstance(events, int)
    return bool(events & _READABLE)


def send_first_frame(socket: ZmqSocket, frame: bytes, flags: int) -> None:
    """Send the first frame of a message. Raises ``zmq.Again`` if the queue is full."""
    try:
        socket.send(frame, flags)
    except zmq.ZMQError:
        socket.getsockopt(zmq.EVENTS)  # makes ZeroMQ register connections established since the last call
        socket.send(frame, flags)


def recv_remaining_frames(socket: ZmqSocket) -> list[zmq.Frame]:
    """Receive the remaining frames of a message.

    Keeps at most one frame more than the protocol allows, and discards the rest of a longer message.
    """
    frames: list[zmq.Frame] = []
    more = True
    while more:
        frame = socket.recv(zmq.NOBLOCK, copy=False)
        more = frame.more
        if len(frames) <= limits.FRAMES:
            frames.append(frame)
    return frames


def bind(socket: ZmqSocket, address: str, setting: str, *ports: int) -> int:
    """Bind to the first free port in ``ports`` (0 means any port) and return its number.

    Raises ``ConfigError``, which names ``setting``, if none of the ports can be bound.
    """
    socket.setsockopt(zmq.IPV6, int(address == "*" or ":" in address))  # "*" is dual-stack if available
    host = f"[{address.strip('[]')}]" if ":" in address else address
    for port in ports:
        try:
            socket.bind(f"tcp://{host}:{port or '*'}")
        except zmq.ZMQError as error:
            failure = f"Cannot listen on {address}:{port}: {error.strerror}"
            continue
        endpoint = socket.getsockopt(zmq.LAST_ENDPOINT)
        assert isinstance(endpoint, bytes)
        return int(endpoint.rstrip(b"\0").rpartition(b":")[2])
    raise ConfigError(
        f"{failure}. Stop the process that uses this port, or choose another port with the setting "
        f"{setting!r} (0 picks a free port)."
    )


@dataclass(frozen=True, slots=True)
class TransportSettings:
    """Listener and link settings. See ``frogzmq.config.PeerConfig`` for details."""

    bind: str = "*"
    port: int | None = 0  # None means the default port, or any free port if that one is in use
    pub_port: int = 0  # port for broadcasts to other peers; 0 means that they use the regular links
    encrypted: bool = True
    lanes: int = 2
    relay: bool = True  # relay connections between machines that cannot dial each other
    aes_chunks: bool = False  # large chunks may use the AES port, encrypted with AES-GCM (see ``AesPort``)
    plaintext_chunks: bool = False  # large chunks may use the AES port in plaintext
    bulk_port: int | None = 0  # port number of the AES port; None has the same meaning as for ``port``
    tcp_mss: int = 0  # maximum payload bytes per TCP packet; 0 means the system default


# ---------------------------------------------------------------------------------- memory and descriptors
# from malloc.h of glibc
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8
TRIM_THRESHOLD_BYTES = 256 << 20  # free heap beyond this is returned to the kernel immediately
MMAP_THRESHOLD_BYTES = 32 << 20  # buffers up to this size (glibc's largest threshold) come from the heap


def _glibc() -> Any:
    libc = ctypes.CDLL(None)
    return libc if hasattr(libc, "mallopt") and hasattr(libc, "malloc_trim") else None


def keep_freed_buffers() -> None:
    """Configure malloc to keep freed buffers for reuse. Must be called before any threads start.

    ZeroMQ allocates a separate buffer for every received chunk. By default glibc maps and unmaps each one,
    and the kernel zeroes every new page on first access. For a 64 MiB operation, that costs as much as
    copying the data.
    """
    libc = _glibc()
    if libc is not None:
        libc.mallopt(M_ARENA_MAX, 1)  # one heap, shared by the threads that allocate and that free buffers
        libc.mallopt(M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        libc.mallopt(M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)


def trim_heap() -> None:
    """Return free heap memory to the kernel, for example when the peer has become idle."""
    libc = _glibc()
    if libc is not None:
        libc.malloc_trim(0)


def raise_open_file_limit() -> int:
    """Raise the soft limit on open files to the hard limit, and return the limit now in effect."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        except (ValueError, OSError) as error:  # The hard limit exceeds the system-wide maximum.
            log.info("Could not raise the limit on open files above %d: %s", soft, error)
            return soft
    return hard
