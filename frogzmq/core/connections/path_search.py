"""The search for a better path to a peer than the link in use; ``core.connections.routes`` has the rule.

Now and then, and when addresses have changed, connections are made beside the link to addresses that promise
more. Round trips are asked for on all, and where the gain is clear the best becomes the link. The search is
made more rarely after each in vain and after each change, so nothing goes back and forth.
"""

from __future__ import annotations

import math

from frogzmq.core.connections.contact import Contact, PathTrial, address_of, host_of, way_of
from frogzmq.core.connections.dialer import Dialer
from frogzmq.core.connections.routes import Path, better, promises
from frogzmq.core.effects import SendLink
from frogzmq.wire.messages import Message, Ping, Pong, Welcome

FIRST_LOOK_S = 1.0  # from the first link of a job to the first search
PAUSE_S, LONGEST_PAUSE_S = 5.0, 120.0  # from a search or a change to the next search: doubled each time
CALM_S = 600.0  # a link that stood for so long is no sign of going back and forth
AT_ONCE, MOST = 4, 32  # addresses of one peer that are tried at a time, and about so many of all
PATIENCE_S, EVERY_S, ANSWERS = 5.0, 0.3, 6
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

    def _path(self, contact: Contact, endpoint: str, rtt_s: float) -> Path:
        address = address_of(endpoint)
        measured = contact.measured[address].rate if address in contact.measured else 0.0
        route = self._dialer.route(endpoint)
        return Path(host_of(address), route, rtt_s, measured, way_of(address) == "relayed")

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
        used, dialer = address_of(contact.endpoint), self._dialer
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
            trials[best].why, trials[best].ping_at = why, math.inf
            trials[best].deadline = now + PATIENCE_S
            self._dialer.greet(best)
