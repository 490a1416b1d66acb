"""Applies membership updates and spreads them by gossip (SWIM's dissemination component).

A new update is pushed immediately to a few monitored members, so it crosses the cluster in a few network
delays. It is then piggybacked on probes a bounded number of times, least-sent updates first (SWIM, section
4.1). A member is suspected before it is declared dead, and the suspicion timeout shrinks as more members
confirm it (Lifeguard: Dadgar, Phillips and Currey 2017).

An update is the tuple ``(member, incarnation, status, reporter, reason)``. It does not include the member's
identity (name, key and addresses), which is requested with ``AskCards`` and arrives in a ``Card``.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass, field

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.gossip.members import (
    ALIVE,
    DEAD,
    INCARNATIONS_PER_START,
    LEFT,
    MONITOR_RINGS,
    SUSPECT,
    MemberList,
    MemberState,
    same_process,
)
from frogzmq.fabric.core.gossip.runtime import MemberDeparted, MemberJoined, MemberSuspected, Runtime
from frogzmq.fabric.wire.limits import MEMBER_REASON_CHARS, REQUESTED_IDENTITIES, WORST_HEALTH_SCORE
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.membership import AskCards, Card, MemberUpdate, News

FANOUT = 4  # members that a new update is pushed to; pushes reach 98% of the cluster, and probes the rest
RETRANSMIT_FACTOR = 4.0  # the number of sends per update is this factor * log10(members) (SWIM's lambda)
PIGGYBACK_COUNT = 6  # updates piggybacked on a probe or an ack
PUSH_BATCH_SIZE = 128  # updates in one ``News`` message
CONFIRMATIONS = 3  # independent confirmations that minimize the suspicion timeout (Lifeguard's K)
IDENTITY_TIMEOUT_S = 60.0  # a member whose identity is still unknown after this long is suspected
IDENTITY_BACKOFF = 0.25  # the delay before the next request, as a fraction of the time waited so far
MAX_INCARNATION = (1 << 63) - 1
_UNSAFE_CHARS = re.compile(r"[^ !#-\[\]-~]")


def sanitize_reason(text: str) -> str:
    """Truncate a reason, and replace characters that are not printable ASCII or that JSON would escape."""
    return _UNSAFE_CHARS.sub("'", text[:MEMBER_REASON_CHARS])


def retransmit_limit(members: int) -> int:
    """Return how many times an update is sent in a cluster of this size."""
    return max(2 * MONITOR_RINGS, math.ceil(RETRANSMIT_FACTOR * math.log10(members + 1)))


@dataclass(slots=True)
class Suspicion:
    """A suspected member. It is declared dead at ``deadline`` unless it increases its incarnation."""

    incarnation: int
    since: float
    shortest_s: float
    longest_s: float
    needed: int  # confirmations that give the shortest timeout; 0 if no other member can confirm
    is_doubtful: bool = False  # it began when this peer had the worst health score
    accusers: dict[PeerId, str] = field(default_factory=dict)  # members that suspect it, with their reasons

    def confirm(self, reporter: PeerId, reason: str) -> bool:
        """Add an accuser. Returns False if it was already counted or there are enough accusers."""
        if reporter in self.accusers or len(self.accusers) > CONFIRMATIONS:
            return False
        self.accusers[reporter] = reason
        return True

    @property
    def deadline(self) -> float:
        """When the suspect is declared dead. The timeout shrinks with the logarithm of the confirmations."""
        confirmations = len(self.accusers) - 1
        if confirmations >= self.needed:
            return self.since + self.shortest_s
        fraction = math.log(confirmations + 1) / math.log(self.needed + 1)
        return self.since + self.longest_s - (self.longest_s - self.shortest_s) * fraction


@dataclass(slots=True, eq=False)
class PendingUpdate:
    """An update that is being spread."""

    update: MemberUpdate
    source: PeerId  # the member that it came from, to which it is not sent back
    times_sent: int = 0


@dataclass(slots=True)
class IdentityRequest:
    """The search for the identity of a live member."""

    source: PeerId  # the member to ask next
    since: float
    due: float


def _key(update: MemberUpdate) -> tuple[PeerId, PeerId | None]:
    """Return an update's queue key. There is one update per member, plus one suspicion per accuser."""
    return update[0], update[3] if update[2] == SUSPECT else None


class UpdateQueue:
    """The updates that this peer is spreading. A new update replaces an older one with the same key."""

    def __init__(self) -> None:
        self.active: dict[tuple[PeerId, PeerId | None], PendingUpdate] = {}
        self.unpushed: list[PendingUpdate] = []

    def add(self, update: MemberUpdate, source: PeerId) -> None:
        pending = self.active[_key(update)] = PendingUpdate(update, source)
        self.unpushed.append(pending)

    def take_piggyback(self, to: PeerId, limit: int, first: MemberUpdate | None = None) -> list[MemberUpdate]:
        """Return the updates to piggyback on a message to ``to``. ``first`` is always included."""
        updates = [first] if first is not None else []
        for pending in sorted(self.active.values(), key=lambda pending: pending.times_sent)[:PIGGYBACK_COUNT]:
            if pending.source != to and pending.update != first:
                updates.append(pending.update)
                self._count_sent(pending, 1, limit)
        return updates

    def flush(self, to: tuple[PeerId, ...], limit: int) -> list[tuple[PeerId, list[MemberUpdate]]]:
        """Return one batch of new updates for each peer in ``to``. Further updates wait for the next call."""
        batch = [
            pending
            for pending in self.unpushed[:PUSH_BATCH_SIZE]
            if self.active.get(_key(pending.update)) is pending
        ]
        self.unpushed = self.unpushed[PUSH_BATCH_SIZE:]
        for pending in batch:
            self._count_sent(pending, len(to), limit)
        per_peer = [(peer, [pending.update for pending in batch if pending.source != peer]) for peer in to]
        return [(peer, updates) for peer, updates in per_peer if updates]

    def _count_sent(self, pending: PendingUpdate, times: int, limit: int) -> None:
        pending.times_sent += times
        if pending.times_sent >= limit:
            self.active.pop(_key(pending.update), None)


class Dissemination:
    """Owns the member list: applies updates to it, tracks suspicions and spreads the changes."""

    def __init__(self, runtime: Runtime, members: MemberList) -> None:
        self.runtime = runtime
        self.members = members
        self.me = members.me
        self.updates = UpdateQueue()
        self.suspects: dict[PeerId, Suspicion] = {}
        self.unidentified: dict[PeerId, IdentityRequest] = {}
        self.leaving = False
        self._flush_at = -1.0
        self._flushing = self._requesting_identities = False

    @property
    def incarnation(self) -> int:
        return self.members.records[self.me].incarnation

    @property
    def limit(self) -> int:
        """The number of times that an update is sent at the current cluster size."""
        return retransmit_limit(self.members.live_count)

    # ---------------------------------------------------------------------- updates
    def apply_all(self, updates: Iterable[MemberUpdate], source: PeerId, now: float) -> None:
        """Apply the updates received from ``source``, skipping those that are already known."""
        known = self.members.records
        for update in updates:
            member = known.get(update[0])
            if member is None or update[1:3] > member[:2] or update[0] == self.me:
                self.apply(update, source, now)

    def apply(self, update: MemberUpdate, source: PeerId, now: float, *, spread: bool = True) -> None:
        """Apply one update and, if it is new, spread it. A suspicion or failure of this peer is refuted."""
        peer, incarnation, status = update[:3]
        if peer == self.me:
            if incarnation > self.incarnation or (status > ALIVE and incarnation == self.incarnation):
                self.runtime.adjust_health(1)
                self.refute(incarnation, now)
            return
        if not self.members.accepts(peer, (incarnation, status)):
            return
        if status == ALIVE:
            self._mark_alive(peer, incarnation, source, now)
        elif status == SUSPECT:
            self._mark_suspect(update, source, now)
        elif peer in self.members.records:
            self._mark_gone(update, now)
        else:
            return  # the departure of a member that this peer never knew
        if spread:
            self.spread(update, source, now)

    def accuse(self, peer: PeerId, reason: str, now: float, others: Iterable[PeerId] = ()) -> None:
        """Suspect ``peer`` because it did not answer this peer or the indirect probes sent by ``others``."""
        # The suspicion is not spread. The suspect has links only to the members that monitor it, so no other
        # member could confirm the suspicion or pass it on to the suspect.
        member = self.members.records.get(peer)
        if member is None or member.status >= DEAD:
            return
        if peer not in self.suspects:
            self._mark_suspect(
                (peer, member.incarnation, SUSPECT, self.me, sanitize_reason(reason)), self.me, now
            )
            self.runtime.notices.append(MemberSuspected(peer, reason))
        suspicion = self.suspects[peer]
        # A list instead of a generator, so that ``any`` does not skip the remaining reporters.
        if any([suspicion.confirm(reporter, "") for reporter in (self.me, *others)]):
            self.runtime.call_at(suspicion.deadline, self._on_suspicion_timeout, peer)

    def clear_suspicion(self, peer: PeerId) -> None:
        """End this peer's own suspicion of ``peer``, which has turned out to be alive."""
        if self.me in self.suspects[peer].accusers:
            del self.suspects[peer]
            self.members.put(peer, self.members.records[peer]._replace(status=ALIVE))

    def revive(self, update: MemberUpdate, source: PeerId, now: float) -> None:
        """Revive a member that this peer declared dead while isolated, if the update reports it alive."""
        peer, incarnation, status = update[:3]
        member = self.members.records.get(peer)
        if status <= SUSPECT and member is not None and member[:2] == (incarnation, DEAD):
            self._mark_alive(peer, incarnation, source, now)

    def leave(self, reason: str) -> None:
        """Announce that this peer is leaving. The caller must then send the messages in ``out`` and stop."""
        self.leaving = True
        update = (self.me, self.incarnation, LEFT, self.me, sanitize_reason(reason))
        for peer in self.members.monitored:
            self.runtime.send(peer, News(rows=[update]))

    def refute(self, incarnation: int, now: float) -> None:
        """Increase this peer's incarnation beyond ``incarnation`` and announce that it is alive."""
        own_state = self.members.records[self.me]
        if incarnation > own_state.incarnation and not same_process(incarnation, own_state.incarnation):
            # The incarnation belongs to an earlier process on this machine, from before the clock was set
            # back. Skip to the first incarnation of a later start, so that other members request this
            # process's identity.
            incarnation |= INCARNATIONS_PER_START - 1
        raised = min(MAX_INCARNATION, max(incarnation, own_state.incarnation) + 1)
        if self.leaving or raised == own_state.incarnation:
            return
        self.members.put(self.me, own_state._replace(incarnation=raised))
        self.spread((self.me, raised, ALIVE, self.me, ""), self.me, now)

    def _identity_of(self, peer: PeerId, incarnation: int) -> Identity | None:
        """Return the member's identity, if it is known and belongs to the same process as ``incarnation``."""
        old = self.members.records.get(peer)
        return old.who if old is not None and same_process(old.incarnation, incarnation) else None

    def _mark_alive(self, peer: PeerId, incarnation: int, source: PeerId, now: float) -> None:
        old = self.members.records.get(peer)
        who = self._identity_of(peer, incarnation)
        self.suspects.pop(peer, None)
        self.members.put(peer, MemberState(incarnation, ALIVE, who))
        if old is not None and old.status <= SUSPECT and not same_process(old.incarnation, incarnation):
            self.runtime.notices.append(MemberDeparted(peer, "it restarted", LEFT))
        if who is None:
            self._request_identity(peer, source, now)
        elif old is not None and old.status >= DEAD:
            self.runtime.notices.append(MemberJoined(peer, who))

    def _mark_suspect(self, update: MemberUpdate, source: PeerId, now: float) -> None:
        peer, incarnation, _, reporter, reason = update
        who = self._identity_of(peer, incarnation)
        self.members.put(peer, MemberState(incarnation, SUSPECT, who))
        if who is None:
            self._request_identity(peer, source, now)
        shortest = self.runtime.timing.min_suspicion_s
        needed = max(0, min(CONFIRMATIONS, self.members.live_count - 3))
        longest = shortest * self.runtime.timing.max_suspicion_factor
        is_doubtful = self.runtime.health_score == WORST_HEALTH_SCORE
        suspicion = self.suspects[peer] = Suspicion(incarnation, now, shortest, longest, needed, is_doubtful)
        suspicion.confirm(reporter, reason)
        self.runtime.call_at(suspicion.deadline, self._on_suspicion_timeout, peer)

    def _on_suspicion_timeout(self, peer: PeerId, now: float) -> None:
        suspicion = self.suspects.get(peer)
        if suspicion is None or now < suspicion.deadline:
            return
        reason = next((text for text in suspicion.accusers.values() if text), "")
        # A peer that may have been cut off itself must not get the others declared dead when it returns. They
        # learn of a real failure by anti-entropy, as a suspicion that the member can refute.
        is_certain = len(suspicion.accusers) > 1 and not suspicion.is_doubtful
        self.apply((peer, suspicion.incarnation, DEAD, self.me, reason), self.me, now, spread=is_certain)

    def _mark_gone(self, update: MemberUpdate, now: float) -> None:
        peer, incarnation, status, reporter, cause = update
        suspicion = self.suspects.pop(peer, None)
        self.unidentified.pop(peer, None)
        if status == LEFT:
            reason = f"it left: {cause}" if cause else "it left"
        else:
            other_accusers = len(suspicion.accusers) - 1 if suspicion is not None else 0
            reporter_state = self.members.records.get(reporter)
            if reporter_state is not None and reporter_state.who is not None:
                name = reporter_state.who.name
            else:
                name = reporter
            reason = f"{cause or 'no response'} (reported by {name}" + (
                f" and {other_accusers} more)" if other_accusers > 0 else ")"
            )
        was_live = not self.members.is_gone(peer)
        member = MemberState(incarnation, status, self._identity_of(peer, incarnation))
        self.members.depart(peer, member, reason, now)
        if was_live:
            self.runtime.notices.append(MemberDeparted(peer, reason, status))

    # -------------------------------------------------------------------------- spreading
    def spread(self, update: MemberUpdate, source: PeerId, now: float) -> None:
        """Queue an update. It is pushed immediately after a quiet period, otherwise with the next batch."""
        self.updates.add(update, source)
        if not self._flushing:
            self._flushing = True
            self.runtime.call_at(max(now, self._flush_at), self._flush)

    def _flush(self, _: None, now: float) -> None:
        self._flush_at = now + self.runtime.timing.batch_interval_s
        targets = self.members.monitored
        if len(targets) > FANOUT:
            targets = tuple(self.runtime.rng.sample(targets, FANOUT))
        for peer, updates in self.updates.flush(targets, self.limit):
            self.runtime.send(peer, News(rows=updates))
        self._flushing = bool(self.updates.unpushed)
        if self._flushing:
            self.runtime.call_at(self._flush_at, self._flush)

    # ------------------------------------------------------------ member identities
    def on_connected(self, who: Identity, incarnation: int, now: float) -> None:
        """Record a member that has sent its own identity and is therefore alive."""
        member = self.members.records.get(who.peer)
        if member is None or incarnation > member.incarnation:
            self.apply((who.peer, incarnation, ALIVE, who.peer, ""), who.peer, now)
        self.on_card(who.peer, Card(incarnation=incarnation, who=who), now)

    def on_card(self, source: PeerId, message: Card, now: float) -> None:
        peer = message.who.peer
        member = self.members.records.get(message.who.peer)
        if member is None or member.who or not same_process(message.incarnation, member.incarnation):
            return
        self.members.records[peer] = member._replace(who=message.who)
        self.unidentified.pop(peer, None)
        if member.status <= SUSPECT:
            self.runtime.notices.append(MemberJoined(peer, message.who))

    def on_ask_cards(self, source: PeerId, message: AskCards, now: float) -> None:
        for peer in message.peers:
            member = self.members.records.get(peer)
            if member is not None and member.who is not None:
                self.runtime.send(source, Card(incarnation=member.incarnation, who=member.who))

    def _request_identity(self, peer: PeerId, source: PeerId, now: float) -> None:
        self.unidentified[peer] = IdentityRequest(source, since=now, due=now)
        if not self._requesting_identities:
            self._requesting_identities = True
            self.runtime.call_at(now, self._send_identity_requests)

    def _send_identity_requests(self, _: None, now: float) -> None:
        """Request the unknown identities. Each retry goes to a randomly chosen member."""
        self._requesting_identities = bool(self.unidentified)
        if not self._requesting_identities:
            return
        members = self.members
        batches = dict[PeerId, list[PeerId]]()
        for peer, request in list(self.unidentified.items()):
            if now > request.since + IDENTITY_TIMEOUT_S:  # It cannot be probed, so gossip must ask it.
                update = (peer, members.records[peer].incarnation, SUSPECT, self.me, "unknown identity")
                self.apply(update, self.me, now)
            elif now >= request.due and len(batches.setdefault(request.source, [])) < REQUESTED_IDENTITIES:
                batches[request.source].append(peer)
        others = [other for other in members.monitored if members.has_identity(other)]
        # If most monitored members are unidentified too, as when they have just started, ask any member.
        if 2 * len(others) < len(members.monitored):
            others = [peer for peer in members if members.has_identity(peer) and peer != self.me]
        for source, peers in batches.items():
            self.runtime.send(source, AskCards(peers=peers))
            next_source = self.runtime.rng.choice(others) if others else source
            for peer in peers:
                request = self.unidentified[peer]
                request.source = next_source
                request.due = now + IDENTITY_BACKOFF * (now - request.since)
        self.runtime.call_at(now + 2 * self.runtime.timing.ack_timeout_s, self._send_identity_requests)
