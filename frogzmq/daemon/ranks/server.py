"""The machine-local socket, where this machine's ranks talk to their peer.

It is an AF_UNIX SOCK_SEQPACKET socket, for commands as well. A connection that closes without a goodbye is a
process that died: its ranks leave their groups at once, and its leases are taken back when no op uses their
bytes any more. Whoever sends garbage is told so, counted and disconnected; nobody else notices.
"""

from __future__ import annotations

import logging
import math
import os
import resource
import select
import socket
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from frogzmq.core import effects, events
from frogzmq.daemon.driver import Driver
from frogzmq.daemon.ranks.intranode import SharedBuffers
from frogzmq.digests import digest_chunk
from frogzmq.errors import ConfigError, FrogError, InternalError, StoreFull, VersionMismatch, WireError
from frogzmq.memory.allocator import Extent
from frogzmq.memory.arena import Arena
from frogzmq.runtime.beacon import credentials
from frogzmq.types import ConnId, Descriptor, GroupId, OpKind, dtype_of, refusal
from frogzmq.wire import limits, local
from frogzmq.wire.local import Assembler, Json
from frogzmq.wire.messages import PROTOCOL, decode_descriptor

if TYPE_CHECKING:  # needs numpy
    from frogzmq.memory.shared_buffer import SharedBuffer

log = logging.getLogger("frogzmq.ranks")

MAX_OUTBOX_BYTES = 32 << 20  # a process that lets this much pile up does not read: it is disconnected
MEMBER_BYTES = 2 * limits.WINDOW * (limits.INLINE_BYTES + 64)
"""What a rank may have coming in each of its groups while it computes and reads nothing."""
MAX_CONNECTIONS = 1024
SPARE = 64  # descriptors that callers leave free for links to other machines, and files that are looked at
GREETING_S = 0.05  # a caller that is refused has so long for its first word: told before, it would not listen
SHUT_S = 1.0  # without a descriptor to refuse callers with, nobody is listened to for so long
TELL_S = 60.0  # how often the log is told
MAX_ENDED = 4096  # ended processes remembered, latest last; a number that comes again is forgotten
_SEND = int(socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)  # worked out once: that costs a quarter of a call
_ALIKE = frozenset((OpKind.ALL_REDUCE, OpKind.REDUCE, OpKind.BARRIER))  # all ranks give as many bytes


@dataclass(slots=True)
class MessageCounts:
    sent: dict[int, int] = field(default_factory=dict)  # messages to each rank
    received: int = 0
    open: int = 0  # messages sent that are not over
    unasked: int = 0  # small ones of these that were given unasked
    over: int = 0  # small messages that are over, and how many of them the rank was told of
    told: int = 0


@dataclass(slots=True, eq=False)
class GroupMembership:
    conn: RankConnection
    handle: int  # its connection's name for it
    gid: GroupId
    rank: int
    size: int  # ranks in the group
    spread: bool = False  # over several machines
    last: int = 0  # number of the last op that it called
    joined: bool = False
    buffer: SharedBuffer | None = None  # where ranks do ops without the peer, if all of the group live here
    in_flight: int = 0
    partial: dict[int, int] = field(default_factory=dict)  # ops only begun to be written, with their size
    messages: MessageCounts = field(default_factory=MessageCounts)  # see ``daemon.ranks.messages``


class RankConnection:
    """A local process: its datagrams in, a bounded outbox out, what it holds here."""

    def __init__(self, number: int, sock: socket.socket, epoll: select.epoll) -> None:
        self.id = ConnId(number)
        self.sock = sock
        self.fd = sock.fileno()
        self._epoll = epoll
        self.pid, self.uid = credentials(sock)
        self.owner = f"connection {number} of process {self.pid}"
        self.greeted = self.is_rank = self.open = False
        self.software: dict[str, str] = {}  # releases that it runs, by name
        self.stepped: tuple[local.Stepped, float] | None = None  # what it said last of that, and when
        self.said_pid = 0  # how the process calls itself (in its own pid namespace, if it has one)
        self.members: dict[int, GroupMembership] = {}
        self.leases: dict[tuple[int, int], Extent] = {}
        self.former: set[int] = set()  # handles of groups that were left: what is still said there is ignored
        self.assembler = Assembler(local.FROM_RANK)
        self.outbox: deque[bytes] = deque()
        self._outbox_bytes = 0
        self._writing = False
        sock.setblocking(False)
        epoll.register(self.fd, select.EPOLLIN)
        # The process itself is watched too: a child that it forked holds the socket open after its death.
        try:
            self.pidfd = os.pidfd_open(self.pid)
            epoll.register(self.pidfd, select.EPOLLIN)
        except (OSError, AttributeError):  # another pid namespace, or an old kernel: the socket's end must do
            self.pidfd = -1
        self.open = True

    def receive(self) -> bytes | None:
        """The next datagram; None if there is none now, empty if the other end is gone."""
        for _ in range(2):
            try:
                return self.sock.recv(limits.DATAGRAM_BYTES + 1)
            except BlockingIOError:
                return None
            except ConnectionResetError:
                continue  # it closed before it had read all: said once, ahead of what it sent (a goodbye?)
            except OSError:
                break
        return b""

    def pending(self) -> bool:
        poller = select.poll()
        poller.register(self.sock, select.POLLIN)
        return bool(poller.poll(0))

    def send(self, datagram: bytes) -> bool:
        """Send now, or queue where the other end is slow; ``False``: it does not read at all."""
        if not self.open:
            return True
        if not self.outbox:
            try:
                self.sock.send(datagram, _SEND)
                return True
            except BlockingIOError:
                pass
            except ConnectionError:
                return True  # it has just ended: its end of file arrives by the other direction
            except OSError:
                return False
        if self._outbox_bytes + len(datagram) > MAX_OUTBOX_BYTES + len(self.members) * MEMBER_BYTES:
            return False
        self.outbox.append(datagram)
        self._outbox_bytes += len(datagram)
        if not self._writing:
            self._writing = True
            self._epoll.modify(self.fd, select.EPOLLIN | select.EPOLLOUT)
        return True

    def send_json(self, message: Json) -> bool:
        return all([self.send(datagram) for datagram in local.encode_json(message)])

    def flush(self) -> None:
        while self.outbox:
            try:
                self.sock.send(self.outbox[0], _SEND)
            except BlockingIOError:
                return
            except OSError:
                self.outbox.clear()
                break
            self._outbox_bytes -= len(self.outbox.popleft())
        self._outbox_bytes = 0
        if self._writing:
            self._writing = False
            self._epoll.modify(self.fd, select.EPOLLIN)

    def close(self) -> None:
        if self.open:
            self.open = False
            self._epoll.unregister(self.fd)
            if self.pidfd >= 0:
                self._epoll.unregister(self.pidfd)
                os.close(self.pidfd)
            # Closing over unread datagrams would reset the other end, which then never reads our last words.
            with suppress(OSError):
                self.sock.shutdown(socket.SHUT_RD)
                while self.sock.recv(1):
                    pass
            self.sock.close()
            self.outbox.clear()


class DeadBeforeJoining:
    """Members of a forming group that will never join, because their process has ended.

    A process publishes its ranks only after it has connected to its machine's peer. So one that is listed in
    a group, has been connected and is not any more is dead, though it never joined.
    """

    def __init__(self) -> None:
        self._ended: dict[int, str] = {}
        self._awaited: dict[int, set[tuple[GroupId, int]]] = {}

    def came(self, pid: int) -> None:
        """A process said hello: whoever had its number before is forgotten."""
        self._ended.pop(pid, None)

    def awaits(self, gid: GroupId, members: Iterable[tuple[int, int]]) -> list[tuple[int, str]]:
        """A group lists (rank, process) on this machine that have not joined: which never will, and why."""
        dead = []
        for rank, pid in members:
            if pid in self._ended:
                dead.append((rank, self._ended[pid]))
            else:
                self._awaited.setdefault(pid, set()).add((gid, rank))
        return dead

    def joined(self, gid: GroupId, rank: int, pid: int) -> None:
        awaited = self._awaited.get(pid, set())
        awaited.discard((gid, rank))
        if not awaited:
            self._awaited.pop(pid, None)

    def ended(self, pid: int, reason: str) -> list[tuple[GroupId, int]]:
        """Which (group, rank) are to be given up."""
        if len(self._ended) >= MAX_ENDED:
            del self._ended[next(iter(self._ended))]
        self._ended[pid] = reason
        return sorted(self._awaited.pop(pid, ()))


@lru_cache(maxsize=256)
def _known(encoded: bytes) -> Descriptor:
    """The descriptor, if its cell is supported; training repeats a handful of them."""
    descriptor = decode_descriptor(encoded)
    text = refusal(descriptor.kind, descriptor.reduce, dtype_of(descriptor.dtype))
    if text is not None:
        raise WireError(text)
    return descriptor


def _listener(path: Path) -> socket.socket:
    path.unlink(missing_ok=True)  # left by a peer that was killed: the lock says that none lives
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        listener.bind(os.fspath(path))
        path.chmod(0o600)
        listener.listen(128)
    except OSError as error:
        listener.close()
        raise ConfigError(f"cannot listen on {path}: {error.strerror}") from None
    listener.setblocking(False)
    return listener


class RankServer:
    """All connections of local processes. ``FrogError`` from the constructor: the socket cannot be made."""

    def __init__(
        self, driver: Driver, path: Path, arena: Arena, epoll: select.epoll, ephemeral: bool
    ) -> None:
        self.driver, self.core, self.stats = driver, driver.core, driver.core.stats
        self.path = path
        self.arena = arena
        self.ephemeral = ephemeral
        self.buffers = SharedBuffers(driver, arena)
        self.on_places: Callable[[list[str]], None]  # told where a process says that machines of its job are
        self.on_lost: Callable[[int, str], None] = lambda pid, reason: None  # a rank has died
        self.conns: dict[int, RankConnection] = {}
        self._pids: dict[int, RankConnection] = {}
        self._in_jobs: dict[ConnId, RankConnection] = {}  # that take part in jobs or use their stores
        self._dead = DeadBeforeJoining()
        self.members: dict[tuple[GroupId, int], GroupMembership] = {}
        # (group, op, rank) whose contribution stands in a lease, which is pinned for it.
        self._pinned: dict[tuple[GroupId, int, int], tuple[GroupMembership, Extent]] = {}
        self.closing = False
        """The peer has decided to end. From then on nobody is greeted: who has been may count on it, and has
        told the other ranks; who has not looks for a peer again, and finds the next one."""
        self.ever = self.living = 0  # connections of ranks (not of commands): in all, and open now
        self.deadline = math.inf  # when to listen again: see ``run``
        self._spare = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)  # given up while a caller is refused
        self._next = 0
        self._told_at = -math.inf
        self._epoll = epoll
        self.failure = ""  # why the peer is stopping, if that is an error
        self._bind(path)
        self.requests: dict[type, Callable[[RankConnection, Any], None]] = {  # others enter theirs
            local.LocalHello: self._hello,
            local.LocalJoin: self._join,
            local.LocalBye: lambda conn, bye: self._drop(conn, bye.clean, bye.reason),
            local.Stepped: self._stepped,
            local.Lease: self._lease,
            local.Unlease: self._unlease,
        }
        for kind, number in local.KINDS.items():
            if issubclass(kind, local.JobJson) and number in local.FROM_RANK:
                self.requests[kind] = self._job
        feed = driver.feed
        # What a rank says in one of its groups.
        self.rank_requests: dict[type, Callable[[GroupMembership, Any], None]] = {
            local.Post: self._post,
            local.Ready: self._ready,
            local.Consumed: lambda rank, said: feed(events.RankConsumed(rank.gid, rank.rank, said.seq)),
            local.Got: lambda rank, said: feed(events.RankGot(rank.gid, rank.rank, said.seq, said.root)),
            local.Met: lambda rank, said: self.buffers.gather(rank.gid, said.seq),
            local.Explain: self._explain,
            local.Leave: lambda rank, said: self._left(rank, said.clean, said.reason),
        }
        driver.effects |= {
            effects.TellJoined: self._tell_joined,
            effects.TellNote: self._tell_note,
            effects.TellVerified: self._tell_verified,
            effects.TellProcess: self._tell_process,
            effects.Fail: self._fail,
        }

    # ------------------------------------------------------------------ connections
    def _bind(self, path: Path) -> None:
        self.listener = _listener(path)
        self.path, self.fd, self._socket_file = path, self.listener.fileno(), path.stat()
        self._epoll.register(self.fd, select.EPOLLIN)

    def listen(self, path: Path) -> None:
        """Accept connections at ``path`` instead of the current socket. Open connections are kept."""
        former = self.listener
        self._bind(path)
        self._epoll.unregister(former)
        former.close()

    @property
    def is_idle(self) -> bool:
        """Whether no rank is connected and no job or group needs this peer."""
        return not self.living and not self.core.busy

    @property
    def is_reachable(self) -> bool:
        """Whether ``path`` still leads to this server's socket."""
        try:
            return os.path.samestat(self.path.stat(), self._socket_file)
        except OSError:
            return False

    def accept(self, now: float) -> None:
        """Take in whoever has connected, while there are descriptors for them."""
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        try:
            lowest = os.dup(self.fd)
            os.close(lowest)
        except OSError:
            lowest = limit
        if lowest >= limit - min(SPARE, limit // 4):
            self._refuse(limit, now)
            return
        while True:
            try:
                sock, _ = self.listener.accept()
            except OSError:  # none left; or no descriptors, which the next call meets again
                return
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
            self._next += 1
            conn = RankConnection(self._next, sock, self._epoll)
            if conn.uid not in (os.getuid(), 0) or len(self.conns) >= MAX_CONNECTIONS:
                self.stats.strangers += 1
                log.warning("refused process %d of user %d on %s", conn.pid, conn.uid, self.path)
                conn.close()
                continue
            self.conns[conn.fd] = conn
            self._pids[conn.pidfd] = conn

    def _refuse(self, limit: int, now: float) -> None:
        text = (
            f"the peer of machine {self.core.me.name} takes no more processes: nearly all of the {limit} "
            "files are open that it may have. End some, or raise the limit where the peer is started "
            "(ulimit -n, or LimitNOFILE= of its systemd unit)"
        )
        if now - self._told_at >= TELL_S:
            self._told_at = now
            log.warning("refused a process: %s", text)
        if self._spare >= 0:
            os.close(self._spare)
        try:
            sock, _ = self.listener.accept()
            with sock, suppress(OSError):
                sock.settimeout(GREETING_S)
                with suppress(TimeoutError):
                    sock.recv(limits.DATAGRAM_BYTES)
                for datagram in local.encode_json(local.Error(code="PeerUnreachable", text=text, req=0)):
                    sock.send(datagram)
        except BlockingIOError:  # it has gone again
            pass
        except OSError:
            self.deadline = now + SHUT_S
            self._epoll.modify(self.fd, 0)
        try:
            self._spare = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:  # somebody was faster
            self._spare = -1

    def run(self, now: float) -> None:
        self.deadline = math.inf
        self._epoll.modify(self.fd, select.EPOLLIN)

    def ready(self, fd: int, mask: int) -> bool:
        """Serve the connection on ``fd``, or note the end of its process; ``False`` if it is none of ours."""
        conn = self.conns.get(fd) or self._pids.get(fd)
        if conn is None:
            return False
        try:
            if fd == conn.pidfd:
                self._read(conn)  # what it said before counts
                if conn.open and not conn.pending():
                    self._gone(conn)
                return True
            if mask & select.EPOLLOUT:
                conn.flush()
            if mask & ~select.EPOLLOUT:
                self._read(conn)
        except Exception as error:  # a bug of ours: it is disconnected, and hears why
            self.stats.internal_errors += 1
            what = f"the connection of process {conn.pid}"
            self.driver.carry_out([effects.Fault(what, error, (conn.id,))])
        return True

    def _read(self, conn: RankConnection) -> None:
        # One datagram a turn: epoll says at once whether there is another, which is cheaper than to ask.
        datagram = conn.receive()
        if not datagram:
            if datagram is not None:
                self._gone(conn)
            return
        try:
            message = conn.assembler.feed(datagram)
            if message is None:
                return
            kind = type(message)
            if not conn.greeted and kind is not local.LocalHello:
                raise WireError(f"{kind.__name__} before Hello")
            if kind in self.rank_requests:
                self._rank_says(conn, message)
            else:
                self.requests[kind](conn, message)
        except FrogError as error:
            self.reject(conn, error)

    def _rank_says(self, conn: RankConnection, said: Any) -> None:
        member = conn.members.get(said.handle)
        if member is not None:
            self.rank_requests[type(said)](member, said)
        elif said.handle not in conn.former:
            raise WireError(f"handle {said.handle} names no group on this connection")
        # Else it has just left, and another of its threads had not heard of it.
        elif isinstance(said, local.Post) and not said.flags:
            conn.send(local.encode_freed(said.handle, said.seq))
        elif isinstance(said, local.Explain):
            text = "this rank has left"
            conn.send_json(local.Explained(handle=said.handle, seq=said.seq, text=text, past=True))

    def reject(self, conn: RankConnection, error: FrogError) -> None:
        if isinstance(error, WireError):
            self.stats.rejected_frames += 1
        log.warning("disconnected process %d: %s", conn.pid, error)
        if isinstance(error, VersionMismatch):  # as it is seen from there
            error = VersionMismatch(error.theirs, error.ours, "this machine's peer")
        text = limits.clip(str(error), limits.EXPLAIN_CHARS)
        conn.send_json(local.Error(code=type(error).__name__, text=text, req=0))
        self._drop(conn, False, f"its peer disconnected it: {error}")

    def disconnect(self, fault: effects.Fault) -> None:
        """End the connections that a bug of ours has to do with; they hear of it."""
        what = f"{type(fault.error).__name__}: {fault.error}"
        text = limits.clip(f"internal error of this machine's peer, see its peer.log: {what}")
        for conn in [conn for conn in self.conns.values() if conn.id in fault.conns]:
            for member in conn.members.values():
                self.fail(member, 0, "InternalError", text)
            self.reject(conn, InternalError(text))

    def _gone(self, conn: RankConnection) -> None:
        where = f"process {conn.pid} on {self.core.me.name}"
        self._drop(conn, False, f"{where} ended without saying goodbye (killed or crashed)")

    def _drop(self, conn: RankConnection, clean: bool, reason: str) -> None:
        if self.conns.pop(conn.fd, None) is None:
            return
        self._pids.pop(conn.pidfd, None)
        self.living -= conn.is_rank
        if conn.members and not clean:
            self.on_lost(conn.pid, reason)
        conn.close()
        if self._in_jobs.pop(conn.id, None) is not None:
            self.driver.feed(events.JobClosed(conn.id, clean, limits.clip(reason)))
        for member in list(conn.members.values()):
            self._left(member, clean, reason)
        self.arena.reclaim(conn.owner)
        pid = conn.said_pid
        if pid and not any(other.said_pid == pid for other in self.conns.values()):
            for gid, rank in self._dead.ended(pid, reason):
                self.driver.feed(events.RankLeft(gid, rank, False, limits.clip(reason)))

    def _left(self, member: GroupMembership, clean: bool, reason: str) -> None:
        del member.conn.members[member.handle]
        member.conn.former.add(member.handle)
        self.members.pop((member.gid, member.rank), None)
        try:
            called = self.buffers.retire(member.gid, member.rank)
        except Exception as error:
            called = 0
            self.driver.fault(member, error)
        self.driver.feed(events.RankLeft(member.gid, member.rank, clean, limits.clip(reason), called))

    # ------------------------------------------------------------- coming and going
    def _hello(self, conn: RankConnection, message: local.LocalHello) -> None:
        if conn.greeted:
            raise WireError("second Hello")
        if self.closing:
            self._refuse_if_failed(conn)
            self._drop(conn, False, "it came when its peer had decided to end")
            return
        conn.greeted = True
        conn.said_pid = message.pid
        conn.software = {"version": message.version, "torch": message.torch, "python": message.python}
        self._dead.came(message.pid)
        conn.send_json(
            local.LocalWelcome(
                protocol=PROTOCOL,
                who=self.core.measured(),
                pid=os.getpid(),
                arena=self.arena.paths,
                ephemeral=self.ephemeral,
            )
        )
        if message.torch:
            self._stays(conn)
            self.driver.expect()

    def _stays(self, conn: RankConnection) -> None:
        """Count a connection as a rank's: an ephemeral peer does not end before it."""
        if not conn.is_rank:
            conn.is_rank = True
            self.ever += 1
            self.living += 1

    def _join(self, conn: RankConnection, message: local.LocalJoin) -> None:
        gid = GroupId(bytes.fromhex(message.gid))
        me = self.core.me
        if message.handle in conn.members or message.handle in conn.former or message.rank >= message.size:
            raise WireError(f"handle {message.handle} is in use, or rank {message.rank} is not in the group")
        if (gid, message.rank) in self.members:
            other = self.members[gid, message.rank].conn.pid
            text = f"rank {message.rank} of group {message.name!r} is already taken by process {other}"
            conn.send_json(local.Failed(handle=message.handle, seq=0, code="DuplicateIdentity", text=text))
            conn.former.add(message.handle)  # its Leave follows, and must not end its other groups
            return
        self._stays(conn)
        spread = len({each.who.peer for each in message.members}) > 1
        member = GroupMembership(conn, message.handle, gid, message.rank, message.size, spread)
        conn.members[message.handle] = self.members[gid, message.rank] = member
        group = message.group()
        # A local rank speaks for the machines of its job.
        self.driver.carry_out([effects.AuthoriseKey(other.who.key) for other in group.members])
        self.driver.feed(events.RankJoined(conn.id, group))
        self._dead.joined(gid, message.rank, conn.said_pid)
        missing = [m for m in group.members if m.who.peer == me.peer and (gid, m.rank) not in self.members]
        here = ((m.rank, m.pid) for m in missing if m.who.instance == me.instance)
        lost = self._dead.awaits(gid, here)
        # One peer lives in a runtime folder at a time, and its ranks cannot change over to the next.
        former = f"its process had found an earlier peer of {me.name}, which has ended"
        lost += [(m.rank, former) for m in missing if m.who.instance != me.instance]
        for rank, reason in lost:
            self.driver.feed(events.RankLeft(gid, rank, False, limits.clip(reason)))

    def _stepped(self, conn: RankConnection, message: local.Stepped) -> None:
        conn.stepped = message, self.driver.clock()

    def _job(self, conn: RankConnection, message: Any) -> None:
        if conn.id not in self._in_jobs:
            self._in_jobs[conn.id] = conn
            self._stays(conn)
        if isinstance(message, local.JobJoin) and message.at:
            self.on_places(message.at)
        self.driver.feed(events.JobAsked(conn.id, conn.pid, message))

    # ------------------------------------------------------------------------- ops
    def _lease(self, conn: RankConnection, message: local.Lease) -> None:
        try:
            extent = self.arena.lease(conn.owner, message.size)
        except StoreFull as error:
            conn.send_json(local.Error(code="StoreFull", text=str(error), req=message.req))
            return
        conn.leases[extent.seg, extent.off] = extent
        conn.send(local.encode_leased(message.req, extent.seg, extent.off, extent.size))

    def _unlease(self, conn: RankConnection, message: local.Unlease) -> None:
        extent = conn.leases.pop((message.seg, message.off), None)
        if extent is None:
            raise WireError(f"no lease begins at {message.off} of segment {message.seg}")
        self.arena.release(extent)

    def _post(self, member: GroupMembership, post: local.Post) -> None:
        descriptor = _known(post.descriptor)
        gid = member.gid
        rank = member.rank
        seq = post.seq
        self._check_post(member, post, descriptor)
        member.last = seq
        member.in_flight += 1
        if not post.flags & (local.NODATA | local.INLINE):
            buf = self.arena.view(post.seg, post.off, post.nbytes, member.conn.owner)
            # Pinned: what was handed over outlives the rank that gave it.
            self._pinned[gid, seq, rank] = (member, self.arena.pin(post.seg, post.off))
            if post.ready < post.nbytes:
                member.partial[seq] = post.nbytes
            self.driver.plane.put_input(gid, seq, rank, buf)
            self.driver.feed(events.RankPosted(gid, rank, seq, descriptor, post.ready))
            return
        if post.flags & local.INLINE:
            # Reducing may use the lowest rank's region as its output: a datagram's bytes are read-only.
            self.driver.plane.put_input(gid, seq, rank, bytearray(post.payload), leased=False)
        ready = post.ready if post.flags & local.INLINE else 0
        digest = digest_chunk(post.payload) if member.spread and ready <= limits.WHOLE_BYTES else None
        self.driver.feed(events.RankPosted(gid, rank, seq, descriptor, ready, digest))
        if member.buffer is not None:
            self.buffers.gather(gid, seq)

    def _check_post(self, member: GroupMembership, post: local.Post, descriptor: Descriptor) -> None:
        if not member.joined:
            raise WireError(f"op {post.seq} posted before the group was complete")
        latest = member.last if member.buffer is None else max(member.last, member.buffer.latest(member.rank))
        if not member.last < post.seq <= latest + 1:  # what is left out was done in the shared buffer
            raise WireError(f"op {post.seq} posted after op {member.last}: ops are numbered one by one")
        if member.in_flight >= 2 * limits.WINDOW:
            raise WireError(f"more than {2 * limits.WINDOW} ops in flight in one group")
        size = post.nbytes
        given = descriptor.nbytes
        if descriptor.kind not in _ALIKE:
            # An op that the group cannot run: the core fails it, on all ranks.
            unfit = descriptor.misfit(range(member.size))
            given = size if unfit else descriptor.gives(member.rank, member.size)
        if post.flags & local.NODATA:
            if given > 0:
                raise WireError(f"{descriptor.describe()} posted without data by rank {member.rank}")
        elif not post.flags & local.INLINE and limits.goes_inline(size, len(post.descriptor)):
            raise WireError(f"{size} bytes posted in the arena: up to {limits.INLINE_BYTES} go inline")
        elif size != given:
            raise WireError(f"{descriptor.describe()} has {given} bytes of rank {member.rank}, posted {size}")

    def _ready(self, member: GroupMembership, message: local.Ready) -> None:
        nbytes = member.partial.get(message.seq)
        if nbytes is None or message.ready > nbytes:
            raise WireError(f"{message.ready} bytes ready of op {message.seq}, which waits for none or fewer")
        if message.ready == nbytes:
            del member.partial[message.seq]
        self.driver.feed(events.RankReady(member.gid, member.rank, message.seq, message.ready))

    def _explain(self, member: GroupMembership, message: local.Explain) -> None:
        gid = member.gid
        seq = message.seq
        text = limits.clip(self.core.explain(gid, seq, self.driver.clock()), limits.EXPLAIN_CHARS)
        past = self.core.past(gid, seq)
        member.conn.send_json(local.Explained(handle=member.handle, seq=seq, text=text, past=past))

    # ---------------------------------------------------------------------- answers
    def send(self, member: GroupMembership, datagram: bytes) -> None:
        if not member.conn.send(datagram):
            self._stuck(member.conn)

    def tell(self, conn: RankConnection, message: Json) -> None:
        if not conn.send_json(message):
            self._stuck(conn)

    def _stuck(self, conn: RankConnection) -> None:
        self.stats.drops += 1
        if conn.open:
            log.warning("process %d does not read what it is sent: disconnected", conn.pid)
            with suppress(OSError):  # not dropped: the loop handles its end of file, not in mid-effect
                conn.sock.shutdown(socket.SHUT_RDWR)

    def fail(self, member: GroupMembership, seq: int, code: str, text: str) -> None:
        text = limits.clip(text, limits.EXPLAIN_CHARS)
        self.tell(member.conn, local.Failed(handle=member.handle, seq=seq, code=code, text=text))

    def deliver(self, effect: effects.Deliver) -> None:
        member = self.members.get((effect.gid, effect.rank))
        seq = effect.seq
        upto = effect.upto
        if member is None or (effect.final and self.buffers.through(effect.gid, seq, effect.rank)):
            return
        flags = local.FINAL if effect.final else 0
        member.in_flight -= effect.final
        if upto < 0:
            datagram = local.encode_result(member.handle, seq, local.NODATA | local.FINAL, 0, 0, 0, 0)
        else:
            result = self.driver.plane.result(effect.gid, seq, effect.rank)
            total = result.total
            inline = result.inline
            if inline is None:
                flags |= local.MAPPED if result.runs else 0
                runs = local.encode_runs(result.runs)
                datagram = local.encode_result(
                    member.handle, seq, flags, result.seg, result.off, upto, total, runs
                )
            elif effect.final:
                flags |= local.INLINE
                datagram = local.encode_result(member.handle, seq, flags, 0, 0, total, total, inline)
            else:
                return
        self.send(member, datagram)

    def freed(self, gid: GroupId, seq: int, ranks: Iterable[int]) -> None:
        """An op does not use leases any more: tell the ranks, or let a dead one's bytes go."""
        for rank in ranks:
            entry = self._pinned.pop((gid, seq, rank), None)
            if entry is not None:
                member, extent = entry
                self.arena.unpin(extent)
                if member.conn.open:
                    self.send(member, local.encode_freed(member.handle, seq))

    def forget(self, gid: GroupId) -> None:
        self.buffers.close(gid)

    def _tell_joined(self, effect: effects.TellJoined) -> None:
        member = self.members.get((effect.gid, effect.rank))
        if member is not None:
            member.joined = True
            member.buffer = self.buffers.open(effect.gid)
            self.tell(member.conn, local.LocalJoined(handle=member.handle))

    def _tell_note(self, effect: effects.TellNote) -> None:
        member = self.members.get((effect.gid, effect.rank))
        if member is not None:
            text = limits.clip(effect.text, limits.EXPLAIN_CHARS)
            self.tell(member.conn, local.LocalNote(handle=member.handle, text=text))

    def _tell_verified(self, effect: effects.TellVerified) -> None:
        member = self.members.get((effect.gid, effect.rank))
        if member is not None:
            self.send(member, local.encode_verified(member.handle, effect.seq))

    def _tell_process(self, effect: effects.TellProcess) -> None:
        conn = self._in_jobs.get(effect.conn)
        if conn is not None:
            self.tell(conn, effect.message)

    def _fail(self, effect: effects.Fail) -> None:
        member = self.members.get((effect.gid, effect.rank))
        log.warning("rank %d: ops from %d on fail: %s", effect.rank, effect.seq, effect.text)
        if member is not None:
            member.in_flight = 0
            self.fail(member, effect.seq, effect.code, effect.text)

    # ----------------------------------------------------------------------- ending
    def announce_stop(self, reason: str) -> None:
        """Tell every connected process why the peer is stopping."""
        self.accept(self.driver.clock())
        for conn in self.conns.values():
            if conn.greeted:
                conn.send_json(local.PeerStopping(reason=reason))
            else:
                self._refuse_if_failed(conn)

    def _refuse_if_failed(self, conn: RankConnection) -> None:
        """Without this, the process would start another peer, which would fail in the same way."""
        if self.failure:
            text = limits.clip(f"This machine's peer has stopped: {self.failure}", limits.EXPLAIN_CHARS)
            conn.send_json(local.Error(code="PeerUnreachable", text=text, req=0))

    def close(self) -> None:
        for conn in list(self.conns.values()):
            conn.flush()
            conn.close()
        self.conns.clear()
        self.buffers.close_all()
        if self.is_reachable:  # otherwise the file may be another peer's
            self.path.unlink(missing_ok=True)
        self.listener.close()
        if self._spare >= 0:
            os.close(self._spare)

    def snapshot(self) -> list[dict[str, Any]]:
        return [
            {
                "pid": conn.pid,
                "rank": conn.is_rank,
                "groups": len(conn.members),
                **conn.software,
                "leases": len(conn.leases),
                "leased_bytes": sum(e.size for e in conn.leases.values()),
            }
            for conn in self.conns.values()
        ]
