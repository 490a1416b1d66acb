"""A simulated cluster of machines and ranks, for tests of collectives and point-to-point messages.

::

    cluster = Cluster([2, 1], seed="7")         # Two machines, with two ranks and one rank.
    cluster.join()
    cluster.post_all(descriptor, [bytes(4)] * 3)
    cluster.run()
    cluster.results[0][1]                       # The result of operation 1 on rank 0.

Every machine runs the production driver and core. Real bytes are reduced and hashed, so results can be
compared bitwise. Only time, links and ranks are simulated.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, get_args

import numpy as np
from blake3 import blake3
from support.simulation.invariants import check_core
from support.simulation.network import LinkModel, SimNetwork
from support.simulation.world import World

from frogzmq.base.digests import tensor_root
from frogzmq.base.types import ConnId, Descriptor, GroupId, Mode, Order, PeerId
from frogzmq.errors import FrogError, from_code
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.core.connections.contact import address_of
from frogzmq.fabric.core.peer import PeerCore
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.daemon.build import merge_handlers
from frogzmq.fabric.daemon.chunk_receiver import ChunkReceiver, EncodedChunk
from frogzmq.fabric.daemon.driver import Driver, EffectHandlers
from frogzmq.fabric.daemon.workers import Outcome
from frogzmq.fabric.memory.op_buffers import DataPlane
from frogzmq.fabric.wire.blocks import Sparsifier, decode_sparse, encode_sparse
from frogzmq.fabric.wire.frames import ChunkHeader, encode
from frogzmq.fabric.wire.limits import INLINE_BYTES
from frogzmq.fabric.wire.messages.base import Identity, Message
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member

CHUNK_HEADER_BYTES = 128
WORK_DURATION_S = 2e-5  # The average virtual time needed to reduce or hash one chunk.
RECONNECT_INTERVAL_S = 0.2  # The delay before a failed connection is dialed again.
GATHER_CACHE_BYTES = 1 << 30  # The default would depend on the machine that runs the simulation.
EPOCH_S = 1_700_000_000  # The Unix time at which every simulation starts.

RankNotification = (
    effects.NotifyJoined | effects.NotifySites | effects.SendNotice | effects.NotifyVerified | effects.Fail
)


class SimPeer:
    """One simulated machine. It serves as its driver's worker pool, network and rank server."""

    # The size in bytes above which the driver submits work instead of doing it inline.
    offload_threshold_bytes = 0
    key = ""  # A subclass that sets a key must also model the handshake.

    def __init__(self, cluster: Cluster, name: str, peer: PeerId, settings: CoreSettings) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.network = cluster.network
        self.name = name
        self.id = peer
        self.endpoint = f"tcp://{name}:1"
        self.starts = 0
        self.settings = settings
        self.wall_clock_error_s = 0.0  # Affects only the instance id that the next start generates.
        self.monotonic_offset_s = 0.0
        self.start()

    @property
    def now(self) -> float:
        """This machine's monotonic clock."""
        return self.world.now + self.monotonic_offset_s

    def start(self, endpoints: list[str] | None = None) -> None:
        """Start or restart the peer. ``endpoints`` overrides the addresses that it advertises.

        Each start has a new instance id, by which other peers recognize a restart.
        """
        self.starts += 1
        started_ms = round((EPOCH_S + self.world.now + self.wall_clock_error_s) * 1000) + self.starts
        instance = f"{started_ms * 10**6:020d}-{self.name}.{self.starts}"
        self.me = Identity(
            peer=self.id,
            instance=instance,
            name=self.name,
            endpoints=[self.endpoint] if endpoints is None else endpoints,
            key=self.key,
        )
        rng = self.world.rng(f"peer {self.name}.{self.starts}")
        self._work_rng = self.world.rng(f"work {self.name}.{self.starts}")
        self.core = PeerCore(self.me, self.settings, rng)
        self.driver = Driver(self.core, self, lambda: self.now, None)
        self.driver.network = self.driver.ranks = self
        self.driver.gather_cache_bytes = GATHER_CACHE_BYTES
        self.receiver = ChunkReceiver(self.driver)
        cluster = self.cluster
        network_effects: EffectHandlers = {
            effects.Dial: self._dial,
            effects.Hangup: self._hangup,
            effects.Attach: self._attach,
            effects.SendOnLink: self._send_link,
            effects.ReplyOn: self._reply,
            effects.Send: self._send,
            effects.Publish: self._publish,
            events.PeerUp: self._ignore,
            events.PeerDown: self._ignore,
            effects.SendToProcess: lambda effect: cluster.on_process_message(self, effect),
        }
        rank_effects = dict.fromkeys(get_args(RankNotification), partial(cluster.on_rank_notification, self))
        # The driver itself handles the effects that only concern the buffers of messages.
        message_effects = {
            kind: partial(cluster.messages.on_effect, self)
            for kind in get_args(effects.MessageEffect)
            if kind not in self.driver.effects
        }
        self.driver.effects = merge_handlers(
            self.driver.effects, network_effects, rank_effects, message_effects
        )
        self.attached: dict[PeerId, str] = {}  # The endpoint in use for each peer.
        self.dialed: dict[str, bool] = {}  # Whether the connection to each dialed endpoint is up.
        self.alive = True
        self._backlog: list[Callable[[], None]] | None = None  # Deferred actions. None unless paused.
        self._paused_at = 0.0
        self._wake_at = float("inf")
        self._outcomes: list[Outcome] = []
        self._internal_error: Exception | None = None

    def kill(self) -> None:
        """Kill the peer without notice. Other peers see their connections to it close."""
        self.alive = False
        for other in self.cluster.peers.values():
            other.close_connections(self.endpoint, "connection closed")

    @property
    def paused(self) -> bool:
        return self._backlog is not None

    def pause(self) -> None:
        """Suspend the process, as SIGSTOP does. All events are deferred until ``resume``."""
        self._backlog = []
        self._paused_at = self.world.now

    def resume(self, *, clock_stopped: bool = False) -> None:
        """Resume the process. With ``clock_stopped``, its monotonic clock skips the pause, as on a laptop."""
        backlog = self._backlog or []
        self._backlog = None
        if clock_stopped:
            self.monotonic_offset_s -= self.world.now - self._paused_at
        for action in [self._wake, *backlog]:
            self.run_action(action)

    # -------------------------------------------------------------------- events
    def event(self, event: events.Event) -> None:
        if self.cluster.checks:
            self.world.add_to_trace(f"{self.name} {event!r}"[:400])
        self.run_action(lambda: self.driver.feed(event))

    def seed(self, endpoint: str) -> None:
        """Give the peer the address of another peer to connect to. This is unrelated to random seeds."""
        self.run_action(lambda: self.driver.execute(self.core.add_seed(endpoint, self.now)))

    def run_action(self, action: Callable[[], None]) -> None:
        """Run a driver action, check invariants, and schedule the next wakeup.

        The action is dropped if the peer is dead, and deferred if it is paused.
        """
        if not self.alive:
            return
        if self._backlog is not None:
            self._backlog.append(action)
            return
        action()
        if self._internal_error is not None:
            raise self._internal_error
        if self.cluster.checks:
            check_core(self.core)
        deadline = self.core.deadline
        if deadline < self._wake_at:
            self._wake_at = deadline
            self.schedule(deadline - self.now + self._slack_s, partial(self._alarm, deadline))

    @property
    def _slack_s(self) -> float:
        """An extra delay for wakeups if the monotonic clock has an offset.

        Rounding could otherwise wake the peer just before its deadline, again and again.
        """
        return 1e-6 if self.monotonic_offset_s else 0.0

    def _alarm(self, deadline: float) -> None:
        if deadline == self._wake_at:  # An alarm is ignored if an earlier deadline has superseded it.
            self.run_action(self._wake)

    def _wake(self) -> None:
        self._wake_at = float("inf")
        if self.core.deadline <= self.now:
            self.driver.feed(events.Tick())

    def schedule(self, delay_s: float, action: Callable[[], None]) -> None:
        """Schedule an action. It is skipped if the peer has restarted by then."""
        starts = self.starts
        self.world.after(delay_s, lambda: action() if starts == self.starts else None)

    # --------------------------------------------------------------------- links
    def _dial(self, effect: effects.Dial) -> None:
        self.dialed[effect.endpoint] = False
        self.try_connect(effect.endpoint)

    def try_connect(self, endpoint: str) -> None:
        """Try to connect if the endpoint is still wanted and not connected, and retry on failure."""
        if not self.alive or self.dialed.get(endpoint, True):
            return
        if self._backlog is not None:
            self._backlog.append(partial(self.try_connect, endpoint))
            return
        other = self.cluster.peer_at(endpoint)
        delay = 2 * self.network.default.delay_s
        partitioned = False
        if other is not None:
            partitioned = self.network.is_partitioned(self.name, other.name)
            if other.alive and not partitioned:
                self.dialed[endpoint] = True
                self.schedule(delay, lambda: self.event(events.LinkUp(endpoint)))
                return
        if not partitioned:  # Across a partition, a connection attempt gets no response at all.
            self.schedule(
                delay,
                lambda: self.event(events.LinkDown(endpoint, "connection refused", events.LinkFault.REFUSED)),
            )
        self.world.after(RECONNECT_INTERVAL_S, lambda: self.try_connect(endpoint))

    def close_connections(self, endpoint: str, reason: str) -> None:
        """Close this peer's connections to an endpoint. They reconnect automatically, as in ZeroMQ."""
        for link in [link for link, up in self.dialed.items() if up and address_of(link) == endpoint]:
            if self.alive:
                self.dialed[link] = False
                self.schedule(0.001, partial(self.event, events.LinkDown(link, reason)))
                self.world.after(RECONNECT_INTERVAL_S, partial(self.try_connect, link))

    def _hangup(self, effect: effects.Hangup) -> None:
        self.dialed.pop(effect.endpoint, None)

    def _attach(self, effect: effects.Attach) -> None:
        self.attached[effect.peer] = effect.endpoint

    def post(self, endpoint: str, message: Message, *, reply_link: str = "") -> None:
        """Send a control message.

        For a reply, ``reply_link`` is the endpoint that the recipient dialed, which identifies its
        connection.
        """
        other = self.cluster.peer_at(endpoint)
        if other is None:
            return
        receiver_starts = other.starts
        sender_starts = self.starts

        def arrive(_: bool) -> None:
            if other.starts != receiver_starts:
                return
            if reply_link:
                other.event(events.LinkReceived(reply_link, message))
            else:
                route = f"{self.endpoint} {endpoint} {sender_starts}".encode()
                other.event(events.Received(self.id, self.me.instance, route, message))

        self.network.send(self.name, other.name, len(encode(message)), arrive, lossy=False)

    def _send_link(self, effect: effects.SendOnLink) -> None:
        self.post(effect.endpoint, effect.message)

    def _reply(self, effect: effects.ReplyOn) -> None:
        caller, link, _ = effect.route.decode().split(" ")
        self.post(caller, effect.message, reply_link=link)

    def _send(self, effect: effects.Send) -> None:
        if effect.peer in self.attached:
            self.post(self.attached[effect.peer], effect.message)

    def _publish(self, effect: effects.Publish) -> None:
        for peer in effect.peers:
            self._send(effects.Send(peer, effect.message))

    def _ignore(self, _: effects.Effect) -> None:
        """Ignore an effect that only matters for monitoring or for real connections."""

    # --------------------------------------------------------- the driver's network interface
    def send_chunk(
        self, peer: PeerId, header: ChunkHeader, payload: Any, dtype: str | None, sparsify: Sparsifier | None
    ) -> None:
        """Send a chunk, which may be lost, duplicated or corrupted. See ``DriverNetwork``."""
        sparse = None
        if sparsify is not None:
            sparse = sparsify(memoryview(payload))
            self.core.count_sent_bytes(peer, header, header.size if sparse is None else sparse.included_bytes)

        def deliver(receiver: ChunkReceiver, data: memoryview) -> None:
            decode = partial(decode_sparse, data, header.size)
            receiver.on_encoded_chunk(self.id, EncodedChunk(header, decode, False, lambda error: None))

        if sparse is None:
            self._transmit(peer, bytes(payload), lambda other, data: other.on_chunk(self.id, header, data))
        else:
            self._transmit(peer, encode_sparse(sparse), deliver)

    def _transmit(
        self, peer: PeerId, data: bytes, deliver: Callable[[ChunkReceiver, memoryview], None]
    ) -> None:
        other = self.cluster.peer_at(self.attached.get(peer, ""))
        if other is None:
            return
        receiver_starts = other.starts

        def arrive(corrupted: bool) -> None:
            received = bytearray(data)
            if corrupted and received:
                received[len(received) // 2] ^= 1
            if other.starts == receiver_starts:
                other.run_action(lambda: deliver(other.receiver, memoryview(received)))

        self.network.send(self.name, other.name, len(data) + CHUNK_HEADER_BYTES, arrive, lossy=True)

    def is_faster_than_hashing(self, peer: PeerId) -> bool:
        """Return False, because hashing takes almost no virtual time."""
        return False

    def authenticates_chunks(self, peer: PeerId, size: int) -> bool:
        """Return False, because only digests detect the simulated corruption."""
        return False

    def drop_chunks(self, gid: GroupId, seq: int | None) -> Iterable[tuple[PeerId, int]]:
        """Drop nothing, because the simulated transport has no send queue."""
        return ()

    def rejected(self, peer: PeerId, error: Exception) -> None:
        """Treat a rejected message as a bug, because all simulated peers run the same code."""
        self._internal_error = error

    # ---------------------------------------------------------- the driver's worker interface
    def submit(self, priority: int, tag: tuple[Any, Any], task: Callable[[], Any]) -> None:
        """Run the task after a random time, and report it after another. Tasks thus finish out of order."""

        def run() -> None:
            try:
                outcome = Outcome(tag, task(), None)
            except Exception as error:
                outcome = Outcome(tag, None, error)
            self.schedule(self._work_rng.random() * WORK_DURATION_S, lambda: self._on_work_done(outcome))

        self.schedule(self._work_rng.random() * WORK_DURATION_S, run)

    def defer(self, tag: tuple[Any, Any]) -> None:
        self.submit(0, tag, lambda: None)

    def _on_work_done(self, outcome: Outcome) -> None:
        self._outcomes.append(outcome)
        self.run_action(self.driver.process_outcomes)

    def finished(self) -> Iterable[Outcome]:
        done, self._outcomes = self._outcomes, []
        return done

    # ------------------------------------------------------------ the driver's rank interface
    @property
    def plane(self) -> DataPlane:
        return self.driver.plane

    def deliver(self, effect: effects.Deliver) -> None:
        if effect.final:
            data = None
            plane = self.plane
            if effect.ready_bytes >= 0:  # -1 means that the rank gets no result.
                result = plane.result(effect.gid, effect.seq, effect.rank)
                data = result.inline
                if data is None:
                    full_result = plane.result_bytes(effect.gid, effect.seq)
                    data = bytes(full_result[result.off : result.off + result.total])
            self.cluster.on_result(self, effect.gid, effect.rank, effect.seq, data)

    def freed(self, gid: GroupId, seq: int, ranks: Iterable[int]) -> None:
        """Do nothing, because simulated ranks never reuse their input buffers."""

    def forget(self, gid: GroupId) -> None:
        """Do nothing, because no per-group state is kept here."""

    def disconnect(self, fault: effects.Fault) -> None:
        """Record an internal error, which ``run_action`` raises. A real peer would keep running instead."""
        self._internal_error = fault.error


class Cluster:
    """Simulated peers named ``A``, ``B``, ..., whose ranks form one process group.

    By default, ranks are numbered consecutively, machine by machine. ``placement`` overrides this with the
    machine index of each rank.
    """

    def __init__(
        self,
        ranks_per_host: Sequence[int],
        *,
        seed: str = "0",
        link: LinkModel | None = None,
        settings: CoreSettings | None = None,
        mode: Mode = Mode.AUTO,
        order: Order = Order.MACHINE,
        receipts: bool = False,
        verify: bool = False,
        placement: Sequence[int] | None = None,
    ) -> None:
        self.world = World(seed)
        self.network = SimNetwork(self.world, link)
        self.checks = True  # Whether to check invariants after every event and add the event to the trace.
        self.consume_s = 1e-5  # How long a rank takes to copy out a large result.
        self.options = GroupOptions(mode=mode, order=order, receipts=receipts, verify=verify)
        self.messages = SimMessages(self)
        self.peers: dict[str, SimPeer] = {}
        for index in range(len(ranks_per_host)):
            name = chr(ord("A") + index)
            peer = PeerId(blake3(name.encode()).hexdigest()[:16])
            self.peers[name] = SimPeer(self, name, peer, settings or CoreSettings())
        hosts = list(self.peers.values())
        if placement is None:
            placement = [h for h, count in enumerate(ranks_per_host) for _ in range(count)]
        self.host_of = {rank: hosts[host] for rank, host in enumerate(placement)}
        self.size = len(placement)
        self.gid = GroupId(blake3(f"group {seed}".encode()).digest()[:16])
        self.results: dict[int, dict[int, bytes | None]] = {rank: {} for rank in self.host_of}
        self.verified: dict[int, list[int]] = {}
        self.sites: dict[int, dict[int, tuple[int, ...]]] = {}  # By rank, and then by first operation.
        """For each rank, the operations whose results were verified to match on all machines."""
        self.errors: dict[int, FrogError] = {}
        self.joined: dict[int, bool] = {}
        self.notes: list[str] = []
        self.seq = dict.fromkeys(self.host_of, 0)
        self.on_process_message: Callable[[SimPeer, effects.SendToProcess], None] = lambda peer, effect: None
        """Called with each message that a peer sends to a local job process."""

    def peer_at(self, endpoint: str) -> SimPeer | None:
        """Return the peer that listens on an endpoint, if any."""
        return self.peers.get(endpoint.removeprefix("tcp://").partition(":")[0])

    # ---------------------------------------------------------------------- ranks
    def join_request(self, rank: int, options: GroupOptions | None = None) -> JoinGroup:
        """Return the request with which a rank joins the group."""
        members = [
            Member(rank=r, pid=1000 + r, host=peer.name, who=peer.me) for r, peer in self.host_of.items()
        ]
        return JoinGroup(
            gid=self.gid.hex(),
            job="sim",
            name="default",
            rank=rank,
            size=self.size,
            timeout_s=30.0,
            options=options or self.options,
            members=members,
        )

    def join(self, *, options: dict[int, GroupOptions] | None = None) -> None:
        """Join all ranks to the group, and run until each has joined or failed."""
        for rank, peer in self.host_of.items():
            join = self.join_request(rank, (options or {}).get(rank))
            peer.event(events.RankJoined(ConnId(rank), join))
        self.world.run(lambda: len(self.joined) + len(self.errors) >= self.size)

    def post(self, rank: int, descriptor: Descriptor, data: bytes, ready: int | None = None) -> int:
        """Post a rank's next operation and return its sequence number.

        ``data`` is ignored if the rank has no input. ``ready`` is the number of input bytes that are
        available immediately, and defaults to all of them. Use ``mark_ready`` to release the rest.
        """
        self.seq[rank] += 1
        seq = self.seq[rank]
        peer = self.host_of[rank]
        size = 0 if descriptor.group_mismatch(range(self.size)) else descriptor.input_bytes(rank, self.size)
        if size:
            peer.plane.put_input(self.gid, seq, rank, np.frombuffer(bytearray(data), np.uint8))
        ready_bytes = size if ready is None else ready
        peer.event(events.RankPosted(self.gid, rank, seq, descriptor, ready_bytes))
        return seq

    def mark_ready(self, rank: int, seq: int, ready: int) -> None:
        """Notify the peer that the first ``ready`` bytes of a rank's input are available."""
        self.host_of[rank].event(events.RankReady(self.gid, rank, seq, ready))

    def post_all(
        self, descriptor: Descriptor, data: Sequence[bytes], delays_s: Sequence[float] | None = None
    ) -> int:
        """Schedule an operation on every rank, with optional per-rank delays. Return its sequence number."""
        for rank in self.host_of:
            delay = delays_s[rank] if delays_s else 0.0
            self.world.after(delay, partial(self._call, rank, descriptor, data[rank]))
        return self.seq[0] + 1

    def _call(self, rank: int, descriptor: Descriptor, data: bytes) -> None:
        self.post(rank, descriptor, data)

    def leave(self, rank: int, *, clean: bool = True, reason: str = "exited") -> None:
        self.host_of[rank].event(events.RankLeft(self.gid, rank, clean, reason))

    def run(self, seq: int | None = None, limit_s: float = 60.0) -> None:
        """Run until every rank has an error or the result of operation ``seq``.

        By default, each rank waits for the last operation that it posted.
        """

        def done() -> bool:
            if any(self.seq[r] < (seq or 0) and r not in self.errors for r in self.host_of):
                return False
            return all((seq or self.seq[r]) in self.results[r] or r in self.errors for r in self.host_of)

        self.world.run(done, limit_s)

    def run_until_idle(self, limit_s: float = 30.0) -> None:
        """Run until no live peer has an open operation."""
        alive = [peer for peer in self.peers.values() if peer.alive]
        self.world.run(lambda: not any(g.ops for p in alive for g in p.core.groups.values()), limit_s)

    def read(self, rank: int, seq: int, data: bytes) -> bytes:
        """Return the result that a rank sees after copying it out. Tests override this to inject
        faults."""
        return data

    # ----------------------------------------------------- notifications from peers
    def on_result(self, peer: SimPeer, gid: GroupId, rank: int, seq: int, data: bytes | None) -> None:
        """Record a rank's result, and schedule the event that the rank sends after reading it, if any."""
        if data is not None:
            data = self.read(rank, seq, data)
            if self.options.keeps_receipts:
                result_event = events.RankConsumed(gid, rank, seq, tensor_root(np.frombuffer(data, np.uint8)))
                peer.schedule(self.consume_s, lambda: peer.event(result_event))
            elif len(data) > INLINE_BYTES:
                peer.schedule(self.consume_s, lambda: peer.event(events.RankConsumed(gid, rank, seq)))
        self.results[rank][seq] = data

    def on_rank_notification(self, peer: SimPeer, effect: RankNotification) -> None:
        """Record a notification that a peer sent to one of its ranks."""
        match effect:
            case effects.NotifyJoined():
                self.joined[effect.rank] = True
            case effects.NotifySites():
                self.sites.setdefault(effect.rank, {})[effect.seq] = effect.sites
            case effects.SendNotice():
                self.notes.append(effect.text)
            case effects.NotifyVerified():
                self.verified.setdefault(effect.rank, []).append(effect.seq)
            case effects.Fail():
                self.errors.setdefault(effect.rank, from_code(effect.code, effect.text))


class SimMessages:
    """Simulates the ranks' point-to-point ``send`` and ``receive`` calls, and records their outcomes."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._sent: dict[tuple[int, int], int] = {}
        self._received: dict[int, int] = {}
        self._read: dict[int, int] = {}
        self._withheld: dict[events.MessageKey, bytes] = {}
        self.read_small_s = self.read_s = 1e-5
        """How long a rank takes to read a small and a large message, respectively."""
        self.received: dict[tuple[int, int], tuple[int, bytes]] = {}
        """Maps (rank, receive number) to (source rank, data)."""
        self.failed: dict[tuple[int, int], FrogError] = {}
        """The errors of failed receives, keyed by (rank, receive number)."""
        self.unsent: dict[events.MessageKey, FrogError] = {}
        """The errors of failed sends."""
        self.done: dict[events.MessageKey, bool] = {}
        """Messages whose data is no longer needed on either machine."""

    def send(
        self, src: int, dst: int, data: bytes, tag: int = 0, dtype: str = "uint8", *, withhold: bool = False
    ) -> events.MessageKey:
        """Post a send. With ``withhold``, the rank supplies the data only when its peer requests it."""
        n = self._sent[src, dst] = self._sent.get((src, dst), 0) + 1
        key = events.MessageKey(self.cluster.gid, src, dst, n)
        peer = self.cluster.host_of[src]
        if withhold:
            self._withheld[key] = data
        else:
            peer.driver.messages.put(key, data)
        peer.event(events.MessagePosted(key, tag, dtype, len(data), not withhold))
        return key

    def supply_data(self, key: events.MessageKey) -> None:
        """Supply the data of a withheld message."""
        data = self._withheld.pop(key, None)
        if data is not None and key not in self.done:
            peer = self.cluster.host_of[key.src]
            peer.driver.messages.put(key, data)
            peer.event(events.MessageReady(key, len(data)))

    def receive(self, rank: int, src: int, size: int, tag: int = 0, dtype: str = "uint8") -> tuple[int, int]:
        """Post a receive and return its key in ``received``. A ``src`` of -1 matches any source."""
        n = self._received[rank] = self._received.get(rank, 0) + 1
        self.cluster.host_of[rank].event(
            events.ReceivePosted(self.cluster.gid, rank, n, src, tag, dtype, size)
        )
        return rank, n

    def on_effect(self, peer: SimPeer, effect: effects.MessageEffect) -> None:
        """Handle an effect that concerns the point-to-point messages of a peer's ranks."""
        match effect:
            case effects.RequestPayload():
                peer.schedule(WORK_DURATION_S, lambda: self.supply_data(effect.key))
            case effects.DeliverMessage() if effect.ready_bytes == effect.size:
                self._on_delivered(peer, effect, bytes(peer.driver.messages.message_bytes(effect.key)))
            case effects.CloseMessage():
                peer.driver.messages.close(effect.key)
                self.done[effect.key] = True
            case effects.FailReceive():
                self.failed[effect.rank, effect.receive_number] = from_code(effect.code, effect.text)
            case effects.FailMessage():
                self.unsent[effect.key] = from_code(effect.code, effect.text)

    def _on_delivered(self, peer: SimPeer, effect: effects.DeliverMessage, data: bytes) -> None:
        gid = self.cluster.gid
        rank = effect.key.dst
        n = effect.receive_number
        assert (rank, n) not in self.received, "A receive must match only one message."
        self.received[rank, n] = (effect.key.src, data)
        if effect.inline:
            count = self._read[rank] = self._read.get(rank, 0) + 1
            peer.schedule(self.read_small_s, lambda: peer.event(events.MessagesRead(gid, rank, count)))
        else:
            peer.schedule(self.read_s, lambda: peer.event(events.MessageCopied(gid, rank, n)))
