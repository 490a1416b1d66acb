"""The SWIM gossip protocol for one peer, with the Lifeguard extensions that reduce false reports of failure.

``Swim`` is the protocol as a state machine that knows nothing about links. ``Membership`` runs it over the
links of a real peer.

The caller of ``Swim`` invokes a method for each event and passes the current time. It then drains ``out``
(messages to members) and ``notices`` (membership changes), and calls ``tick`` at ``deadline``. Messages may
be lost, duplicated or delayed. Sending to a member that is not monitored may require a new connection first.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from itertools import filterfalse, islice
from random import Random
from typing import Any

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import Effect, ReplyOn, Send, SendOnLink
from frogzmq.fabric.core.events import LinkReceived, PeerDown, PeerUp, Received
from frogzmq.fabric.core.gossip.anti_entropy import AntiEntropy
from frogzmq.fabric.core.gossip.dissemination import Dissemination, sanitize_reason
from frogzmq.fabric.core.gossip.failure_detector import FailureDetector
from frogzmq.fabric.core.gossip.member_table import RECONNECT_NONCE, MemberTable
from frogzmq.fabric.core.gossip.members import (
    ALIVE,
    INCARNATIONS_PER_START,
    LEFT,
    SUSPECT,
    MemberList,
    first_incarnation,
    start_ms,
)
from frogzmq.fabric.core.gossip.runtime import MemberDeparted, MemberJoined, Notice, Runtime
from frogzmq.fabric.wire.messages import membership
from frogzmq.fabric.wire.messages.base import Control, Identity
from frogzmq.fabric.wire.messages.connections import Hello


class Swim:
    """The membership protocol of one peer. ``who`` is its identity; see ``members`` for ``incarnation``."""

    def __init__(self, who: Identity, incarnation: int, rng: Random) -> None:
        self.me = who.peer
        self.runtime = Runtime(rng)
        self.members = MemberList(self.me, incarnation, who)
        self.dissemination = Dissemination(self.runtime, self.members)
        self.table = MemberTable(self.runtime, self.dissemination)
        self.anti_entropy = AntiEntropy(self.runtime, lambda: self.members.monitored)
        self.anti_entropy.add(self.table)
        self.detector = FailureDetector(self.runtime, self.dissemination, self.anti_entropy)
        self._handlers: dict[type[membership.GossipControl], Callable[[PeerId, Any, float], None]] = {
            membership.Probe: self._on_probe,
            membership.Alive: self._on_alive,
            membership.News: self._on_news,
            membership.ProbeFor: self.detector.on_probe_for,
            membership.ProbedFor: self.detector.on_probed_for,
            membership.Compare: self.anti_entropy.on_compare,
            membership.Compared: self.anti_entropy.on_compared,
            membership.Digests: self.anti_entropy.on_digests,
            membership.Share: self.table.on_share,
            membership.AskCards: self.dissemination.on_ask_cards,
            membership.Card: self.dissemination.on_card,
        }

    def start(self, now: float) -> None:
        """Start the timers that are needed. A peer without other members needs none and is never woken."""
        if self.detector.idle and self.members.live_count > 1:
            self.detector.start(now)
        if self.table.idle and self.members.gone:
            self.table.start(now)

    def receive(self, source: PeerId, message: membership.GossipControl, now: float) -> None:
        """Handle a message from another member."""
        self._handlers[type(message)](source, message, now)
        self.detector.on_message(source, now)
        if source in self.dissemination.suspects:
            self.dissemination.clear_suspicion(source)
        if isinstance(message, membership.Probe):
            # This comes last, so that the message does not count as the answer to the new probe.
            self.detector.probe_early(now)
        if self.detector.idle or self.table.idle:
            self.start(now)

    def tick(self, now: float) -> None:
        self.runtime.run(now)
        if self.table.idle:
            self.start(now)

    def on_connected(self, who: Identity, incarnation: int, now: float) -> None:
        """Add a member that is directly connected, through a configured address or an inbound connection."""
        is_new = not self.members.is_live(who.peer)
        self.dissemination.on_connected(who, incarnation, now)
        if is_new:
            self.anti_entropy.compare(who.peer, membership.TableId.MEMBERS, now)
        self.start(now)

    def on_link_lost(self, peer: PeerId, reason: str, now: float) -> None:
        """Suspect a member immediately, because it cannot be reached or its connection has closed."""
        self.dissemination.accuse(peer, reason, now)
        if peer in self.dissemination.suspects:
            self.detector.probe(peer, now)

    def on_left(self, peer: PeerId, reason: str, now: float) -> None:
        """Record that a member has shut down cleanly."""
        member = self.members.records.get(peer)
        if member is not None:
            self.dissemination.apply(
                (peer, member.incarnation, LEFT, peer, sanitize_reason(reason)), peer, now
            )
        self.start(now)

    def drain(self) -> tuple[list[tuple[PeerId, Control]], list[Notice]]:
        """Return and clear the outgoing ``(recipient, message)`` pairs and the notices."""
        runtime = self.runtime
        out = runtime.out
        notices = runtime.notices
        runtime.out = []
        runtime.notices = []
        return out, notices

    def _on_probe(self, source: PeerId, message: membership.Probe, now: float) -> None:
        self._on_news(source, message, now)
        self.detector.on_probe(source, message, now)
        self.anti_entropy.check_digests(source, message.digests, now)

    def _on_alive(self, source: PeerId, message: membership.Alive, now: float) -> None:
        self._on_news(source, message, now)
        self.detector.on_alive(source, message, now)
        if message.nonce == RECONNECT_NONCE:
            self.anti_entropy.compare(source, membership.TableId.MEMBERS, now)
        self.anti_entropy.check_digests(source, message.digests, now)

    def _on_news(self, source: PeerId, message: membership.News | membership.ProbeBase, now: float) -> None:
        self.dissemination.apply_all(message.rows, source, now)
        for peer, _, status, _, _ in message.rows:
            # If this peer monitors the suspect, probe it. The probe carries the suspicion for it to refute.
            suspected = status == SUSPECT and peer in self.dissemination.suspects
            if suspected and peer in self.members.monitored and self.members.has_identity(peer):
                self.detector.probe(peer, now)

    def snapshot(self) -> list[dict[str, Any]]:
        """Return one status row per member. The key ``watched`` is whether this peer monitors it."""
        rows = []
        states = ("alive", "suspect", "dead", "left")
        for peer, member in self.members.records.items():
            departure = self.members.gone.get(peer)
            suspicion = self.dissemination.suspects.get(peer)
            row = {
                "peer": peer,
                "name": member.who.name if member.who is not None else "",
                "state": "self" if peer == self.me else states[member.status],
                "incarnation": member.incarnation,
                "started_s": member.incarnation // INCARNATIONS_PER_START / 1000,
                "refuted": member.incarnation % INCARNATIONS_PER_START,
                "watched": peer in self.members.monitored,
                "rtt_s": self.detector.rtts.get(peer),
                "estimated_rtt_s": self.detector.estimate(peer) if peer != self.me else None,
                "reason": "",
            }
            if member.status > SUSPECT and departure is not None:
                row["reason"] = departure.reason
            elif suspicion is not None:
                row["reason"] = f"suspected by {', '.join(suspicion.accusers)}"
            rows.append(row)
        return rows

    def check(self) -> None:
        """Assert the invariants. Used by tests and the simulator."""
        self.members.check()
        for peer, suspicion in self.dissemination.suspects.items():
            assert self.members.records[peer][:2] == (suspicion.incarnation, SUSPECT)
        updates = self.dissemination.updates.active.values()
        limit = self.dissemination.limit
        assert all(update.times_sent < limit + 8 for update in updates)


# ----------------------------------------------------------------------------------------------------
# Membership in a real peer. SWIM's messages use the peer table's links.
#
# Known hosts, configured addresses and members that monitor each other (eight per member, see ``members``)
# have a link even if no job needs one. Such links are *idle*: the peer table rarely pings them, and SWIM
# decides whether the other end is alive. A message to any other member opens a temporary link. A link that
# neither side needs is closed by agreement, so that neither side mistakes it for a failure. Only
# ``core.connections.table`` decides whether the machines of a job are alive, and it reports its verdicts
# here.

SWEEP_INTERVAL_S = 10.0  # interval between checks for unneeded links
LINGER_S = 30.0  # a link stays open at least this long, in case it is needed again
MAX_QUEUED_MESSAGES = 8  # per member, while its link is being established
QUEUE_TIMEOUT_S = 5.0  # queued messages are dropped after this long

EffectHandler = Callable[[list[Effect], float, list[Effect]], None]


class Membership:
    """Runs ``Swim`` over a peer's links.

    ``dispatch`` is a callback that passes the peer table's effects to the rest of the core.
    """

    def __init__(self, me: Identity, peers: PeerTable, rng: Random, dispatch: EffectHandler) -> None:
        self.me = me
        self.peers = peers
        self._dispatch = dispatch
        self.swim = Swim(me, first_incarnation(start_ms(me)), rng)
        self.members = self.swim.members
        self.anti_entropy = self.swim.anti_entropy
        self.on_departed: Callable[[PeerId, float, list[Effect]], None] = lambda peer, now, out: None
        # Machines that a job needs. They stay in the set while any job is running on this machine.
        self.job_peers: set[PeerId] = set()
        # Messages for members without a link: peer -> (time of the first message, messages).
        self._queued: dict[PeerId, tuple[float, deque[Control]]] = {}
        self._opened_at: dict[PeerId, float] = {}
        # Inbound connections of members that cannot be dialed, such as those behind NAT.
        self._inbound_routes: dict[PeerId, bytes] = {}
        self._sweep_at = math.inf

    @property
    def deadline(self) -> float:
        return min(self.swim.runtime.deadline, self._sweep_at)

    def tick(self, now: float, out: list[Effect], *, busy: bool) -> None:
        """Run the timers that are due. ``busy`` is whether any job is running on this machine."""
        self.swim.tick(now)
        self._flush(now, out)
        if now >= self._sweep_at:
            self._sweep(now, out, busy=busy)

    def received(self, event: Received | LinkReceived, now: float, out: list[Effect]) -> None:
        """Handle a message from another member, received on either an inbound or an outbound connection."""
        message = event.message
        assert isinstance(message, membership.GossipControl)
        peer = event.peer if isinstance(event, Received) else self.peers.peer_at(event.endpoint)
        if peer is None:
            return
        if isinstance(message, membership.CloseLink):
            self._on_close_link(peer, event, out)
            return
        if isinstance(event, Received) and not self.peers.is_up(peer):
            self._inbound_routes[peer] = event.route
        self.swim.receive(peer, message, now)
        self._flush(now, out)

    def peer_up(self, event: PeerUp, now: float, out: list[Effect]) -> None:
        if not self.peers.authorization.is_trusted(event.peer):
            return
        who = self.peers.identity_of(event.peer)
        assert who is not None
        self._opened_at[event.peer] = now
        self._inbound_routes.pop(event.peer, None)
        self._sweep_at = min(self._sweep_at, now + SWEEP_INTERVAL_S)
        since, queued = self._queued.pop(event.peer, (0.0, deque()))
        if now - since <= QUEUE_TIMEOUT_S:
            out.extend(Send(event.peer, message) for message in queued)
        self.swim.on_connected(who, first_incarnation(start_ms(who)), now)
        self.anti_entropy.link_up(event.peer)
        self._flush(now, out)

    def authorization_changed(self, now: float, out: list[Effect]) -> None:
        """Add the partners that have become trusted while they were connected."""
        for peer in self.peers.reachable():
            if peer not in self._opened_at:
                self.peer_up(PeerUp(peer, self.peers.contacts[peer].epoch), now, out)

    def peer_down(self, event: PeerDown, now: float, out: list[Effect]) -> None:
        self._opened_at.pop(event.peer, None)
        self._queued.pop(event.peer, None)
        self.swim.on_link_lost(event.peer, event.reason.partition(": ")[2] or event.reason, now)
        self._flush(now, out)

    def on_bye(self, peer: PeerId, reason: str, now: float, out: list[Effect]) -> None:
        self.swim.on_left(peer, reason, now)
        self._flush(now, out)

    def on_identity_changed(self, me: Identity) -> None:
        self.me = me
        self.members.records[me.peer] = self.members.records[me.peer]._replace(who=me)

    def _flush(self, now: float, out: list[Effect]) -> None:
        """Process the notices and send the messages that ``Swim`` has produced, until none are left."""
        while True:
            outgoing, notices = self.swim.drain()
            if not outgoing and not notices:
                return
            for notice in notices:
                self._on_notice(notice, now, out)
            for peer, message in outgoing:
                self._send(peer, message, now, out)

    def _send(self, peer: PeerId, message: Control, now: float, out: list[Effect]) -> None:
        if not self.peers.authorization.is_trusted(peer):
            return
        if self.peers.is_up(peer):
            out.append(Send(peer, message))
            return
        if peer in self._inbound_routes:
            out.append(ReplyOn(self._inbound_routes[peer], message))
            return
        since, queued = self._queued.get(peer, (-math.inf, deque()))
        if now - since > QUEUE_TIMEOUT_S:
            since, queued = self._queued[peer] = (now, deque(maxlen=MAX_QUEUED_MESSAGES))
        queued.append(message)
        self._connect(peer, now, out)

    def _connect(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        member = self.members.records.get(peer)
        if member is None or member.who is None or self.peers.is_up_or_connecting(peer):
            return
        latest = self.peers.identity_of(peer)  # may have newer addresses for the same process
        same_instance = latest is not None and latest.instance == member.who.instance
        who = latest if latest is not None and same_instance else member.who
        self._dispatch(self.peers.connect_for_gossip(who, now, is_alive=member.status == ALIVE), now, out)

    def _on_notice(self, notice: Notice, now: float, out: list[Effect]) -> None:
        if isinstance(notice, MemberJoined):
            # The member's records were rejected while it was unknown or dead.
            self.anti_entropy.retry(membership.TableId.JOBS)
            self.anti_entropy.retry(membership.TableId.HOLDINGS)
            if notice.peer in self.members.monitored:
                self._connect(notice.peer, now, out)
        elif isinstance(notice, MemberDeparted):
            self._inbound_routes.pop(notice.peer, None)
            # A member that only restarted is not gone.
            if self.members.is_gone(notice.peer) and notice.peer not in self.job_peers:
                self._dispatch(self.peers.mark_failed(notice.peer, notice.reason, now), now, out)
            self.on_departed(notice.peer, now, out)
            self._dispatch(self.peers.redial_seeds(now), now, out)

    # ---------------------------------------------------- opening and closing links
    def keep_links(self, limit: int, now: float, out: list[Effect]) -> None:
        """Open or keep links to the first ``limit`` members, in order to collect their status reports."""
        others = (peer for peer in self.members.records if peer != self.me.peer)
        for peer in list(islice(filterfalse(self.members.is_gone, others), limit)):
            self.keep_link(peer, now, out)

    def keep_link(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        """Open a link to a member, or postpone closing the existing one."""
        if peer in self._opened_at:
            self._opened_at[peer] = now
        elif self.members.is_live(peer):
            self._connect(peer, now, out)

    def _sweep(self, now: float, out: list[Effect], *, busy: bool) -> None:
        """Open the links that membership needs, and offer to close those that this machine does not need."""
        if not busy:
            for peer in self.job_peers:
                self._dispatch(self.peers.mark_idle(peer, now), now, out)
            self.job_peers.clear()
        for peer in self.members.monitored:
            if not self.peers.is_up(peer) and peer not in self._inbound_routes:
                self._connect(peer, now, out)
        self._queued = {peer: item for peer, item in self._queued.items() if now - item[0] <= QUEUE_TIMEOUT_S}
        for peer, opened in self._opened_at.items():
            if self._is_link_unneeded(peer) and now - opened > LINGER_S:
                out.append(Send(peer, membership.CloseLink(agreed=False)))
        self._sweep_at = now + SWEEP_INTERVAL_S if self._opened_at or self.members.monitored else math.inf

    def _is_link_unneeded(self, peer: PeerId) -> bool:
        if peer in self.job_peers or peer in self.members.monitored or self.peers.is_relaying(peer):
            return False
        return not self.peers.is_configured(peer)

    def _on_close_link(self, peer: PeerId, event: Received | LinkReceived, out: list[Effect]) -> None:
        if self._is_link_unneeded(peer):
            if isinstance(event, Received):
                out.append(ReplyOn(event.route, membership.CloseLink(agreed=True)))
            self._opened_at.pop(peer, None)
            out.extend(self.peers.release(peer))
        elif isinstance(event, LinkReceived):
            # The link became needed after the request, but the other side has already dropped this peer.
            out.append(SendOnLink(event.endpoint, Hello(who=self.me)))

    def snapshot(self) -> dict[str, Any]:
        """Return the membership status. ``living`` counts the live members, and ``pace`` names the timing."""
        return {
            "living": self.members.live_count,
            "pace": self.swim.runtime.timing.name,
            "health": self.swim.runtime.health_score,
            "members": self.swim.snapshot(),
        }
