"""Which machines are connected: who they are, whether they live, and by which link they are reached."""

from __future__ import annotations

import math
from collections.abc import Callable
from heapq import heappop, heappush
from random import Random

from frogzmq.core.connections.contact import (
    ATTACHED,
    DENIED_THERE,
    MAX_PINGS,
    REACHABLE,
    BandwidthEstimate,
    Challenger,
    Contact,
    RttEstimate,
    Seed,
    State,
    address_of,
    called,
    denied_text,
    duplicate_text,
    host_of,
    restarted_text,
    silence_text,
    superseded_text,
    unreachable_text,
)
from frogzmq.core.connections.dialer import MAX_PATIENCE, Dialer, PathSearch
from frogzmq.core.connections.routes import SAME_NETWORK, Route
from frogzmq.core.effects import Attach, Effect, ReplyOn, SendLink
from frogzmq.core.events import OWN_ADDRESS, Event, LinkDown, LinkReceived, LinkUp, PeerDown, PeerUp, Received
from frogzmq.core.settings import CoreSettings
from frogzmq.errors import VersionMismatch
from frogzmq.types import PeerId
from frogzmq.wire.messages import PROTOCOL, Bye, Hello, Identity, Message, Ping, Pong, Refuse, Welcome

ASLEEP_S = 1.0  # woken so much later than asked, this process itself was stopped: nobody else is to blame
LENT_S = 30.0  # so long after the last piece of a relayed connection a machine is membership's affair again


class PeerTable:
    """Every peer owns one link (a dialled connection) to each other peer and sends on it.

    Answers to Hello and Ping come back on the same link. A peer is *up* from a Welcome on our link to it
    until that link is closed for longer than a moment, or nothing at all has been heard of it for long.
    ``PeerUp`` and ``PeerDown`` tell the rest of the core; each PeerUp has a new epoch, because what was under
    way before it may be lost.

    Liveness counts anything heard, on either connection: chunks may keep a Pong waiting, and a path that is
    blocked in one direction only is noticed by the transport, which then reports the link as down.

    Each wait has a deadline in a heap. An item is armed for the earliest one and looked at anew then, so that
    what is put off (a Pong came) costs nothing.
    """

    def __init__(self, me: Identity, settings: CoreSettings, rng: Random) -> None:
        self.settings = settings
        self.fatal: str | None = None  # why this peer must stop, once its identity is taken
        self.denied: set[PeerId] = set()  # peers that this machine's user wants nothing to do with
        self.contacts: dict[PeerId, Contact] = {}
        self._seeds: dict[str, Seed] = {}
        self._dialer = Dialer(me, settings, rng)
        self._search = PathSearch(self._dialer)
        self._changed: list[Contact | Seed] = []  # since the last ``_finish``: their deadlines may have moved
        self._timers: list[tuple[float, int, Contact | Seed]] = []
        self._count = self._nonce = self._epochs = 0

    @property
    def me(self) -> Identity:
        return self._dialer.me

    @property
    def deadline(self) -> float:
        """When to send the next ``Tick``; infinity while idle."""
        return self._timers[0][0] if self._timers else math.inf

    def handle(self, event: Event, now: float) -> list[Effect]:
        self._excuse(now)
        match event:
            case LinkUp():
                self._on_link_up(event.endpoint, now)
            case LinkDown():
                self._on_link_down(event.endpoint, event.reason, now)
            case LinkReceived():
                self._on_link_received(event.endpoint, event.message, now)
            case Received():
                self._on_received(event, now)
        return self._finish(now)

    # -------------------------------------------------------- which peers are wanted
    def learn(self, who: Identity, now: float) -> list[Effect]:
        """A job told of a peer: reach it. Ends in ``PeerUp`` or, within ``reach_timeout_s``, ``PeerDown``."""
        why = ""
        if who.peer == self.me.peer:
            why = "" if who.instance == self.me.instance else duplicate_text(self.me, who)
        elif who.peer in self.denied:
            why = denied_text(who, self.me)
        else:
            contact = self._ensure(who)
            if contact is None:
                why = self._full_text()
            else:
                self._reach_for_job(contact, who, now)
        if why:
            self._dialer.out.append(PeerDown(PeerId(who.peer), why))
        return self._finish(now)

    def _reach_for_job(self, contact: Contact, who: Identity, now: float) -> None:
        if contact.idle or contact.lent:  # it was there for membership only
            contact.idle = contact.lent = False
            contact.heard_at = contact.answered_at = contact.ping_at = contact.since = now
            self._search.linked(contact, now, first=True)
            if contact.state in ATTACHED:
                pub = contact.pub_endpoint(contact.endpoint)
                self._dialer.out.append(Attach(contact.peer, contact.endpoint, pub))
        if contact.state in ATTACHED:
            if who.instance != contact.who.instance:
                self._challenge(contact, who, b"", now)
        elif contact.unmet and contact.state == State.DIALLING:
            contact.who = who
            contact.since = now
        elif contact.state == State.DOWN or who.instance != contact.who.instance:
            contact.who = who
            self._start(contact, now)

    def reach(self, who: Identity, now: float) -> list[Effect]:
        """Membership wants to talk to a peer that no job needs: dial it. Nobody is told of a failure."""
        contact = None if who.peer == self.me.peer or who.peer in self.denied else self._ensure(who)
        if contact is not None and contact.state == State.DOWN:
            contact.who = who
            self._start(contact, now)
        return self._finish(now)

    def rest(self, peer: PeerId, now: float) -> list[Effect]:
        """No job needs a peer any more."""
        contact = self._known(peer)
        if contact is not None:
            contact.idle = True
            if contact.endpoint:
                self._dialer.keep(contact)
                self._search.stop(contact)
        return self._finish(now)

    def seed(self, endpoint: str, now: float) -> list[Effect]:
        """A configured address: dial it for ever, whoever answers there."""
        if endpoint not in self._seeds and len(self._seeds) < self.settings.max_peers:
            self._seeds[endpoint] = Seed(endpoint)
            self._try_soon(self._seeds[endpoint], now)
        return self._finish(now)

    def _try_soon(self, seed: Seed, now: float) -> None:
        seed.peer = None
        seed.deadline = now
        self._changed.append(seed)

    def call_seeds(self, now: float) -> list[Effect]:
        """Dial configured addresses again whose peers were released, or were lost since."""
        for seed in self._seeds.values():
            contact = self.contacts.get(seed.peer) if seed.peer is not None else None
            gone = contact is None or (contact.state == State.DOWN and not contact.wanted)
            if seed.peer is not None and gone:
                self._try_soon(seed, now)
        return self._finish(now)

    def know(self, who: Identity, addresses: list[str], now: float) -> list[Effect]:
        """Dial a machine for ever, at ``addresses`` and where it says it is; ``who`` has no instance yet."""
        contact = self._ensure(who) if who.peer != self.me.peer else None
        if contact is not None:
            contact.kept = True
            contact.seeds = dict.fromkeys(addresses, who.key)
            if contact.state == State.DOWN and contact.candidates(self.me) and contact.unlinked:
                self._start(contact, now)
        return self._finish(now)

    def deny(self, peer: PeerId, now: float, *, denied: bool) -> list[Effect]:
        """Drop a peer and refuse jobs that name it; ``denied`` False takes that back."""
        (self.denied.add if denied else self.denied.discard)(peer)
        contact = self._known(peer)
        if denied and contact is not None:
            if contact.state != State.DOWN:
                self._down(contact, denied_text(contact.who, self.me), now)
            self._remove(contact)
        return self._finish(now)

    def release(self, peer: PeerId) -> list[Effect]:
        """Hang up for now, even where the configuration names an address of ``peer``: see ``call_seeds``."""
        contact = self.contacts.get(peer)
        if contact is not None:
            self._remove(contact)
        return self._take()

    def give_up(self, peer: PeerId, why: str, now: float) -> list[Effect]:
        """Membership found that ``peer`` is dead; a sign of life brings it back."""
        contact = self._known(peer)
        if contact is not None and contact.idle and contact.state in ATTACHED:
            self._down(contact, f"peer {called(contact.who)}: {why}", now)
        return self._finish(now)

    # ------------------------------------------------------- what else the driver sees
    def moved(self, me: Identity, now: float) -> list[Effect]:
        """Say to everyone who can be reached where we are now; there may be better paths to them."""
        self._dialer.me = me
        for contact in self.contacts.values():
            if contact.state in REACHABLE:
                self._dialer.greet(contact.endpoint)
                self._search.changed(contact, now)
                self._changed.append(contact)
        return self._finish(now)

    def ping_idle(self, peers: list[PeerId], now: float) -> list[Effect]:
        """Somebody looks at round trips, which nothing else keeps current where no job needs the link."""
        for contact in [self.contacts[peer] for peer in peers if self.is_up(peer)]:
            if contact.idle:
                self._ping(contact, now)
                contact.ping_at = math.inf
        return self._take()

    def routes(self, route: Callable[[str], Route]) -> None:
        """Where the kernel's word on the way to an endpoint comes from."""
        self._dialer.route = route

    def heard(self, peer: PeerId, now: float, nbytes: int = 0) -> None:
        """Something arrived from ``peer`` (``nbytes`` of chunks): it lives."""
        contact = self.contacts.get(peer)
        if contact is not None:
            contact.called_at = now
            if nbytes:
                contact.received.add(nbytes, now)
            if contact.state == State.UP:
                contact.heard_at = now  # whatever is due comes later for that
            else:
                self._sign_of_life(contact, now)
                self._arm(contact)

    def lend(self, peer: PeerId, now: float) -> None:
        """Part of a relayed connection came from ``peer`` or goes there: a job somewhere needs that link."""
        contact = self.contacts.get(peer)
        if contact is None:
            return
        contact.lent_at = now
        if contact.idle and contact.state in REACHABLE:
            contact.idle = False
            contact.lent = True
            contact.heard_at = contact.answered_at = contact.ping_at = now
            self._arm(contact)

    def moving(self, peer: PeerId, now: float, rate: float = 0.0) -> None:
        """Chunks arrive there and may delay a Pong. ``rate``: bits/s, where no more could have left."""
        contact = self.contacts.get(peer)
        if contact is not None and contact.endpoint:
            contact.answered_at = now
            if rate > 0:
                measured = contact.measured.setdefault(address_of(contact.endpoint), BandwidthEstimate())
                measured.sample(rate, now)

    def sent(self, peer: PeerId, nbytes: int, now: float) -> None:
        contact = self.contacts.get(peer)
        if contact is not None:
            contact.sent.add(nbytes, now)

    def mismatch(self, where: str, theirs: int, now: float) -> list[Effect]:
        """Another protocol version was met at ``where`` (an endpoint that we dialled, or a peer id)."""
        owner = self._owner(where) or self._known(PeerId(where))
        name = called(owner.who) if isinstance(owner, Contact) else f"the peer at {where}"
        self._refused(owner, where, str(VersionMismatch(PROTOCOL, theirs, name)), now)
        return self._finish(now)

    # ---------------------------------------------------------------- what is known
    def is_up(self, peer: PeerId) -> bool:
        contact = self.contacts.get(peer)
        return contact is not None and contact.state in REACHABLE

    def is_tried(self, peer: PeerId) -> bool:
        contact = self.contacts.get(peer)
        return contact is not None and contact.state != State.DOWN

    def is_wanted(self, peer: PeerId) -> bool:
        """Whether the configuration names ``peer``."""
        contact = self.contacts.get(peer)
        return contact is not None and contact.wanted

    def is_lent(self, peer: PeerId) -> bool:
        contact = self.contacts.get(peer)
        return contact is not None and contact.lent

    def at(self, endpoint: str) -> PeerId | None:
        owner = self._dialer.links.get(endpoint)
        return owner.peer if isinstance(owner, Contact) else None

    def reachable(self) -> list[PeerId]:
        return [peer for peer, contact in self.contacts.items() if contact.state in REACHABLE]

    def who(self, peer: PeerId) -> Identity | None:
        if peer == self.me.peer:
            return self.me
        contact = self.contacts.get(peer)
        return contact.who if contact is not None else None

    def snapshot(self, now: float) -> list[dict[str, object]]:
        rows = [contact.row(now) for contact in self.contacts.values()]
        return rows + [seed.row() for seed in self._seeds.values() if seed.peer is None]

    def check(self) -> None:
        """Assert what must always hold; for tests and the simulator."""
        links = self._dialer.links
        assert len(self.contacts) <= self.settings.max_peers
        for endpoint, owner in links.items():
            more = {**owner.trying, **owner.trials} if isinstance(owner, Contact) else {}
            assert owner.endpoint == endpoint or endpoint in more
        for peer, contact in self.contacts.items():
            assert contact.peer == peer
            assert not contact.endpoint or links[contact.endpoint] is contact
            assert all(links[endpoint] is contact for endpoint in (*contact.trying, *contact.trials))
            assert (contact.state in ATTACHED) == bool(contact.endpoint)
            assert not contact.endpoint or not contact.trying or not contact.idle
            assert contact.state in REACHABLE or not contact.trials
            assert len(contact.pings) <= MAX_PINGS
            assert self._due(contact) >= contact.armed

    def _owner(self, endpoint: str) -> Contact | Seed | None:
        owner = self._dialer.links.get(endpoint)
        if owner is not None:
            self._changed.append(owner)
        return owner

    def _known(self, peer: PeerId) -> Contact | None:
        contact = self.contacts.get(peer)
        if contact is not None:
            self._changed.append(contact)
        return contact

    def _ensure(self, who: Identity) -> Contact | None:
        """The contact of ``who``; None where there is no room, not even that of a dead one."""
        contact = self._known(PeerId(who.peer))
        if contact is None:
            if len(self.contacts) >= self.settings.max_peers:
                dead = [c for c in self.contacts.values() if c.state == State.DOWN and not c.wanted]
                if not dead:
                    return None
                self._remove(min(dead, key=lambda contact: contact.since))
            contact = self.contacts[PeerId(who.peer)] = Contact(who, idle=True)  # until a job names it
            self._changed.append(contact)
        return contact

    def _full_text(self) -> str:
        return f"{self.me.name} knows {self.settings.max_peers} peers already, which is its limit"

    def _remove(self, contact: Contact) -> None:
        self._hang_up(contact)
        del self.contacts[contact.peer]

    # ------------------------------------------------------------------ who calls us
    # A newcomer with the identity of a living peer is let in only if that one does not answer any more: a
    # copied key must not take over a machine, and a restarted machine must not be kept out.

    def _reply(self, route: bytes, message: Message) -> None:
        self._dialer.out.append(ReplyOn(route, message))

    def _refuse(self, route: bytes, text: str, code: str = "PeerUnreachable") -> None:
        self._reply(route, Refuse(code=code, text=text))

    def _on_received(self, event: Received, now: float) -> None:
        message = event.message
        if isinstance(message, Hello):
            self._on_hello(event, message.who, now)
            return
        contact = self._known(event.peer)
        if contact is None:
            return
        if event.instance != contact.who.instance:
            # Of a former instance; or the present one is the challenger and has not been let in yet.
            if isinstance(message, Ping) and contact.state in REACHABLE and contact.challenger is None:
                self._refuse(event.route, superseded_text(contact.who), "DuplicateIdentity")
            return
        contact.called_at = now
        if isinstance(message, Bye):
            if contact.state != State.DOWN:
                self._down(contact, f"peer {called(contact.who)} stopped: {message.reason}", now, bye=True)
            self._hang_up(contact)
            contact.resting = not contact.wanted
            return
        if isinstance(message, Ping):
            self._reply(event.route, Pong(nonce=message.nonce, sent=message.sent))
        self._sign_of_life(contact, now)

    def _on_hello(self, event: Received, who: Identity, now: float) -> None:
        if who.peer != event.peer:
            text = f"this connection belongs to {event.peer}, but its Hello says {who.peer}"
            self._refuse(event.route, text, "WireError")
        elif who.peer == self.me.peer:
            self._on_own_name(event.route, who)
        elif event.peer in self.denied:  # on this machine's own port nobody has asked for its key
            self._refuse(event.route, DENIED_THERE)
        elif (contact := self._known(event.peer)) is None:
            contact = self._ensure(who)
            if contact is None:
                self._refuse(event.route, self._full_text())
                return
            self._let_in(contact, who, event.route, now)
            self._start(contact, now)
        elif who.instance == contact.who.instance or contact.unmet:
            self._let_in(contact, who, event.route, now)
            if contact.state == State.DOWN:
                contact.resting = False
            if contact.state in (State.DOWN, State.DIALLING) and contact.unlinked:
                contact.deadline = now
        elif contact.state in REACHABLE:
            self._challenge(contact, who, event.route, now)
        else:
            self._take_over(contact, Challenger(who, event.route, now), now)

    def _on_own_name(self, route: bytes, who: Identity) -> None:
        if who.instance == self.me.instance:  # a loop to ourselves: the link's other end finds out
            self._reply(route, Welcome(who=self.me))
        elif who.instance > self.me.instance:
            self._refuse(route, duplicate_text(self.me, who), "DuplicateIdentity")
        else:
            # Instances begin with the time of their start, so this peer is the newcomer: it goes,
            # whoever of the two found the other, and must not make the older one go too.
            self.fatal = self.fatal or duplicate_text(who, self.me)
            self._refuse(route, "this peer stops")

    def _let_in(self, contact: Contact, who: Identity, route: bytes, now: float) -> None:
        if set(who.endpoints) != set(contact.who.endpoints):
            self._search.changed(contact, now)
        contact.who = who
        contact.called_at = now
        self._reply(route, Welcome(who=self.me))
        self._sign_of_life(contact, now)

    def _challenge(self, contact: Contact, who: Identity, route: bytes, now: float) -> None:
        """A newcomer has the identity of a living peer: ask whoever is at the end of our link who it is."""
        current = contact.challenger
        if contact.state == State.LOST:
            self._take_over(contact, Challenger(who, route, now), now)
        elif current is None:
            contact.challenger = Challenger(who, route, now + self.settings.probe_timeout_s)
            # Hello, not Ping: the transport may already have reconnected to the newcomer itself.
            self._dialer.greet(contact.endpoint)
        elif current.who.instance == who.instance:
            current.route = route or current.route
        elif route:
            self._refuse(route, duplicate_text(current.who, who), "DuplicateIdentity")

    def _take_over(self, contact: Contact, challenger: Challenger, now: float) -> None:
        if contact.state in ATTACHED:
            self._dialer.out.append(PeerDown(contact.peer, restarted_text(contact.who)))
        contact.who = challenger.who
        contact.challenger = None
        if challenger.route:
            contact.called_at = now
            self._reply(challenger.route, Welcome(who=self.me))
        self._start(contact, now)

    # --------------------------------------------------------------------- our links
    def _on_link_up(self, endpoint: str, now: float) -> None:
        owner = self._owner(endpoint)
        if owner is None:
            return
        if isinstance(owner, Seed):
            owner.connected = True
        elif endpoint in owner.trials:
            self._search.up(owner, endpoint, now)
            return
        elif endpoint in owner.trying:
            owner.trying[endpoint].connected = True
            if owner.endpoint:
                self._dialer.greet_beside(owner)
                return
        else:
            owner.greeting = True
            if owner.state == State.LOST:
                owner.deadline = max(owner.deadline, now + self.settings.hello_timeout_s)
        self._dialer.greet(endpoint)

    def _on_link_down(self, endpoint: str, reason: str, now: float) -> None:
        owner = self._owner(endpoint)
        if owner is None:
            return
        if isinstance(owner, Seed):
            self._seed_failed(owner, reason, now)
            owner.own = reason == OWN_ADDRESS
        elif endpoint in owner.trials:
            self._search.failed(owner, endpoint, now)
        elif endpoint in owner.trying:
            self._failed(owner, endpoint, reason, now)
        elif owner.state in REACHABLE:
            self._search.stop(owner)
            owner.state = State.LOST
            owner.reason = reason
            owner.lost_at = now
            owner.deadline = now + self.settings.lost_after_s
            owner.pings.clear()
            if owner.challenger is not None:
                self._take_over(owner, owner.challenger, now)
        elif "refused" in reason.lower():
            self._closed(owner, "nobody listens there any more: its peer has stopped", now)

    def _on_link_received(self, endpoint: str, message: Message, now: float) -> None:
        owner = self._owner(endpoint)
        if owner is None:
            return
        if isinstance(owner, Contact) and endpoint == owner.endpoint:
            owner.answered_at = now
        elif isinstance(owner, Contact) and endpoint in owner.trials:
            self._sign_of_life(owner, now)
            if not self._search.heard(owner, endpoint, message, now):
                return
        match message:
            case Welcome():
                self._on_welcome(owner, endpoint, message.who, now)
            case Refuse():
                if message.code == "DuplicateIdentity":
                    self.fatal = self.fatal or message.text
                self._refused(owner, endpoint, f"refused us: {message.text}", now)
            case Pong() if isinstance(owner, Contact):
                sent = owner.pings.pop(message.nonce, None)
                if sent is not None:
                    owner.rtt.sample(now - sent)
                    owner.clock = (message.clock, (now + sent) / 2) if message.clock else None
                self._sign_of_life(owner, now)

    def _on_welcome(self, owner: Contact | Seed, endpoint: str, who: Identity, now: float) -> None:
        if who.peer == self.me.peer:
            own = who.instance == self.me.instance
            text = "that is this peer itself" if own else duplicate_text(self.me, who)
            if isinstance(owner, Contact):
                self._misled(owner, endpoint, text, now)
            else:
                self._seed_failed(owner, text, now)
                owner.own = own
        elif isinstance(owner, Seed):
            self._adopt(owner, who, now)
        elif who.peer == owner.peer:
            self._welcomed(owner, endpoint, who, now)
        elif endpoint in self._seeds:  # the machine at a configured address is another one now: begin afresh
            owner.seeds.pop(endpoint, None)
            self._misled(owner, endpoint, f"its address {endpoint} is answered by {called(who)} now", now)
            self._try_soon(self._seeds[endpoint], now)
        else:
            self._misled(owner, endpoint, f"answered by {called(who)}, not by {called(owner.who)}", now)

    def _misled(self, contact: Contact, endpoint: str, why: str, now: float) -> None:
        """The link to ``endpoint`` turned out not to lead to ``contact``."""
        if endpoint == contact.endpoint:
            self._down(contact, f"peer {called(contact.who)}: {why}", now)
        else:
            self._failed(contact, endpoint, why, now)

    def _adopt(self, seed: Seed, who: Identity, now: float) -> None:
        """Somebody answered at a configured address: hand the link to its contact."""
        contact = self._ensure(who)
        if contact is None:
            self._seed_failed(seed, self._full_text(), now)
            return
        seed.peer = PeerId(who.peer)
        seed.error = ""
        seed.failures = 0
        seed.dialled = False
        contact.seeds[seed.endpoint] = ""
        if contact.state in REACHABLE:  # a second address of a peer that we have: one link is enough
            self._dialer.hang_up(seed.endpoint)
            return
        self._hang_up(contact)
        contact.endpoint = seed.endpoint
        self._dialer.links[seed.endpoint] = contact
        self._welcomed(contact, seed.endpoint, who, now)

    def _welcomed(self, contact: Contact, endpoint: str, who: Identity, now: float) -> None:
        restarted = who.instance != contact.who.instance
        if contact.state in ATTACHED and restarted:
            self._dialer.out.append(PeerDown(contact.peer, restarted_text(contact.who)))
        challenger, contact.challenger = contact.challenger, None
        if challenger is not None and challenger.route:
            if who.instance == challenger.who.instance:
                self._reply(challenger.route, Welcome(who=self.me))
            else:
                self._refuse(challenger.route, duplicate_text(who, challenger.who), "DuplicateIdentity")
        fresh = contact.greeting or endpoint != contact.endpoint
        if contact.state in REACHABLE and not restarted and not fresh:
            contact.who = who
            self._sign_of_life(contact, now)
            return
        self._change_link(contact, endpoint, now)
        contact.who = who
        contact.state = State.UP
        contact.greeting = False
        contact.reason = ""
        contact.rounds = 0
        contact.refusals = 0
        contact.resting = False
        contact.stale = False
        contact.heard_at = contact.answered_at = contact.ping_at = now
        contact.pings.clear()
        contact.tried.clear()
        self._epochs += 1
        contact.epoch = self._epochs
        pub = "" if contact.idle else contact.pub_endpoint(contact.endpoint)
        self._dialer.out.append(Attach(contact.peer, contact.endpoint, pub, not contact.idle))
        self._dialer.out.append(PeerUp(contact.peer, contact.epoch))

    def _change_link(self, contact: Contact, endpoint: str, now: float) -> None:
        """The link to ``endpoint`` takes the place of what there was, and of whatever else was tried."""
        old = address_of(contact.endpoint)
        self._search.linked(contact, now, first=contact.state not in ATTACHED)
        if contact.state not in ATTACHED:
            contact.gain = SAME_NETWORK if self._dialer.route(endpoint).direct else ""
        elif old != address_of(endpoint):
            if endpoint in contact.trials:
                contact.gain = contact.trials[endpoint].why
            elif old:
                contact.gain = f"{host_of(old)} fell silent"
            contact.rtt = RttEstimate()
        contact.trying.pop(endpoint, None)
        self._search.take(contact, endpoint)
        self._dialer.drop_attempts(contact)
        self._search.stop(contact)
        if contact.endpoint not in ("", endpoint):
            self._dialer.hang_up(contact.endpoint)
        contact.endpoint = endpoint

    def _refused(self, owner: Contact | Seed | None, endpoint: str, text: str, now: float) -> None:
        if isinstance(owner, Seed):
            self._seed_failed(owner, text, now)
        elif owner is not None and endpoint in owner.trials:
            self._search.failed(owner, endpoint, now)
        elif owner is not None:
            beside = bool(owner.endpoint) and endpoint in owner.trying  # a link stands: see what it says
            if owner.state != State.DOWN and not beside:
                owner.tried[endpoint] = text
                self._down(owner, f"peer {called(owner.who)}: {text}", now)
            elif endpoint in owner.trying:
                self._failed(owner, endpoint, text, now)

    # ----------------------------------------------------------- dialling, and giving up
    def _start(self, contact: Contact, now: float) -> None:
        self._hang_up(contact)
        contact.state = State.DIALLING
        contact.since = now
        contact.rounds = 0
        contact.resting = False
        contact.refusals = 0
        contact.tried.clear()
        self._begin_round(contact, now)

    def _begin_round(self, contact: Contact, now: float) -> None:
        if not self._dialer.begin_round(contact, self.contacts.values(), now):
            self._in_vain(contact, now)

    def _next(self, contact: Contact, now: float) -> None:
        if not self._dialer.next(contact, now):
            self._in_vain(contact, now)

    def _in_vain(self, contact: Contact, now: float) -> None:
        """No address was any good in this round."""
        if contact.idle and contact.state == State.DIALLING:  # nobody waits: once is enough
            self._down(contact, unreachable_text(contact, self.me, now), now)
        elif contact.idle and not contact.wanted:
            contact.resting = True
        else:
            contact.deadline = now + self._dialer.pause_after(contact)
            contact.rounds += 1

    def _failed(self, contact: Contact, endpoint: str, why: str, now: float) -> None:
        """An address that was being tried is no good: go on with the next."""
        contact.tried[address_of(endpoint)] = why
        if contact.trying.pop(endpoint, None) is not None:
            self._dialer.hang_up(endpoint)
        if contact.endpoint:
            self._dialer.greet_beside(contact)
        else:
            self._next(contact, now)

    def _hang_up(self, contact: Contact) -> None:
        if contact.endpoint:
            self._dialer.hang_up(contact.endpoint)
        contact.endpoint = ""
        contact.greeting = False
        contact.gain = ""
        contact.pings.clear()
        self._dialer.drop_attempts(contact)
        self._search.stop(contact)

    def _closed(self, contact: Contact, why: str, now: float) -> None:
        text = (
            f"peer {called(contact.who)}: the connection to {address_of(contact.endpoint)} closed "
            f"{now - contact.lost_at:.1f} s ago ({contact.reason}); {why}"
        )
        self._down(contact, text, now)

    def _down(self, contact: Contact, reason: str, now: float, *, bye: bool = False) -> None:
        """Tell once that a peer is gone, and dial it again later."""
        challenger, contact.challenger = contact.challenger, None
        contact.idle = contact.idle or contact.lent
        contact.lent = False
        self._hang_up(contact)
        tried = contact.idle and contact.state == State.DIALLING  # nobody was promised anything
        contact.resting |= contact.idle and not contact.wanted
        contact.state = State.DOWN
        contact.reason = reason
        contact.since = now
        contact.rounds = 0
        contact.deadline = now + self._dialer.pause_after(contact)
        if tried:
            contact.rounds = 1  # that was the first
        else:
            self._dialer.out.append(PeerDown(contact.peer, reason, bye))
        if challenger is not None:
            self._take_over(contact, challenger, now)

    def _seed_failed(self, seed: Seed, why: str, now: float) -> None:
        """Nobody (of use) answered at a configured address: try again later."""
        if seed.dialled:
            self._dialer.hang_up(seed.endpoint)
        seed.dialled = False
        seed.connected = False
        seed.error = why
        seed.peer = None
        seed.deadline = now + self._dialer.pause(seed.failures)
        seed.failures += 1

    # -------------------------------------------------------------------------- time
    def _sign_of_life(self, contact: Contact, now: float) -> None:
        contact.heard_at = now
        if contact.state == State.SLOW:
            contact.state = State.UP
        elif contact.state == State.DOWN and contact.unlinked and (contact.idle or not contact.resting):
            contact.resting = False
            # It lives after all. Not at every sign: the way from here to there may be the broken one.
            soon = max(now, contact.round_at + 2 * self.settings.hello_timeout_s)
            contact.deadline = min(contact.deadline, soon)

    def _excuse(self, now: float) -> None:
        """If this process was stopped for a while, nobody could be heard: give the time back."""
        late = now - self.deadline
        if late <= ASLEEP_S or late == math.inf:
            return
        for contact in self.contacts.values():
            contact.heard_at += late
            contact.answered_at += late
            contact.deadline += late
            contact.next_at += late
            for attempt in contact.trying.values():
                attempt.deadline += late
            if contact.state == State.DIALLING:
                contact.since += late
            if contact.challenger is not None:
                contact.challenger.deadline += late
        for seed in self._seeds.values():
            if seed.dialled:
                seed.deadline += late

    def _due(self, item: Contact | Seed) -> float:
        if isinstance(item, Seed):
            return math.inf if item.own or item.peer is not None else item.deadline
        if item.state in REACHABLE:
            settings = self.settings
            patience = settings.slow_after_s if item.state == State.UP else settings.silent_dead_after_s
            probe = item.challenger.deadline if item.challenger is not None else math.inf
            if item.idle:
                return min(item.ping_at, probe)
            beside = [self._dialer.again_at(item), *(attempt.deadline for attempt in item.trying.values())]
            return min(item.ping_at, item.heard_at + patience, probe, self._search.due(item), *beside)
        if item.state == State.DIALLING:
            return min(item.soonest, item.since + self.settings.reach_timeout_s)
        if item.state == State.LOST:
            return item.soonest
        return math.inf if item.resting and not item.trying else item.soonest

    def _arm(self, item: Contact | Seed) -> None:
        due = self._due(item)
        if due < item.armed:
            item.armed = due
            self._count += 1
            heappush(self._timers, (due, self._count, item))

    def _finish(self, now: float) -> list[Effect]:
        """Let everything happen whose time has come, and hand out the effects."""
        self._arm_changed()
        while self._timers and self._timers[0][0] <= now:
            when, _, item = heappop(self._timers)
            if when != item.armed:
                continue  # armed anew for an earlier time, which has come and gone
            item.armed = math.inf
            if isinstance(item, Contact) and self.contacts.get(item.peer) is not item:
                continue  # forgotten
            self._changed.append(item)
            if self._due(item) > now:
                continue
            if isinstance(item, Seed):
                self._on_seed_time(item, now)
            else:
                self._on_time(item, now)
        self._arm_changed()
        return self._take()

    def _arm_changed(self) -> None:
        for item in self._changed:
            self._arm(item)
        self._changed.clear()

    def _take(self) -> list[Effect]:
        out, self._dialer.out = self._dialer.out, []
        return out

    def _on_seed_time(self, seed: Seed, now: float) -> None:
        if seed.dialled:
            self._seed_failed(seed, silence_text(seed.connected), now)
        elif seed.endpoint in self._dialer.links:  # a contact has that address: wait for how that ends
            seed.deadline = now + self.settings.hello_timeout_s
        else:
            patience = min(seed.failures + 1, MAX_PATIENCE)
            seed.dialled = True
            seed.deadline = now + self.settings.hello_timeout_s * patience
            self._dialer.dial(seed, seed.endpoint, "")

    def _on_time(self, contact: Contact, now: float) -> None:
        away_s = now - contact.since
        if contact.state in REACHABLE:
            self._on_attached_time(contact, now)
        elif contact.state == State.LOST and now >= contact.deadline:
            why = "it is not back: its process or machine has stopped, or the network between is down"
            self._closed(contact, why, now)
        elif contact.state == State.DIALLING and now >= contact.since + self.settings.reach_timeout_s:
            for endpoint, attempt in contact.trying.items():
                contact.tried.setdefault(endpoint, silence_text(attempt.connected))
            self._down(contact, unreachable_text(contact, self.me, now), now)
        elif contact.state == State.LOST or contact.trying or now >= contact.next_at:
            self._race(contact, now)
        elif contact.state == State.DOWN and not contact.wanted and away_s > self.settings.redial_for_s:
            contact.deadline = math.inf  # away for long; a sign of life still brings it back
        else:
            self._begin_round(contact, now)

    def _race(self, contact: Contact, now: float) -> None:
        """Drop addresses whose time is over, and begin with the next one whose time has come."""
        for endpoint, attempt in list(contact.trying.items()):
            if now >= attempt.deadline and endpoint in contact.trying:
                self._failed(contact, endpoint, silence_text(attempt.connected), now)
        if now >= contact.next_at:
            self._next(contact, now)

    def _on_attached_time(self, contact: Contact, now: float) -> None:
        settings = self.settings
        challenger = contact.challenger
        if challenger is not None and now >= challenger.deadline:
            self._take_over(contact, challenger, now)
            return
        if contact.lent and now > contact.lent_at + LENT_S:
            contact.idle = True
            contact.lent = False
            self._dialer.keep(contact)
            self._search.stop(contact)
        if contact.idle:  # one Ping, for the round trip; membership does the rest
            self._ping(contact, now)
            contact.ping_at = math.inf
            return
        silence = now - contact.heard_at
        if now >= contact.heard_at + settings.silent_dead_after_s:
            where = f"peer {called(contact.who)} at {address_of(contact.endpoint)}"
            text = (
                f"{where}: nothing heard for {silence:.1f} s though the connection is open; "
                "its machine is stopped or the network between is down"
            )
            self._down(contact, text, now)
            return
        if now >= contact.heard_at + settings.slow_after_s:
            contact.state = State.SLOW
        self._race(contact, now)
        if now >= self._dialer.again_at(contact):
            self._search.stop(contact)
            self._dialer.begin_beside(contact, now)
        elif now >= self._search.due(contact):
            self._search.tick(contact, now)
        if now >= contact.ping_at:
            self._ping(contact, now)

    def _ping(self, contact: Contact, now: float) -> None:
        self._nonce += 1
        while len(contact.pings) >= MAX_PINGS:
            del contact.pings[next(iter(contact.pings))]
        contact.pings[self._nonce] = now
        contact.ping_at = now + self.settings.ping_interval_s
        self._dialer.out.append(SendLink(contact.endpoint, Ping(nonce=self._nonce, sent=now)))
