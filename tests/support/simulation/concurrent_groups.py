"""Runs the core in the simulator with many concurrent groups, whose ranks may disagree with each other.

The ranks of a group share a group id, but each has its own copy of the member table, which a test can alter.
The guarantees that the rank service gives the core also hold here: a rank joins only once, calls operations
only after it has joined, and numbers them consecutively.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from blake3 import blake3
from support.simulation.cluster import SimMessages, SimPeer
from support.simulation.network import LinkModel, SimNetwork
from support.simulation.world import World

from frogzmq.base.types import ConnId, Descriptor, GroupId, PeerId
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.limits import INLINE_BYTES
from frogzmq.fabric.wire.messages.base import Message
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member

TIMEOUT_S = 20.0
LARGE_BYTES = INLINE_BYTES * 2


@dataclass
class SimRank:
    """The state of one rank in one group."""

    peer: SimPeer
    join: JoinGroup
    join_requested: bool = False
    joined: bool = False
    left: bool = False
    errors: list[effects.Fail] = field(default_factory=list)
    seq: int = 0
    inputs: dict[int, bytes] = field(default_factory=dict)
    results: dict[int, bytes | None] = field(default_factory=dict)
    peer_instance: int = 0
    """The instance of its machine's peer that the rank joined, as a count of that peer's starts."""

    @property
    def is_active(self) -> bool:
        """Whether the rank has asked to join, has not left, and its peer is still running."""
        return (
            self.join_requested
            and not self.left
            and self.peer.alive
            and self.peer.starts == self.peer_instance
        )

    @property
    def can_call(self) -> bool:
        """Whether the rank may call operations."""
        return self.is_active and self.joined and not self.errors


class RecordingPeer(SimPeer):
    """A simulated peer that records the messages it sends, so that a test can replay them."""

    cluster: Any

    def post(self, endpoint: str, message: Message, *, reply_link: str = "") -> None:
        cluster: MultiGroupCluster = self.cluster
        cluster.replays.append(
            lambda: super(RecordingPeer, self).post(endpoint, message, reply_link=reply_link)
        )
        super().post(endpoint, message, reply_link=reply_link)


class MultiGroupMessages(SimMessages):
    """Point-to-point messages between ranks, for any number of groups."""

    def __init__(self, cluster: Any) -> None:
        super().__init__(cluster)
        self.multi_group_cluster: MultiGroupCluster = cluster
        self.counts: dict[tuple[object, ...], int] = {}

    def _next(self, *counter: object) -> int:
        self.counts[counter] = self.counts.get(counter, 0) + 1
        return self.counts[counter]

    def send(self, sim_rank: SimRank, dst: int, size: int, withhold: bool) -> None:
        gid = GroupId(bytes.fromhex(sim_rank.join.gid))
        key = events.MessageKey(
            gid, sim_rank.join.rank, dst, self._next("sent", gid, sim_rank.join.rank, dst)
        )
        if not withhold:
            sim_rank.peer.driver.messages.put(key, bytes(size))
        sim_rank.peer.event(events.MessagePosted(key, 0, "uint8", size, not withhold))

    def receive(self, sim_rank: SimRank, src: int, size: int) -> None:
        gid = GroupId(bytes.fromhex(sim_rank.join.gid))
        rank = sim_rank.join.rank
        n = self._next("received", gid, rank)
        sim_rank.peer.event(events.ReceivePosted(gid, rank, n, src, 0, "uint8", size))

    def supply_data(self, key: events.MessageKey) -> None:
        """Supply the payload of a message that was only announced. Payloads are all zeros here."""
        for sim_rank in self.multi_group_cluster.ranks.values():
            if (
                sim_rank.can_call
                and (GroupId(bytes.fromhex(sim_rank.join.gid)), sim_rank.join.rank) == key[:2]
            ):
                messages = (
                    sim_rank.peer.core.groups[key.gid].messages
                    if key.gid in sim_rank.peer.core.groups
                    else None
                )
                message = (
                    (messages.local_messages.get(key) or messages.sender.message(key))
                    if messages is not None
                    else None
                )
                if message is not None and message.ready_bytes < 0:
                    sim_rank.peer.driver.messages.put(key, bytes(message.size))
                    sim_rank.peer.event(events.MessageReady(key, message.size))

    def _on_delivered(self, peer: SimPeer, effect: effects.DeliverMessage, data: bytes) -> None:
        gid = effect.key.gid
        rank = effect.key.dst
        if effect.inline:
            count = self._next("read", gid, rank)
            peer.schedule(1e-5, lambda: peer.event(events.MessagesRead(gid, rank, count)))
        else:
            peer.schedule(1e-5, lambda: peer.event(events.MessageCopied(gid, rank, effect.receive_number)))


class MultiGroupCluster:
    """Implements the cluster interface that ``SimPeer`` needs, for any number of groups."""

    def __init__(self, names: str, seed: str) -> None:
        self.world = World(seed)
        self.network = SimNetwork(self.world, LinkModel(delay_s=0.002, jitter_s=0.001))
        self.checks = True
        self.messages = MultiGroupMessages(self)
        self.ranks: dict[tuple[GroupId, int, str], SimRank] = {}
        self.replays: list[Callable[[], None]] = []
        """One callback per message sent between machines. Calling it sends that message again."""
        self.on_process_message: Callable[[SimPeer, effects.SendToProcess], None] = lambda peer, effect: None
        self.peers: dict[str, SimPeer] = {}
        self._num_groups = 0
        for name in names:
            peer = PeerId(blake3(name.encode()).hexdigest()[:16])
            self.peers[name] = RecordingPeer(self, name, peer, CoreSettings())  # type: ignore[arg-type]

    def peer_at(self, endpoint: str) -> SimPeer | None:
        """Return the peer that listens on ``endpoint``."""
        return self.peers.get(endpoint.removeprefix("tcp://").partition(":")[0])

    # ---------------------------------------------------------------------- ranks
    def new_group(self, machines: str, options: GroupOptions | None = None) -> list[SimRank]:
        """Create the ranks of a new group, one per machine name in the string, without joining yet.

        A test can alter each rank's ``join`` request before calling ``request_join``.
        """
        self._num_groups += 1
        gid = GroupId(blake3(f"party {self._num_groups}".encode()).digest()[:16])
        members = [self.member(rank, name) for rank, name in enumerate(machines)]
        sim_ranks = []
        for rank, name in enumerate(machines):
            join = JoinGroup(
                gid=gid.hex(),
                job="",
                name=f"party {self._num_groups}",
                rank=rank,
                size=len(machines),
                timeout_s=TIMEOUT_S,
                options=options or GroupOptions(),
                members=members,
            )
            sim_ranks.append(SimRank(self.peers[name], join))
            self.ranks[gid, rank, name] = sim_ranks[-1]
        return sim_ranks

    def member(self, rank: int, name: str) -> Member:
        """Return the member table entry for ``rank`` on machine ``name``."""
        return Member(rank=rank, pid=1000 + rank, host=name, who=self.peers[name].me)

    def request_join(self, sim_rank: SimRank) -> None:
        """Send the rank's join request to its peer."""
        sim_rank.join_requested = True
        sim_rank.peer_instance = sim_rank.peer.starts
        sim_rank.peer.event(events.RankJoined(ConnId(len(self.ranks)), sim_rank.join))

    def leave(self, sim_rank: SimRank, *, clean: bool) -> None:
        """Make the rank leave. Its peer notices the exit even if the rank never asked to join."""
        sim_rank.left = True
        gid = GroupId(bytes.fromhex(sim_rank.join.gid))
        sim_rank.peer.event(
            events.RankLeft(gid, sim_rank.join.rank, clean and sim_rank.join_requested, "it ended")
        )

    def call(self, sim_rank: SimRank, descriptor: Descriptor, data: bytes) -> int:
        """Call the rank's next operation and return its sequence number."""
        sim_rank.seq += 1
        gid = GroupId(bytes.fromhex(sim_rank.join.gid))
        rank = sim_rank.join.rank
        seq = sim_rank.seq
        peer = sim_rank.peer
        size = (
            0
            if descriptor.group_mismatch(range(sim_rank.join.size))
            else descriptor.input_bytes(rank, sim_rank.join.size)
        )
        sim_rank.inputs[seq] = data[:size]
        if size:
            peer.plane.put_input(gid, seq, rank, np.frombuffer(bytearray(data[:size]), np.uint8))
        peer.event(events.RankPosted(gid, rank, seq, descriptor, size))
        return seq

    def run(
        self, sim_ranks: Sequence[SimRank], done: Callable[[SimRank], bool], limit_s: float = 60.0
    ) -> None:
        """Advance the simulation until ``done`` is true for all of the given ranks."""
        self.world.run(lambda: all(done(sim_rank) for sim_rank in sim_ranks), limit_s)

    # ------------------------------------------------------- callbacks from peers
    def on_result(self, peer: SimPeer, gid: GroupId, rank: int, seq: int, data: bytes | None) -> None:
        """Record a rank's result. A result too large to be delivered inline is consumed shortly after."""
        sim_rank = self.ranks[gid, rank, peer.name]
        assert seq not in sim_rank.results, "a rank must get only one result per operation"
        sim_rank.results[seq] = data
        if data is not None and len(data) > INLINE_BYTES:
            peer.schedule(1e-5, lambda: peer.event(events.RankConsumed(gid, rank, seq)))

    def on_rank_notification(
        self, peer: SimPeer, effect: effects.NotifyJoined | effects.Fail | effects.SendNotice
    ) -> None:
        """Record that a rank's group has formed or failed. Progress notices are ignored."""
        sim_rank = self.ranks.get((effect.gid, effect.rank, peer.name))
        assert sim_rank is not None, f"{effect} is addressed to an unknown rank"
        if isinstance(effect, effects.NotifyJoined):
            assert not sim_rank.errors, "a group must not form after it has failed"
            sim_rank.joined = True
        elif isinstance(effect, effects.Fail):
            sim_rank.errors.append(effect)
