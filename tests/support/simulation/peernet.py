"""A small simulated network of peer tables, with delays, loss, refused connections and crashes.

Time is virtual and advances only in ``Network.run``.
"""

from __future__ import annotations

import heapq
import itertools
from collections import Counter
from collections.abc import Callable
from random import Random

from support.simulation.invariants import check_table

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.connections.contact import address_of
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import Dial, Effect, Hangup, ReplyOn, SendOnLink
from frogzmq.fabric.core.events import (
    Event,
    LinkDown,
    LinkFault,
    LinkReceived,
    LinkUp,
    PeerDown,
    PeerUp,
    Received,
    Tick,
)
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.messages.base import Identity, Message


def identity(number: int, name: str, instance: str = "1", endpoints: list[str] | None = None) -> Identity:
    """Return a peer identity. By default, its only address is ``tcp://10.0.0.<number>:7000``."""
    listening = [f"tcp://10.0.0.{number}:7000"] if endpoints is None else endpoints
    return Identity(
        peer=f"{number:016x}",
        instance=instance,
        name=name,
        endpoints=listening,
        pub_port=7001,
        local_endpoint="tcp://127.0.0.1:7000",
        netns=f"net{number}",
    )


class Node:
    """A running peer table, with a record of the ``PeerUp`` and ``PeerDown`` notices that it emitted."""

    def __init__(self, net: Network, me: Identity, settings: CoreSettings) -> None:
        self.net = net
        self.me = me
        self.table = PeerTable(me, settings, Random(f"{me.peer}/{me.instance}"))
        self.links: dict[str, Node | None] = {}
        self.notices: list[PeerUp | PeerDown] = []
        self.dials: Counter[str] = Counter()
        self.alive = True
        self.paused = False
        self.inbox: list[Event] = []

    def apply_effects(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Dial():
                    self.dials[effect.endpoint] += 1
                    self.links[effect.endpoint] = None
                    self.net.connect(self, effect.endpoint)
                case Hangup():
                    self.links.pop(effect.endpoint, None)
                case SendOnLink():
                    self.net.send_on_link(self, effect.endpoint, effect.message)
                case ReplyOn():
                    self.net.reply_on_route(self, effect.route, effect.message)
                case PeerUp() | PeerDown():
                    self.notices.append(effect)
                case _:
                    pass
        check_table(self.table)

    def event(self, event: Event) -> None:
        if self.paused:
            self.inbox.append(event)
        elif self.alive:
            self.apply_effects(self.table.handle(event, self.net.now))

    def resume(self) -> None:
        self.paused = False
        waiting, self.inbox = self.inbox, []
        for event in waiting:
            self.event(event)

    def down_reasons(self) -> list[str]:
        return [notice.reason for notice in self.notices if isinstance(notice, PeerDown)]

    def up_epochs(self) -> list[int]:
        return [notice.epoch for notice in self.notices if isinstance(notice, PeerUp)]


class Network:
    """Connects dialed endpoints to the nodes that listen on them. Like ZeroMQ, it reconnects by itself."""

    def __init__(self, seed: int = 1, delay_s: float = 0.01, loss: float = 0.0) -> None:
        self.now = 0.0
        self.rng = Random(seed)
        self.delay_s = delay_s
        self.loss = loss
        self.listening: dict[str, Node] = {}
        self.black_holes: set[str] = set()
        """Endpoints that silently drop every packet."""
        self.partitions: set[frozenset[str]] = set()
        """Pairs of node names between which all traffic is dropped, while their connections stay open."""
        self.healed_at = -1.0
        self._stalled: dict[tuple[str, str], float] = {}
        """The time of the first loss on each stalled connection, by (dialing instance, endpoint)."""
        self.nodes: list[Node] = []
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._count = itertools.count()

    def start(self, me: Identity, settings: CoreSettings | None = None) -> Node:
        node = Node(self, me, settings or CoreSettings())
        self.nodes.append(node)
        for endpoint in me.endpoints:
            self.listening[endpoint] = node
        return node

    def kill(self, node: Node) -> None:
        """Kill the node's process. Its connections close immediately, and new ones are refused."""
        node.alive = False
        self.nodes.remove(node)
        for endpoint in [e for e, owner in self.listening.items() if owner is node]:
            del self.listening[endpoint]
        for other in self.nodes:
            for endpoint, remote in other.links.items():
                if remote is node:
                    other.links[endpoint] = None
                    self.deliver_later(other, LinkDown(endpoint, "connection lost"))
                    self.connect(other, endpoint, is_reconnect=True)

    def schedule(self, delay_s: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._heap, (self.now + delay_s, next(self._count), action))

    def deliver_later(self, node: Node, event: Event) -> None:
        self.schedule(self.delay_s * self.rng.uniform(0.8, 1.2), lambda: node.event(event))

    def connect(self, node: Node, endpoint: str, is_reconnect: bool = False) -> None:
        def attempt() -> None:
            if not node.alive or node.links.get(endpoint, node) is not None:
                return
            remote = self.listening.get(address_of(endpoint))
            if address_of(endpoint) in self.black_holes:
                self.schedule(0.2, attempt)
            elif remote is not None and self._is_partitioned(node, remote):
                self.schedule(1.0, attempt)
            elif remote is not None:
                node.links[endpoint] = remote
                node.event(LinkUp(endpoint))
            else:
                if not is_reconnect:
                    node.event(LinkDown(endpoint, "connection refused", LinkFault.REFUSED))
                self.schedule(0.2, attempt)

        self.schedule(2 * self.delay_s, attempt)

    def heal(self) -> None:
        """End all partitions. A stalled connection resumes at its next TCP retransmission."""
        self.partitions.clear()
        self.healed_at = self.now

    def _is_partitioned(self, a: Node, b: Node) -> bool:
        return frozenset((a.me.name, b.me.name)) in self.partitions

    def _can_deliver(self, a: Node, b: Node, link: tuple[str, str]) -> bool:
        # Hello and Welcome use TCP like all other messages, so a loss here models a stalled connection.
        if self._is_partitioned(a, b):
            self._stalled.setdefault(link, self.now)
            return False
        if link in self._stalled:
            since = self._stalled[link]
            backoff_s = 0.2
            while since < self.healed_at:  # TCP retransmits after 0.2, 0.4, 0.8 ... s
                since = since + backoff_s
                backoff_s = 2 * backoff_s
            if self.now < since:
                return False
            del self._stalled[link]
        return self.rng.random() >= self.loss

    def send_on_link(self, node: Node, endpoint: str, message: Message) -> None:
        remote = node.links.get(endpoint)
        if remote is None or not self._can_deliver(node, remote, (node.me.instance + node.me.name, endpoint)):
            return
        route = f"{self.nodes.index(node)}|{node.me.instance}|{endpoint}".encode()
        self.deliver_later(remote, Received(PeerId(node.me.peer), node.me.instance, route, message))

    def reply_on_route(self, node: Node, route: bytes, message: Message) -> None:
        _, instance, endpoint = route.decode().split("|")
        for dialer in self.nodes:
            if dialer.me.instance == instance and dialer.links.get(endpoint) is node:
                if self._can_deliver(node, dialer, (instance + dialer.me.name, endpoint)):
                    self.deliver_later(dialer, LinkReceived(endpoint, message))
                return

    def run(self, until: float) -> None:
        while True:
            running = [node for node in self.nodes if node.alive and not node.paused]
            next_time = min(
                [node.table.deadline for node in running] + [self._heap[0][0] if self._heap else until]
            )
            if next_time >= until:
                self.now = until
                return
            self.now = max(self.now, next_time)
            while self._heap and self._heap[0][0] <= self.now:
                heapq.heappop(self._heap)[2]()
            for node in running:
                if node.alive and node.table.deadline <= self.now:
                    node.event(Tick())
