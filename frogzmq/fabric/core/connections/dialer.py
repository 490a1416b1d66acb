"""Establishes links to other peers, replaces silent links, and searches for better paths.

A peer's addresses are dialed concurrently, best first, in passes with exponential backoff. The first address
that answers this peer's Hello with a Welcome becomes the link. If no address answers and the other peer has
connected to this machine, that inbound connection is used in both directions. ``core.connections.table``
decides which peers are alive and which links are needed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from random import Random

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.connections.contact import (
    INBOUND_SCHEME,
    REACHABLE,
    RELAY_SCHEME,
    Attempt,
    Contact,
    PathTrial,
    Seed,
    State,
    address_of,
    attempt_timeout_text,
    describe_peer,
    host_of,
    path_name,
    route_type_of,
)
from frogzmq.fabric.core.connections.routes import NetworkPath, Route, is_worth_trying, reason_to_switch
from frogzmq.fabric.core.effects import Dial, Effect, Hangup, SendOnLink
from frogzmq.fabric.core.events import AUTH_FAULTS, LinkFailure, LinkFault
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.messages.base import Identity, Message
from frogzmq.fabric.wire.messages.connections import Hello, Ping, Pong, Welcome

STAGGER_S = 0.25  # delay before the next address is dialed in parallel (RFC 8305, section 5)
AUTH_REDIAL_S = 0.5
AUTH_BACKOFF_FACTOR = 2.7  # delays after failed authentication: 0.5, 1.4, 3.6, 10, 27, 30 s
RELAYS_PER_PASS = 2  # other peers that are tried as relays in one pass
# While a job is waiting for the peer, the delay between passes stays in this range.
EAGER_REDIAL_S = 0.25
EAGER_REDIAL_MAX_S = 2.0
MAX_TIMEOUT_FACTOR = 4  # ``hello_timeout_s`` is multiplied by the pass number, up to this
REPLACE_INTERVAL_S = 1.0  # initial interval between attempts to replace a silent link
MAX_REPLACE_PASSES = 20  # after this many failed passes, a link that has recovered is kept
ROTATION_PASSES = 3  # all other addresses of the peer are tried within this many replacement passes


class Dialer:
    """Opens and closes the links of one peer. Effects for the driver are appended to ``out``."""

    def __init__(self, me: Identity, settings: CoreSettings, rng: Random) -> None:
        self.me = me
        self.settings = settings
        self.links: dict[str, Contact | Seed] = {}  # the owner of each endpoint's link
        self.out: list[Effect] = []
        # Looks up the kernel's route to an endpoint.
        self.route: Callable[[str], Route] = lambda endpoint: Route()
        self._rng = rng
        self._parallel_count = 0

    def dial(self, owner: Contact | Seed, endpoint: str, key: str) -> None:
        """Start connecting to ``endpoint``. ``key`` is the expected public key; empty if there is none."""
        self.links[endpoint] = owner
        self.out.append(Dial(endpoint, key))

    def dial_parallel(self, contact: Contact, address: str, key: str) -> str:
        """Dial an address while a link exists, possibly to the same address. Returns the new endpoint."""
        self._parallel_count += 1
        endpoint = f"{address}#{self._parallel_count}"
        self.dial(contact, endpoint, key)
        return endpoint

    def disconnect(self, endpoint: str) -> None:
        del self.links[endpoint]
        self.out.append(Hangup(endpoint))

    def send_hello(self, endpoint: str) -> None:
        self.out.append(SendOnLink(endpoint, Hello(who=self.me)))

    # ------------------------------------------------------------------- passes
    def begin_pass(self, contact: Contact, others: Iterable[Contact], now: float) -> bool:
        """Start a pass that tries every address and then the fallback routes.

        ``others`` are the possible relays. The peer's inbound connection is tried after its addresses,
        because two machines that switched to each other's connections at the same moment would both
        disconnect. Returns False if the pass has already failed.
        """
        dialing = contact.dialing
        dialing.queue = [endpoint for endpoint, _ in contact.candidates(self.me)]
        dialing.queue.sort(key=lambda endpoint: not self.route(endpoint).direct)
        dialing.pass_at = now
        contact.deadline = math.inf
        dialing.fallbacks = [INBOUND_SCHEME + contact.peer, *self._relay_endpoints(contact, others)]
        # After a failed pass, try the inbound connection first. The exception is a pass in which every
        # address refused the connection: the peer may just have started late, and a refusal takes no time.
        errors = dialing.errors.items()
        refused = {endpoint for endpoint, error in errors if error.fault == LinkFault.REFUSED}
        all_refused = refused.issuperset(dialing.queue)
        addresses_failed = dialing.passes and not dialing.auth_failures and not all_refused
        if addresses_failed and contact.has_inbound(now, self.settings.slow_after_s):
            dialing.queue.insert(0, dialing.fallbacks.pop(0))
        return self.dial_next(contact, now)

    def dial_next(self, contact: Contact, now: float) -> bool:
        """Dial the next address, even if attempts are pending. Returns False if the pass has failed."""
        dialing = contact.dialing
        keys = dict(contact.candidates(self.me))
        while dialing.queue or (dialing.fallbacks and not dialing.attempts):
            if not dialing.queue:
                dialing.queue = dialing.fallbacks
                dialing.fallbacks = []
            endpoint = dialing.queue.pop(0)
            owner = self.links.get(endpoint)
            if endpoint.startswith(INBOUND_SCHEME):
                if not contact.has_inbound(now, self.settings.silent_dead_after_s):
                    continue
            elif endpoint.startswith(RELAY_SCHEME):
                keys[endpoint] = contact.who.key
            elif owner is not None or endpoint not in keys:
                owner_name = describe_peer(owner.who) if isinstance(owner, Contact) else "a configured peer"
                dialing.errors[endpoint] = LinkFailure(f"already in use for {owner_name}")
                continue
            timeout_factor = min(dialing.passes + 1, MAX_TIMEOUT_FACTOR)
            dialing.attempts[endpoint] = Attempt(now + self.settings.hello_timeout_s * timeout_factor)
            dialing.next_attempt_at = now + STAGGER_S if dialing.queue else math.inf
            self.dial(contact, endpoint, keys.get(endpoint, ""))
            return True
        dialing.next_attempt_at = math.inf
        return bool(dialing.attempts)

    @staticmethod
    def _relay_endpoints(contact: Contact, others: Iterable[Contact]) -> list[str]:
        """Return the relayed endpoints for this pass, rotating through the other peers, nearest first.

        The first pass uses no relay, so that a slow direct path gets a second chance before a detour is
        chosen.
        """
        if not contact.dialing.passes:
            return []
        relays = [
            other
            for other in others
            if other.state in REACHABLE
            and other is not contact
            and not other.endpoint.startswith(RELAY_SCHEME)
        ]
        relays.sort(key=lambda other: other.rtt.smoothed)
        first = contact.dialing.passes * RELAYS_PER_PASS % max(len(relays), 1)
        return [
            f"{RELAY_SCHEME}{other.peer}/{contact.peer}"
            for other in (relays[first:] + relays[:first])[:RELAYS_PER_PASS]
        ]

    def backoff_after_pass(self, contact: Contact) -> float:
        """Return the delay in seconds before redialing a peer after a failed pass."""
        if any(error.fault in AUTH_FAULTS for error in contact.dialing.errors.values()):
            # The key becomes authorized only if a user acts or the job also starts on that machine. Make at
            # most 6 attempts per minute.
            contact.dialing.auth_failures += 1
            delay = AUTH_REDIAL_S * AUTH_BACKOFF_FACTOR ** min(contact.dialing.auth_failures - 1, 16)
            return min(delay, self.settings.redial_max_s) * self._rng.uniform(0.9, 1.0)
        return self.backoff(contact.dialing.passes, eager=contact.state == State.DIALING)

    def backoff(self, passes: int, *, eager: bool = False) -> float:
        """Return an exponential backoff in seconds, with jitter so that peers do not dial in lockstep."""
        first = self.settings.redial_min_s
        longest = self.settings.redial_max_s
        if eager:
            first = EAGER_REDIAL_S
            longest = EAGER_REDIAL_MAX_S
        return min(longest, first * float(2 ** min(passes, 16))) * self._rng.uniform(0.8, 1.0)

    def drop_attempts(self, contact: Contact) -> None:
        for endpoint in contact.dialing.attempts:
            self.disconnect(endpoint)
        contact.dialing.attempts.clear()
        contact.dialing.queue = []
        contact.dialing.fallbacks = []
        contact.dialing.next_attempt_at = math.inf

    # ------------------------------------------------------ replacing a silent link
    # After an outage, TCP waits about as long as the outage lasted before it retransmits. New connections are
    # therefore dialed every second while a link is silent. The first to receive a Welcome replaces the link,
    # even if the link recovers, because the link's parallel connections for chunks may still be waiting to
    # retransmit.

    def cancel_replacement(self, contact: Contact) -> None:
        """Keep the contact's current link and cancel any attempts to replace it."""
        contact.dialing.stale = False
        if contact.dialing.attempts:
            self.drop_attempts(contact)
            contact.dialing.errors.clear()
        contact.dialing.passes = 0

    def replacement_due(self, contact: Contact) -> float:
        """Return when to dial the next replacement for the link."""
        if address_of(contact.endpoint) == contact.who.local_endpoint:
            return math.inf  # a loopback connection cannot have an outage
        if contact.dialing.stale:
            return contact.dialing.replace_at
        return max(contact.link_active_at + self.settings.slow_after_s, contact.dialing.replace_at)

    def dial_replacements(self, contact: Contact, now: float) -> None:
        """Dial the silent link's address and a rotating subset of the other addresses.

        If no address responds but the peer keeps sending on the connection that it opened, that inbound
        connection is tried too.
        """
        dialing = contact.dialing
        dialing.replace_at = now + REPLACE_INTERVAL_S * (1 + dialing.passes // MAX_REPLACE_PASSES)
        dialing.stale = True
        if dialing.passes >= MAX_REPLACE_PASSES and now < contact.link_active_at + self.settings.slow_after_s:
            self.cancel_replacement(contact)
            return
        current_address = address_of(contact.endpoint)
        keys = dict(contact.candidates(self.me))
        others = [address for address in keys if address != current_address]
        # an inbound connection cannot be redialed
        addresses = [current_address] if route_type_of(current_address) != "called" else []
        addresses += others[dialing.passes % ROTATION_PASSES :: ROTATION_PASSES]
        has_inbound = dialing.passes > 0 and contact.has_inbound(now, self.settings.slow_after_s)
        dialing.inbound_streak = dialing.inbound_streak + 1 if has_inbound else 0
        dialing.passes += 1
        deadline = now + 2 * self.settings.hello_timeout_s
        for address in addresses:
            endpoint = self.dial_parallel(contact, address, keys.get(address, contact.who.key))
            dialing.attempts[endpoint] = Attempt(deadline)
        inbound = INBOUND_SCHEME + contact.peer
        if dialing.inbound_streak >= ROTATION_PASSES and inbound not in self.links:
            dialing.attempts[inbound] = Attempt(deadline)
            self.dial(contact, inbound, "")

    def greet_replacement(self, contact: Contact) -> None:
        """Send Hello on one connected replacement, unless a Hello is already pending.

        Only one Hello may be pending. If the other peer sends over this machine's outbound connection, it
        switches to each connection on which it receives a Hello. This machine keeps only one of those
        connections, so the other peer could end up on a closed one.
        """
        ready = [endpoint for endpoint, attempt in contact.dialing.attempts.items() if attempt.connected]
        if ready and not any(attempt.hello_sent for attempt in contact.dialing.attempts.values()):
            contact.dialing.attempts[ready[-1]].hello_sent = True
            self.send_hello(ready[-1])


class Seeds:
    """Dials each configured address until a peer responds there.

    ``on_changed`` is called with a seed that has become due for ``on_timer``.
    """

    def __init__(self, dialer: Dialer, on_changed: Callable[[Seed], None]) -> None:
        self._seeds: dict[str, Seed] = {}
        self._dialer = dialer
        self._on_changed = on_changed

    def __contains__(self, endpoint: str) -> bool:
        return endpoint in self._seeds

    def add(self, endpoint: str, now: float) -> None:
        if endpoint not in self._seeds and len(self._seeds) < self._dialer.settings.max_peers:
            self._seeds[endpoint] = Seed(endpoint)
            self.redial(endpoint, now)

    def redial(self, endpoint: str, now: float) -> None:
        """Forget which peer is at an address, and dial it without waiting."""
        seed = self._seeds[endpoint]
        seed.peer = None
        seed.deadline = now
        self._on_changed(seed)

    def redial_lost(self, contacts: Mapping[PeerId, Contact], now: float) -> None:
        """Redial the addresses whose peers are no longer dialed as ``contacts``."""
        for seed in self._seeds.values():
            if seed.peer is not None:
                contact = contacts.get(seed.peer)
                if contact is None or (contact.state == State.DOWN and not contact.is_configured):
                    self.redial(seed.endpoint, now)

    def reset_backoff(self, now: float) -> None:
        for seed in self._seeds.values():
            if seed.peer is None:
                seed.failures = 0
                if not seed.dialed:
                    self.redial(seed.endpoint, now)

    def extend_timeouts(self, delay_s: float) -> None:
        for seed in self._seeds.values():
            if seed.dialed:
                seed.deadline += delay_s

    def on_timer(self, seed: Seed, now: float) -> None:
        timeout_s = self._dialer.settings.hello_timeout_s
        if seed.dialed:
            self.on_failed(seed, attempt_timeout_text(seed.connected), now)
        elif seed.endpoint in self._dialer.links:  # a contact is using this address, so wait for the outcome
            seed.deadline = now + timeout_s
        else:
            seed.dialed = True
            seed.deadline = now + timeout_s * min(seed.failures + 1, MAX_TIMEOUT_FACTOR)
            self._dialer.dial(seed, seed.endpoint, "")

    def on_connected(self, seed: Seed) -> None:
        seed.connected = True

    def on_welcome(self, seed: Seed, peer: PeerId) -> None:
        """Record which peer has responded. The caller takes over the link."""
        seed.peer = peer
        seed.error = ""
        seed.other_protocol = None
        seed.failures = 0
        seed.dialed = False

    def on_failed(
        self, seed: Seed, reason: str, now: float, *, is_self: bool = False, other_protocol: int | None = None
    ) -> None:
        """Close the link of a seed at which no usable peer responded, and schedule a retry."""
        self._dialer.disconnect(seed.endpoint)
        seed.dialed = False
        seed.connected = False
        seed.error = reason
        seed.is_self = is_self
        seed.other_protocol = other_protocol
        seed.deadline = now + self._dialer.backoff(seed.failures)
        seed.failures += 1

    def snapshot(self) -> list[dict[str, object]]:
        return [seed.row() for seed in self._seeds.values() if seed.peer is None]


# ----------------------------------------------------------------------------------------------------
# The search for a better path to a peer than the current link. ``core.connections.routes`` compares paths.
#
# Periodically, and whenever addresses change, trial connections are opened to promising addresses and their
# round-trip times are measured. If the best one is a clear gain, it becomes the link. The interval grows
# after every search, whether or not it changed the link, which prevents flapping.

FIRST_SEARCH_DELAY_S = 1.0  # delay from a job's first link to the first search
# The delay from a search or a link change to the next search doubles each time, within this range.
MIN_SEARCH_INTERVAL_S = 5.0
MAX_SEARCH_INTERVAL_S = 120.0
STABLE_LINK_S = 600.0  # a link that lasted this long was not flapping, so the search interval is reset
MAX_TRIALS_PER_PEER = 4  # concurrent trial connections to one peer
MAX_OPEN_TRIALS = 32  # no search starts while this many trial connections are open in total
TRIAL_TIMEOUT_S = 5.0  # time allowed for a connected trial
TRIAL_PING_INTERVAL_S = 0.3  # interval between the pings of a trial
TRIAL_PONGS = 6  # pongs required per trial, so that a gain must last about two seconds


class PathSearch:
    """Searches for better paths to all contacts. Its state for each one is in ``Contact.search``."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._nonce = self._open_trials = 0

    def due(self, contact: Contact) -> float:
        """Return when ``tick`` must next be called for ``contact``."""
        if not contact.search.trials:
            # Speed does not matter without a job, but a fallback route must not outlast its cause.
            is_sufficient = contact.idle and route_type_of(contact.endpoint) == "direct"
            return math.inf if is_sufficient else contact.search.start_at
        trials = contact.search.trials.values()
        pending = [trial for trial in trials if trial.switch_reason or trial.pongs < TRIAL_PONGS]
        return min(min(trial.deadline, trial.ping_at) for trial in pending)

    def on_linked(self, contact: Contact, now: float, *, first: bool) -> None:
        """Schedule a search after connecting. ``first`` means that there was no link before."""
        if first or now - contact.search.linked_at > STABLE_LINK_S:
            contact.search.interval_s = MIN_SEARCH_INTERVAL_S
        contact.search.start_at = now + (FIRST_SEARCH_DELAY_S if first else contact.search.interval_s)
        contact.search.linked_at = now

    def on_addresses_changed(self, contact: Contact, now: float) -> None:
        """Schedule an early search, because the addresses of either machine have changed."""
        if not contact.search.trials:
            contact.search.start_at = min(contact.search.start_at, now + FIRST_SEARCH_DELAY_S)

    def stop(self, contact: Contact) -> None:
        for endpoint in list(contact.search.trials):
            self._drop(contact, endpoint)

    def _drop(self, contact: Contact, endpoint: str) -> None:
        self.detach(contact, endpoint)
        self._dialer.disconnect(endpoint)

    def detach(self, contact: Contact, endpoint: str) -> None:
        """Remove ``endpoint`` from the trials, if it is one, without closing its connection."""
        if contact.search.trials.pop(endpoint, None) is not None:
            self._open_trials -= 1

    def on_trial_failed(self, contact: Contact, endpoint: str, now: float) -> None:
        self._abandon(contact, endpoint)
        self._choose_best(contact, now)

    def _abandon(self, contact: Contact, endpoint: str) -> None:
        contact.search.unresponsive.add(address_of(endpoint))
        self._drop(contact, endpoint)

    def _path(self, contact: Contact, endpoint: str, rtt_s: float) -> NetworkPath:
        address = address_of(endpoint)
        measured = contact.bandwidths[address].rate if address in contact.bandwidths else 0.0
        route = self._dialer.route(endpoint)
        is_inbound = route_type_of(address) == "called"
        return NetworkPath(path_name(address), route, rtt_s, measured, contact.is_detour(address), is_inbound)

    def tick(self, contact: Contact, now: float) -> None:
        """Start a search if one is due, or send the pings and enforce the timeouts of the running search."""
        if not contact.search.trials:
            if now >= contact.search.start_at:
                self._start_search(contact, now)
            return
        for endpoint, trial in list(contact.search.trials.items()):
            if not trial.switch_reason and trial.pongs >= TRIAL_PONGS:
                continue  # finished; waiting for the other trials
            if now >= trial.deadline:
                self._abandon(contact, endpoint)
            elif now >= trial.ping_at:
                self._nonce += 1
                trial.pings[self._nonce] = now
                trial.ping_at = now + TRIAL_PING_INTERVAL_S
                self._dialer.out.append(SendOnLink(endpoint, Ping(nonce=self._nonce, sent=now)))
                contact.ping_at = min(contact.ping_at, now)  # measure the current link at the same time
        self._choose_best(contact, now)

    def _start_search(self, contact: Contact, now: float) -> None:
        """Open trial connections to the most promising addresses, and schedule the next search."""
        if contact.rtt.minimum == math.inf or self._open_trials >= MAX_OPEN_TRIALS:
            contact.search.start_at = now + FIRST_SEARCH_DELAY_S
            return
        contact.search.start_at = now + contact.search.interval_s
        contact.search.interval_s = min(2 * contact.search.interval_s, MAX_SEARCH_INTERVAL_S)
        current_address = address_of(contact.endpoint)
        dialer = self._dialer
        if current_address == contact.who.local_endpoint:
            contact.search.start_at = math.inf
            return
        old = self._path(contact, contact.endpoint, contact.rtt.minimum)
        keys = dict(contact.candidates(dialer.me))
        promising = [
            candidate
            for candidate in keys
            if candidate != current_address
            and is_worth_trying(host_of(candidate), dialer.route(candidate), old)
        ]
        promising.sort(key=lambda address: -dialer.route(address).estimated_bps)
        for address in promising[:MAX_TRIALS_PER_PEER]:
            endpoint = dialer.dial_parallel(contact, address, keys[address])
            contact.search.trials[endpoint] = PathTrial(now + dialer.settings.hello_timeout_s)
            self._open_trials += 1

    def on_trial_connected(self, contact: Contact, endpoint: str, now: float) -> None:
        trial = contact.search.trials[endpoint]
        trial.deadline = now + TRIAL_TIMEOUT_S
        contact.search.unresponsive.discard(address_of(endpoint))
        # If the link is the other peer's own connection, that peer has never received a Hello from here.
        if route_type_of(contact.endpoint) == "called":
            self._dialer.send_hello(endpoint)
        else:
            trial.ping_at = now

    def on_trial_message(self, contact: Contact, endpoint: str, message: Message, now: float) -> bool:
        """Handle a message on a trial connection. Returns True if the connection should become the link."""
        trial = contact.search.trials[endpoint]
        if isinstance(message, Pong):
            sent = trial.pings.pop(message.nonce, None)
            if sent is not None:
                trial.pongs += 1
                trial.rtt_s = min(trial.rtt_s, now - sent)
                self._choose_best(contact, now)
        elif isinstance(message, Welcome) and message.who.peer == contact.peer:
            if trial.switch_reason:
                return True
            trial.ping_at = now
        else:
            self.on_trial_failed(contact, endpoint, now)
        return False

    def _choose_best(self, contact: Contact, now: float) -> None:
        """Once every trial has finished or failed, switch to the best path if it is a clear gain."""
        trials = contact.search.trials
        if not trials or any(trial.switch_reason or trial.pongs < TRIAL_PONGS for trial in trials.values()):
            return
        old = self._path(contact, contact.endpoint, contact.rtt.minimum)
        paths = {endpoint: self._path(contact, endpoint, trial.rtt_s) for endpoint, trial in trials.items()}
        best = min(paths, key=lambda endpoint: paths[endpoint].cost_s(measured=False))
        reason = reason_to_switch(paths[best], old)
        for endpoint in list(trials):
            if endpoint != best or not reason:
                self._drop(contact, endpoint)
        if reason:
            trials[best].switch_reason = reason
            trials[best].ping_at = math.inf
            trials[best].deadline = now + TRIAL_TIMEOUT_S
            self._dialer.send_hello(best)
