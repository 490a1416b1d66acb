"""The member list as a replicated table, and recovery from a network partition.

Anti-entropy repairs the updates that gossip missed. Members that were declared dead are probed occasionally,
so a member that was only partitioned rejoins together with the rest of its partition.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterator

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.gossip.anti_entropy import ReplicatedTable
from frogzmq.fabric.core.gossip.dissemination import Dissemination
from frogzmq.fabric.core.gossip.members import ALIVE, DEAD, SUSPECT, bucket_of
from frogzmq.fabric.core.gossip.runtime import Runtime
from frogzmq.fabric.wire.limits import MEMBER_ROWS
from frogzmq.fabric.wire.messages.membership import MemberUpdate, Probe, Share, TableId

HEALTH_MARGIN = 4  # a peer whose health score is this much worse than another's assumes it was isolated
RECONNECT_NONCE = 0  # nonce of a probe to a member that was declared dead


class MemberTable(ReplicatedTable[MemberUpdate]):
    """Synchronizes the member list by anti-entropy, and probes dead members to heal partitions."""

    TABLE = TableId.MEMBERS

    def __init__(self, runtime: Runtime, dissemination: Dissemination) -> None:
        self.runtime = runtime
        self.dissemination = dissemination
        self.members = dissemination.members
        self.digest = self.members.digest
        # Until this time, this peer assumes that it was isolated and revives the members it declared dead.
        self._defers_until = -math.inf
        self.idle = True  # no member is gone, so no reconnect timer is running

    def rows(self, buckets: Container[int], now: float) -> Iterator[tuple[int, MemberUpdate]]:
        me = self.members.me
        for peer, member in self.members.records.items():
            bucket = bucket_of(peer)
            if bucket in buckets:
                # A suspect is reported as alive, because suspicions are not shared.
                status = member.status if member.status >= DEAD else ALIVE
                yield bucket, (peer, member.incarnation, status, me, "")

    def pack(self, rows: list[MemberUpdate]) -> Iterator[Share]:
        live_count = self.members.live_count
        health_score = self.runtime.health_score
        for start in range(0, len(rows), MEMBER_ROWS):
            yield Share(living=live_count, doubt=health_score, rows=rows[start : start + MEMBER_ROWS])

    def settle_s(self, peer: PeerId) -> float:
        """Return how long to wait for gossip to resolve a difference. A dead member gets no gossip, so 0."""
        return 0.0 if self.members.is_gone(peer) else self.runtime.timing.settle_s

    def on_share(self, source: PeerId, message: Share, now: float) -> None:
        """Merge another peer's rows. A failure that only that peer knows of becomes a refutable suspicion.

        The exception is the side of a partition that was clearly the isolated one, because it is much smaller
        or much less healthy. That side withdraws its own declarations of failure. Otherwise a single machine
        that was disconnected for a while would force every member to refute its own failure.

        ``message.living`` is the sender's number of live members, and ``message.doubt`` is its health score.
        """
        me = self.members.me
        live_count = self.members.live_count
        health_score = self.runtime.health_score
        was_isolated = 2 * live_count <= message.living or health_score >= message.doubt + HEALTH_MARGIN
        # An unhealthy sender may be on this side, and merely slower to notice the failures.
        if was_isolated and message.doubt < HEALTH_MARGIN:
            self._defers_until = now + 10 * self.runtime.timing.settle_s
        if now < self._defers_until:
            for update in message.rows:
                self.dissemination.revive(update, source, now)
        updates: list[MemberUpdate] = []
        sender_was_isolated = (
            2 * message.living <= live_count or message.doubt >= health_score + HEALTH_MARGIN
        )
        for update in message.rows:
            peer, incarnation, status = update[:3]
            dead_remotely = status == DEAD and self.members.is_live(peer)
            if dead_remotely and sender_was_isolated and peer != me:
                continue
            if peer == me or self.members.accepts(peer, (incarnation, SUSPECT if dead_remotely else status)):
                suspicion = (peer, incarnation, SUSPECT, peer, "declared dead by another member")
                updates.append(suspicion if dead_remotely else update)
        # Do not spread a large batch: what a joining member learns is already known to all other members.
        # What the larger side of a healed partition learns is new to that side, so it is spread.
        should_spread = len(updates) <= self.members.live_count
        for update in updates:
            self.dissemination.apply(update, source, now, spread=should_spread)

    def start(self, now: float) -> None:
        """Start probing dead members periodically."""
        self.idle = False
        wait = self.runtime.rng.random() * self.runtime.timing.member_reconnect_interval_s
        self.runtime.call_at(now + wait, self._on_reconnect_timer)

    def _on_reconnect_timer(self, _: None, now: float) -> None:
        """Probe a dead member, with a probability that decreases with the size of the cluster.

        The whole cluster then sends about one such probe per ``cluster_reconnect_interval_s``.
        """
        timing = self.runtime.timing
        rng = self.runtime.rng
        members = self.members
        if not members.gone:
            self.idle = True
            return
        self.runtime.call_at(
            now + timing.member_reconnect_interval_s * rng.uniform(0.8, 1.2), self._on_reconnect_timer
        )
        members.forget(timing, now)
        if (
            rng.random() * members.live_count * timing.cluster_reconnect_interval_s
            < timing.member_reconnect_interval_s
        ):
            dead = [p for p in members.gone if members.records[p].status == DEAD and members.has_identity(p)]
            if dead:
                coordinates = (0.0, 0.0, 0.0, 1.5)  # placeholder: the origin, with the maximum error
                digests = [self.digest.total] + [0] * (len(TableId) - 1)
                probe = Probe(nonce=RECONNECT_NONCE, digests=digests, spot=coordinates, others=[], rows=[])
                self.runtime.send(rng.choice(dead), probe)
