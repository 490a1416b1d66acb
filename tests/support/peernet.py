"""A tiny virtual network of peer tables: delays, loss, refused ports, crashes. Time is a number."""

from __future__ import annotations

import heapq
import itertools
from collections import Counter
from collections.abc import Callable
from random import Random

from frogzmq.core.connections.contact import address_of
from frogzmq.core.connections.table import PeerTable
from frogzmq.core.effects import Dial, Effect, Hangup, ReplyOn, SendOnLink
from frogzmq.core.events import Event, LinkDown, LinkReceived, LinkUp, PeerDown, PeerUp, Received, Tick
from frogzmq.core.settings import CoreSettings
from frogzmq.types import PeerId
from frogzmq.wire.messages import Identity, Message


def identity(number: int, name: str, instance: str = "1", endpoints: list[str] | None = None) -> Identity:
    """A peer whose one address is ``tcp://10.0.0.<number>:7000``."""
    listening = [f"tcp://10.0.0.{number}:7000"] if endpoints is None else endpoints
    pubs = [endpoint.replace(":7000", ":7001") for endpoint in listening] + ["tcp://127.0.0.1:7001"]
    return Identity(
        peer=f"{number:016x}",
        instance=instance,
        name=name,
        endpoints=listening,
        pub_endpoints=pubs,
        local_endpoint="tcp://127.0.0.1:7000",
        netns=f"net{number}",
    )


class Node:
    """One running peer table and what it told the rest of its core."""

    def __init__(self, net: Network, who: Identity, settings: CoreSettings) -> None:
        self.net = net
        self.who = who
        self.table = PeerTable(who, settings, Random(f"{who.peer}/{who.instance}"))
        self.links: dict[str, Node | None] = {}
        self.notices: list[PeerUp | PeerDown] = []
        self.dials: Counter[str] = Counter()
        self.alive = True
        self.paused = False
        self.inbox: list[Event] = []

    def take(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Dial():
                    self.dials[effect.endpoint] += 1
                    self.links[effect.endpoint] = None
                    self.net.connect(self, effect.endpoint)
                case Hangup():
                    self.links.pop(effect.endpoint, None)
                case SendOnLink():
                    self.net.on_link(self, effect.endpoint, effect.message)
                case ReplyOn():
                    self.net.on_route(self, effect.route, effect.message)
                case PeerUp() | PeerDown():
                    self.notices.append(effect)
                case _:
                    pass
        self.table.check()

    def event(self, event: Event) -> None:
        if self.paused:
            self.inbox.append(event)
        elif self.alive:
            self.take(self.table.handle(event, self.net.now))

    def resume(self) -> None:
        self.paused = False
        waiting, self.inbox = self.inbox, []
        for event in waiting:
            self.event(event)

    def downs(self) -> list[str]:
        return [notice.reason for notice in self.notices if isinstance(notice, PeerDown)]

    def ups(self) -> list[int]:
        return [notice.epoch for notice in self.notices if isinstance(notice, PeerUp)]


class Network:
    """Connects dialled endpoints to whoever listens there; the transport reconnects by itself."""

    def __init__(self, seed: int = 1, delay_s: float = 0.01, loss: float = 0.0) -> None:
        self.now = 0.0
        self.rng = Random(seed)
        self.delay_s = delay_s
        self.loss = loss
        self.listening: dict[str, Node] = {}
        self.holes: set[str] = set()
        """Endpoints that swallow every packet."""
        self.silent: set[frozenset[str]] = set()
        """Pairs of node names between which nothing moves, with connections left open."""
        self.healed_at = -1.0
        self._stalled: dict[tuple[str, str], float] = {}
        """Connections (caller's instance, endpoint) on which something was lost, and since when."""
        self.nodes: list[Node] = []
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._count = itertools.count()

    def start(self, who: Identity, settings: CoreSettings | None = None) -> Node:
        node = Node(self, who, settings or CoreSettings())
        self.nodes.append(node)
        for endpoint in who.endpoints:
            self.listening[endpoint] = node
        return node

    def kill(self, node: Node) -> None:
        """The process dies: its connections close at once, its port refuses."""
        node.alive = False
        self.nodes.remove(node)
        for endpoint in [e for e, owner in self.listening.items() if owner is node]:
            del self.listening[endpoint]
        for other in self.nodes:
            for endpoint, far in other.links.items():
                if far is node:
                    other.links[endpoint] = None
                    self.later(other, LinkDown(endpoint, "connection lost"))
                    self.connect(other, endpoint, again=True)

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._heap, (self.now + delay_s, next(self._count), action))

    def later(self, node: Node, event: Event) -> None:
        self.after(self.delay_s * self.rng.uniform(0.8, 1.2), lambda: node.event(event))

    def connect(self, node: Node, endpoint: str, again: bool = False) -> None:
        def attempt() -> None:
            if not node.alive or node.links.get(endpoint, node) is not None:
                return
            far = self.listening.get(address_of(endpoint))
            if address_of(endpoint) in self.holes:
                self.after(0.2, attempt)
            elif far is not None and self._hushed(node, far):
                self.after(1.0, attempt)
            elif far is not None:
                node.links[endpoint] = far
                node.event(LinkUp(endpoint))
            else:
                if not again:
                    node.event(LinkDown(endpoint, "connection refused"))
                self.after(0.2, attempt)

        self.after(2 * self.delay_s, attempt)

    def heal(self) -> None:
        """End every silence. Connections that lost something go on when TCP tries them again."""
        self.silent.clear()
        self.healed_at = self.now

    def _hushed(self, a: Node, b: Node) -> bool:
        return frozenset((a.who.name, b.who.name)) in self.silent

    def _moves(self, a: Node, b: Node, link: tuple[str, str]) -> bool:
        # Hello and Welcome go over TCP as everything does; loss here stands for a stalled connection.
        if self._hushed(a, b):
            self._stalled.setdefault(link, self.now)
            return False
        if link in self._stalled:
            since = self._stalled[link]
            pause = 0.2
            while since < self.healed_at:  # tried again after 0.2, 0.4, 0.8 ... s
                since = since + pause
                pause = 2 * pause
            if self.now < since:
                return False
            del self._stalled[link]
        return self.rng.random() >= self.loss

    def on_link(self, node: Node, endpoint: str, message: Message) -> None:
        far = node.links.get(endpoint)
        if far is None or not self._moves(node, far, (node.who.instance + node.who.name, endpoint)):
            return
        route = f"{self.nodes.index(node)}|{node.who.instance}|{endpoint}".encode()
        self.later(far, Received(PeerId(node.who.peer), node.who.instance, route, message))

    def on_route(self, node: Node, route: bytes, message: Message) -> None:
        _, instance, endpoint = route.decode().split("|")
        for caller in self.nodes:
            if caller.who.instance == instance and caller.links.get(endpoint) is node:
                if self._moves(node, caller, (instance + caller.who.name, endpoint)):
                    self.later(caller, LinkReceived(endpoint, message))
                return

    def run(self, until: float) -> None:
        while True:
            awake = [node for node in self.nodes if node.alive and not node.paused]
            first = min([node.table.deadline for node in awake] + [self._heap[0][0] if self._heap else until])
            if first >= until:
                self.now = until
                return
            self.now = max(self.now, first)
            while self._heap and self._heap[0][0] <= self.now:
                heapq.heappop(self._heap)[2]()
            for node in awake:
                if node.alive and node.table.deadline <= self.now:
                    node.event(Tick())
