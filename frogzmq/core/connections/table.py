"""The table of connected peers: their identities, their liveness and the link to each."""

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

ASLEEP_S = 1.0  # a timer this late means that this process itself was suspended
LENT_S = 30.0  # a link that is needed only for relaying becomes idle after this long without traffic


class PeerTable:
    """Maintains one link (an outbound connection) to each other peer and tracks whether that peer is alive.

    A peer sends on its own link, and replies to Hello and Ping come back on the same link. A peer is *up*
    from its Welcome until the link stays closed for ``lost_after_s`` or nothing is received for
    ``silent_dead_after_s``. ``PeerUp`` and ``PeerDown`` notify the rest of the core. Each ``PeerUp`` starts a
    new epoch, because messages that were in flight before it may have been lost.

    Any traffic on either connection counts as a sign of life, because chunks can delay a Pong. If a path is
    blocked in only one direction, the transport detects that and reports the link as down.

    Deadlines are kept in a heap. Each contact or seed is scheduled for its earliest deadline and reevaluated
    at that time, so postponing a deadline, for example when a Pong arrives, costs nothing.
    """

    def __init__(self, me: Identity, settings: CoreSettings, rng: Random) -> None:
        self.settings = settings
        # set to the reason if this peer must stop because of a duplicate identity
        self.fatal: str | None = None
        self.denied: set[PeerId] = set()  # peers that the user has denied on this machine
        self.contacts: dict[PeerId, Contact] = {}
        self._seeds: dict[str, Seed] = {}
        self._dialer = Dialer(me, settings, rng)
        self._search = PathSearch(self._dialer)
        # Items whose deadlines may have changed since the last ``_finish``.
        self._changed: list[Contact | Seed] = []
        self._timers: list[tuple[float, int, Contact | Seed]] = []
        self._count = self._nonce = self._epochs = 0

    @property
    def me(self) -> Identity:
        return self._dialer.me

    @property
    def deadline(self) -> float:
        """The time of the next ``Tick``; infinity if no timer is pending."""
        return self._timers[0][0] if self._timers else math.inf

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Process an event, run the timers that are due, and return the resulting effects."""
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

    # ------------------------------------------------------- which peers are needed
    def learn(self, who: Identity, now: float) -> list[Effect]:
        """Connect to a peer that a job needs. Results in ``PeerUp``, or ``PeerDown`` within
        ``reach_timeout_s``.
        """
        reason = ""
        if who.peer == self.me.peer:
            reason = "" if who.instance == self.me.instance else duplicate_text(self.me, who)
        elif who.peer in self.denied:
            reason = denied_text(who, self.me)
        else:
            contact = self._ensure(who)
            if contact is None:
                reason = self._full_text()
            else:
                self._reach_for_job(contact, who, now)
        if reason:
            self._dialer.out.append(PeerDown(PeerId(who.peer), reason))
        return self._finish(now)

    def _reach_for_job(self, contact: Contact, who: Identity, now: float) -> None:
        if contact.idle or contact.lent:  # no local job needed this peer until now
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
        """Connect to a peer that only the membership protocol needs. A failure is not reported."""
        contact = None if who.peer == self.me.peer or who.peer in self.denied else self._ensure(who)
        if contact is not None and contact.state == State.DOWN:
            contact.who = who
            self._start(contact, now)
        return self._finish(now)

    def rest(self, peer: PeerId, now: float) -> list[Effect]:
        """Record that no job needs ``peer`` anymore."""
        contact = self._known(peer)
        if contact is not None:
            contact.idle = True
            if contact.endpoint:
                self._dialer.keep(contact)
                self._search.stop(contact)
        return self._finish(now)

    def seed(self, endpoint: str, now: float) -> list[Effect]:
        """Add a configured address. It is dialed indefinitely, whichever peer is behind it."""
        if endpoint not in self._seeds and len(self._seeds) < self.settings.max_peers:
            self._seeds[endpoint] = Seed(endpoint)
            self._try_soon(self._seeds[endpoint], now)
        return self._finish(now)

    def _try_soon(self, seed: Seed, now: float) -> None:
        seed.peer = None
        seed.deadline = now
        self._changed.append(seed)

    def call_seeds(self, now: float) -> list[Effect]:
        """Redial the configured addresses whose peers have been released or lost."""
        for seed in self._seeds.values():
            contact = self.contacts.get(seed.peer) if seed.peer is not None else None
            gone = contact is None or (contact.state == State.DOWN and not contact.wanted)
            if seed.peer is not None and gone:
                self._try_soon(seed, now)
        return self._finish(now)

    def know(self, who: Identity, addresses: list[str], now: float) -> list[Effect]:
        """Dial a known host indefinitely, at ``addresses`` and at its advertised addresses.

        ``who`` has no instance yet.
        """
        contact = self._ensure(who) if who.peer != self.me.peer else None
        if contact is not None:
            contact.kept = True
            contact.seeds = dict.fromkeys(addresses, who.key)
            if contact.state == State.DOWN and contact.candidates(self.me) and contact.unlinked:
                self._start(contact, now)
        return self._finish(now)

    def deny(self, peer: PeerId, now: float, *, denied: bool) -> list[Effect]:
        """Disconnect a peer and reject jobs that include it. ``denied=False`` lifts the ban."""
        (self.denied.add if denied else self.denied.discard)(peer)
        contact = self._known(peer)
        if denied and contact is not None:
            if contact.state != State.DOWN:
                self._down(contact, denied_text(contact.who, self.me), now)
            self._remove(contact)
        return self._finish(now)

    def release(self, peer: PeerId) -> list[Effect]:
        """Disconnect from ``peer`` for now, even if it has a configured address. See ``redial_seeds``."""
        contact = self.contacts.get(peer)
        if contact is not None:
            self._remove(contact)
        return self._take()

    def give_up(self, peer: PeerId, reason: str, now: float) -> list[Effect]:
        """Mark an idle peer as down because SWIM declared it dead. Any later message from it revives it."""
        contact = self._known(peer)
        if contact is not None and contact.idle and contact.state in ATTACHED:
            self._down(contact, f"peer {called(contact.who)}: {reason}", now)
        return self._finish(now)

    # -------------------------------------------------- other input from the driver
    def moved(self, me: Identity, now: float) -> list[Effect]:
        """Send this peer's new identity to all reachable peers, and search for better paths to them."""
        self._dialer.me = me
        for contact in self.contacts.values():
            if contact.state in REACHABLE:
                self._dialer.greet(contact.endpoint)
                self._search.changed(contact, now)
                self._changed.append(contact)
        return self._finish(now)

    def ping_idle(self, peers: list[PeerId], now: float) -> list[Effect]:
        """Ping the idle peers among ``peers`` for monitoring. Nothing else keeps their RTTs up to date."""
        for contact in [self.contacts[peer] for peer in peers if self.is_up(peer)]:
            if contact.idle:
                self._ping(contact, now)
                contact.ping_at = math.inf
        return self._take()

    def routes(self, route: Callable[[str], Route]) -> None:
        """Set the function that looks up the kernel's route to an endpoint."""
        self._dialer.route = route

    def heard(self, peer: PeerId, now: float, nbytes: int = 0) -> None:
        """Record that ``peer`` is alive because something arrived from it, including ``nbytes`` of chunks."""
        contact = self.contacts.get(peer)
        if contact is not None:
            contact.called_at = now
            if nbytes:
                contact.received.add(nbytes, now)
            if contact.state == State.UP:
                contact.heard_at = now  # this only postpones deadlines, so no timer needs to change
            else:
                self._sign_of_life(contact, now)
                self._arm(contact)

    def lend(self, peer: PeerId, now: float) -> None:
        """Record relayed traffic from or to ``peer``, which means that a job elsewhere needs the link."""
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
        """Record that chunk data is reaching ``peer``, which may delay its Pongs.

        ``rate`` is the throughput in bits per second if the path was saturated, and otherwise 0.
        """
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

    def mismatch(self, source: str, remote_version: int, now: float) -> list[Effect]:
        """Handle a different protocol version at ``source``, which is a dialed endpoint or a peer ID."""
        owner = self._owner(source) or self._known(PeerId(source))
        name = called(owner.who) if isinstance(owner, Contact) else f"the peer at {source}"
        self._refused(owner, source, str(VersionMismatch(PROTOCOL, remote_version, name)), now)
        return self._finish(now)

    # ---------------------------------------------------------------------- queries
    def is_up(self, peer: PeerId) -> bool:
        contact = self.contacts.get(peer)
        return contact is not None and contact.state in REACHABLE

    def is_tried(self, peer: PeerId) -> bool:
        contact = self.contacts.get(peer)
        return contact is not None and contact.state != State.DOWN

    def is_wanted(self, peer: PeerId) -> bool:
        """Whether ``peer`` is a known host or has a configured address."""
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
        """Assert the invariants. Used by tests and the simulator."""
        links = self._dialer.links
        assert len(self.contacts) <= self.settings.max_peers
        for endpoint, owner in links.items():
            extra_links = {**owner.trying, **owner.trials} if isinstance(owner, Contact) else {}
            assert owner.endpoint == endpoint or endpoint in extra_links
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
        """Return the owner of the link to ``endpoint``, if any, and mark it for rescheduling."""
        owner = self._dialer.links.get(endpoint)
        if owner is not None:
            self._changed.append(owner)
        return owner

    def _known(self, peer: PeerId) -> Contact | None:
        """Return the contact for ``peer``, if any, and mark it for rescheduling."""
        contact = self.contacts.get(peer)
        if contact is not None:
            self._changed.append(contact)
        return contact

    def _ensure(self, who: Identity) -> Contact | None:
        """Return the contact for ``who``, creating it if needed.

        Returns None if the table is full and has no failed contact to evict.
        """
        contact = self._known(PeerId(who.peer))
        if contact is None:
            if len(self.contacts) >= self.settings.max_peers:
                dead = [c for c in self.contacts.values() if c.state == State.DOWN and not c.wanted]
                if not dead:
                    return None
                self._remove(min(dead, key=lambda contact: contact.since))
            contact = self.contacts[PeerId(who.peer)] = Contact(who, idle=True)  # until a job needs it
            self._changed.append(contact)
        return contact

    def _full_text(self) -> str:
        return f"{self.me.name} has reached its limit of {self.settings.max_peers} peers"

    def _remove(self, contact: Contact) -> None:
        self._hang_up(contact)
        del self.contacts[contact.peer]

    # ---------------------------------------------------------- inbound connections
    # A process that claims the identity of a live peer is accepted only if that peer no longer responds. A
    # copied key must not take over a machine's identity, but a restarted machine must not be locked out.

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
            # The sender is either a previous instance or a challenger that has not been accepted yet.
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
            text = f"this connection belongs to peer {event.peer}, but its Hello claims to be from {who.peer}"
            self._refuse(event.route, text, "WireError")
        elif who.peer == self.me.peer:
            self._on_own_name(event.route, who)
        elif event.peer in self.denied:  # the local port does not authenticate keys, so check here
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
        """Handle a Hello that carries this peer's own ID."""
        if who.instance == self.me.instance:  # this peer dialed itself; the dialing side detects that
            self._reply(route, Welcome(who=self.me))
        elif who.instance > self.me.instance:
            self._refuse(route, duplicate_text(self.me, who), "DuplicateIdentity")
        else:
            # Instance IDs start with the start time, so this peer is the newer one. The newer peer stops,
            # whichever side detected the conflict, and must not make the older one stop too.
            self.fatal = self.fatal or duplicate_text(who, self.me)
            self._refuse(route, "this peer is stopping")

    def _let_in(self, contact: Contact, who: Identity, route: bytes, now: float) -> None:
        if set(who.endpoints) != set(contact.who.endpoints):
            self._search.changed(contact, now)
        contact.who = who
        contact.called_at = now
        self._reply(route, Welcome(who=self.me))
        self._sign_of_life(contact, now)

    def _challenge(self, contact: Contact, who: Identity, route: bytes, now: float) -> None:
        """Handle a claim to a live peer's identity by checking which instance answers on the link."""
        current = contact.challenger
        if contact.state == State.LOST:
            self._take_over(contact, Challenger(who, route, now), now)
        elif current is None:
            contact.challenger = Challenger(who, route, now + self.settings.probe_timeout_s)
            # Send Hello instead of Ping, because the transport may already have reconnected to the
            # challenger.
            self._dialer.greet(contact.endpoint)
        elif current.who.instance == who.instance:
            current.route = route or current.route
        elif route:
            self._refuse(route, duplicate_text(current.who, who), "DuplicateIdentity")

    def _take_over(self, contact: Contact, challenger: Challenger, now: float) -> None:
        """Replace the contact's instance with the challenger, and connect to it."""
        if contact.state in ATTACHED:
            self._dialer.out.append(PeerDown(contact.peer, restarted_text(contact.who)))
        contact.who = challenger.who
        contact.challenger = None
        if challenger.route:
            contact.called_at = now
            self._reply(challenger.route, Welcome(who=self.me))
        self._start(contact, now)

    # --------------------------------------------------------------- outbound links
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
            self._closed(owner, "nothing is listening there anymore, so the peer has stopped", now)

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
                self._refused(owner, endpoint, f"refused the handshake: {message.text}", now)
            case Pong() if isinstance(owner, Contact):
                sent = owner.pings.pop(message.nonce, None)
                if sent is not None:
                    owner.rtt.sample(now - sent)
                    owner.clock = (message.clock, (now + sent) / 2) if message.clock else None
                self._sign_of_life(owner, now)

    def _on_welcome(self, owner: Contact | Seed, endpoint: str, who: Identity, now: float) -> None:
        if who.peer == self.me.peer:
            is_self = who.instance == self.me.instance
            text = "the address leads back to this peer" if is_self else duplicate_text(self.me, who)
            if isinstance(owner, Contact):
                self._misled(owner, endpoint, text, now)
            else:
                self._seed_failed(owner, text, now)
                owner.own = is_self
        elif isinstance(owner, Seed):
            self._adopt(owner, who, now)
        elif who.peer == owner.peer:
            self._welcomed(owner, endpoint, who, now)
        elif endpoint in self._seeds:  # a different machine has this configured address now; start over
            owner.seeds.pop(endpoint, None)
            self._misled(owner, endpoint, f"its address {endpoint} now belongs to {called(who)}", now)
            self._try_soon(self._seeds[endpoint], now)
        else:
            self._misled(owner, endpoint, f"reached {called(who)} instead of {called(owner.who)}", now)

    def _misled(self, contact: Contact, endpoint: str, reason: str, now: float) -> None:
        """Handle a link to ``endpoint`` that leads to a peer other than ``contact``."""
        if endpoint == contact.endpoint:
            self._down(contact, f"peer {called(contact.who)}: {reason}", now)
        else:
            self._failed(contact, endpoint, reason, now)

    def _adopt(self, seed: Seed, who: Identity, now: float) -> None:
        """Transfer a seed's link to the contact of the peer that responded."""
        contact = self._ensure(who)
        if contact is None:
            self._seed_failed(seed, self._full_text(), now)
            return
        seed.peer = PeerId(who.peer)
        seed.error = ""
        seed.failures = 0
        seed.dialled = False
        contact.seeds[seed.endpoint] = ""
        # the peer is already connected at another address; one link is enough
        if contact.state in REACHABLE:
            self._dialer.hang_up(seed.endpoint)
            return
        self._hang_up(contact)
        contact.endpoint = seed.endpoint
        self._dialer.links[seed.endpoint] = contact
        self._welcomed(contact, seed.endpoint, who, now)

    def _welcomed(self, contact: Contact, endpoint: str, who: Identity, now: float) -> None:
        """Handle a Welcome from the expected peer. A new link or instance starts a new epoch."""
        restarted = who.instance != contact.who.instance
        if contact.state in ATTACHED and restarted:
            self._dialer.out.append(PeerDown(contact.peer, restarted_text(contact.who)))
        challenger = contact.challenger
        contact.challenger = None
        if challenger is not None and challenger.route:
            if who.instance == challenger.who.instance:
                self._reply(challenger.route, Welcome(who=self.me))
            else:
                self._refuse(challenger.route, duplicate_text(who, challenger.who), "DuplicateIdentity")
        is_new_link = contact.greeting or endpoint != contact.endpoint
        if contact.state in REACHABLE and not restarted and not is_new_link:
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
        """Make ``endpoint`` the contact's link, and close its previous link and all attempts and trials."""
        old = address_of(contact.endpoint)
        self._search.linked(contact, now, first=contact.state not in ATTACHED)
        if contact.state not in ATTACHED:
            contact.gain = SAME_NETWORK if self._dialer.route(endpoint).direct else ""
        elif old != address_of(endpoint):
            if endpoint in contact.trials:
                contact.gain = contact.trials[endpoint].why
            elif old:
                contact.gain = f"{host_of(old)} stopped responding"
            contact.rtt = RttEstimate()
        contact.trying.pop(endpoint, None)
        self._search.take(contact, endpoint)
        self._dialer.drop_attempts(contact)
        self._search.stop(contact)
        if contact.endpoint not in ("", endpoint):
            self._dialer.hang_up(contact.endpoint)
        contact.endpoint = endpoint

    def _refused(self, owner: Contact | Seed | None, endpoint: str, text: str, now: float) -> None:
        """Handle a handshake that was refused or that failed because of a version mismatch."""
        if isinstance(owner, Seed):
            self._seed_failed(owner, text, now)
        elif owner is not None and endpoint in owner.trials:
            self._search.failed(owner, endpoint, now)
        elif owner is not None:
            # a link still exists, and its own state decides
            is_replacement = bool(owner.endpoint) and endpoint in owner.trying
            if owner.state != State.DOWN and not is_replacement:
                owner.tried[endpoint] = text
                self._down(owner, f"peer {called(owner.who)}: {text}", now)
            elif endpoint in owner.trying:
                self._failed(owner, endpoint, text, now)

    # ------------------------------------------------- dialing and failure handling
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
        """Handle a round in which every address failed."""
        # nothing is waiting, so one round is enough
        if contact.idle and contact.state == State.DIALLING:
            self._down(contact, unreachable_text(contact, self.me, now), now)
        elif contact.idle and not contact.wanted:
            contact.resting = True
        else:
            contact.deadline = now + self._dialer.pause_after(contact)
            contact.rounds += 1

    def _failed(self, contact: Contact, endpoint: str, reason: str, now: float) -> None:
        """Record that the attempt at ``endpoint`` failed, and continue with the next one."""
        contact.tried[address_of(endpoint)] = reason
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

    def _closed(self, contact: Contact, reason: str, now: float) -> None:
        text = (
            f"peer {called(contact.who)}: the connection to {address_of(contact.endpoint)} closed "
            f"{now - contact.lost_at:.1f} s ago ({contact.reason}); {reason}"
        )
        self._down(contact, text, now)

    def _down(self, contact: Contact, reason: str, now: float, *, bye: bool = False) -> None:
        """Report once that a peer is down, and schedule a redial."""
        challenger = contact.challenger
        contact.challenger = None
        contact.idle = contact.idle or contact.lent
        contact.lent = False
        self._hang_up(contact)
        # it was never reported as up, and no job is waiting
        is_unreported = contact.idle and contact.state == State.DIALLING
        contact.resting |= contact.idle and not contact.wanted
        contact.state = State.DOWN
        contact.reason = reason
        contact.since = now
        contact.rounds = 0
        contact.deadline = now + self._dialer.pause_after(contact)
        if is_unreported:
            contact.rounds = 1  # the failed round counts as the first
        else:
            self._dialer.out.append(PeerDown(contact.peer, reason, bye))
        if challenger is not None:
            self._take_over(contact, challenger, now)

    def _seed_failed(self, seed: Seed, reason: str, now: float) -> None:
        """Record that no usable peer responded at a configured address, and schedule a retry."""
        if seed.dialled:
            self._dialer.hang_up(seed.endpoint)
        seed.dialled = False
        seed.connected = False
        seed.error = reason
        seed.peer = None
        seed.deadline = now + self._dialer.pause(seed.failures)
        seed.failures += 1

    # ----------------------------------------------------------------------- timers
    def _sign_of_life(self, contact: Contact, now: float) -> None:
        contact.heard_at = now
        if contact.state == State.SLOW:
            contact.state = State.UP
        elif contact.state == State.DOWN and contact.unlinked and (contact.idle or not contact.resting):
            contact.resting = False
            # The peer is alive after all. Limit the redial rate, because only the outbound path may be
            # broken.
            soon = max(now, contact.round_at + 2 * self.settings.hello_timeout_s)
            contact.deadline = min(contact.deadline, soon)

    def _excuse(self, now: float) -> None:
        """Extend the timeouts by the time for which this process was suspended and could not receive."""
        suspended_s = now - self.deadline
        if suspended_s <= ASLEEP_S or suspended_s == math.inf:
            return
        for contact in self.contacts.values():
            contact.heard_at += suspended_s
            contact.answered_at += suspended_s
            contact.deadline += suspended_s
            contact.next_at += suspended_s
            for attempt in contact.trying.values():
                attempt.deadline += suspended_s
            if contact.state == State.DIALLING:
                contact.since += suspended_s
            if contact.challenger is not None:
                contact.challenger.deadline += suspended_s
        for seed in self._seeds.values():
            if seed.dialled:
                seed.deadline += suspended_s

    def _due(self, item: Contact | Seed) -> float:
        """Return the earliest time at which ``item`` needs attention."""
        if isinstance(item, Seed):
            return math.inf if item.own or item.peer is not None else item.deadline
        if item.state in REACHABLE:
            settings = self.settings
            silence_timeout_s = (
                settings.slow_after_s if item.state == State.UP else settings.silent_dead_after_s
            )
            challenge_deadline = item.challenger.deadline if item.challenger is not None else math.inf
            if item.idle:
                return min(item.ping_at, challenge_deadline)
            replacement_deadlines = [
                self._dialer.again_at(item),
                *(attempt.deadline for attempt in item.trying.values()),
            ]
            return min(
                item.ping_at,
                item.heard_at + silence_timeout_s,
                challenge_deadline,
                self._search.due(item),
                *replacement_deadlines,
            )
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
        """Run all timers that are due and return the accumulated effects."""
        self._arm_changed()
        while self._timers and self._timers[0][0] <= now:
            when, _, item = heappop(self._timers)
            if when != item.armed:
                continue  # superseded by an earlier timer
            item.armed = math.inf
            if isinstance(item, Contact) and self.contacts.get(item.peer) is not item:
                continue  # the contact was removed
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
        out = self._dialer.out
        self._dialer.out = []
        return out

    def _on_seed_time(self, seed: Seed, now: float) -> None:
        if seed.dialled:
            self._seed_failed(seed, silence_text(seed.connected), now)
        # a contact is using this address; wait for the outcome
        elif seed.endpoint in self._dialer.links:
            seed.deadline = now + self.settings.hello_timeout_s
        else:
            timeout_factor = min(seed.failures + 1, MAX_PATIENCE)
            seed.dialled = True
            seed.deadline = now + self.settings.hello_timeout_s * timeout_factor
            self._dialer.dial(seed, seed.endpoint, "")

    def _on_time(self, contact: Contact, now: float) -> None:
        down_s = now - contact.since
        if contact.state in REACHABLE:
            self._on_attached_time(contact, now)
        elif contact.state == State.LOST and now >= contact.deadline:
            reason = "it has not come back, so its process or machine has stopped or the network is down"
            self._closed(contact, reason, now)
        elif contact.state == State.DIALLING and now >= contact.since + self.settings.reach_timeout_s:
            for endpoint, attempt in contact.trying.items():
                contact.tried.setdefault(endpoint, silence_text(attempt.connected))
            self._down(contact, unreachable_text(contact, self.me, now), now)
        elif contact.state == State.LOST or contact.trying or now >= contact.next_at:
            self._race(contact, now)
        elif contact.state == State.DOWN and not contact.wanted and down_s > self.settings.redial_for_s:
            contact.deadline = math.inf  # stop redialing; any message from the peer still revives it
        else:
            self._begin_round(contact, now)

    def _race(self, contact: Contact, now: float) -> None:
        """Fail the attempts that have timed out, and dial the next address if it is due."""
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
        if contact.idle:  # one Ping measures the RTT; SWIM monitors liveness
            self._ping(contact, now)
            contact.ping_at = math.inf
            return
        silent_s = now - contact.heard_at
        if now >= contact.heard_at + settings.silent_dead_after_s:
            description = f"peer {called(contact.who)} at {address_of(contact.endpoint)}"
            text = (
                f"{description}: nothing was received for {silent_s:.1f} s although the connection is open, "
                "so its machine is suspended or the network is down"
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
