"""Fair-share scheduling: the owners of waiting jobs take turns. There is no I/O here.

Workers gossip when each owner last had a turn, in logical time. All of them therefore arrive at one total
order, also for the jobs of different keepers, and no two jobs wait for each other's workers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from frogzmq.base.types import PeerId
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import QueueOffer

MAX_TIME = 1 << 62  # leaves space to count on, whatever another machine sends


class Rank(NamedTuple):
    """A job's position. The smallest one starts first."""

    has_lost_results: bool
    needs_turn: bool
    last_turn: int
    has_failed_everywhere: bool
    queued_at: float
    id: str


class FairShare:
    """When a job of each owner was last assigned. After a restart, the other workers supply that."""

    def __init__(self) -> None:
        self.times: dict[PeerId, int] = {}

    def rank(self, owner: PeerId, offer: QueueOffer) -> Rank:
        last_turn = self.times.get(owner, 0)
        return Rank(
            offer.has_lost_results,
            not offer.can_resume,
            last_turn,
            offer.has_failed_everywhere,
            offer.queued_at,
            offer.id,
        )

    def record_turn(self, owner: PeerId) -> None:
        self.merge({owner: max(self.times.values(), default=0) + 1})

    def merge(self, times: Mapping[PeerId, int]) -> None:
        newer = {owner: time for owner, time in times.items() if self.times.get(owner, 0) < time < MAX_TIME}
        if newer:
            ordered = sorted((self.times | newer).items(), key=lambda pair: pair[::-1])
            self.times = dict(ordered[-limits.QUEUE_OWNERS :])
