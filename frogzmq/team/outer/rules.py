"""When an exchange closes, and who trains which batches. Pure functions: all members work out the same."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from frogzmq.team.schedule import Spans, count, first, without
from frogzmq.wire.team import LEASE_SPANS, OuterReport, Readiness


@dataclass(frozen=True)
class OuterSettings:
    """See ``frogzmq.diloco.DiLoCo``."""

    every: int
    fragments: int
    bits: int
    quorum: int | None
    delay: int | None
    mixing: float
    outer_lr: float
    outer_momentum: float
    nesterov: bool

    def due_at(self, turn: int) -> int:
        """The inner step after which exchange ``turn`` (from 0) is given to, where there is no quorum."""
        return -(-(turn + 1) * self.every // self.fragments)


def has_quorum(said: Sequence[Readiness], quorum: int) -> bool:
    """Who has nothing left to train holds nobody up, but begins no exchange either."""
    return Readiness.DUE in said and said.count(Readiness.DUE) + said.count(Readiness.IDLE) >= quorum


def within(spans: Spans, others: Spans) -> Spans:
    return without(spans, without(spans, others))


def joined(spans: Spans) -> Spans:
    """In ascending order, neighbours as one."""
    whole: Spans = []
    for start, stop in sorted(spans):
        touches = whole and whole[-1][1] == start
        whole.append((whole.pop()[0] if touches else start, stop))
    return whole


def lease(pool: Spans, reports: Sequence[OuterReport]) -> list[Spans]:
    """The batches that each member may train: what it holds, and more up to what it wants.

    Nothing is remembered, so what the dead held is free again.
    """
    leases = []
    for report in reports:
        leases.append(within(report.held, pool)[:LEASE_SPANS])
        pool = without(pool, leases[-1])
    for member in sorted(range(len(reports)), key=lambda member: -reports[member].speed):
        held = leases[member]
        more = first(pool, reports[member].wants - count(held))[: LEASE_SPANS - len(held)]
        leases[member], pool = joined(held + more), without(pool, more)
    return leases
