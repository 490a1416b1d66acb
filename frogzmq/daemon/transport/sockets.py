"""ZeroMQ in this process: its sockets in an epoll loop, their TCP connections, its heap and descriptors."""

from __future__ import annotations

import ctypes
import logging
import os
import resource
import select
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import zmq

from frogzmq.core.settings import Counters
from frogzmq.errors import ConfigError
from frogzmq.wire import limits

log = logging.getLogger("frogzmq.peer")

# ----------------------------------------------------------------------------------------------------
# ZeroMQ's TCP connections as the kernel sees them: some things can only be asked of it, or told to it.


class TcpInfo(NamedTuple):
    """``tcp_info`` of a connection (Linux 4.10), as far as it is used; packets are TCP's."""

    repeats: int = 0  # how often its oldest packet was sent again
    mss: int = 0
    unacked: int = 0  # packets
    beyond: int = 0  # packets that came after a lost one
    silent_ms: int = 0  # since anything came
    rtt_us: int = 0
    window: int = 0  # packets
    repeated: int = 0  # packets that were sent again, in all
    pacing: int = 0  # bytes per second
    acked: int = 0  # bytes
    waiting: int = 0  # bytes that were not sent yet: packets are full while there are any
    least_rtt_us: int = 0  # of the last minutes
    packets: int = 0  # sent in all
    busy_us: int = 0  # with bytes under way
    limited_us: int = 0  # ... while the receiver's window was full


_INFO = struct.Struct("=2xB13xI4xII24xI8xI8xI16xIQ8xQ16xII4xI8xQQ")


def tcp_info(fd: int) -> TcpInfo | None:
    """None where the connection was closed, or the kernel does not say."""
    try:
        # Asked hundreds of times in a second: the plain class costs a third of ``lent``.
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
def lent(fd: int) -> Iterator[socket.socket]:
    """One of ZeroMQ's connections, which stays open."""
    # Said to be IPv6, as addresses of both kinds fit in there.
    sock = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, fileno=fd)
    try:
        yield sock
    finally:
        sock.detach()


def tcp_sockets() -> Iterator[socket.socket]:
    """This process's, each good until the next one; do not close them. None if descriptors have run out.

    ZeroMQ's thread may close one at any moment, so every call on it can raise ``OSError``.
    """
    try:
        entries = os.listdir("/proc/self/fd")
    except OSError:
        return
    for entry in entries:
        try:
            sock = socket.socket(fileno=int(entry))
        except OSError:  # no socket, or closed since it was listed
            continue
        try:
            if sock.family in (socket.AF_INET, socket.AF_INET6) and sock.type == socket.SOCK_STREAM:
                yield sock
        finally:
            sock.detach()


def connections() -> Iterator[tuple[socket.socket, tuple[Any, ...], bool]]:
    """Those that are connected, with the name of the other end, and whether that is another machine."""
    for sock in tcp_sockets():
        try:
            here = sock.getsockname()
            there = sock.getpeername()
        except OSError:
            continue
        yield sock, (plain(there[0]), *there[1:]), here[0] != there[0]


def plain(address: str) -> str:
    """An address, the same for both kinds of listeners."""
    return address.removeprefix("::ffff:")


def limit_segments(size: int, ports: set[int]) -> None:
    """Have what this process listens with on ``ports`` agree to ``size`` bytes in a packet at most.

    For paths that swallow large ones without a word. ``TCP_MAXSEG`` on a listening socket holds for all
    connections that it accepts, in both directions (RFC 9293, 3.7.1). Those that this machine opens are the
    other machine's to limit, so both need the setting.
    """
    for sock in tcp_sockets():
        try:
            ours = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) and sock.getsockname()[1] in ports
        except OSError:
            continue
        if ours:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, size)


# ------------------------------------------------------------------------ sockets in an epoll loop

ZmqSocket = zmq.Socket[bytes]
ZmqContext = zmq.Context[ZmqSocket]

AND_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)  # joined here: for each frame it would cost as much as sending it
_EVENTS = int(zmq.EVENTS)
_READABLE = int(zmq.POLLIN)
BUDGET = 64  # messages taken from one socket before the others get their turn
CONTROL_HWM = 20_000  # messages that wait at each end of a connection that is not for chunks


class Sockets:
    """The ZeroMQ sockets of one context in the poll loop, each with what reads it.

    Queues are bounded by high-water marks; what does not fit is dropped and counted (``stats.drops``), which
    only happens to a peer that takes nothing off its links: repair and probing deal with it.
    """

    def __init__(self, stats: Counters, epoll: select.epoll) -> None:
        self.stats = stats
        self._epoll = epoll
        self._by_fd: dict[int, Callable[[], bool]] = {}
        self._fds: dict[ZmqSocket, int] = {}
        self._dirty: set[int] = set()
        self._read_later: set[int] = set()
        self._reported = -1  # what the poll loop saw readable last: a hint for ``watch_messages``
        self.context: ZmqContext = zmq.Context(io_threads=1)
        self.context.set(zmq.MAX_SOCKETS, 16_384)

    def watch(self, socket: ZmqSocket, drain: Callable[[], bool]) -> None:
        """Have ``drain`` called when something may have come; it says whether it left anything unread."""
        fd = socket.getsockopt(zmq.FD)
        assert isinstance(fd, int)
        self._fds[socket] = fd
        self.watch_fd(fd, drain)
        self._dirty.add(fd)

    def watch_messages(
        self, socket: ZmqSocket, take: Callable[[Any, list[zmq.Frame]], None], *, routed: bool = False
    ) -> None:
        """``take`` gets a message's first frame and the rest; ``routed``: the first is the caller's name."""

        def drain() -> bool:
            for _ in range(BUDGET):
                if self._reported == fd:  # nearly always for a message: asking first would cost more
                    self._reported = -1
                elif socket.closed or not readable(socket):  # what came last may have made the core hang up
                    return False
                try:
                    frame: Any = socket.recv(zmq.NOBLOCK, routed)
                except zmq.Again:
                    return False
                take(frame, rest(socket) if routed or frame.more else [])
            return True

        self.watch(socket, drain)
        fd = self._fds[socket]

    def unwatch(self, socket: ZmqSocket) -> None:
        """Call this before a socket is closed."""
        fd = self._fds.pop(socket, None)
        if fd is not None:
            self.watch_fd(fd, None)
            self._read_later.discard(fd)

    def watch_fd(self, fd: int, ready: Callable[[], bool] | None, events: int = select.EPOLLIN) -> None:
        """Call ``ready`` when a descriptor that is no ZeroMQ socket's is; None: stop."""
        known = fd in self._by_fd
        if ready is None:
            if known:
                del self._by_fd[fd]
                self._dirty.discard(fd)
                self._epoll.unregister(fd)
            return
        self._by_fd[fd] = ready
        if known:
            self._epoll.modify(fd, events)
        else:
            self._epoll.register(fd, events)

    def touch(self, fd: int) -> bool:
        """Note that the poll loop saw ``fd`` readable; whether it is one of ours."""
        if fd in self._by_fd:
            self._dirty.add(fd)
            self._reported = fd
            return True
        return False

    @property
    def unread(self) -> bool:
        """Whether something may have arrived of which no descriptor will tell: ``drain`` before polling."""
        return bool(self._dirty)

    def drain(self) -> None:
        """Read what has arrived. Not all of it, perhaps: see ``unread``.

        A ZeroMQ descriptor tells of new commands, not of messages that are there, and sending may use a
        command up. So every socket that was reported or used since the last call is read till it is empty.
        """
        dirty, self._dirty = self._dirty, set()
        fd = -1
        try:
            while dirty:
                fd = dirty.pop()
                drain = self._by_fd.get(fd)
                if drain is not None and drain():
                    self._dirty.add(fd)
        except BaseException:  # nobody may tell again of what has come there, or to those that were not read
            self._dirty |= dirty | {fd}
            raise

    def read_late(self) -> None:
        """Read the sockets of ``used_later``."""
        if self._read_later:
            self._dirty |= self._read_later
            self._read_later.clear()
            self.drain()

    def used(self, socket: ZmqSocket) -> None:
        """Have a socket read soon: call it before whatever else is done with one, also where that fails."""
        fd = self._fds.get(socket)
        if fd is not None:
            self._dirty.add(fd)

    def publish(self, socket: ZmqSocket, *frames: bytes) -> None:
        """Send on a PUB that is watched, missing no subscriber. A full queue drops, and never blocks."""
        self.used(socket)
        socket.send_multipart(frames, zmq.NOBLOCK)

    def used_later(self, socket: ZmqSocket) -> None:
        """The same where hardly anything comes: that may be read in a lull."""
        self._read_later.add(self._fds[socket])


def bounded(sock: ZmqSocket, hwm: int) -> ZmqSocket:
    """Apply the bounds that every socket to other machines has."""
    sock.setsockopt(zmq.LINGER, 0)
    sock.setsockopt(zmq.MAXMSGSIZE, limits.FRAME_BYTES)
    sock.setsockopt(zmq.SNDHWM, hwm)
    sock.setsockopt(zmq.RCVHWM, hwm)
    sock.setsockopt(zmq.HANDSHAKE_IVL, 5_000)
    sock.setsockopt(zmq.CONNECT_TIMEOUT, 5_000)
    return sock


_EVENT = struct.Struct("=hi")  # first frame of what a socket's monitor says: code and value


def monitored(monitor: ZmqSocket) -> Iterator[tuple[int, int]]:
    """Codes and values of what has happened on a socket that is monitored."""
    while True:
        try:
            frames = monitor.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:
            return
        yield _EVENT.unpack(frames[0])


def readable(socket: ZmqSocket) -> bool:
    """True is no promise: a connection that ends takes messages along. ``zmq.Again`` is 4 times slower."""
    events = socket.get(_EVENTS)
    assert isinstance(events, int)
    return bool(events & _READABLE)


def first(socket: ZmqSocket, part: bytes, flags: int) -> None:
    """Send the first part of a message; ``zmq.Again`` when the queue is full."""
    try:
        socket.send(part, flags)
    except zmq.ZMQError:
        socket.getsockopt(zmq.EVENTS)  # takes in a connection that was made since the last call
        socket.send(part, flags)


def rest(socket: ZmqSocket) -> list[zmq.Frame]:
    """The frames that follow, at most one more than is allowed; the rest of a longer message is dropped."""
    parts: list[zmq.Frame] = []
    more = True
    while more:
        frame = socket.recv(zmq.NOBLOCK, copy=False)
        more = frame.more
        if len(parts) <= limits.FRAMES:
            parts.append(frame)
    return parts


def bind(socket: ZmqSocket, address: str, setting: str, *ports: int) -> int:
    """Bind to the first of ``ports`` that is free (0: any) and return it; ``ConfigError`` where none is."""
    socket.setsockopt(zmq.IPV6, int(address == "*" or ":" in address))  # *: both, where there are both
    host = f"[{address.strip('[]')}]" if ":" in address else address
    for port in ports:
        try:
            socket.bind(f"tcp://{host}:{port or '*'}")
        except zmq.ZMQError as error:
            why = f"cannot listen on {address}:{port}: {error.strerror}"
            continue
        endpoint = socket.getsockopt(zmq.LAST_ENDPOINT)
        assert isinstance(endpoint, bytes)
        return int(endpoint.rstrip(b"\0").rpartition(b":")[2])
    raise ConfigError(
        f"{why}; stop whoever uses it, or choose another with the setting {setting!r} (0 picks a free port)"
    )


@dataclass(frozen=True, slots=True)
class TransportSettings:
    """Where to listen and how: see ``frogzmq.config.PeerConfig`` for the meaning of each."""

    bind: str = "*"
    port: int | None = 0  # None: the usual one, or any free one where that is taken
    pub_port: int = 0  # 0: announcements go by the links, like everything else
    encrypted: bool = True
    lanes: int = 2
    relay: bool = True  # pass connections on between machines that cannot dial each other
    sealed: bool = False  # large chunks may travel beside the encrypted connections, sealed: see ``AesPort``
    clear: bool = False  # ... and in the clear
    bulk_port: int | None = 0  # where they come in; None: as for ``port``
    segment: int = 0  # most bytes in a TCP packet; 0: the system's choice


# ---------------------------------------------------------------------------------- memory and descriptors
# from malloc.h of glibc
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
M_ARENA_MAX = -8
KEEP_BYTES = 256 << 20  # free heap above this is given back at once
MMAP_BYTES = 32 << 20  # buffers up to this size (glibc's largest threshold) come from the heap


def _glibc() -> Any:
    libc = ctypes.CDLL(None)
    return libc if hasattr(libc, "mallopt") and hasattr(libc, "malloc_trim") else None


def keep_freed_buffers() -> None:
    """Keep what ZeroMQ frees for reuse; call this before threads start.

    Every received chunk is a buffer of its own. glibc maps and unmaps those one by one, and the kernel zeroes
    each new page when it is first touched: at 64 MiB an op that cost as much as the copy itself.
    """
    libc = _glibc()
    if libc is not None:
        libc.mallopt(M_ARENA_MAX, 1)  # else the threads that receive and that free work on different heaps
        libc.mallopt(M_MMAP_THRESHOLD, MMAP_BYTES)
        libc.mallopt(M_TRIM_THRESHOLD, KEEP_BYTES)


def give_back() -> None:
    """Return free heap to the kernel; for a peer that has become idle."""
    libc = _glibc()
    if libc is not None:
        libc.malloc_trim(0)


def raise_limit() -> int:
    """Have as many descriptors as this process may give itself; how many that is."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        except (ValueError, OSError) as error:  # more than the system allows at all
            log.info("the limit of open files stays at %d: %s", soft, error)
            return soft
    return hard
