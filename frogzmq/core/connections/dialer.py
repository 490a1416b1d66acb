"""Making links to other peers: racing their addresses, beginning anew, and looking for a better path.

Addresses of one peer are raced, best first, in rounds with growing pauses; the first that leads to a Welcome
is the link. If none does and the peer has called us, its own connection is used both ways. Who lives and
which links are wanted is decided in ``core.connections.table``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from random import Random

from frogzmq.core.connections.contact import (
    REACHABLE,
    RETURN,
    VIA,
    Attempt,
    Contact,
    PathTrial,
    Seed,
    State,
    address_of,
    called,
    host_of,
    way_of,
)
from frogzmq.core.connections.routes import NetworkPath, Route, better, promises
from frogzmq.core.effects import Dial, Effect, Hangup, SendLink
from frogzmq.core.events import AUTH_FAILED
from frogzmq.core.settings import CoreSettings
from frogzmq.wire.messages import Hello, Identity, Message, Ping, Pong, Welcome

STAGGER_S = 0.25  # head start of one address before the next is tried as well (RFC 8305, section 5)
REFUSED_REDIAL_S = 0.5
REFUSED_GROWTH = 2.7  # pauses after a key was refused: 0.5, 1.4, 3.6, 10, 27, 30 s
RELAYS = 2  # other peers that are asked in one round to pass a connection on
EAGER_REDIAL_S = 0.25
EAGER_REDIAL_MAX_S = 2.0  # pauses between rounds while somebody waits to reach a peer
MAX_PATIENCE = 4  # ``hello_timeout_s`` is multiplied by the number of the round, up to this
AGAIN_S = 1.0  # time between two connections that are begun beside a silent link; it grows where that lasts
RENEWALS = 20  # a link that speaks again is kept after so many of them in vain
IN_TURN = 3  # after so many of them, every other address of the peer has been tried as well


class Dialer:
    """All links of one peer, dialled and connected; what is to be done is appended to ``out``."""

    def __init__(self, me: Identity, settings: CoreSettings, rng: Random) -> None:
        self.me = me
        self.settings = settings
        self.links: dict[str, Contact | Seed] = {}  # who uses the link to an endpoint
        self.out: list[Effect] = []
        self.route: Callable[[str], Route] = lambda endpoint: Route()  # the kernel's word on the way there
        self._rng = rng
        self._others = 0

    def dial(self, owner: Contact | Seed, endpoint: str, key: str) -> None:
        """Begin to make a link; ``key``: encrypt to its holder."""
        self.links[endpoint] = owner
        self.out.append(Dial(endpoint, key))

    def dial_beside(self, contact: Contact, address: str, key: str) -> str:
        """Dial an address while there is a link, perhaps to the same one; returns the new link's name."""
        self._others += 1
        endpoint = f"{address}#{self._others}"
        self.dial(contact, endpoint, key)
        return endpoint

    def hang_up(self, endpoint: str) -> None:
        del self.links[endpoint]
        self.out.append(Hangup(endpoint))

    def greet(self, endpoint: str) -> None:
        self.out.append(SendLink(endpoint, Hello(who=self.me)))

    # ------------------------------------------------------------------- rounds
    def begin_round(self, contact: Contact, others: Iterable[Contact], now: float) -> bool:
        """Try every address once, then ways through ``others``; see ``next`` for what is returned.

        The peer's own connection to us comes last: two machines that leaned on each other's connections at
        the same moment would both hang up.
        """
        contact.queue = [endpoint for endpoint, _ in contact.candidates(self.me)]
        contact.queue.sort(key=lambda endpoint: not self.route(endpoint).direct)
        contact.round_at = now
        contact.deadline = math.inf
        contact.spare = [RETURN + contact.peer, *self._relays(contact, others)]
        # Where nobody listened, its peer may only have started later: a second refusal costs no time.
        closed = all("refused" in contact.tried.get(endpoint, "").lower() for endpoint in contact.queue)
        in_vain = contact.rounds and not contact.refusals and not closed
        if in_vain and contact.calls(now, self.settings.slow_after_s):
            contact.queue.insert(0, contact.spare.pop(0))
        return self.next(contact, now)

    def next(self, contact: Contact, now: float) -> bool:
        """Begin with the next address, whether the last has failed or not. False: the round was in vain."""
        keys = dict(contact.candidates(self.me))
        while contact.queue or (contact.spare and not contact.trying):
            if not contact.queue:
                contact.queue, contact.spare = contact.spare, []
            endpoint = contact.queue.pop(0)
            other = self.links.get(endpoint)
            if endpoint.startswith(RETURN):
                if not contact.calls(now, self.settings.silent_dead_after_s):
                    continue
            elif endpoint.startswith(VIA):
                keys[endpoint] = contact.who.key
            elif other is not None or endpoint not in keys:
                user = called(other.who) if isinstance(other, Contact) else "a configured peer"
                contact.tried[endpoint] = f"in use for {user}"
                continue
            patience = min(contact.rounds + 1, MAX_PATIENCE)
            contact.trying[endpoint] = Attempt(now + self.settings.hello_timeout_s * patience)
            contact.next_at = now + STAGGER_S if contact.queue else math.inf
            self.dial(contact, endpoint, keys.get(endpoint, ""))
            return True
        contact.next_at = math.inf
        return bool(contact.trying)

    @staticmethod
    def _relays(contact: Contact, others: Iterable[Contact]) -> list[str]:
        """Ways through others: the nearest ones, other ones in every round.

        Not in the first one: a slow path deserves a second chance before a long way round is taken for good.
        """
        if not contact.rounds:
            return []
        near = [
            other
            for other in others
            if other.state in REACHABLE and other is not contact and not other.endpoint.startswith(VIA)
        ]
        near.sort(key=lambda other: other.rtt.smoothed)
        first = contact.rounds * RELAYS % max(len(near), 1)
        return [f"{VIA}{other.peer}/{contact.peer}" for other in (near[first:] + near[:first])[:RELAYS]]

    def pause_after(self, contact: Contact) -> float:
        """How long to leave a peer alone after a round in vain."""
        if any(why.startswith(AUTH_FAILED) for why in contact.tried.values()):
            # Only a person, or a job that begins there too, can change that: 6 attempts a minute at most.
            contact.refusals += 1
            pause = REFUSED_REDIAL_S * REFUSED_GROWTH ** min(contact.refusals - 1, 16)
            return min(pause, self.settings.redial_max_s) * self._rng.uniform(0.9, 1.0)
        return self.pause(contact.rounds, eager=contact.state == State.DIALLING)

    def pause(self, rounds: int, *, eager: bool = False) -> float:
        """Exponential back-off with jitter, so that many peers do not dial in step."""
        first = self.settings.redial_min_s
        longest = self.settings.redial_max_s
        if eager:
            first = EAGER_REDIAL_S
            longest = EAGER_REDIAL_MAX_S
        return min(longest, first * float(2 ** min(rounds, 16))) * self._rng.uniform(0.8, 1.0)

    def drop_attempts(self, contact: Contact) -> None:
        for endpoint in contact.trying:
            self.hang_up(endpoint)
        contact.trying.clear()
        contact.queue = []
        contact.spare = []
        contact.next_at = math.inf

    # ------------------------------------------------------- beside a silent link
    # After an outage TCP sends again only after a pause as long as that was, so fresh connections are begun
    # beside a silent link every second. The first that gets a Welcome takes its place, though it may speak
    # again: the connections for chunks beside it may have to wait on.

    def keep(self, contact: Contact) -> None:
        """The link of a contact need not be replaced."""
        contact.stale = False
        if contact.trying:
            self.drop_attempts(contact)
            contact.tried.clear()
        contact.rounds = 0

    def again_at(self, contact: Contact) -> float:
        """When to begin one more connection beside the link."""
        if address_of(contact.endpoint) == contact.who.local_endpoint:
            return math.inf  # no line between us that could be down
        silent_at = contact.answered_at + self.settings.slow_after_s
        return contact.again_at if contact.stale else max(silent_at, contact.again_at)

    def begin_beside(self, contact: Contact, now: float) -> None:
        """Dial where the silent link leads, and some of the other addresses in turn.

        Who goes on calling us though none of them answers is reached by its own connection.
        """
        contact.again_at = now + AGAIN_S * (1 + contact.rounds // RENEWALS)
        contact.stale = True
        if contact.rounds >= RENEWALS and now < contact.answered_at + self.settings.slow_after_s:
            self.keep(contact)
            return
        used = address_of(contact.endpoint)
        keys = dict(contact.candidates(self.me))
        others = [address for address in keys if address != used]
        addresses = [used] if way_of(used) != "called" else []  # its caller must call again
        addresses += others[contact.rounds % IN_TURN :: IN_TURN]
        calls = contact.rounds > 0 and contact.calls(now, self.settings.slow_after_s)
        contact.calling = contact.calling + 1 if calls else 0
        contact.rounds += 1
        until = now + 2 * self.settings.hello_timeout_s
        for address in addresses:
            endpoint = self.dial_beside(contact, address, keys.get(address, contact.who.key))
            contact.trying[endpoint] = Attempt(until)
        back = RETURN + contact.peer
        if contact.calling >= IN_TURN and back not in self.links:
            contact.trying[back] = Attempt(until)
            self.dial(contact, back, "")

    def greet_beside(self, contact: Contact) -> None:
        """Say Hello on one of the connections beside the link, once that is up.

        Not on several: who uses our connection as its own changes to each that greets it, and all but one of
        them are closed.
        """
        ready = [endpoint for endpoint, attempt in contact.trying.items() if attempt.connected]
        if ready and not any(attempt.greeted for attempt in contact.trying.values()):
            contact.trying[ready[-1]].greeted = True
            self.greet(ready[-1])


# ----------------------------------------------------------------------------------------------------
# The search for a better path to a peer than the link in use; ``core.connections.routes`` has the rule.
#
# Now and then, and when addresses have changed, connections are made beside the link to addresses that
# promise more. Round trips are asked for on all, and where the gain is clear the best becomes the link. The
# search is made more rarely after each in vain and after each change, so nothing goes back and forth.

FIRST_LOOK_S = 1.0  # from the first link of a job to the first search
# from a search or a change to the next search: doubled each time
PAUSE_S = 5.0
LONGEST_PAUSE_S = 120.0
CALM_S = 600.0  # a link that stood for so long is no sign of going back and forth
# addresses of one peer that are tried at a time, and about so many of all
AT_ONCE = 4
MOST = 32
PATIENCE_S = 5.0
EVERY_S = 0.3
ANSWERS = 6
"""How long a search may take, time between two pings on each path, and answers that are compared: a gain that
does not last two seconds is none."""


class PathSearch:
    """The search, for all contacts; ``Contact.trials`` are the connections of one that is under way."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._nonce = self._open = 0

    def due(self, contact: Contact) -> float:
        if not contact.trials:
            return contact.look_at
        busy = [trial for trial in contact.trials.values() if trial.why or trial.answers < ANSWERS]
        return min(min(trial.deadline, trial.ping_at) for trial in busy)

    def linked(self, contact: Contact, now: float, *, first: bool) -> None:
        """There is a new link. ``first``: the peer was not reached before."""
        if first or now - contact.linked_at > CALM_S:
            contact.pause_s = PAUSE_S
        contact.look_at = now + (FIRST_LOOK_S if first else contact.pause_s)
        contact.linked_at = now

    def changed(self, contact: Contact, now: float) -> None:
        """One of the two machines has other addresses now: look soon."""
        if not contact.trials:
            contact.look_at = min(contact.look_at, now + FIRST_LOOK_S)

    def stop(self, contact: Contact) -> None:
        for endpoint in list(contact.trials):
            self._drop(contact, endpoint)

    def _drop(self, contact: Contact, endpoint: str) -> None:
        self.take(contact, endpoint)
        self._dialer.hang_up(endpoint)

    def take(self, contact: Contact, endpoint: str) -> None:
        """Leave a connection to somebody else, if it is one of these."""
        self._open -= contact.trials.pop(endpoint, None) is not None

    def failed(self, contact: Contact, endpoint: str, now: float) -> None:
        self._give_up(contact, endpoint)
        self._judge(contact, now)

    def _give_up(self, contact: Contact, endpoint: str) -> None:
        contact.dead.add(address_of(endpoint))
        self._drop(contact, endpoint)

    def _path(self, contact: Contact, endpoint: str, rtt_s: float) -> NetworkPath:
        address = address_of(endpoint)
        measured = contact.measured[address].rate if address in contact.measured else 0.0
        route = self._dialer.route(endpoint)
        return NetworkPath(host_of(address), route, rtt_s, measured, way_of(address) == "relayed")

    def tick(self, contact: Contact, now: float) -> None:
        if not contact.trials:
            if now >= contact.look_at:
                self._look(contact, now)
            return
        for endpoint, trial in list(contact.trials.items()):
            if not trial.why and trial.answers >= ANSWERS:
                continue  # it waits for the others
            if now >= trial.deadline:
                self._give_up(contact, endpoint)
            elif now >= trial.ping_at:
                self._nonce += 1
                trial.pings[self._nonce] = now
                trial.ping_at = now + EVERY_S
                self._dialer.out.append(SendLink(endpoint, Ping(nonce=self._nonce, sent=now)))
                contact.ping_at = min(contact.ping_at, now)  # to compare with the link as it is now
        self._judge(contact, now)

    def _look(self, contact: Contact, now: float) -> None:
        if contact.rtt.least == math.inf or self._open >= MOST:
            contact.look_at = now + FIRST_LOOK_S
            return
        contact.look_at = now + contact.pause_s
        contact.pause_s = min(2 * contact.pause_s, LONGEST_PAUSE_S)
        used = address_of(contact.endpoint)
        dialer = self._dialer
        if used == contact.who.local_endpoint:
            contact.look_at = math.inf
            return
        old = self._path(contact, contact.endpoint, contact.rtt.least)
        keys = dict(contact.candidates(dialer.me))
        good = [at for at in keys if at != used and promises(host_of(at), dialer.route(at), old)]
        good.sort(key=lambda address: -dialer.route(address).carries)
        for address in good[:AT_ONCE]:
            endpoint = dialer.dial_beside(contact, address, keys[address])
            contact.trials[endpoint] = PathTrial(now + dialer.settings.hello_timeout_s)
            self._open += 1

    def up(self, contact: Contact, endpoint: str, now: float) -> None:
        trial = contact.trials[endpoint]
        trial.deadline = now + PATIENCE_S
        contact.dead.discard(address_of(endpoint))
        if way_of(contact.endpoint) == "called":  # it has not heard our name yet
            self._dialer.greet(endpoint)
        else:
            trial.ping_at = now

    def heard(self, contact: Contact, endpoint: str, message: Message, now: float) -> bool:
        """An answer came. True: this is the link from now on."""
        trial = contact.trials[endpoint]
        if isinstance(message, Pong):
            sent = trial.pings.pop(message.nonce, None)
            if sent is not None:
                trial.answers, trial.rtt_s = trial.answers + 1, min(trial.rtt_s, now - sent)
                self._judge(contact, now)
        elif isinstance(message, Welcome) and message.who.peer == contact.peer:
            if trial.why:
                return True
            trial.ping_at = now
        else:
            self.failed(contact, endpoint, now)
        return False

    def _judge(self, contact: Contact, now: float) -> None:
        """Change over once everybody has answered often enough or is out, if it is worth it."""
        trials = contact.trials
        if not trials or any(trial.why or trial.answers < ANSWERS for trial in trials.values()):
            return
        old = self._path(contact, contact.endpoint, contact.rtt.least)
        paths = {endpoint: self._path(contact, endpoint, trial.rtt_s) for endpoint, trial in trials.items()}
        best = min(paths, key=lambda endpoint: paths[endpoint].seconds(measured=False))
        why = better(paths[best], old)
        for endpoint in list(trials):
            if endpoint != best or not why:
                self._drop(contact, endpoint)
        if why:
            trials[best].why = why
            trials[best].ping_at = math.inf
            trials[best].deadline = now + PATIENCE_S
            self._dialer.greet(best)
