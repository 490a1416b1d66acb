"""The member list as a replicated table, and how a cluster reunites after a network partition.

Anti-entropy repairs what rumors missed. Members that were declared dead are probed occasionally, so a member
that was only cut off comes back together with everyone on its side of the partition.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterator

from frogzmq.core.gossip.anti_entropy import ReplicatedTable
from frogzmq.core.gossip.dissemination import Dissemination
from frogzmq.core.gossip.members import ALIVE, DEAD, SUSPECT, bucket_of
from frogzmq.core.gossip.runtime import Runtime
from frogzmq.types import PeerId
from frogzmq.wire.limits import MEMBER_ROWS
from frogzmq.wire.messages import Claim, Probe, Share, TableId

CLEARLY = 4  # a peer whose Lifeguard score is this much worse than another's trusts the other's list
RECALL = 0  # nonce of a probe to a member that was declared dead


class MemberTable(ReplicatedTable[Claim]):
    TABLE = TableId.MEMBERS

    def __init__(self, runtime: Runtime, dissemination: Dissemination) -> None:
        self.runtime = runtime
        self.dissemination = dissemination
        self.members = dissemination.members
        self.digest = self.members.digest
        self._yields_until = -math.inf
        self.resting = True  # no member is dead, so there is none to recall

    def rows(self, buckets: Container[int], now: float) -> Iterator[tuple[int, Claim]]:
        me = self.members.me
        for peer, member in self.members.records.items():
            bucket = bucket_of(peer)
            if bucket in buckets:
                standing = member.standing if member.standing >= DEAD else ALIVE  # suspicions stay local
                yield bucket, (peer, member.incarnation, standing, me, "")

    def pack(self, rows: list[Claim]) -> Iterator[Share]:
        living = self.members.living
        doubt = self.runtime.doubt
        for start in range(0, len(rows), MEMBER_ROWS):
            yield Share(living=living, doubt=doubt, rows=rows[start : start + MEMBER_ROWS])

    def settle_s(self, peer: PeerId) -> float:
        """Rumors usually close the gap, but a member that was declared dead has missed them."""
        return 0.0 if self.members.is_gone(peer) else self.runtime.pace.settle_s

    def on_share(self, source: PeerId, message: Share, now: float) -> None:
        """Merge another peer's rows. A failure that only it knows of becomes a suspicion, open to refutation.

        The exception is a side that was clearly the one cut off: it withdraws its verdicts on the others.
        Otherwise one machine that was away for a while would make every member refute its own failure.
        """
        me = self.members.me
        mine = self.members.living
        doubt = self.runtime.doubt
        if 2 * mine <= message.living or doubt >= message.doubt + CLEARLY:
            self._yields_until = now + 10 * self.runtime.pace.settle_s
        if now < self._yields_until:
            for claim in message.rows:
                self.dissemination.take_back(claim, source, now)
        news: list[Claim] = []
        ignores = 2 * message.living <= mine or message.doubt >= doubt + CLEARLY
        for claim in message.rows:
            peer, incarnation, standing = claim[:3]
            given_up = standing == DEAD and peer in self.members.records and not self.members.is_gone(peer)
            if given_up and ignores and peer != me:
                continue
            if peer == me or self.members.is_news(peer, (incarnation, SUSPECT if given_up else standing)):
                suspicion = (peer, incarnation, SUSPECT, peer, "given up elsewhere")
                news.append(suspicion if given_up else claim)
        # What a joining member learns is already known to everyone else. What the larger side of a healed
        # partition learns is not.
        few = len(news) <= self.members.living
        for claim in news:
            self.dissemination.hear(claim, source, now, spread=few)

    def start(self, now: float) -> None:
        """Begin to recall dead members."""
        self.resting = False
        wait = self.runtime.rng.random() * self.runtime.pace.recall_least_s
        self.runtime.call_at(now + wait, self._on_recall)

    def _on_recall(self, _: None, now: float) -> None:
        """The cluster as a whole probes one dead member every ``recall_s``, whatever its size."""
        pace = self.runtime.pace
        rng = self.runtime.rng
        members = self.members
        if not members.gone:
            self.resting = True
            return
        self.runtime.call_at(now + pace.recall_least_s * rng.uniform(0.8, 1.2), self._on_recall)
        members.forget(pace, now)
        if rng.random() * members.living * pace.recall_s < pace.recall_least_s:
            dead = [p for p in members.gone if members.records[p].standing == DEAD and members.can_reach(p)]
            if dead:
                spot = (0.0, 0.0, 0.0, 1.5)
                digests = [self.digest.total] + [0] * (len(TableId) - 1)
                probe = Probe(nonce=RECALL, digests=digests, spot=spot, others=[], rows=[])
                self.runtime.send(rng.choice(dead), probe)
