"""The table of connected peers: their identities, their liveness and the link to each."""

from __future__ import annotations

import math
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import filterfalse
from random import Random

from frogzmq.base.types import PeerId
from frogzmq.errors import VersionMismatch
from frogzmq.fabric.core.connections.authorization import Authorization
from frogzmq.fabric.core.connections.contact import (
    ATTACHED,
    DENIED_REMOTELY_TEXT,
    MAX_PINGS,
    REACHABLE,
    BandwidthEstimate,
    Challenger,
    Contact,
    RttEstimate,
    Seed,
    State,
    address_of,
    attempt_timeout_text,
    denied_text,
    describe_peer,
    duplicate_text,
    job_ended_text,
    path_name,
    restarted_text,
    route_type_of,
    superseded_text,
    unauthorized_text,
    unreachable_text,
)
from frogzmq.fabric.core.connections.dialer import Dialer, PathSearch, Seeds
from frogzmq.fabric.core.connections.routes import SAME_NETWORK, Route
from frogzmq.fabric.core.effects import Attach, Effect, ReplyOn, SendOnLink
from frogzmq.fabric.core.events import (
    Event,
    LinkDown,
    LinkFailure,
    LinkFault,
    LinkReceived,
    LinkUp,
    PeerDown,
    PeerUp,
    Received,
)
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import Identity, Message
from frogzmq.fabric.wire.messages.connections import Bye, Hello, Ping, Pong, Refuse, Welcome

SUSPEND_THRESHOLD_S = 1.0  # a timer this late means that this process itself was suspended
RELAY_IDLE_S = 30.0  # a link that is needed only for relaying becomes idle after this long without traffic
# An unreachable peer counts as offline again if it has not used its other protocol version for this long.
# That exceeds the delay between redials, because it may be the only side that can connect.
MISMATCH_RETENTION_S = 60.0
# Gossip probes arrive every few seconds. If no other machine sends anything for this long, this one may have
# been offline.
ISOLATED_AFTER_S = 6.0
IDLE_PING_INTERVAL_S = 60.0  # NAT routers and firewalls drop a connection after a few quiet minutes
LINK_EVENTS = (LinkUp, LinkDown, LinkReceived)


class PeerTable:
    """Maintains one link (an outbound connection) to each other peer and tracks whether that peer is alive.

    A peer sends on its own link, and replies to Hello and Ping come back on the same link. A peer is *up*
    from its Welcome until the link stays closed for ``lost_after_s`` or nothing is received for
    ``silent_dead_after_s``. ``PeerUp`` and ``PeerDown`` notify the rest of the core. Each ``PeerUp`` starts a
    new *epoch* (a numbered period of connectivity), because messages that were in flight may have been lost.

    The table has a ``Contact`` for each peer, and ``Seeds`` for the configured addresses. A contact is *idle*
    if no job needs it. The gossip protocol (SWIM) then decides whether it is alive. An *instance* is one run
    of a peer process, and a *challenger* is a second instance that claims a connected peer's identity.

    Any traffic on the outbound or the inbound connection counts as a sign of life, because chunks can delay a
    Pong. If a path is blocked in only one direction, the transport detects that and reports the link as down.

    Deadlines are kept in a heap. Each contact or seed is scheduled for its earliest deadline and reevaluated
    at that time, so postponing a deadline, for example when a Pong arrives, costs nothing.
    """

    def __init__(
        self, me: Identity, settings: CoreSettings, rng: Random, authorization: Authorization | None = None
    ) -> None:
        self.settings = settings
        self.authorization = authorization or Authorization()
        self.authorization.is_enforced = bool(me.key)
        # If this peer must stop because of a duplicate identity, the reason.
        self.fatal: str | None = None
        self.denied = self.authorization.denied
        self.contacts: dict[PeerId, Contact] = {}
        self._dialer = Dialer(me, settings, rng)
        self._search = PathSearch(self._dialer)
        # Items whose deadlines may have changed since the last ``_finish``.
        self._changed: list[Contact | Seed] = []
        self._seeds = Seeds(self._dialer, self._changed.append)
        self._timers: list[tuple[float, float, int, Contact | Seed]] = []  # (run at, deadline, serial, item)
        self._timer_count = self._nonce = self._last_epoch = 0
        self._network_traffic_at = -math.inf  # when anything last arrived from another machine

    @property
    def me(self) -> Identity:
        return self._dialer.me

    @property
    def deadline(self) -> float:
        """The time of the next ``Tick``; infinity if no timer is pending."""
        return self._timers[0][0] if self._timers else math.inf

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Process an event, run the timers that are due, and return the resulting effects."""
        self._compensate_suspension(now)
        if isinstance(event, Received):
            self._on_received(event, now)
        elif isinstance(event, LINK_EVENTS) and (owner := self._touch_owner(event.endpoint)):
            match event:
                case LinkUp():
                    self._on_link_up(owner, event.endpoint, now)
                case LinkDown():
                    self._on_link_down(owner, event.endpoint, LinkFailure(event.reason, event.fault), now)
                case LinkReceived():
                    self._on_link_received(owner, event.endpoint, event.message, now)
        return self._finish(now)

    # ------------------------------------------------------- which peers are needed
    def connect_for_job(self, who: Identity, now: float) -> list[Effect]:
        """Connect to a peer that a job needs.

        Unless the peer is already up, either ``PeerUp`` or ``PeerDown`` follows within ``reach_timeout_s``.
        """
        reason = ""
        if who.peer == self.me.peer:
            reason = "" if who.instance == self.me.instance else duplicate_text(self.me, who)
        elif who.peer in self.denied:
            reason = denied_text(who, self.me)
        elif not self.may_connect(who):
            reason = unauthorized_text(who, self.me)
        elif (contact := self._get_or_create(who)) is None:
            reason = self._full_text()
        else:
            self._activate_for_job(contact, who, now)
        if reason:
            self._dialer.out.append(PeerDown(PeerId(who.peer), reason))
        return self._finish(now)

    def _activate_for_job(self, contact: Contact, who: Identity, now: float) -> None:
        if contact.idle or contact.relaying:  # no local job needed this peer until now
            contact.idle = contact.relaying = False
            contact.last_seen = contact.link_active_at = contact.ping_at = contact.since = now
            self._search.on_linked(contact, now, first=True)
            if contact.state in ATTACHED:
                self._dialer.out.append(Attach(contact.peer, contact.endpoint, self._pub_port(contact)))
        if contact.state in ATTACHED:
            if who.instance != contact.who.instance:
                self._challenge(contact, who, b"", now)
        elif contact.is_unidentified and contact.state == State.DIALING:
            contact.who = who
            contact.since = now
        elif contact.state == State.DOWN or who.instance != contact.who.instance:
            contact.who = who
            self._start_dialing(contact, now)

    def connect_for_gossip(self, who: Identity, now: float, *, is_alive: bool = False) -> list[Effect]:
        """Connect to a peer that only the membership protocol needs. A failure is not reported.

        ``is_alive`` means that other machines reach the peer, so one of them could relay.
        """
        contact = self._get_or_create(who) if who.peer != self.me.peer and self.may_connect(who) else None
        if contact is not None and contact.state == State.DOWN:
            # A first pass tries no relay, so repeated requests must not begin with one each time.
            has_failed = contact.dialing.passes > 0 and contact.who.instance == who.instance
            contact.who = who
            self._start_dialing(contact, now, failed_passes=1 if has_failed and is_alive else 0)
        return self._finish(now)

    def mark_idle(self, peer: PeerId, now: float) -> list[Effect]:
        """Record that no job needs ``peer`` anymore."""
        contact = self._touch_contact(peer)
        if contact is not None:
            self._make_idle(contact, now)
        return self._finish(now)

    def _make_idle(self, contact: Contact, now: float) -> None:
        """Leave the peer to gossip. A silent link is checked, because gossip's verdict may be in the past."""
        contact.idle = True
        if contact.endpoint:
            self._dialer.cancel_replacement(contact)
            self._search.stop(contact)
            self._reconnect(contact, now, addresses_changed=False)

    def add_seed(self, endpoint: str, now: float) -> list[Effect]:
        """Add a configured address. It is dialed indefinitely, whichever peer is behind it."""
        self._seeds.add(endpoint, now)
        return self._finish(now)

    def redial_seeds(self, now: float) -> list[Effect]:
        """Redial the configured addresses whose peers have been removed from the table."""
        self._seeds.redial_lost(self.contacts, now)
        return self._finish(now)

    def add_known_host(self, who: Identity, addresses: list[str], now: float) -> list[Effect]:
        """Dial a known host indefinitely, at ``addresses`` and at its advertised addresses.

        The ``instance`` of ``who`` is empty, because it is not known until the peer responds.
        """
        contact = self._get_or_create(who) if who.peer != self.me.peer else None
        if contact is not None:
            contact.persistent = True
            previous = set(contact.candidates(self.me))
            contact.seeds = dict.fromkeys(addresses, who.key)
            if contact.state == State.DOWN and contact.candidates(self.me) and contact.is_disconnected:
                self._start_dialing(contact, now)
            elif not previous.issuperset(contact.candidates(self.me)):
                self._reconnect(contact, now, addresses_changed=True)
        return self._finish(now)

    def deny(self, peer: PeerId, now: float, *, denied: bool) -> list[Effect]:
        """Disconnect a peer and reject jobs that include it. ``denied=False`` lifts the ban."""
        (self.denied.add if denied else self.denied.discard)(peer)
        if denied:
            self._expel(peer, denied_text, now)
        return self._finish(now)

    def withdraw(self, peers: list[PeerId], now: float) -> list[Effect]:
        """Disconnect peers that have lost their authorization."""
        for peer in peers:
            self._expel(peer, unauthorized_text, now)
        return self._finish(now)

    def dismiss(self, peers: list[PeerId], now: float) -> list[Effect]:
        """Disconnect partners whose jobs have ended, which is no failure."""
        for peer in filterfalse(self.authorization.is_trusted, peers):
            self._expel(peer, job_ended_text, now, bye=True)
        return self._finish(now)

    def _expel(
        self, peer: PeerId, explain: Callable[[Identity, Identity], str], now: float, *, bye: bool = False
    ) -> None:
        contact = self._touch_contact(peer)
        if contact is not None:
            if contact.state != State.DOWN:
                self._mark_down(contact, explain(contact.who, self.me), now, bye=bye)
            self._remove(contact)

    def release(self, peer: PeerId) -> list[Effect]:
        """Disconnect from a peer that is not configured, and forget it. Gossip knows how to reach it."""
        contact = self.contacts.get(peer)
        if contact is not None:
            self._remove(contact)
        return self._take_effects()

    def mark_failed(self, peer: PeerId, reason: str, now: float) -> list[Effect]:
        """Mark an idle peer as down because SWIM declared it dead. Any later message from it revives it."""
        contact = self._touch_contact(peer)
        if contact is not None and contact.idle and contact.state in ATTACHED:
            self._mark_down(contact, f"peer {describe_peer(contact.who)}: {reason}", now)
        return self._finish(now)

    # -------------------------------------------------- other input from the driver
    def on_identity_changed(self, me: Identity, now: float) -> list[Effect]:
        """Send this peer's new identity to all peers, reconnect where needed, and search for better paths."""
        addresses_changed = set(me.endpoints) != set(self.me.endpoints)
        self._dialer.me = me
        for contact in self.contacts.values():
            if contact.state in REACHABLE:
                self._dialer.send_hello(contact.endpoint)
                self._search.on_addresses_changed(contact, now)
                self._changed.append(contact)
        self._reconnect_all(now, addresses_changed=addresses_changed)
        return self._finish(now)

    def ping_idle(self, peers: list[PeerId], now: float) -> list[Effect]:
        """Ping the idle peers among ``peers``, because nothing else keeps their round-trip times current."""
        for contact in [self.contacts[peer] for peer in peers if self.is_up(peer)]:
            if contact.idle:
                self._ping(contact, now)
        return self._take_effects()

    def set_route_lookup(self, route: Callable[[str], Route]) -> None:
        """Set the function that looks up the kernel's route to an endpoint."""
        self._dialer.route = route

    def on_traffic(self, peer: PeerId, now: float, nbytes: int = 0) -> None:
        """Record that ``peer`` is alive because something arrived from it, including ``nbytes`` of chunks."""
        contact = self.contacts.get(peer)
        if contact is not None:
            contact.inbound_at = now
            if nbytes:
                contact.received.add(nbytes, now)
            if contact.state == State.UP:
                contact.last_seen = now  # this only postpones deadlines, so no timer needs to change
                self._on_network_traffic(contact, now)
            else:
                self._on_sign_of_life(contact, now)
                self._changed.append(contact)
            self._schedule_changed(now)

    def on_relay_traffic(self, peer: PeerId, now: float) -> None:
        """Record relayed traffic from or to ``peer``, which means that a job elsewhere needs the link."""
        contact = self.contacts.get(peer)
        if contact is None:
            return
        contact.relayed_at = now
        if contact.idle and contact.state in REACHABLE:
            contact.idle = False
            contact.relaying = True
            contact.last_seen = contact.link_active_at = contact.ping_at = now
            self._schedule(contact, now)

    def on_send_progress(self, peer: PeerId, now: float, rate: float = 0.0) -> None:
        """Record that chunk data is reaching ``peer``, which may delay its Pongs.

        ``rate`` is the throughput in bits per second if the path was saturated, and otherwise 0.
        """
        contact = self.contacts.get(peer)
        if contact is not None and contact.endpoint:
            contact.link_active_at = now
            if rate > 0:
                measured = contact.bandwidths.setdefault(address_of(contact.endpoint), BandwidthEstimate())
                measured.sample(rate, now)

    def on_bytes_sent(self, peer: PeerId, nbytes: int, now: float) -> None:
        contact = self.contacts.get(peer)
        if contact is not None:
            contact.sent.add(nbytes, now)

    def on_version_mismatch(self, source: str, remote_version: int, now: float) -> list[Effect]:
        """Handle a different protocol version at ``source``, which is a dialed endpoint or a peer ID."""
        owner = self._touch_owner(source) or self._touch_contact(PeerId(source))
        name = describe_peer(owner.who) if isinstance(owner, Contact) else f"the peer at {source}"
        reason = str(VersionMismatch(PROTOCOL, remote_version, name))
        if isinstance(owner, Seed):
            self._seeds.on_failed(owner, reason, now, other_protocol=remote_version)
        elif owner is not None:
            self._on_refused(owner, source, LinkFailure(reason), now)
            if owner.state not in ATTACHED:
                owner.other_protocol = remote_version
                owner.mismatch_at = now
        return self._finish(now)

    # ---------------------------------------------------------------------- queries
    def may_connect(self, who: Identity) -> bool:
        """Whether ``who`` is authorized. A peer is removed from the table when it stops being so."""
        return who.peer in self.contacts or self.authorization.allows_link(who.peer)

    def is_up(self, peer: PeerId) -> bool:
        contact = self.contacts.get(peer)
        return contact is not None and contact.state in REACHABLE

    def is_up_or_connecting(self, peer: PeerId) -> bool:
        contact = self.contacts.get(peer)
        return contact is not None and contact.state != State.DOWN

    def is_needed(self, peer: PeerId) -> bool:
        """Whether a local job has asked for a link to ``peer``."""
        contact = self.contacts.get(peer)
        return contact is not None and not (contact.idle or contact.relaying)

    def is_configured(self, peer: PeerId) -> bool:
        """Whether ``peer`` is a known host or has a configured address."""
        contact = self.contacts.get(peer)
        return contact is not None and contact.is_configured

    def other_protocol(self, peer: PeerId) -> int | None:
        """Return the protocol version of ``peer`` if it is known to differ from this peer's."""
        contact = self.contacts.get(peer)
        return contact.other_protocol if contact is not None else None

    def is_relaying(self, peer: PeerId) -> bool:
        contact = self.contacts.get(peer)
        return contact is not None and contact.relaying

    def peer_at(self, endpoint: str) -> PeerId | None:
        owner = self._dialer.links.get(endpoint)
        return owner.peer if isinstance(owner, Contact) else None

    def reachable(self) -> list[PeerId]:
        return [peer for peer, contact in self.contacts.items() if contact.state in REACHABLE]

    def identity_of(self, peer: PeerId) -> Identity | None:
        if peer == self.me.peer:
            return self.me
        contact = self.contacts.get(peer)
        return contact.who if contact is not None else None

    def name_of(self, peer: PeerId) -> str:
        who = self.identity_of(peer)
        return who.name if who is not None else peer

    def snapshot(self, now: float) -> list[dict[str, object]]:
        return [contact.row(now) for contact in self.contacts.values()] + self._seeds.snapshot()

    def _touch_owner(self, endpoint: str) -> Contact | Seed | None:
        """Return the owner of the link to ``endpoint``, if any, and mark it for rescheduling."""
        owner = self._dialer.links.get(endpoint)
        if owner is not None:
            self._changed.append(owner)
        return owner

    def _touch_contact(self, peer: PeerId) -> Contact | None:
        """Return the contact for ``peer``, if any, and mark it for rescheduling."""
        contact = self.contacts.get(peer)
        if contact is not None:
            self._changed.append(contact)
        return contact

    def _get_or_create(self, who: Identity) -> Contact | None:
        """Return the contact for ``who``, creating it if needed.

        Returns None if the table is full and has no failed contact to evict.
        """
        contact = self._touch_contact(PeerId(who.peer))
        if contact is None:
            if len(self.contacts) >= self.settings.max_peers:
                dead = [c for c in self.contacts.values() if c.state == State.DOWN and not c.is_configured]
                if not dead:
                    return None
                self._remove(min(dead, key=lambda contact: contact.since))
            contact = self.contacts[PeerId(who.peer)] = Contact(who, idle=True)  # until a job needs it
            self._changed.append(contact)
        return contact

    def _full_text(self) -> str:
        return f"{self.me.name} has reached its limit of {self.settings.max_peers} peers"

    def _remove(self, contact: Contact) -> None:
        self._disconnect(contact)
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
        contact = self._touch_contact(event.peer)
        if contact is None:
            return
        if event.instance != contact.who.instance:
            # The sender is either a previous instance or a challenger that has not been accepted yet.
            if isinstance(message, Ping) and contact.state in REACHABLE and contact.challenger is None:
                self._refuse(event.route, superseded_text(contact.who), "DuplicateIdentity")
            return
        contact.inbound_at = now
        if isinstance(message, Bye):
            if contact.state != State.DOWN:
                self._mark_down(
                    contact, f"peer {describe_peer(contact.who)} stopped: {message.reason}", now, bye=True
                )
            self._disconnect(contact)
            contact.dormant = not contact.is_configured
            return
        if isinstance(message, Ping):
            self._reply(event.route, Pong(nonce=message.nonce, sent=message.sent))
        self._on_sign_of_life(contact, now)

    def _on_hello(self, event: Received, who: Identity, now: float) -> None:
        if who.peer != event.peer:
            text = f"this connection belongs to peer {event.peer}, but its Hello claims to be from {who.peer}"
            self._refuse(event.route, text, "WireError")
        elif who.peer == self.me.peer:
            self._on_own_identity(event.route, who)
        elif event.peer in self.denied:  # without encryption, no handshake has checked that
            self._refuse(event.route, DENIED_REMOTELY_TEXT)
        elif (contact := self._touch_contact(event.peer)) is None:
            contact = self._get_or_create(who)
            if contact is None:
                self._refuse(event.route, self._full_text())
                return
            self._accept(contact, who, event.route, now)
            self._start_dialing(contact, now)
        elif who.instance == contact.who.instance or contact.is_unidentified:
            self._accept(contact, who, event.route, now)
            if contact.state == State.DOWN:
                contact.dormant = False
        else:
            self._challenge(contact, who, event.route, now)

    def _on_own_identity(self, route: bytes, who: Identity) -> None:
        """Handle a Hello that carries this peer's own ID."""
        if who.instance == self.me.instance:  # this peer dialed itself; the dialing side detects that
            self._reply(route, Welcome(who=self.me))
        elif who.instance > self.me.instance:
            self._refuse(route, duplicate_text(self.me, who), "DuplicateIdentity")
        else:
            # Instance IDs begin with the process's start time, so this peer is the newer of the two. The
            # newer peer stops, whichever side detected the conflict. It does not refuse with
            # `DuplicateIdentity`, which would make the older peer stop too.
            self.fatal = self.fatal or duplicate_text(who, self.me)
            self._refuse(route, "this peer is stopping")

    def _accept(self, contact: Contact, who: Identity, route: bytes, now: float) -> None:
        previous = set(contact.candidates(self.me))
        if set(who.endpoints) != set(contact.who.endpoints):
            self._search.on_addresses_changed(contact, now)
        contact.who = who
        contact.inbound_at = now
        contact.other_protocol = None
        self._reply(route, Welcome(who=self.me))
        self._on_sign_of_life(contact, now)
        self._reconnect(contact, now, addresses_changed=not previous.issuperset(contact.candidates(self.me)))

    def _challenge(self, contact: Contact, who: Identity, route: bytes, now: float) -> None:
        """Handle another instance's claim to an identity. If there is a link, check which one answers."""
        current = contact.challenger
        if contact.state not in REACHABLE:
            self._take_over(contact, Challenger(who, route, now), now)
        elif current is None:
            contact.challenger = Challenger(who, route, now + self.settings.probe_timeout_s)
            # Send Hello instead of Ping, because the transport may already have reconnected to the
            # challenger.
            self._dialer.send_hello(contact.endpoint)
        elif current.who.instance == who.instance:
            current.route = route or current.route
        elif route:
            self._refuse(route, duplicate_text(current.who, who), "DuplicateIdentity")

    def _take_over(self, contact: Contact, challenger: Challenger, now: float) -> None:
        """Replace the contact's instance with the challenger, and connect to it."""
        if contact.state in ATTACHED:
            self._dialer.out.append(PeerDown(contact.peer, restarted_text(contact.who)))
        contact.who = challenger.who
        contact.other_protocol = None
        contact.challenger = None
        if challenger.route:
            contact.inbound_at = now
            self._reply(challenger.route, Welcome(who=self.me))
        self._start_dialing(contact, now)

    # --------------------------------------------------------------- outbound links
    def _on_link_up(self, owner: Contact | Seed, endpoint: str, now: float) -> None:
        if isinstance(owner, Seed):
            self._seeds.on_connected(owner)
        elif endpoint in owner.search.trials:
            self._search.on_trial_connected(owner, endpoint, now)
            return
        elif endpoint in owner.dialing.attempts:
            owner.dialing.attempts[endpoint].connected = True
            if owner.endpoint:
                self._dialer.greet_replacement(owner)
                return
        else:
            owner.rehello_pending = True
            if owner.state == State.LOST:
                owner.deadline = max(owner.deadline, now + self.settings.hello_timeout_s)
        self._dialer.send_hello(endpoint)

    def _on_link_down(self, owner: Contact | Seed, endpoint: str, failure: LinkFailure, now: float) -> None:
        if isinstance(owner, Seed):
            self._seeds.on_failed(owner, failure.reason, now, is_self=failure.fault == LinkFault.OWN_ADDRESS)
        elif endpoint in owner.search.trials:
            self._search.on_trial_failed(owner, endpoint, now)
        elif endpoint in owner.dialing.attempts:
            self._on_attempt_failed(owner, endpoint, failure, now)
        elif owner.state in REACHABLE:
            self._search.stop(owner)
            owner.state = State.LOST
            owner.reason = failure.reason
            owner.lost_at = now
            owner.deadline = now + self.settings.lost_after_s
            owner.pings.clear()
            if owner.challenger is not None:
                self._take_over(owner, owner.challenger, now)
            elif route_type_of(endpoint) == "called" and not owner.idle:
                # The transport cannot reopen the other peer's connection, and that peer may not do so either.
                self._dialer.dial_replacements(owner, now)
        elif failure.fault == LinkFault.REFUSED:
            self._on_closed_permanently(
                owner, "nothing is listening there anymore, so the peer has stopped", now
            )

    def _on_link_received(self, owner: Contact | Seed, endpoint: str, message: Message, now: float) -> None:
        if isinstance(owner, Contact) and endpoint == owner.endpoint:
            owner.link_active_at = now
            owner.reply_by = math.inf
        elif isinstance(owner, Contact) and endpoint in owner.search.trials:
            self._on_sign_of_life(owner, now)
            if not self._search.on_trial_message(owner, endpoint, message, now):
                return
        match message:
            case Welcome():
                self._on_welcome(owner, endpoint, message.who, now)
            case Refuse():
                if message.code == "DuplicateIdentity":
                    self.fatal = self.fatal or message.text
                failure = LinkFailure(f"refused the handshake: {message.text}", LinkFault.REFUSED)
                self._on_refused(owner, endpoint, failure, now)
            case Pong() if isinstance(owner, Contact):
                sent = owner.pings.pop(message.nonce, None)
                if sent is not None:
                    owner.rtt.sample(now - sent)
                    owner.clock = (message.clock, (now + sent) / 2) if message.clock else None
                self._on_sign_of_life(owner, now)

    def _on_welcome(self, owner: Contact | Seed, endpoint: str, who: Identity, now: float) -> None:
        if who.peer == self.me.peer:
            is_self = who.instance == self.me.instance
            text = "the address leads back to this peer" if is_self else duplicate_text(self.me, who)
            if isinstance(owner, Contact):
                self._on_wrong_peer(owner, endpoint, text, now)
            else:
                self._seeds.on_failed(owner, text, now, is_self=is_self)
        elif isinstance(owner, Seed):
            self._adopt_seed_link(owner, who, now)
        elif who.peer == owner.peer:
            self._establish(owner, endpoint, who, now)
        elif endpoint in self._seeds:  # a different machine has this configured address now; start over
            owner.seeds.pop(endpoint, None)
            text = f"its address {endpoint} now belongs to {describe_peer(who)}"
            self._on_wrong_peer(owner, endpoint, text, now)
            self._seeds.redial(endpoint, now)
        else:
            text = f"reached {describe_peer(who)} instead of {describe_peer(owner.who)}"
            self._on_wrong_peer(owner, endpoint, text, now)

    def _on_wrong_peer(self, contact: Contact, endpoint: str, reason: str, now: float) -> None:
        """Handle a link to ``endpoint`` that leads to a peer other than ``contact``."""
        if endpoint == contact.endpoint:
            self._mark_down(contact, f"peer {describe_peer(contact.who)}: {reason}", now)
        else:
            self._on_attempt_failed(contact, endpoint, LinkFailure(reason), now)

    def _adopt_seed_link(self, seed: Seed, who: Identity, now: float) -> None:
        """Transfer a seed's link to the contact of the peer that responded."""
        contact = self._get_or_create(who)
        if contact is None:
            self._seeds.on_failed(seed, self._full_text(), now)
            return
        self._seeds.on_welcome(seed, contact.peer)
        contact.seeds[seed.endpoint] = ""
        # If the peer is already connected at another address, keep that link.
        if contact.state in REACHABLE:
            self._dialer.disconnect(seed.endpoint)
            return
        self._disconnect(contact)
        contact.endpoint = seed.endpoint
        self._dialer.links[seed.endpoint] = contact
        self._establish(contact, seed.endpoint, who, now)

    def _establish(self, contact: Contact, endpoint: str, who: Identity, now: float) -> None:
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
        is_new_link = contact.rehello_pending or endpoint != contact.endpoint
        if contact.state in REACHABLE and not restarted and not is_new_link:
            contact.who = who
            self._on_sign_of_life(contact, now)
            return
        self._change_link(contact, endpoint, now)
        contact.who = who
        contact.state = State.UP
        contact.rehello_pending = False
        contact.reason = ""
        contact.other_protocol = None
        contact.dialing.passes = 0
        contact.dialing.auth_failures = 0
        contact.dormant = False
        contact.dialing.stale = False
        contact.link_active_at = contact.ping_at = now
        contact.reply_by = math.inf
        contact.pings.clear()
        contact.dialing.errors.clear()
        self._on_sign_of_life(contact, now)
        self._last_epoch += 1
        contact.epoch = self._last_epoch
        self._dialer.out.append(Attach(contact.peer, endpoint, self._pub_port(contact), not contact.idle))
        self._dialer.out.append(PeerUp(contact.peer, contact.epoch))

    def _pub_port(self, contact: Contact) -> int:
        """Return where to subscribe to a job's announcements, or 0. A partner would refuse that."""
        is_direct = route_type_of(contact.endpoint) == "direct" and not contact.is_tunneled
        is_wanted = not contact.idle and self.authorization.is_trusted(contact.peer)
        return contact.who.pub_port if is_direct and is_wanted else 0

    def _change_link(self, contact: Contact, endpoint: str, now: float) -> None:
        """Make ``endpoint`` the contact's link, and close its previous link and all attempts and trials."""
        old = address_of(contact.endpoint)
        self._search.on_linked(contact, now, first=contact.state not in ATTACHED)
        if contact.state not in ATTACHED:
            contact.path_reason = SAME_NETWORK if self._dialer.route(endpoint).direct else ""
        elif old != address_of(endpoint):
            if endpoint in contact.search.trials:
                contact.path_reason = contact.search.trials[endpoint].switch_reason
            elif old:
                contact.path_reason = f"{path_name(old)} stopped responding"
            contact.rtt = RttEstimate()
        contact.dialing.attempts.pop(endpoint, None)
        self._search.detach(contact, endpoint)
        self._dialer.drop_attempts(contact)
        self._search.stop(contact)
        if contact.endpoint not in ("", endpoint):
            self._dialer.disconnect(contact.endpoint)
        contact.endpoint = endpoint

    def _on_refused(self, owner: Contact | Seed, endpoint: str, why: LinkFailure, now: float) -> None:
        """Handle a handshake that was refused or that failed because of a version mismatch."""
        if isinstance(owner, Seed):
            self._seeds.on_failed(owner, why.reason, now)
        elif endpoint in owner.search.trials:
            self._search.on_trial_failed(owner, endpoint, now)
        else:
            # If only a replacement for an existing link was refused, the peer is not marked as down.
            is_replacement = bool(owner.endpoint) and endpoint in owner.dialing.attempts
            if owner.state != State.DOWN and not is_replacement:
                owner.dialing.errors[endpoint] = why
                self._mark_down(owner, f"peer {describe_peer(owner.who)}: {why.reason}", now)
            elif endpoint in owner.dialing.attempts:
                self._on_attempt_failed(owner, endpoint, why, now)

    # ------------------------------------------------- dialing and failure handling
    def _start_dialing(self, contact: Contact, now: float, failed_passes: int = 0) -> None:
        self._disconnect(contact)
        contact.state = State.DIALING
        contact.since = now
        contact.dialing.passes = failed_passes
        contact.dormant = False
        contact.dialing.auth_failures = 0
        contact.dialing.errors.clear()
        self._begin_pass(contact, now)

    def _begin_pass(self, contact: Contact, now: float) -> None:
        may_relay = self.authorization.may_relay
        relays = (other for other in self.contacts.values() if may_relay(other.peer, contact.peer))
        if not self._dialer.begin_pass(contact, relays, now):
            self._on_pass_failed(contact, now)

    def _dial_next(self, contact: Contact, now: float) -> None:
        if not self._dialer.dial_next(contact, now):
            self._on_pass_failed(contact, now)

    def _on_pass_failed(self, contact: Contact, now: float) -> None:
        """Handle a pass in which every address failed."""
        if now > contact.mismatch_at + MISMATCH_RETENTION_S:
            contact.other_protocol = None
        # No job is waiting for an idle peer, so it gets only one pass.
        if contact.idle and contact.state == State.DIALING:
            self._mark_down(contact, unreachable_text(contact, self.me, now), now)
        elif contact.idle and not contact.is_configured:
            contact.dormant = True
        else:
            contact.deadline = now + self._dialer.backoff_after_pass(contact)
            contact.dialing.passes += 1

    def _on_attempt_failed(self, contact: Contact, endpoint: str, failure: LinkFailure, now: float) -> None:
        """Record that the attempt at ``endpoint`` failed, and continue with the next one."""
        contact.dialing.errors[address_of(endpoint)] = failure
        if contact.dialing.attempts.pop(endpoint, None) is not None:
            self._dialer.disconnect(endpoint)
        if contact.endpoint:
            self._dialer.greet_replacement(contact)
        else:
            self._dial_next(contact, now)

    def _disconnect(self, contact: Contact) -> None:
        if contact.endpoint:
            self._dialer.disconnect(contact.endpoint)
        contact.endpoint = ""
        contact.rehello_pending = False
        contact.path_reason = ""
        contact.pings.clear()
        self._dialer.drop_attempts(contact)
        self._search.stop(contact)

    def _on_closed_permanently(self, contact: Contact, reason: str, now: float) -> None:
        text = (
            f"peer {describe_peer(contact.who)}: the connection to {address_of(contact.endpoint)} closed "
            f"{now - contact.lost_at:.1f} s ago ({contact.reason}); {reason}"
        )
        self._mark_down(contact, text, now)

    def _mark_down(self, contact: Contact, reason: str, now: float, *, bye: bool = False) -> None:
        """Report once that a peer is down, and schedule a redial."""
        challenger = contact.challenger
        contact.challenger = None
        contact.idle = contact.idle or contact.relaying
        contact.relaying = False
        self._disconnect(contact)
        # No `PeerDown` is needed for a peer that was never reported as up and that no job is waiting for.
        is_unreported = contact.idle and contact.state == State.DIALING
        contact.dormant |= contact.idle and not contact.is_configured
        contact.state = State.DOWN
        contact.reason = reason
        contact.since = now
        contact.dialing.passes = 0
        contact.deadline = now + self._dialer.backoff_after_pass(contact)
        if is_unreported:
            contact.dialing.passes = 1  # the failed pass counts as the first
        else:
            self._dialer.out.append(PeerDown(contact.peer, reason, bye))
        if challenger is not None:
            self._take_over(contact, challenger, now)

    # ------------------------------------------------------- when the network changes
    # A connection whose address is gone does not close: it just stays silent. And after an outage, both TCP
    # and the redials wait for about as long as it lasted. Neither is waited for if there is evidence that the
    # network has changed: either machine has new addresses, the other peer has opened a new connection, or
    # this machine receives traffic again.

    def _on_network_traffic(self, sender: Contact, now: float) -> None:
        if sender.is_on_machine_of(self._dialer.me):
            return
        if now - self._network_traffic_at > ISOLATED_AFTER_S:
            self._reconnect_all(now, addresses_changed=False, skip=sender)
        self._network_traffic_at = now

    def _reconnect_all(self, now: float, *, addresses_changed: bool, skip: Contact | None = None) -> None:
        for contact in self.contacts.values():
            if contact is not skip and not contact.is_on_machine_of(self.me):
                if contact.state not in ATTACHED:
                    contact.dialing.passes = 0  # the earlier failures may have been this machine's fault
                self._reconnect(contact, now, addresses_changed=addresses_changed)
        self._seeds.reset_backoff(now)

    def _reconnect(self, contact: Contact, now: float, *, addresses_changed: bool) -> None:
        """Check that the link to ``contact`` still works, or dial it without waiting if there is none.

        Unless the addresses have changed, a recent reply or dialing pass is sufficient.
        """
        settings = self.settings
        dialing = contact.dialing
        self._changed.append(contact)
        if addresses_changed:
            dialing.passes = 0
            dialing.replace_at = min(dialing.replace_at, now)
        if contact.state in ATTACHED:
            # A link that a job needs is pinged all the time, and replaced if it is silent.
            needs_check = addresses_changed or now - contact.link_active_at > settings.probe_timeout_s
            if contact.idle and needs_check and not contact.is_on_machine_of(self.me):
                timeout_s = settings.probe_timeout_s + 4 * max(contact.rtt.smoothed, 0.0)
                contact.reply_by = min(contact.reply_by, now + timeout_s)
                contact.ping_at = now
        elif not any(attempt.connected for attempt in dialing.attempts.values()):
            is_recent = bool(dialing.attempts) and now - dialing.pass_at < settings.hello_timeout_s
            if addresses_changed or not is_recent:
                self._dialer.drop_attempts(contact)
                contact.deadline = now

    # ----------------------------------------------------------------------- timers
    def _on_sign_of_life(self, contact: Contact, now: float) -> None:
        self._on_network_traffic(contact, now)
        contact.last_seen = now
        if contact.state == State.SLOW:
            contact.state = State.UP
        elif (
            contact.state == State.DOWN and contact.is_disconnected and (contact.idle or not contact.dormant)
        ):
            contact.dormant = False
            # The peer is alive after all. Limit the redial rate, because only the outbound path may be
            # broken.
            soon = max(now, contact.dialing.pass_at + 2 * self.settings.hello_timeout_s)
            contact.deadline = min(contact.deadline, soon)

    def _compensate_suspension(self, now: float) -> None:
        """Extend the timeouts by the time for which this process was suspended and could not receive."""
        suspended_s = now - self.deadline
        if suspended_s <= SUSPEND_THRESHOLD_S or suspended_s == math.inf:
            return
        for contact in self.contacts.values():
            contact.last_seen += suspended_s
            contact.link_active_at += suspended_s
            contact.deadline += suspended_s
            contact.dialing.next_attempt_at += suspended_s
            contact.reply_by += suspended_s
            for attempt in contact.dialing.attempts.values():
                attempt.deadline += suspended_s
            if contact.state == State.DIALING:
                contact.since += suspended_s
            if contact.challenger is not None:
                contact.challenger.deadline += suspended_s
        self._seeds.extend_timeouts(suspended_s)

    def _due(self, item: Contact | Seed) -> float:
        """Return the earliest time at which ``item`` needs attention."""
        if isinstance(item, Seed):
            return math.inf if item.is_self or item.peer is not None else item.deadline
        if item.state in REACHABLE:
            challenge_deadline = item.challenger.deadline if item.challenger is not None else math.inf
            due = min(item.ping_at, challenge_deadline, self._search.due(item))
            if item.idle:
                return min(due, item.reply_by)
            settings = self.settings
            timeout_s = settings.slow_after_s if item.state == State.UP else settings.silent_dead_after_s
            attempts = [attempt.deadline for attempt in item.dialing.attempts.values()]
            return min(due, item.last_seen + timeout_s, self._dialer.replacement_due(item), *attempts)
        if item.state == State.DIALING:
            return min(item.next_deadline, item.since + self.settings.reach_timeout_s)
        if item.state == State.LOST:
            return item.next_deadline
        return math.inf if item.dormant and not item.dialing.attempts else item.next_deadline

    def _schedule(self, item: Contact | Seed, now: float) -> None:
        due = self._due(item)
        if due < item.timer_at:
            item.timer_at = due
            self._timer_count += 1
            # A timer is never set in the past, because a late timer means that this process was suspended.
            heappush(self._timers, (max(due, now), due, self._timer_count, item))

    def _finish(self, now: float) -> list[Effect]:
        """Run all timers that are due and return the accumulated effects."""
        self._schedule_changed(now)
        while self._timers and self._timers[0][0] <= now:
            _, due, _, item = heappop(self._timers)
            if due != item.timer_at:
                continue  # superseded by an earlier timer
            item.timer_at = math.inf
            if isinstance(item, Contact) and self.contacts.get(item.peer) is not item:
                continue  # the contact was removed
            self._changed.append(item)
            if self._due(item) > now:
                continue
            if isinstance(item, Seed):
                self._seeds.on_timer(item, now)
            else:
                self._on_contact_timer(item, now)
        self._schedule_changed(now)
        return self._take_effects()

    def _schedule_changed(self, now: float) -> None:
        for item in self._changed:
            self._schedule(item, now)
        self._changed.clear()

    def _take_effects(self) -> list[Effect]:
        out = self._dialer.out
        self._dialer.out = []
        return out

    def _on_contact_timer(self, contact: Contact, now: float) -> None:
        dialing = contact.dialing
        down_s = now - contact.since
        is_left_to_gossip = not contact.is_configured and self.authorization.is_trusted(contact.peer)
        if contact.state in REACHABLE:
            self._on_reachable_timer(contact, now)
        elif contact.state == State.LOST and now >= contact.deadline:
            reason = "it has not come back, so its process or machine has stopped or the network is down"
            self._on_closed_permanently(contact, reason, now)
        elif contact.state == State.DIALING and now >= contact.since + self.settings.reach_timeout_s:
            for endpoint, attempt in dialing.attempts.items():
                dialing.errors.setdefault(endpoint, LinkFailure(attempt_timeout_text(attempt.connected)))
            self._mark_down(contact, unreachable_text(contact, self.me, now), now)
        elif contact.state == State.LOST or dialing.attempts or now >= dialing.next_attempt_at:
            self._advance_attempts(contact, now)
        elif contact.state == State.DOWN and is_left_to_gossip and down_s > self.settings.redial_for_s:
            contact.deadline = math.inf  # stop redialing; any message from the peer still revives it
        else:
            self._begin_pass(contact, now)

    def _advance_attempts(self, contact: Contact, now: float) -> None:
        """Fail the attempts that have timed out, and dial the next address if it is due."""
        for endpoint, attempt in list(contact.dialing.attempts.items()):
            if now >= attempt.deadline and endpoint in contact.dialing.attempts:
                failure = LinkFailure(attempt_timeout_text(attempt.connected))
                self._on_attempt_failed(contact, endpoint, failure, now)
        if now >= contact.dialing.next_attempt_at:
            self._dial_next(contact, now)

    def _on_reachable_timer(self, contact: Contact, now: float) -> None:
        settings = self.settings
        challenger = contact.challenger
        if challenger is not None and now >= challenger.deadline:
            self._take_over(contact, challenger, now)
            return
        if contact.idle and now >= contact.reply_by:
            description = f"peer {describe_peer(contact.who)} at {address_of(contact.endpoint)}"
            self._mark_down(contact, f"{description}: the connection no longer responds", now)
            if contact.state == State.DOWN:  # otherwise a challenger has taken over
                self._start_dialing(contact, now)
            return
        if contact.relaying and now > contact.relayed_at + RELAY_IDLE_S:
            contact.relaying = False
            self._make_idle(contact, now)
        if contact.idle:  # SWIM monitors the peer, but not every link to it
            if now >= self._search.due(contact):
                self._search.tick(contact, now)
            self._ping(contact, now)
            contact.reply_by = min(contact.reply_by, now + settings.silent_dead_after_s)
            return
        silent_s = now - contact.last_seen
        if now >= contact.last_seen + settings.silent_dead_after_s:
            description = f"peer {describe_peer(contact.who)} at {address_of(contact.endpoint)}"
            text = (
                f"{description}: nothing was received for {silent_s:.1f} s although the connection is open, "
                "so its machine is suspended or the network is down"
            )
            self._mark_down(contact, text, now)
            return
        if now >= contact.last_seen + settings.slow_after_s:
            contact.state = State.SLOW
        self._advance_attempts(contact, now)
        if now >= self._dialer.replacement_due(contact):
            self._search.stop(contact)
            self._dialer.dial_replacements(contact, now)
        elif now >= self._search.due(contact):
            self._search.tick(contact, now)
        if now >= contact.ping_at:
            self._ping(contact, now)

    def _ping(self, contact: Contact, now: float) -> None:
        self._nonce += 1
        while len(contact.pings) >= MAX_PINGS:
            del contact.pings[next(iter(contact.pings))]
        contact.pings[self._nonce] = now
        contact.ping_at = now + (IDLE_PING_INTERVAL_S if contact.idle else self.settings.ping_interval_s)
        self._dialer.out.append(SendOnLink(contact.endpoint, Ping(nonce=self._nonce, sent=now)))
