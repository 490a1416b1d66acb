"""The server for the local socket, through which this machine's ranks talk to their peer.

Command-line tools use the socket too (see ``platform.local_socket``). If a connection closes without
``LocalBye``, its process has died. Its ranks then leave their groups immediately, and its arena leases are
reclaimed once no op uses them. A process that sends invalid data receives an error and is counted and
disconnected, without affecting other connections.

A *lease* is a range of the arena (an ``Extent``) that a process has reserved for its tensors. A lease is
*pinned* while an op uses it, so that it cannot be reused. This is unrelated to CUDA's pinned memory. Small
tensors need no lease, because they are sent *inline*, inside the datagram. A *member* in this module is one
local rank in one process group (``GroupMembership``), not a member of a ``Team``.
"""

from __future__ import annotations

import errno
import logging
import math
import os
import socket
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from frogzmq.base.digests import digest_chunk
from frogzmq.base.files import DISK_FULL_ERRNOS
from frogzmq.base.platform import local_socket, polling, processes
from frogzmq.base.types import ConnId, Descriptor, GroupId, OpKind, dtype_of, unsupported_reason
from frogzmq.errors import ConfigError, FrogError, InternalError, StoreFull, VersionMismatch, WireError
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.core.jobs.heartbeats import HeartbeatQueue
from frogzmq.fabric.daemon.driver import Driver, EffectHandlers
from frogzmq.fabric.daemon.ranks.intranode import SharedBuffers
from frogzmq.fabric.daemon.ranks.progress import RunProgress
from frogzmq.fabric.memory.allocator import Extent
from frogzmq.fabric.memory.arena import Arena
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.descriptors import decode_descriptor
from frogzmq.fabric.wire.local import Assembler, Json
from frogzmq.fabric.wire.messages import PROTOCOL, session
from frogzmq.fabric.wire.messages.base import FINAL, INLINE, NODATA, REUSE
from frogzmq.fabric.wire.messages.calls import CallResult
from frogzmq.fabric.wire.messages.collectives import (
    Consumed,
    ConsumedWithDigest,
    Explain,
    ExplainReply,
    Freed,
    IntranodeDone,
    LocalVerified,
    Post,
    Ready,
    Result,
)
from frogzmq.fabric.wire.messages.groups import Failed, Leave, LocalJoin, LocalJoined, LocalNote, LocalSites
from frogzmq.fabric.wire.messages.heartbeats import HeartbeatReceived
from frogzmq.fabric.wire.messages.jobs import JobJoin, JobJson
from frogzmq.fabric.wire.messages.monitoring import ProgressReport
from frogzmq.fabric.wire.messages.session import LeaseReply

if TYPE_CHECKING:  # needs numpy
    from frogzmq.fabric.memory.shared_buffer import SharedBuffer

log = logging.getLogger(__name__)

MAX_OUTBOX_BYTES = 32 << 20  # a process with a larger backlog is not reading, and is disconnected
OUTBOX_BYTES_PER_GROUP = 2 * limits.OPS_IN_FLIGHT * (limits.INLINE_BYTES + 64)
"""Additional backlog allowed for each group, because a rank does not read its socket while it computes."""
MAX_CONNECTIONS = local_socket.MAX_CONNECTIONS
RESERVED_FDS = 64  # file descriptors kept free for connections to other machines and for reading files
# How long to wait for the first datagram of a process that is being refused. The process would miss an error
# that was sent before that datagram.
REFUSAL_WAIT_S = 0.05
# How long to stop accepting if no file descriptor is free. Even refusing a process requires one.
ACCEPT_PAUSE_S = 1.0
EXIT_POLL_INTERVAL_S = 0.5  # for processes whose exit the poller cannot report
WARNING_INTERVAL_S = 60.0  # minimum time between two warnings about refused processes
# Limit on remembered process exits. The oldest are evicted first, and an entry is dropped if its pid is
# reused.
MAX_EXITED_PROCESSES = 4096
_SEND_FLAGS = local_socket.SEND_NOW
# Collectives in which all ranks contribute the same number of bytes.
_EQUAL_INPUT_KINDS = frozenset((OpKind.ALL_REDUCE, OpKind.REDUCE, OpKind.BARRIER))


@dataclass(slots=True)
class MessageCounts:
    """Counters for the numbering and flow control of one rank's point-to-point messages in one group."""

    sent: dict[int, int] = field(default_factory=dict)  # by destination rank
    received: int = 0  # receives posted
    unfinished: int = 0  # sends that have not finished
    eager_inline: int = 0  # unfinished inline sends that were submitted before the receiver requested them
    inline_finished: int = 0  # inline sends that have finished


@dataclass(slots=True, eq=False)
class GroupMembership:
    """The state of one local rank in one group."""

    conn: RankConnection
    handle: int  # the number that identifies the group on this connection
    gid: GroupId
    rank: int
    size: int  # ranks in the group
    spans_machines: bool = False
    last_seq: int = 0  # the last op that the rank posted
    joined: bool = False  # the rank has been notified that the group has formed
    buffer: SharedBuffer | None = None  # for the intranode fast path, if all ranks are on this machine
    in_flight: int = 0  # posted ops whose final result has not been delivered
    # op number -> total size of an input that the rank is still writing
    partial_inputs: dict[int, int] = field(default_factory=dict)
    messages: MessageCounts = field(default_factory=MessageCounts)  # see ``daemon.ranks.messages``


class RankConnection:
    """The connection to one local process, with its bounded send queue, group memberships and leases.

    ``on_stalled`` is called for each datagram that is dropped because the process is not reading.
    """

    def __init__(
        self,
        conn_id: int,
        sock: local_socket.Connection,
        poller: polling.Poller,
        on_stalled: Callable[[RankConnection], None],
    ) -> None:
        self.id = ConnId(conn_id)
        self.sock = sock
        self.fd = sock.fileno()
        self._poller = poller
        self._on_stalled = on_stalled
        self.pid, self.uid, self.is_same_user = local_socket.credentials(sock)
        self.owner = f"connection {conn_id} of process {self.pid}"
        self.handshake_done = self.is_rank = self.keeps_peer_running = self.open = False
        self.versions: dict[str, str] = {}  # the process's versions of frogzmq, torch and Python
        self.progress: RunProgress | None = None
        self.reported_pid = 0  # differs from `pid` if the process is in another pid namespace
        self.members: dict[int, GroupMembership] = {}  # by handle
        self.leases: dict[tuple[int, int], Extent] = {}  # by (number of the arena file, offset in that file)
        self.left_handles: set[int] = set()  # late requests for these groups are ignored
        self.assembler = Assembler(local.FROM_RANK)
        self.outbox: deque[bytes] = deque()
        self._outbox_bytes = 0
        self._heartbeats = HeartbeatQueue()  # not yet encoded, because the outbox is not empty
        self.is_stalled = False  # it is not reading, and is about to be dropped
        sock.settimeout(0.0)
        poller.register(self.fd, polling.READ)
        # Also watch the process itself, because a forked child keeps the socket open after the parent dies.
        self.pidfd = processes.open_exit_descriptor(self.pid)
        if self.pidfd >= 0:
            poller.register(self.pidfd, polling.READ)
        # A process in another pid namespace is not visible, so only end of file reveals its exit.
        self.needs_exit_polling = self.pidfd < 0 and processes.is_alive(self.pid)
        self.open = True

    def receive(self) -> bytes | None:
        """Return the next datagram, None if none is available, or empty bytes at end of file."""
        for _ in range(2):
            try:
                return self.sock.recv(limits.DATAGRAM_BYTES + 1)
            except BlockingIOError:
                return None
            except ConnectionResetError:
                # The process closed the socket with unread data. The kernel reports this once, ahead of the
                # datagrams that the process had sent, which may include its `LocalBye`.
                continue
            except OSError:
                break
        return b""

    def has_pending_input(self) -> bool:
        return polling.wait_for(self.fd, polling.READ, 0)

    def send(self, datagram: bytes) -> None:
        """Send a datagram, or queue it if the socket is full."""
        if not self.open:
            return
        if not self.outbox:
            try:
                self.sock.send(datagram, _SEND_FLAGS)
                return
            except BlockingIOError:
                pass
            except ConnectionError:
                return  # the process has just exited, which `receive` will report as end of file
            except OSError:
                self._on_stalled(self)
                return
        if self._outbox_bytes + len(datagram) > MAX_OUTBOX_BYTES + len(self.members) * OUTBOX_BYTES_PER_GROUP:
            self._on_stalled(self)
            return
        if not self.outbox:
            self._poller.modify(self.fd, polling.READ | polling.WRITE)
        self.outbox.append(datagram)
        self._outbox_bytes += len(datagram)

    def send_json(self, message: Json) -> None:
        if self.outbox and isinstance(message, HeartbeatReceived):
            self._heartbeats.put(message)
            return
        for datagram in local.encode_json(message):
            self.send(datagram)

    def flush(self) -> None:
        while self.outbox:
            try:
                self.sock.send(self.outbox[0], _SEND_FLAGS)
            except BlockingIOError:
                return
            except OSError:
                self.outbox.clear()
                break
            self._outbox_bytes -= len(self.outbox.popleft())
        self._outbox_bytes = 0
        while not self.outbox and (heartbeat := self._heartbeats.pop()) is not None:
            self.send_json(heartbeat)
        if not self.outbox:
            self._poller.modify(self.fd, polling.READ)

    def close(self) -> None:
        if self.open:
            self.open = False
            self._poller.unregister(self.fd)
            if self.pidfd >= 0:
                self._poller.unregister(self.pidfd)
                os.close(self.pidfd)
            local_socket.drain_and_close(self.sock)
            self.outbox.clear()


RequestHandlers: TypeAlias = dict[type, Callable[[RankConnection, Any], None]]  # by the type of the request


@lru_cache(maxsize=256)
def _decode_supported(encoded: bytes) -> Descriptor:
    """Decode a descriptor and check that its kind, reduce op and dtype are supported.

    The result is cached, because training repeats a handful of descriptors.
    """
    descriptor = decode_descriptor(encoded)
    text = unsupported_reason(descriptor.kind, descriptor.reduce, dtype_of(descriptor.dtype))
    if text is not None:
        raise WireError(text)
    return descriptor


class RankServer:
    """Accepts and serves the connections of all local processes.

    ``build.py`` sets the callbacks, and adds other components' handlers to the two tables of requests.

    Raises:
        ConfigError: The socket cannot be created.
    """

    def __init__(
        self, driver: Driver, path: Path, arena: Arena, poller: polling.Poller, ephemeral: bool
    ) -> None:
        self.driver = driver
        self.core = driver.core
        self.stats = driver.core.stats
        self.arena = arena
        self.ephemeral = ephemeral  # whether the peer exits after its last rank has disconnected
        self.buffers = SharedBuffers(driver, arena)
        # Called with the endpoints at which a process expects other machines of its job.
        self.on_job_endpoints: Callable[[list[str]], None]
        self.on_lost: Callable[[int, str], None]  # called when a rank has died
        self.on_checkpoint_error: Callable[[int, str], None]
        self.on_disconnect: list[Callable[[RankConnection], None]] = []
        self.conns: dict[int, RankConnection] = {}  # by socket file descriptor
        self._conns_by_pidfd: dict[int, RankConnection] = {}
        # connections that joined a job or used its key-value store
        self._job_conns: dict[ConnId, RankConnection] = {}
        self._exit_reasons: dict[int, str] = {}  # by reported pid, for ``_report_lost_ranks``
        self.members: dict[tuple[GroupId, int], GroupMembership] = {}
        # By (group, op, rank): the leased arena range that holds the contribution and is pinned for the op.
        self._pinned: dict[tuple[GroupId, int, int], tuple[GroupMembership, Extent]] = {}
        self.closing = False
        """Whether the peer has decided to exit. It then completes no more handshakes, because after the
        handshake a rank relies on this peer and publishes its address. A rank whose handshake is cut off
        looks for a peer again and finds this peer's successor."""
        self.total_ranks = self.connected_ranks = 0  # connections of command-line tools are not counted
        self.deadline = math.inf  # of the next `run`
        # Closed temporarily to free a file descriptor with which a connection can be accepted and refused.
        self._spare_fd = os.open(os.devnull, os.O_RDONLY)
        self._last_conn_id = 0
        self._warned_at = -math.inf
        self._poller = poller
        self.failure = ""  # the error that is stopping the peer, if any
        self._bind(path)
        self.requests: RequestHandlers = {
            session.LocalHello: self._on_hello,
            session.KeepRunning: self._on_keep_running,
            LocalJoin: self._on_join,
            session.LocalBye: lambda conn, bye: self._drop(conn, bye.clean, bye.reason),
            ProgressReport: self._on_progress,
            session.Lease: self._on_lease,
            session.ReleaseLease: self._on_unlease,
        }
        for kind, number in local.KINDS.items():
            if issubclass(kind, JobJson) and number in local.FROM_RANK:
                self.requests[kind] = self._on_job_request
        feed = driver.feed
        # Handlers for requests that refer to one of a rank's groups.
        self.rank_requests: dict[type, Callable[[GroupMembership, Any], None]] = {
            Post: self._on_post,
            Ready: self._on_ready,
            Consumed: lambda rank, request: feed(events.RankConsumed(rank.gid, rank.rank, request.seq)),
            ConsumedWithDigest: lambda rank, request: feed(
                events.RankConsumed(rank.gid, rank.rank, request.seq, request.root)
            ),
            IntranodeDone: lambda rank, request: self.buffers.collect_inputs(rank.gid, request.seq),
            Explain: self._on_explain,
            Leave: lambda rank, request: self._leave_group(rank, request.clean, request.reason),
        }
        self.effects: EffectHandlers = {
            effects.NotifyJoined: self._notify_joined,
            effects.NotifySites: self._notify_sites,
            effects.SendNotice: self._send_note,
            effects.NotifyVerified: self._notify_verified,
            effects.SendToProcess: self._send_to_process,
            effects.Fail: self._fail,
        }

    # ------------------------------------------------------------------ connections
    def _bind(self, path: Path) -> None:
        # A killed peer may have left the file behind. This peer holds the lock, so no other peer uses it.
        try:
            self.listener = local_socket.listen(path)
        except OSError as error:
            if error.errno == errno.EMFILE or error.errno in DISK_FULL_ERRNOS:  # the caller explains these
                raise
            raise ConfigError(f"Cannot listen on {path}: {error.strerror}.") from None
        self.path = path
        self.fd = self.listener.fileno()
        self._poller.register(self.fd, polling.READ)

    def listen(self, path: Path) -> None:
        """Accept connections at ``path`` instead of the current socket. Open connections are kept."""
        if path == self.path and self.is_reachable:
            return
        old_listener = self.listener
        self._bind(path)
        self._poller.unregister(old_listener.fileno())
        old_listener.close()

    @property
    def is_idle(self) -> bool:
        """Whether no rank is connected and no job or group needs this peer."""
        return not self.connected_ranks and not self.core.busy

    @property
    def is_reachable(self) -> bool:
        """Whether ``path`` still leads to this server's socket."""
        return self.listener.is_reachable

    def accept(self, now: float) -> None:
        """Accept the pending connections, or refuse one if the peer is running out of file descriptors."""
        limit = processes.open_file_limits()[0]
        try:
            lowest_free_fd = os.open(os.devnull, os.O_RDONLY)
            os.close(lowest_free_fd)
        except OSError:
            lowest_free_fd = limit
        if limit != processes.UNLIMITED and lowest_free_fd >= limit - min(RESERVED_FDS, limit // 4):
            self._refuse(limit, now)
            return
        while True:
            try:
                sock = self.listener.accept()
            except OSError:  # no connection is pending, or no descriptor is free, which the next call handles
                return
            self._last_conn_id += 1
            conn = RankConnection(self._last_conn_id, sock, self._poller, self._disconnect_stalled)
            if not (conn.is_same_user or conn.uid == 0) or len(self.conns) >= MAX_CONNECTIONS:
                self.stats.strangers += 1
                log.warning(
                    "Refused a connection from process %d of user %d on %s.", conn.pid, conn.uid, self.path
                )
                conn.close()
                continue
            self.conns[conn.fd] = conn
            self._conns_by_pidfd[conn.pidfd] = conn
            if conn.needs_exit_polling:
                self._schedule_run(now + EXIT_POLL_INTERVAL_S)

    def _refuse(self, limit: int, now: float) -> None:
        """Accept one connection only to send it an error about the open-file limit."""
        text = (
            f"The peer on {self.core.me.name} cannot accept more processes, because it is close to its limit "
            f"of {limit} open files. Stop some processes, or raise the limit for the peer (ulimit -n, or "
            "LimitNOFILE= in its systemd unit)."
        )
        if now - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = now
            log.warning("Refused a connection. %s", text)
        if self._spare_fd >= 0:
            os.close(self._spare_fd)
        try:
            sock = self.listener.accept()
            with closing(sock), suppress(OSError):
                sock.settimeout(REFUSAL_WAIT_S)
                with suppress(TimeoutError):
                    sock.recv(limits.DATAGRAM_BYTES)
                for datagram in local.encode_json(session.Error(code="PeerUnreachable", text=text, req=0)):
                    sock.send(datagram)
        except BlockingIOError:  # the process has already disconnected
            pass
        except OSError:
            self._schedule_run(now + ACCEPT_PAUSE_S)
            self._poller.modify(self.fd, 0)
        try:
            self._spare_fd = os.open(os.devnull, os.O_RDONLY)
        except OSError:  # another thread took the free descriptor
            self._spare_fd = -1

    def _schedule_run(self, at: float) -> None:
        self.deadline = min(self.deadline, at)

    def run(self, now: float) -> None:
        """Resume accepting after ``_refuse`` paused it, and disconnect dead or stalled processes.

        The loop calls this at ``deadline``.
        """
        self.deadline = math.inf
        self._poller.modify(self.fd, polling.READ)
        for conn in list(self.conns.values()):
            has_exited = conn.needs_exit_polling and not processes.is_alive(conn.pid)
            if conn.is_stalled or (has_exited and not conn.has_pending_input()):
                self._on_process_exit(conn)
            elif conn.needs_exit_polling:
                self.deadline = now + EXIT_POLL_INTERVAL_S

    def handle_event(self, fd: int, mask: int) -> bool:
        """Handle a poller event for a connection or a process exit. Return False if ``fd`` is unknown."""
        conn = self.conns.get(fd) or self._conns_by_pidfd.get(fd)
        if conn is None:
            return False
        try:
            if fd == conn.pidfd:
                self._read(conn)  # first process the datagrams that it sent before it exited
                if conn.open and not conn.has_pending_input():
                    self._on_process_exit(conn)
                return True
            if mask & polling.WRITE:
                conn.flush()
            if mask & ~polling.WRITE:
                self._read(conn)
        except Exception as error:  # an internal error: disconnect this process and send it the reason
            self.stats.internal_errors += 1
            context = f"the connection of process {conn.pid}"
            self.driver.execute([effects.Fault(context, error, (conn.id,))])
        return True

    def _read(self, conn: RankConnection) -> None:
        # Read one datagram per event. The poller reports any further one, which is cheaper than another recv.
        datagram = conn.receive()
        if not datagram:
            if datagram is not None:
                self._on_process_exit(conn)
            return
        try:
            message = conn.assembler.feed(datagram)
            if message is None:
                return
            kind = type(message)
            if not conn.handshake_done and kind is not session.LocalHello:
                raise WireError(f"Received {kind.__name__} before the handshake (LocalHello).")
            if kind in self.rank_requests:
                self._dispatch_rank_request(conn, message)
            else:
                self.requests[kind](conn, message)
        except FrogError as error:
            self.reject(conn, error)

    def _dispatch_rank_request(self, conn: RankConnection, request: Any) -> None:
        member = conn.members.get(request.handle)
        if member is not None:
            self.rank_requests[type(request)](member, request)
        elif request.handle not in conn.left_handles:
            raise WireError(f"Handle {request.handle} does not refer to a group on this connection.")
        # In the remaining cases the rank has just left the group, and one of its threads does not know yet.
        elif isinstance(request, Post) and not request.flags:
            conn.send(local.encode(Freed(request.handle, request.seq)))
        elif isinstance(request, Explain):
            text = "this rank has left the group"
            conn.send_json(ExplainReply(handle=request.handle, seq=request.seq, text=text, past=True))

    def reject(self, conn: RankConnection, error: FrogError) -> None:
        """Send ``error`` to a process and disconnect it."""
        if isinstance(error, WireError):
            self.stats.rejected_frames += 1
        log.warning("Disconnected process %d: %s", conn.pid, error)
        if isinstance(error, VersionMismatch):  # restate it from the process's point of view
            error = VersionMismatch(error.theirs, error.ours, "this machine's peer")
        text = limits.clip(str(error), limits.EXPLAIN_CHARS)
        conn.send_json(session.Error(code=type(error).__name__, text=text, req=0))
        self._drop(conn, False, f"its peer disconnected it: {error}")

    def disconnect(self, fault: effects.Fault) -> None:
        """Close the connections that an internal error affects, after reporting the error to them."""
        summary = f"{type(fault.error).__name__}: {fault.error}"
        text = limits.clip(f"Internal error in this machine's peer (see its peer.log for details): {summary}")
        for conn in [conn for conn in self.conns.values() if conn.id in fault.conns]:
            for member in conn.members.values():
                self.fail(member, 0, "InternalError", text)
            self.reject(conn, InternalError(text))

    def _on_process_exit(self, conn: RankConnection) -> None:
        process = f"process {conn.pid} on {self.core.me.name}"
        cause = "it crashed or was killed, possibly because the machine ran out of memory"
        self._drop(conn, False, f"{process} exited unexpectedly ({cause})")

    def _drop(self, conn: RankConnection, clean: bool, reason: str) -> None:
        """Close a connection, remove its process from all jobs and groups, and reclaim its leases."""
        if self.conns.pop(conn.fd, None) is None:
            return
        self._conns_by_pidfd.pop(conn.pidfd, None)
        if conn.keeps_peer_running:
            self.connected_ranks -= 1
        if conn.members and not clean:
            self.on_lost(conn.pid, reason)
        conn.close()
        for listener in self.on_disconnect:
            listener(conn)
        if self._job_conns.pop(conn.id, None) is not None:
            self.driver.feed(events.JobClosed(conn.id, clean, limits.clip(reason)))
        for member in list(conn.members.values()):
            self._leave_group(member, clean, reason)
        self.arena.reclaim(conn.owner)
        pid = conn.reported_pid
        if pid and not any(other.reported_pid == pid for other in self.conns.values()):
            if len(self._exit_reasons) >= MAX_EXITED_PROCESSES:
                del self._exit_reasons[next(iter(self._exit_reasons))]
            self._exit_reasons[pid] = reason
            for gid in list(self.core.groups):
                self._report_lost_ranks(gid)

    def _report_lost_ranks(self, gid: GroupId) -> None:
        """Tell the core which local ranks of a forming group will never join it.

        A process publishes its ranks only after it has connected to its machine's peer. So if a process is
        listed in a group and its connection has closed, it has died, even though it never joined.
        """
        group = self.core.groups.get(gid)
        if group is None or not group.is_forming:
            return
        me = self.core.me
        for rank in group.hosts[group.my_host].ranks:
            member = group.members[rank]
            reason = self._exit_reasons.get(member.pid)
            if member.who.instance != me.instance:  # ranks cannot move from one peer to its successor
                reason = f"its process was connected to an earlier peer on {me.name}, which has exited"
            if reason is not None and rank not in group.local_ranks:
                self.driver.feed(events.RankLeft(gid, rank, False, limits.clip(reason)))

    def _leave_group(self, member: GroupMembership, clean: bool, reason: str) -> None:
        del member.conn.members[member.handle]
        member.conn.left_handles.add(member.handle)
        self.members.pop((member.gid, member.rank), None)
        try:
            last_intranode_seq = self.buffers.retire(member.gid, member.rank)
        except Exception as error:
            last_intranode_seq = 0
            self.driver.handle_internal_error(member, error)
        self.driver.feed(
            events.RankLeft(member.gid, member.rank, clean, limits.clip(reason), last_intranode_seq)
        )

    # ------------------------------------------------------------- handshake and joining
    def _on_hello(self, conn: RankConnection, message: session.LocalHello) -> None:
        if conn.handshake_done:
            raise WireError("Received a second handshake (LocalHello) on the same connection.")
        if self.closing:
            self._refuse_if_failed(conn)
            self._drop(conn, False, "it connected while its peer was shutting down")
            return
        conn.handshake_done = True
        conn.reported_pid = message.pid
        conn.versions = {"version": message.version, "torch": message.torch, "python": message.python}
        self._exit_reasons.pop(message.pid, None)
        conn.send_json(
            session.LocalWelcome(
                protocol=PROTOCOL,
                who=self.core.measured_identity(),
                pid=os.getpid(),
                arena=self.arena.paths,
                ephemeral=self.ephemeral,
            )
        )
        if message.torch:
            self._count_as_rank(conn)
            self.driver.preload_buffers()

    def _count_as_rank(self, conn: RankConnection) -> None:
        """Count a connection as a rank, which keeps an ephemeral peer running until it closes."""
        conn.is_rank = True
        self._keep_running_for(conn)

    def _keep_running_for(self, conn: RankConnection) -> None:
        if not conn.keeps_peer_running:
            conn.keeps_peer_running = True
            self.total_ranks += 1
            self.connected_ranks += 1

    def _on_keep_running(self, conn: RankConnection, message: session.KeepRunning) -> None:
        if message.permanently:
            self.ephemeral = False
        else:
            self._keep_running_for(conn)
        conn.send_json(CallResult(req=0))

    def _on_join(self, conn: RankConnection, message: LocalJoin) -> None:
        gid = GroupId(bytes.fromhex(message.gid))
        if (
            message.handle in conn.members
            or message.handle in conn.left_handles
            or message.rank >= message.size
        ):
            raise WireError(
                f"Cannot join the group: handle {message.handle} was already used, or rank {message.rank} is "
                "out of range."
            )
        if (gid, message.rank) in self.members:
            other = self.members[gid, message.rank].conn.pid
            text = f"Rank {message.rank} of group {message.name!r} is already taken by process {other}."
            conn.send_json(Failed(handle=message.handle, seq=0, code="DuplicateIdentity", text=text))
            conn.left_handles.add(message.handle)  # the `Leave` that follows must not disconnect the process
            return
        self._count_as_rank(conn)
        spans_machines = len({entry.who.peer for entry in message.members}) > 1
        member = GroupMembership(conn, message.handle, gid, message.rank, message.size, spans_machines)
        conn.members[message.handle] = self.members[gid, message.rank] = member
        self.driver.feed(events.RankJoined(conn.id, message.group(), conn.pid))
        self._report_lost_ranks(gid)

    def _on_progress(self, conn: RankConnection, message: ProgressReport) -> None:
        now = self.driver.clock()
        runs = (other.progress for other in self.conns.values() if other.pid == conn.pid)
        known = next((run for run in runs if run is not None and run.report.run == message.run), None)
        previous_cause = known.checkpoint_error_cause if known else ""
        conn.progress = known or RunProgress(message, now)
        conn.progress.update(message, now)
        if conn.progress.checkpoint_error_cause not in ("", previous_cause):
            self.on_checkpoint_error(conn.reported_pid, message.checkpoint_error)

    def _on_job_request(self, conn: RankConnection, message: Any) -> None:
        if conn.id not in self._job_conns:
            self._job_conns[conn.id] = conn
            self._count_as_rank(conn)
        if isinstance(message, JobJoin) and message.endpoints:
            self.on_job_endpoints(message.endpoints)
        self.driver.feed(events.JobRequestReceived(conn.id, conn.pid, message))

    # ------------------------------------------------------------------------- ops
    def _on_lease(self, conn: RankConnection, message: session.Lease) -> None:
        try:
            extent = self.arena.lease(conn.owner, message.size)
        except StoreFull as error:
            conn.send_json(session.Error(code="StoreFull", text=str(error), req=message.req))
            return
        conn.leases[extent.seg, extent.off] = extent
        conn.send(local.encode(LeaseReply(message.req, extent.seg, extent.off, extent.size)))

    def _on_unlease(self, conn: RankConnection, message: session.ReleaseLease) -> None:
        extent = conn.leases.pop((message.seg, message.off), None)
        if extent is None:
            raise WireError(f"No lease starts at offset {message.off} of arena segment {message.seg}.")
        self.arena.release(extent)

    def _on_post(self, member: GroupMembership, post: Post) -> None:
        descriptor = _decode_supported(post.descriptor)
        gid = member.gid
        rank = member.rank
        seq = post.seq
        self._check_post(member, post, descriptor)
        member.last_seq = seq
        member.in_flight += 1
        if post.flags & REUSE:
            self.driver.allow_reuse(gid, seq, descriptor)
        if not post.flags & (NODATA | INLINE):
            buf = self.arena.view(post.seg, post.off, post.nbytes, member.conn.owner)
            # Pin the contribution, so that it stays valid even if its rank dies.
            self._pinned[gid, seq, rank] = (member, self.arena.pin(post.seg, post.off))
            if post.ready < post.nbytes:
                member.partial_inputs[seq] = post.nbytes
            if post.flags & REUSE and rank != descriptor.root:
                self.driver.put_old_output(gid, seq, rank, buf)
            else:
                self.driver.plane.put_input(gid, seq, rank, buf)
            self.driver.feed(events.RankPosted(gid, rank, seq, descriptor, post.ready))
            return
        if post.flags & INLINE:
            # Copy the read-only datagram, because the reduction may write into the lowest rank's input.
            self.driver.plane.put_input(gid, seq, rank, bytearray(post.payload), leased=False)
        ready = post.ready if post.flags & INLINE else 0
        digest = None
        if member.spans_machines and ready <= limits.SINGLE_FRAME_BYTES:
            digest = digest_chunk(post.payload)
        self.driver.feed(events.RankPosted(gid, rank, seq, descriptor, ready, digest))
        if member.buffer is not None:
            self.buffers.collect_inputs(gid, seq)

    def _check_post(self, member: GroupMembership, post: Post, descriptor: Descriptor) -> None:
        """Raise ``WireError`` if a ``Post`` is out of order, exceeds the window or has the wrong size."""
        if not member.joined:
            raise WireError(f"Operation {post.seq} was posted before the group had formed.")
        latest = member.last_seq
        if member.buffer is not None:
            latest = max(latest, member.buffer.last_completed(member.rank))
        if not member.last_seq < post.seq <= latest + 1:  # skipped numbers were completed on the fast path
            raise WireError(
                f"Operation {post.seq} was posted after operation {member.last_seq}, but operations must be "
                "numbered consecutively."
            )
        if member.in_flight >= 2 * limits.OPS_IN_FLIGHT:
            raise WireError(
                f"A rank has more than {2 * limits.OPS_IN_FLIGHT} operations in flight in one group."
            )
        size = post.nbytes
        expected_size = descriptor.nbytes
        if descriptor.kind not in _EQUAL_INPUT_KINDS:
            # If the group cannot run this op, accept any size. The core then fails the op on all ranks.
            misfit_reason = descriptor.group_mismatch(range(member.size))
            expected_size = size if misfit_reason else descriptor.input_bytes(member.rank, member.size)
        if post.flags & REUSE and descriptor.kind != OpKind.BROADCAST:
            raise WireError(f"Rank {member.rank} asked to reuse the output of {descriptor.describe()}.")
        if post.flags == REUSE and post.ready == size:
            expected_size = descriptor.nbytes  # A receiver may pass its old output.
        if post.flags & NODATA:
            if expected_size > 0:
                raise WireError(f"Rank {member.rank} posted {descriptor.describe()} without its input.")
        elif not post.flags & INLINE and limits.fits_inline(size, len(post.descriptor)):
            raise WireError(
                f"An input of {size} bytes was posted in the arena, but inputs of up to "
                f"{limits.INLINE_BYTES} bytes must be sent inline."
            )
        elif size != expected_size:
            raise WireError(
                f"Rank {member.rank} posted {size} bytes for {descriptor.describe()}, "
                f"but {expected_size} were expected."
            )

    def _on_ready(self, member: GroupMembership, message: Ready) -> None:
        nbytes = member.partial_inputs.get(message.seq)
        if nbytes is None or message.ready > nbytes:
            raise WireError(
                f"A rank reported {message.ready} bytes ready for operation {message.seq}, which expects "
                "fewer bytes or none."
            )
        if message.ready == nbytes:
            del member.partial_inputs[message.seq]
        self.driver.feed(events.RankReady(member.gid, member.rank, message.seq, message.ready))

    def _on_explain(self, member: GroupMembership, message: Explain) -> None:
        gid = member.gid
        seq = message.seq
        text = limits.clip(self.core.explain(gid, seq, self.driver.clock()), limits.EXPLAIN_CHARS)
        past = self.core.is_op_finished(gid, seq)
        member.conn.send_json(ExplainReply(handle=member.handle, seq=seq, text=text, past=past))

    # ---------------------------------------------------------------------- replies
    def _disconnect_stalled(self, conn: RankConnection) -> None:
        self.stats.drops += 1
        if not conn.is_stalled:
            log.warning("Disconnecting process %d, because it is not reading its socket.", conn.pid)
            # Only shut the socket down. The connection is dropped at end of file or in `run`, not during an
            # effect.
            conn.is_stalled = True
            self._schedule_run(self.driver.clock())
            with suppress(OSError):
                conn.sock.shutdown(socket.SHUT_RDWR)

    def fail(self, member: GroupMembership, seq: int, code: str, text: str) -> None:
        text = limits.clip(text, limits.EXPLAIN_CHARS)
        member.conn.send_json(Failed(handle=member.handle, seq=seq, code=code, text=text))

    def deliver(self, effect: effects.Deliver) -> None:
        """Notify a rank that more of an op's result is available. A small result is sent inline."""
        member = self.members.get((effect.gid, effect.rank))
        seq = effect.seq
        ready_bytes = effect.ready_bytes
        if member is None or (effect.final and self.buffers.pop_completed(effect.gid, seq, effect.rank)):
            return
        flags = FINAL if effect.final else 0
        if effect.final:
            member.in_flight -= 1
        if ready_bytes < 0:
            datagram = local.encode(Result(member.handle, seq, NODATA | FINAL, 0, 0, 0, 0))
        else:
            result = self.driver.plane.result(effect.gid, seq, effect.rank)
            total = result.total
            inline = result.inline
            if inline is None:
                datagram = local.encode(
                    Result(
                        member.handle,
                        seq,
                        flags,
                        result.seg,
                        result.off,
                        ready_bytes,
                        total,
                        extents=result.runs,
                    )
                )
            elif effect.final:
                flags |= INLINE
                datagram = local.encode(Result(member.handle, seq, flags, 0, 0, total, total, inline))
            else:
                return
        member.conn.send(datagram)

    def freed(self, gid: GroupId, seq: int, ranks: Iterable[int]) -> None:
        """Unpin the inputs that an op no longer needs, and notify the ranks that are still connected."""
        for rank in ranks:
            entry = self._pinned.pop((gid, seq, rank), None)
            if entry is not None:
                member, extent = entry
                self.arena.unpin(extent)
                member.conn.send(local.encode(Freed(member.handle, seq)))

    def forget(self, gid: GroupId) -> None:
        self.buffers.close(gid)

    def _notify_joined(self, effect: effects.NotifyJoined) -> None:
        member = self.members.get((effect.gid, effect.rank))
        if member is not None:
            member.joined = True
            member.buffer = self.buffers.open(effect.gid)
            member.conn.send_json(LocalJoined(handle=member.handle))

    def _notify_sites(self, effect: effects.NotifySites) -> None:
        member = self.members.get((effect.gid, effect.rank))
        if member is not None:
            message = LocalSites(handle=member.handle, seq=effect.seq, sites=list(effect.sites))
            member.conn.send_json(message)

    def _send_note(self, effect: effects.SendNotice) -> None:
        member = self.members.get((effect.gid, effect.rank))
        if member is not None:
            text = limits.clip(effect.text, limits.EXPLAIN_CHARS)
            member.conn.send_json(LocalNote(handle=member.handle, text=text))

    def _notify_verified(self, effect: effects.NotifyVerified) -> None:
        member = self.members.get((effect.gid, effect.rank))
        if member is not None:
            member.conn.send(local.encode(LocalVerified(member.handle, effect.seq)))

    def _send_to_process(self, effect: effects.SendToProcess) -> None:
        conn = self._job_conns.get(effect.conn)
        if conn is not None:
            conn.send_json(effect.message)

    def _fail(self, effect: effects.Fail) -> None:
        member = self.members.get((effect.gid, effect.rank))
        log.warning(
            "Failing the operations of rank %d from number %d on: %s", effect.rank, effect.seq, effect.text
        )
        if member is not None:
            member.in_flight = 0
            self.fail(member, effect.seq, effect.code, effect.text)

    # ----------------------------------------------------------------------- shutdown
    def announce_stop(self, reason: str) -> None:
        """Notify every connected process of the reason why the peer is stopping."""
        self.accept(self.driver.clock())
        for conn in self.conns.values():
            if conn.handshake_done:
                conn.send_json(session.PeerStopping(reason=reason))
            else:
                self._refuse_if_failed(conn)

    def _refuse_if_failed(self, conn: RankConnection) -> None:
        """Send the peer's fatal error, if any, so that the process does not start a peer that fails again."""
        if self.failure:
            text = limits.clip(f"This machine's peer has stopped: {self.failure}", limits.EXPLAIN_CHARS)
            conn.send_json(session.Error(code="PeerUnreachable", text=text, req=0))

    def close(self) -> None:
        for conn in list(self.conns.values()):
            conn.flush()
            conn.close()
        self.conns.clear()
        self.buffers.close_all()
        self.listener.close()
        if self._spare_fd >= 0:
            os.close(self._spare_fd)

    def snapshot(self) -> list[dict[str, Any]]:
        return [
            {
                "pid": conn.pid,
                "rank": conn.is_rank,
                "groups": len(conn.members),
                **conn.versions,
                "leases": len(conn.leases),
                "leased_bytes": sum(e.size for e in conn.leases.values()),
            }
            for conn in self.conns.values()
        ]
