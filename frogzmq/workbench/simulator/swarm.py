"""Simulates the production SWIM membership protocol on thousands of peers, with a virtual clock.

For speed, the event loop uses one heap of tuples and slotted objects, with no pydantic models or closures. A
message costs about 15 us, mostly in the state machine itself. Runs are reproducible: each purpose has its own
random stream, seeded by a string, and sets are never iterated if the order matters.

A lost message is never delivered, whereas TCP would only delay it. As in a real cluster, the first message to
a peer also incurs the delay and traffic of opening a connection.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush
from typing import Any

from blake3 import blake3

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.gossip.anti_entropy import TableDigest
from frogzmq.fabric.core.gossip.members import (
    MONITOR_RINGS,
    RingNeighbors,
    bucket_of,
    distance,
    first_incarnation,
    member_hash,
    positions,
)
from frogzmq.fabric.core.gossip.runtime import Notice
from frogzmq.fabric.core.gossip.swim import Swim
from frogzmq.fabric.wire.messages import membership
from frogzmq.fabric.wire.messages.base import Control, Identity
from frogzmq.workbench.simulator.scenario import Links

MESSAGE_OVERHEAD_BYTES = 110
"""The overhead per message: TCP and IP headers, a share of an ACK, and CURVE framing."""
HANDSHAKE_BYTES = 2500
"""The bytes that each side sends during the connection handshake."""
IDLE_TIMEOUT_S = 60.0
"""A connection is closed after it has been idle for this long."""
RECONNECT_TIMEOUT_S = 2.5
"""A closed connection counts as lost unless it reconnects in this time (``CoreSettings.lost_after_s``)."""
EPOCH_MS = 1_700_000_000_000
"""The Unix time in milliseconds at which every simulation starts."""


BASE_MESSAGE_BYTES: dict[type[Control], int] = {
    membership.Probe: 187,
    membership.Alive: 187,
    membership.News: 14,
    membership.Compare: 1124,
    membership.Compared: 1134,
    membership.AskCards: 16,
    membership.Card: 480,
}
"""The size of each message type in bytes, excluding its lists of updates or peers. The default is 60."""


def size_of(message: Control) -> int:
    """Estimate a message's size on the wire, including all overhead, without encoding it."""
    size = MESSAGE_OVERHEAD_BYTES + BASE_MESSAGE_BYTES.get(type(message), 60)
    if isinstance(message, (membership.ProbeBase, membership.News, membership.Share)):
        for update in message.rows:
            size += 62 + len(update[4])  # The fixed-size fields of an update, plus its reason text.
    elif isinstance(message, membership.AskCards):
        size += 19 * len(message.peers)
    return size


@dataclass(eq=False, slots=True)
class Node:
    """One simulated peer.

    Attributes:
        x: The first coordinate of its position. Distances between positions are one-way delays in seconds.
        y: The second coordinate of its position.
        partition: The network partition that it is in. Peers can communicate only within a partition.
        started_at: When it last started. Messages sent to it before then are dropped.
        free_at: When its uplink finishes sending the queued messages.
        wake_at: When its next timer fires, or infinity if none is scheduled.
        links: When each connection was last used, by remote peer.
        messages: The number of messages that it has sent.
        bytes: The number of bytes that it has sent.
    """

    index: int
    peer: PeerId
    x: float
    y: float
    alive: bool = False
    partition: int = 0
    started_at: float = 0.0
    free_at: float = 0.0
    wake_at: float = math.inf
    links: dict[PeerId, float] = field(default_factory=dict)
    messages: int = 0
    bytes: int = 0
    swim: Swim = field(init=False, repr=False)


class Swarm:
    """A set of simulated peers and their event loop.

    ``notify(node, notice, now)`` is called whenever a peer's state machine reports a membership event, such
    as a join, a suspicion or a departure.
    """

    def __init__(self, count: int, links: Links, seed: str) -> None:
        self.links = links
        self.seed = seed
        self.now = 0.0
        self.steps = 0
        self.notify: Callable[[Node, Notice, float], None] = lambda node, notice, now: None
        self.traffic_by_type: dict[str, list[int]] = {}
        """The total [messages, bytes] sent, by the class name of the message."""
        # Entries are (time, tie-breaker, node, source, payload). Without a node, the payload is a callback.
        # With a node but no source, the entry is a timer. Otherwise, the payload is (send time, message).
        self._heap: list[tuple[float, int, Node | None, PeerId | None, Any]] = []
        self._sequence = 0
        self._random = self.rng("links").random
        self.nodes: list[Node] = []
        self.by_peer: dict[PeerId, Node] = {}
        position_rng = self.rng("places")
        for _ in range(count):
            self.add(position_rng)

    def rng(self, purpose: str) -> random.Random:
        return random.Random(f"{self.seed}:{purpose}")

    def add(self, position_rng: random.Random) -> Node:
        """Add a peer at a random position. It stays stopped until ``start_node`` is called."""
        index = len(self.nodes)
        peer = PeerId(blake3(f"{self.seed}:{index}".encode()).hexdigest()[:16])
        angle = position_rng.uniform(0, 2 * math.pi)
        radius = self.links.across / 2 * position_rng.random() ** 0.5
        node = Node(index, peer, radius * math.cos(angle), radius * math.sin(angle))
        self.nodes.append(node)
        self.by_peer[peer] = node
        return node

    # ------------------------------------------------------------------------- peers
    def start_node(self, node: Node) -> None:
        """Start or restart a peer, with no knowledge of other peers."""
        start_ms = EPOCH_MS + round(self.now * 1000)
        identity = Identity(peer=node.peer, instance=str(start_ms), name=f"node{node.index}", endpoints=[])
        rng = self.rng(f"peer {node.index} {start_ms}")
        node.swim = Swim(identity, first_incarnation(start_ms), rng)
        node.alive = True
        node.started_at = self.now
        node.wake_at = math.inf
        node.links.clear()
        node.swim.start(self.now)
        self.flush(node)

    def introduce_all(self) -> None:
        """Give every live peer the full member list, as in a cluster that has long since converged."""
        live_nodes = self.live_nodes()
        members = {node.peer: node.swim.members.records[node.peer] for node in live_nodes}
        digest = TableDigest()
        for peer, member in members.items():
            digest.toggle(bucket_of(peer), member_hash(peer, member.incarnation))
        neighbors: dict[PeerId, list[RingNeighbors]] = {peer: [] for peer in members}
        # Each peer monitors its two neighbors on each of several hash rings. A side is one direction on a
        # ring.
        for side in range(2 * MONITOR_RINGS):
            ring = sorted(
                members, key=lambda peer: positions(peer)[side % MONITOR_RINGS], reverse=side >= MONITOR_RINGS
            )
            for peer, other in zip(ring, [*ring[1:], ring[0]], strict=True):
                neighbors[peer].append([(distance(positions(peer), positions(other), side), other)])
        for node in live_nodes:
            member_list = node.swim.members
            member_list.adopt(dict(members), digest, neighbors[node.peer])
            for peer in member_list.monitored:
                node.links[peer] = self.now
            node.swim.start(self.now)
            self.flush(node)

    def introduce(self, node: Node, other: Node) -> None:
        """Connect two peers and exchange their identities, unless ``other`` is unreachable."""
        if not other.alive or other.partition != node.partition:
            return
        node.links[other.peer] = other.links[node.peer] = self.now
        for receiver, sender in ((node, other), (other, node)):
            member = sender.swim.members.records[sender.peer]
            assert member.who is not None
            receiver.swim.on_connected(member.who, member.incarnation, self.now)
            self.flush(receiver)

    def stop(self, node: Node, *, closes: bool) -> None:
        """Stop a peer without notice.

        With ``closes``, only the process dies, so other peers see its connections close. Without it, the
        whole machine stops responding.
        """
        node.alive = False
        if closes:
            for peer in list(node.links):
                other = self.by_peer[peer]
                if other.alive and self.now - other.links.get(node.peer, -math.inf) < IDLE_TIMEOUT_S:
                    self.schedule_at(
                        self.now + RECONNECT_TIMEOUT_S, partial(self._on_connection_lost, other, node)
                    )

    def _on_connection_lost(self, node: Node, other: Node, now: float) -> None:
        if node.alive and not other.alive:
            node.swim.on_link_lost(other.peer, "its connection closed", now)
            self.flush(node)

    # -------------------------------------------------------------------------- time
    def schedule_at(self, when: float, action: Callable[[float], None]) -> None:
        self._sequence += 1
        heappush(self._heap, (when, self._sequence, None, None, action))

    def run(self, until: float) -> None:
        heap = self._heap
        flush = self.flush
        steps = 0
        while heap and heap[0][0] <= until:
            now, _, node, source, payload = heappop(heap)
            self.now = now
            steps += 1
            if node is None:
                payload(now)
            elif not node.alive:
                continue
            elif source is None:
                if now >= node.wake_at:  # A timer is ignored if an earlier wakeup has superseded it.
                    node.wake_at = math.inf
                    node.swim.tick(now)
                    flush(node)
            elif self.by_peer[source].partition == node.partition and payload[0] >= node.started_at:
                node.swim.receive(source, payload[1], now)
                flush(node)
        self.now = until
        self.steps += steps

    def flush(self, node: Node) -> None:
        """Send a peer's queued messages, deliver its notices, and schedule its next wakeup."""
        now = self.now
        runtime = node.swim.runtime
        if runtime.out:
            out, runtime.out = runtime.out, []
            for to, message in out:
                self._send(node, to, message, now)
        if runtime.notices:
            notices, runtime.notices = runtime.notices, []
            for notice in notices:
                self.notify(node, notice, now)
        deadline = runtime.deadline
        if deadline < node.wake_at:
            node.wake_at = deadline
            self._sequence += 1
            heappush(self._heap, (deadline, self._sequence, node, None, None))

    def _send(self, node: Node, target: PeerId, message: Control, now: float) -> None:
        links = self.links
        other = self.by_peer[target]
        size = size_of(message)
        delay = links.delay
        if links.across:
            delay += math.hypot(node.x - other.x, node.y - other.y)
        handshake_s = 0.0
        if now - node.links.get(target, -math.inf) > IDLE_TIMEOUT_S:
            if not other.alive or other.partition != node.partition:
                return
            node.messages += 4
            other.messages += 4
            node.bytes += HANDSHAKE_BYTES
            other.bytes += HANDSHAKE_BYTES
            handshake_s = 8 * delay  # The TCP, CURVE and frogzmq handshakes take four round trips in total.
            other.links[node.peer] = now
        node.links[target] = now
        node.messages += 1
        node.bytes += size
        totals = self.traffic_by_type.get(type(message).__name__)
        if totals is None:
            totals = self.traffic_by_type[type(message).__name__] = [0, 0]
        totals[0] += 1
        totals[1] += size
        start = node.free_at if node.free_at > now else now
        node.free_at = start + size * 8 / links.rate
        if links.loss and self._random() < links.loss:
            return
        arrival = (
            node.free_at + delay + handshake_s + (self._random() * links.jitter if links.jitter else 0.0)
        )
        self._sequence += 1
        heappush(self._heap, (arrival, self._sequence, other, node.peer, (now, message)))
        if links.duplicate and self._random() < links.duplicate:
            self._sequence += 1
            heappush(self._heap, (arrival + delay, self._sequence, other, node.peer, (now, message)))

    # ----------------------------------------------------------------------- queries
    def live_nodes(self) -> list[Node]:
        return [node for node in self.nodes if node.alive]

    def diameter(self) -> float:
        """Estimate the longest one-way delay between two peers. The heuristic may slightly underestimate."""
        farthest = 0.0
        for start in self.nodes[:16]:
            node = start
            for _ in range(3):
                x = node.x
                y = node.y
                distance, _, node = max((math.hypot(n.x - x, n.y - y), n.index, n) for n in self.nodes)
                farthest = max(farthest, distance)
        return self.links.delay + self.links.jitter + farthest

    def has_converged(self) -> bool:
        """Return whether the member list of every live peer contains exactly the live peers."""
        live_nodes = self.live_nodes()
        if any(node.swim.members.live_count != len(live_nodes) for node in live_nodes):
            return False
        live_ids = {node.peer for node in live_nodes}
        return all(live_ids.issuperset(node.swim.members) for node in live_nodes)
