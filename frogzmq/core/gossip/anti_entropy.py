"""Finds and mends what rumours left different between two member lists, also after a partition.

Every probe and its answer carry the digest of the whole list, so that a difference is noticed for free. While
news travel, lists differ for a moment; those that differ for longer are compared part by part (64 digests),
and only the parts that differ are exchanged: whole lists, now and then, would grow with the swarm. Members
that were given up are tried now and then: whoever was only cut off comes back with everyone on its side.
"""

from __future__ import annotations

import math

from frogzmq.core.gossip.dissemination import Dissemination
from frogzmq.core.gossip.members import ALIVE, DEAD, SUSPECT, bucket_of
from frogzmq.core.gossip.runtime import Runtime
from frogzmq.types import PeerId
from frogzmq.wire.limits import MEMBER_ROWS
from frogzmq.wire.messages import Claim, Compare, Probe, Share

CLEARLY = 4  # a peer that doubts itself by so much more than another one believes it rather than itself
RECALL = 0  # nonce of a probe to somebody who counts as dead


class AntiEntropy:
    def __init__(self, runtime: Runtime, dissemination: Dissemination) -> None:
        self.runtime, self.dissemination, self.members = runtime, dissemination, dissemination.members
        self._differs_since = math.inf
        self._yields_until = -math.inf
        self.resting = True  # nobody is dead

    def start(self, now: float) -> None:
        self.resting = False
        wait = self.runtime.rng.random() * self.runtime.pace.recall_least_s
        self.runtime.call_at(now + wait, self._on_recall)

    def seen(self, source: PeerId, digest: int, now: float) -> None:
        """``source`` has a list with that digest; a dead member that speaks has much to tell."""
        if digest == self.members.digest:
            self._differs_since = math.inf
        elif self._differs_since == math.inf:
            self._differs_since = now
        elif now - self._differs_since > self.runtime.pace.settle_s * (not self.members.is_gone(source)):
            self.compare(source, now)

    def compare(self, source: PeerId, now: float) -> None:
        self._differs_since = now
        self.runtime.send(source, Compare(marks=self.members.marks))

    def on_compare(self, source: PeerId, message: Compare, now: float) -> None:
        pairs = enumerate(zip(self.members.marks, message.marks, strict=True))
        buckets = [index for index, (mine, theirs) in pairs if mine != theirs]
        if buckets:
            self._share(source, buckets, answer=True)

    def _share(self, to: PeerId, buckets: list[int], *, answer: bool) -> None:
        filled: dict[int, list[Claim]] = {bucket: [] for bucket in buckets}
        for peer, member in self.members.records.items():
            part = filled.get(bucket_of(peer))
            if part is not None:
                standing = member.standing if member.standing >= DEAD else ALIVE  # doubts stay with us
                part.append((peer, member.incarnation, standing, self.members.me, ""))
        claims: list[Claim] = []
        done: list[int] = []
        for bucket, found in filled.items():
            if done and len(claims) + len(found) > MEMBER_ROWS:
                break
            claims += found[:MEMBER_ROWS]
            done.append(bucket)
        living, doubt, more = self.members.living, self.runtime.doubt, len(done) < len(buckets)
        message = Share(living=living, doubt=doubt, buckets=done, rows=claims, more=more, answer=answer)
        self.runtime.send(to, message)

    def on_share(self, source: PeerId, message: Share, now: float) -> None:
        if message.answer:
            self._share(source, message.buckets, answer=False)
        self._merge(message, source, now)
        if message.answer and message.more:
            self.compare(source, now)

    def _merge(self, message: Share, source: PeerId, now: float) -> None:
        """A death that somebody else knows of is a suspicion here: the member can clear itself.

        Not so where one side was clearly the one that was cut off: it takes back what it thought of the
        others. Else one machine that was away for a while would have everyone clear themselves.
        """
        me, mine, doubt = self.members.me, self.members.living, self.runtime.doubt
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
        # A newcomer learns of everyone: that is news to nobody else. What the larger side of a healed
        # partition learns, its other members want to know.
        few = len(news) <= self.members.living
        for claim in news:
            self.dissemination.hear(claim, source, now, spread=few)

    def _on_recall(self, _: None, now: float) -> None:
        """All members together try one of the dead every ``recall_s``, whatever their number."""
        pace, rng, members = self.runtime.pace, self.runtime.rng, self.members
        if not members.gone:
            self.resting = True
            return
        self.runtime.call_at(now + pace.recall_least_s * rng.uniform(0.8, 1.2), self._on_recall)
        members.forget(pace, now)
        if rng.random() * members.living * pace.recall_s < pace.recall_least_s:
            dead = [p for p in members.gone if members.records[p].standing == DEAD and members.can_reach(p)]
            if dead:
                spot = (0.0, 0.0, 0.0, 1.5)
                probe = Probe(nonce=RECALL, digest=members.digest, spot=spot, others=[], rows=[])
                self.runtime.send(rng.choice(dead), probe)
