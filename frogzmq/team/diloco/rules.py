"""Decides when an exchange starts and which member trains on which batches.

These are pure functions, so all members get the same results from the same reports.
"""

from __future__ import annotations

from collections.abc import Sequence

from frogzmq.fabric.wire.team import LEASE_SPANS, OuterReport, Readiness
from frogzmq.team.schedule import Spans, count, first, intersection, union, without


def has_quorum(readiness: Sequence[Readiness], quorum: int) -> bool:
    """Return whether an exchange can start. Idle members count, but at least one member must be due."""
    due = readiness.count(Readiness.DUE)
    return due > 0 and due + readiness.count(Readiness.IDLE) >= quorum


def lease(pool: Spans, reports: Sequence[OuterReport]) -> list[Spans]:
    """Return the batches that each member may train on: those it holds, and more up to the number it wants.

    Leases are derived from the reports alone, so a failed member's batches become available again.
    """
    leases = []
    for report in reports:
        leases.append(intersection(report.held, pool)[:LEASE_SPANS])
        pool = without(pool, leases[-1])
    for member in sorted(range(len(reports)), key=lambda member: -reports[member].speed):
        held = leases[member]
        additional = first(pool, reports[member].wants - count(held))[: LEASE_SPANS - len(held)]
        leases[member] = union(held + additional)
        pool = without(pool, additional)
    return leases
