"""Machines with many groups at once, whose ranks may contradict each other: the core under the simulator.

A *party* is one group id and the ranks that were told of it, each with a member table of its own. What the
rank service guarantees of its callers holds here, too: a rank has one seat, calls ops only after it has
joined, and numbers them one by one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from blake3 import blake3

from frogzmq.core import effects, events
from frogzmq.core.settings import CoreSettings
from frogzmq.types import ConnId, Descriptor, GroupId, PeerId
from frogzmq.wire.limits import INLINE_BYTES
from frogzmq.wire.messages import GroupOptions, JoinGroup, Member, Message
from frogzmq.workbench.simulator.cluster import SimMessages, SimPeer
from frogzmq.workbench.simulator.network import LinkModel, SimNetwork
from frogzmq.workbench.simulator.world import World

TIMEOUT_S = 20.0
LARGE = INLINE_BYTES * 2


@dataclass
class Seat:
    """One rank of one party."""

    peer: SimPeer
    join: JoinGroup
    asked: bool = False
    joined: bool = False
    left: bool = False
    errors: list[effects.Fail] = field(default_factory=list)
    seq: int = 0
    given: dict[int, bytes] = field(default_factory=dict)
    results: dict[int, bytes | None] = field(default_factory=dict)
    starts: int = 0
    """Which instance of its machine it joined."""

    @property
    def here(self) -> bool:
        """Whether it takes part in something, as far as it knows."""
        return self.asked and not self.left and self.peer.alive and self.peer.starts == self.starts

    @property
    def runs(self) -> bool:
        """Whether it may call ops."""
        return self.here and self.joined and not self.errors


class CrowdPeer(SimPeer):
    """Remembers what it has said."""

    cluster: Any

    def post(self, endpoint: str, message: Message, *, reply_link: str = "") -> None:
        self.cluster.said.append(
            lambda: super(CrowdPeer, self).post(endpoint, message, reply_link=reply_link)
        )
        super().post(endpoint, message, reply_link=reply_link)


class CrowdMessages(SimMessages):
    """Messages between ranks of many groups."""

    def __init__(self, crowd: Any) -> None:
        super().__init__(crowd)
        self.crowd = crowd
        self.counts: dict[tuple[object, ...], int] = {}

    def _next(self, *what: object) -> int:
        self.counts[what] = self.counts.get(what, 0) + 1
        return self.counts[what]

    def send(self, seat: Seat, dst: int, size: int, withhold: bool) -> None:
        gid = GroupId(bytes.fromhex(seat.join.gid))
        key = events.MessageKey(gid, seat.join.rank, dst, self._next("sent", gid, seat.join.rank, dst))
        if not withhold:
            seat.peer.driver.messages.put(key, bytes(size))
        seat.peer.event(events.MessagePosted(key, 0, "uint8", size, not withhold))

    def receive(self, seat: Seat, src: int, size: int) -> None:
        gid = GroupId(bytes.fromhex(seat.join.gid))
        rank = seat.join.rank
        n = self._next("received", gid, rank)
        seat.peer.event(events.ReceivePosted(gid, rank, n, src, 0, "uint8", size))

    def supply_data(self, key: events.MessageKey) -> None:
        """A rank is asked for bytes that it withheld (always the same ones here)."""
        for seat in self.crowd.seats.values():
            if seat.runs and (GroupId(bytes.fromhex(seat.join.gid)), seat.join.rank) == key[:2]:
                sent = seat.peer.core.groups[key.gid].messages if key.gid in seat.peer.core.groups else None
                found = (
                    (sent.local_messages.get(key) or sent.sender.message(key)) if sent is not None else None
                )
                if found is not None and found.ready_bytes < 0:
                    seat.peer.driver.messages.put(key, bytes(found.size))
                    seat.peer.event(events.MessageReady(key, found.size))

    def _on_delivered(self, peer: SimPeer, effect: effects.DeliverMessage, data: bytes) -> None:
        gid = effect.key.gid
        rank = effect.key.dst
        if effect.inline:
            count = self._next("read", gid, rank)
            peer.schedule(1e-5, lambda: peer.event(events.MessagesRead(gid, rank, count)))
        else:
            peer.schedule(1e-5, lambda: peer.event(events.MessageCopied(gid, rank, effect.receive_number)))


class Crowd:
    """What ``SimPeer`` expects of a cluster, for any number of groups."""

    def __init__(self, names: str, seed: str) -> None:
        self.world = World(seed)
        self.network = SimNetwork(self.world, LinkModel(delay_s=0.002, jitter_s=0.001))
        self.checks = True
        self.messages = CrowdMessages(self)
        self.seats: dict[tuple[GroupId, int, str], Seat] = {}
        self.said: list[Callable[[], None]] = []
        """What machines have told each other: called again, it is repeated."""
        self.on_process_message: Callable[[SimPeer, effects.SendToProcess], None] = lambda peer, effect: None
        self.peers: dict[str, SimPeer] = {}
        self._parties = 0
        for name in names:
            peer = PeerId(blake3(name.encode()).hexdigest()[:16])
            self.peers[name] = CrowdPeer(self, name, peer, CoreSettings())  # type: ignore[arg-type]

    def peer_at(self, endpoint: str) -> SimPeer | None:
        """The peer that listens there."""
        return self.peers.get(endpoint.removeprefix("tcp://").partition(":")[0])

    # ---------------------------------------------------------------------- ranks
    def party(self, places: str, options: GroupOptions | None = None) -> list[Seat]:
        """Ranks on these machines are about to form a group. Change their ``join`` before they ``enter``."""
        self._parties += 1
        gid = GroupId(blake3(f"party {self._parties}".encode()).digest()[:16])
        members = [self.member(rank, name) for rank, name in enumerate(places)]
        seats = []
        for rank, name in enumerate(places):
            join = JoinGroup(
                gid=gid.hex(),
                job="",
                name=f"party {self._parties}",
                rank=rank,
                size=len(places),
                timeout_s=TIMEOUT_S,
                options=options or GroupOptions(),
                members=members,
            )
            seats.append(Seat(self.peers[name], join))
            self.seats[gid, rank, name] = seats[-1]
        return seats

    def member(self, rank: int, name: str) -> Member:
        """A row of a member table."""
        return Member(rank=rank, pid=1000 + rank, host=name, who=self.peers[name].me)

    def enter(self, seat: Seat) -> None:
        """A rank joins."""
        seat.asked = True
        seat.starts = seat.peer.starts
        seat.peer.event(events.RankJoined(ConnId(len(self.seats)), seat.join))

    def leave(self, seat: Seat, *, clean: bool) -> None:
        """A rank goes; one that never joined was seen to end all the same."""
        seat.left = True
        gid = GroupId(bytes.fromhex(seat.join.gid))
        seat.peer.event(events.RankLeft(gid, seat.join.rank, clean and seat.asked, "it ended"))

    def call(self, seat: Seat, descriptor: Descriptor, data: bytes) -> int:
        """A rank calls its next op."""
        seat.seq += 1
        gid = GroupId(bytes.fromhex(seat.join.gid))
        rank = seat.join.rank
        seq = seat.seq
        peer = seat.peer
        size = (
            0
            if descriptor.group_mismatch(range(seat.join.size))
            else descriptor.input_bytes(rank, seat.join.size)
        )
        seat.given[seq] = data[:size]
        if size:
            peer.plane.put_input(gid, seq, rank, np.frombuffer(bytearray(data[:size]), np.uint8))
        peer.event(events.RankPosted(gid, rank, seq, descriptor, size))
        return seq

    def run(self, seats: Sequence[Seat], done: Callable[[Seat], bool], limit_s: float = 60.0) -> None:
        """Let time pass until this is true of all."""
        self.world.run(lambda: all(done(seat) for seat in seats), limit_s)

    # ------------------------------------------------------------- what peers say
    def on_result(self, peer: SimPeer, gid: GroupId, rank: int, seq: int, data: bytes | None) -> None:
        """A rank has a result, perhaps one that it must copy out."""
        seat = self.seats[gid, rank, peer.name]
        assert seq not in seat.results, "a rank gets one result"
        seat.results[seq] = data
        if data is not None and len(data) > INLINE_BYTES:
            peer.schedule(1e-5, lambda: peer.event(events.RankConsumed(gid, rank, seq)))

    def on_rank_notification(
        self, peer: SimPeer, effect: effects.NotifyJoined | effects.Fail | effects.SendNotice
    ) -> None:
        """A rank is told that its group is complete, that it failed, or what is waited for."""
        seat = self.seats.get((effect.gid, effect.rank, peer.name))
        assert seat is not None, f"{effect} for nobody"
        if isinstance(effect, effects.NotifyJoined):
            assert not seat.errors, "a group that has failed is not complete"
            seat.joined = True
        elif isinstance(effect, effects.Fail):
            seat.errors.append(effect)
