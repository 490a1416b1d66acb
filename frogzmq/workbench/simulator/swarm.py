"""Thousands of peers' membership on one virtual clock: the production machine, simulated links.

One heap of tuples and slotted objects, no models and no closures in the loop: a message costs about 15 us,
most of it in the machine itself. Replayable: one random stream for each concern, seeded by text, and no set
is iterated where order matters.

Messages are lost outright, where a real link, which is TCP, would only be late. A first message to somebody
costs a connection, as it does in reality."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from typing import Any

from blake3 import blake3

from frogzmq.core.gossip.anti_entropy import TableDigest
from frogzmq.core.gossip.members import (
    WATCH_RINGS,
    Near,
    bucket_of,
    distance,
    first_incarnation,
    mark,
    positions,
)
from frogzmq.core.gossip.runtime import Notice
from frogzmq.core.gossip.swim import Swim
from frogzmq.types import PeerId
from frogzmq.wire import messages
from frogzmq.workbench.simulator.scenario import Links

PACKET_BYTES = 110
"""TCP and IP headers, an acknowledgement's share, and CURVE's frame around each message."""
CONNECTION_BYTES = 2500
"""What either side sends until both have been greeted."""
IDLE_S = 60.0
"""A connection that nothing used for so long is closed."""
CLOSED_S = 2.5
"""A connection that closed must be back within this time (``CoreSettings.lost_after_s``)."""
EPOCH_MS = 1_700_000_000_000


SIZES: dict[type[messages.Control], int] = {
    messages.Probe: 187,
    messages.Alive: 187,
    messages.News: 14,
    messages.Compare: 1124,
    messages.Compared: 1134,
    messages.AskCards: 16,
    messages.Card: 480,
}
"""Bytes of a message without the claims and peers that it lists, where these are not 60."""


def size_of(message: messages.Control) -> int:
    """Bytes that a message takes on a real wire, with everything around it, without encoding it."""
    size = PACKET_BYTES + SIZES.get(type(message), 60)
    if isinstance(message, (messages.ProbeBase, messages.News, messages.Share)):
        for claim in message.rows:
            size += 62 + len(claim[4])
    elif isinstance(message, messages.AskCards):
        size += 19 * len(message.peers)
    return size


class Node:
    __slots__ = (
        "alive",
        "born",
        "bytes",
        "free_at",
        "index",
        "links",
        "messages",
        "peer",
        "side",
        "swim",
        "wake_at",
        "x",
        "y",
    )

    def __init__(self, index: int, peer: PeerId, x: float, y: float) -> None:
        self.index = index
        self.peer = peer
        self.x = x
        self.y = y
        self.alive = False
        self.side = 0
        self.born = 0.0
        self.free_at = 0.0
        self.wake_at = math.inf
        self.links: dict[PeerId, float] = {}
        self.messages = self.bytes = 0
        self.swim: Swim


class Swarm:
    """``notify(node, notice, now)`` is told what the machines tell their drivers."""

    def __init__(self, count: int, links: Links, seed: str) -> None:
        self.links = links
        self.seed = seed
        self.now = 0.0
        self.steps = 0
        self.notify: Callable[[Node, Notice, float], None] = lambda node, notice, now: None
        self.kinds: dict[str, list[int]] = {}
        """Messages and bytes by kind."""
        self._heap: list[tuple[float, int, Node | None, PeerId | None, Any]] = []
        self._count = 0
        self._random = self.rng("links").random
        self.nodes: list[Node] = []
        self.by_peer: dict[PeerId, Node] = {}
        place = self.rng("places")
        for _ in range(count):
            self.add(place)

    def rng(self, concern: str) -> random.Random:
        return random.Random(f"{self.seed}:{concern}")

    def add(self, place: random.Random) -> Node:
        """One more peer, somewhere; ``begin`` starts it."""
        index = len(self.nodes)
        peer = PeerId(blake3(f"{self.seed}:{index}".encode()).hexdigest()[:16])
        angle = place.uniform(0, 2 * math.pi)
        radius = self.links.across / 2 * place.random() ** 0.5
        node = Node(index, peer, radius * math.cos(angle), radius * math.sin(angle))
        self.nodes.append(node)
        self.by_peer[peer] = node
        return node

    # ------------------------------------------------------------------------- peers
    def begin(self, node: Node) -> None:
        """Start a peer, or start it again; it knows nobody."""
        start = EPOCH_MS + round(self.now * 1000)
        who = messages.Identity(peer=node.peer, instance=str(start), name=f"node{node.index}", endpoints=[])
        rng = self.rng(f"peer {node.index} {start}")
        node.swim = Swim(who, first_incarnation(start), rng)
        node.alive = True
        node.born = self.now
        node.wake_at = math.inf
        node.links.clear()
        node.swim.start(self.now)
        self.carry(node)

    def introduce_all(self) -> None:
        """Everyone knows everyone: what hours of running together end in."""
        living = self.living()
        members = {node.peer: node.swim.members.records[node.peer] for node in living}
        digest = TableDigest()
        for peer, member in members.items():
            digest.toggle(bucket_of(peer), mark(peer, member.incarnation))
        beside: dict[PeerId, list[Near]] = {peer: [] for peer in members}
        for side in range(2 * WATCH_RINGS):
            ring = sorted(
                members, key=lambda peer: positions(peer)[side % WATCH_RINGS], reverse=side >= WATCH_RINGS
            )
            for peer, other in zip(ring, [*ring[1:], ring[0]], strict=True):
                beside[peer].append([(distance(positions(peer), positions(other), side), other)])
        for node in living:
            listed = node.swim.members
            listed.adopt(dict(members), digest, beside[node.peer])
            for peer in listed.watched:
                node.links[peer] = self.now
            node.swim.start(self.now)
            self.carry(node)

    def introduce(self, node: Node, other: Node) -> None:
        """``node`` knows an address: it connects, and both say who they are."""
        if not other.alive or other.side != node.side:
            return
        node.links[other.peer] = other.links[node.peer] = self.now
        for one, two in ((node, other), (other, node)):
            member = two.swim.members.records[two.peer]
            assert member.who is not None
            one.swim.met(member.who, member.incarnation, self.now)
            self.carry(one)

    def stop(self, node: Node, *, closes: bool) -> None:
        """A peer dies without a word. ``closes``: its machine lives and closes its connections."""
        node.alive = False
        if closes:
            for peer in list(node.links):
                other = self.by_peer[peer]
                if other.alive and self.now - other.links.get(node.peer, -math.inf) < IDLE_S:
                    self.at(self.now + CLOSED_S, partial(self._closed, other, node))

    def _closed(self, node: Node, other: Node, now: float) -> None:
        if node.alive and not other.alive:
            node.swim.lost(other.peer, "its connection closed", now)
            self.carry(node)

    # -------------------------------------------------------------------------- time
    def at(self, when: float, action: Callable[[float], None]) -> None:
        self._count += 1
        heappush(self._heap, (when, self._count, None, None, action))

    def run(self, until: float) -> None:
        heap = self._heap
        carry = self.carry
        steps = 0
        while heap and heap[0][0] <= until:
            now, _, node, source, word = heappop(heap)
            self.now = now
            steps += 1
            if node is None:
                word(now)
            elif not node.alive:
                continue
            elif source is None:
                if now >= node.wake_at:  # else it was woken earlier than that
                    node.wake_at = math.inf
                    node.swim.tick(now)
                    carry(node)
            elif self.by_peer[source].side == node.side and word[0] >= node.born:
                node.swim.hear(source, word[1], now)
                carry(node)
        self.now = until
        self.steps += steps

    def carry(self, node: Node) -> None:
        """Send what a machine wants sent, hand its notices on, and see to it that it is woken."""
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
            self._count += 1
            heappush(self._heap, (deadline, self._count, node, None, None))

    def _send(self, node: Node, to: PeerId, message: messages.Control, now: float) -> None:
        links = self.links
        other = self.by_peer[to]
        size = size_of(message)
        delay = links.delay
        if links.across:
            delay += math.hypot(node.x - other.x, node.y - other.y)
        extra = 0.0
        if now - node.links.get(to, -math.inf) > IDLE_S:
            if not other.alive or other.side != node.side:
                return
            node.messages += 4
            other.messages += 4
            node.bytes += CONNECTION_BYTES
            other.bytes += CONNECTION_BYTES
            extra = 8 * delay  # TCP, CURVE, Hello: four round trips
            other.links[node.peer] = now
        node.links[to] = now
        node.messages += 1
        node.bytes += size
        kind = self.kinds.get(type(message).__name__)
        if kind is None:
            kind = self.kinds[type(message).__name__] = [0, 0]
        kind[0] += 1
        kind[1] += size
        start = node.free_at if node.free_at > now else now
        node.free_at = start + size * 8 / links.rate
        if links.loss and self._random() < links.loss:
            return
        arrival = node.free_at + delay + extra + (self._random() * links.jitter if links.jitter else 0.0)
        self._count += 1
        heappush(self._heap, (arrival, self._count, other, node.peer, (now, message)))
        if links.duplicate and self._random() < links.duplicate:
            self._count += 1
            heappush(self._heap, (arrival + delay, self._count, other, node.peer, (now, message)))

    # ------------------------------------------------------------------------- facts
    def living(self) -> list[Node]:
        return [node for node in self.nodes if node.alive]

    def diameter(self) -> float:
        """Longest one-way delay between two peers (found by sweeping, so perhaps a little less)."""
        farthest = 0.0
        for start in self.nodes[:16]:
            node = start
            for _ in range(3):
                x = node.x
                y = node.y
                distance, _, node = max((math.hypot(n.x - x, n.y - y), n.index, n) for n in self.nodes)
                farthest = max(farthest, distance)
        return self.links.delay + self.links.jitter + farthest

    def agreed(self) -> bool:
        """Whether every living peer has exactly the living ones as members."""
        living = self.living()
        if any(node.swim.members.living != len(living) for node in living):
            return False
        names = {node.peer for node in living}
        return all(names.issuperset(node.swim.members) for node in living)
