"""Who takes which samples, and what is left then. Pure functions: every member works out the same."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from blake3 import blake3

from frogzmq.wire.limits import TEAM_VIEWS
from frogzmq.wire.team import UNBOUNDED_END, Position

Spans: TypeAlias = list[tuple[int, int]]  # places in an epoch's order: (first, behind the last), ascending

WORTH = 1.03  # shares change where a step takes so many times longer than need be: loaders work ahead
UNTRIED = 0.25  # a newcomer counts as this part of the slowest: it may be a laptop among GPUs


def name_of(*parts: object) -> str:
    """An id for a view, a group or a lineage that follows from plain values."""
    return blake3(ascii(parts).encode(), derive_key_context="frogzmq 2026 v1 team").hexdigest(16)


def count(spans: Spans) -> int:
    return sum(stop - start for start, stop in spans)


def first(spans: Spans, many: int) -> Spans:
    taken = []
    for start, stop in spans:
        if many > 0:
            taken.append((start, min(stop, start + many)))
            many -= stop - start
    return taken


def without(spans: Spans, others: Spans) -> Spans:
    for low, high in others:
        sides = (
            side for start, stop in spans for side in ((start, min(stop, low)), (max(start, high), stop))
        )
        spans = [(start, stop) for start, stop in sides if start < stop]
    return spans


def shares(total: int, speeds: Sequence[float], least: int) -> list[int]:
    """Cut ``total`` samples so that the last member ends as early as can be. A speed of 0 is not known.

    Everybody gets ``least`` or more, and so stays measured; where that cannot be, the slowest get none.
    """
    untried = UNTRIED * min((speed for speed in speeds if speed), default=1.0)
    rates = [speed or untried for speed in speeds]
    takers = sorted(range(len(rates)), key=lambda member: -rates[member])[: max(1, total // least)]
    whole = 0.0
    for member in takers:  # sum() rounds differently from Python 3.12 on, and members may differ in that
        whole += rates[member]
    cut = [0] * len(rates)
    spare = max(0, total - least * len(takers))
    for member in takers:
        cut[member] = max(min(least, total), int(spare * rates[member] / whole))
    for _ in range(total - sum(cut)):
        cut[min(takers, key=lambda member: (cut[member] + 1) / rates[member])] += 1
    return cut


def reweigh(batch: int, weights: list[float], speeds: list[float], least: int) -> list[float]:
    """The speeds that shares follow from now on: the measured ones, where that is worth a change."""

    def takes(by: list[float]) -> float:
        pairs = zip(shares(batch, by, least), speeds, strict=True)
        return max((share / speed for share, speed in pairs if speed), default=0.0)

    return speeds if takes(weights) > WORTH * takes(speeds) else weights


def assign(
    pool: Spans, batch: int, weights: Sequence[float], least: int, held: Sequence[Spans] = ()
) -> list[Spans]:
    """The samples that count for each member in the next step. ``pool`` ends where the data does.

    ``held``: what members have computed already, where the step was broken off. They keep it, unless
    another has some of it too. Nobody makes up for the dead: their samples stay in the pool.
    """
    room = min(batch, count(pool))
    if 0 < count(pool) - room < least < room:  # batch norm could not take what would be left
        room = count(pool) - least
    cut = shares(room, weights, least)
    members = range(len(weights))
    given: list[Spans] = [[] for _ in members]
    held = held or list(given)
    for member in sorted(members, key=lambda member: -count(held[member])):
        spans = held[member] or first(pool, cut[member])
        if count(spans) <= room and not without(spans, pool):
            given[member], pool, room = spans, without(pool, spans), room - count(spans)
    return given


def advance(position: Position, view: str, given: Sequence[Spans], samples: int) -> Position:
    """The position after a step of ``view``; the epoch has at least ``samples``, or ends there."""
    pool = without(position.pool, [span for spans in given for span in spans])
    step = position.step + 1
    ended = pool[0][0] >= samples
    views = [*(row for row in position.views if row[0] != view), (view, step)]
    return Position(
        step=step,
        epoch=position.epoch + ended,
        pool=[(0, UNBOUNDED_END)] if ended else pool,
        lineage=name_of(position.lineage, view, given),
        views=views[-TEAM_VIEWS:],
        data=position.data,
        origin=position.origin or position.lineage,
    )


def steps_apart(mine: Position, theirs: Position) -> int:
    """How many of the steps that led to ``mine`` are not in ``theirs``, as far as they remember."""
    known = dict(theirs.views)
    forgotten = theirs.views[0][1] if len(known) == TEAM_VIEWS else 0
    common = max((min(last, known[view]) for view, last in mine.views if view in known), default=forgotten)
    return max(0, mine.step - common)
