"""A member that streams weights needs a fixed time for each micro-batch, and the plans allow for that."""

from __future__ import annotations

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.fabric.wire.messages.heartbeats import Heartbeat, Performance
from frogzmq.team import schedule
from frogzmq.team.gradients.speedup import slow_member
from frogzmq.team.protocol.events import MemberInfo, View
from frogzmq.team.protocol.planner import REMEASURE_TIME_FRACTION, PiecePlanner, SharePlanner
from frogzmq.team.schedule import Pace

DISK_BOUND = Pace(speed=100.0, fixed_s=1.0, micro_batch_size=8)
PACES = st.builds(Pace, st.floats(0.5, 50), st.just(0.0) | st.floats(0.01, 4), st.integers(1, 5))


class EqualPieces:
    def __init__(self, batch_size, piece_size):
        self.batch_size = batch_size
        self.piece_size = piece_size

    def next_pieces(self, epoch, pool):
        return schedule.split(schedule.first(pool, self.batch_size), self.piece_size)

    def typical_sizes(self):
        return [self.piece_size] * (self.batch_size // self.piece_size)

    def cost(self, epoch, spans):
        return schedule.count(spans)


def view_of(*speeds):
    beats = [
        Heartbeat(id=f"{rank:016x}", pid=rank).with_parts(Performance(speed=speed))
        for rank, speed in enumerate(speeds)
    ]
    return View("view", [MemberInfo(None, beat) for beat in beats], 0)


def run_step(planner, paces):
    sizes = [schedule.count(spans) for spans in planner.assign(0, [(0, 1000)])]
    planner.complete_step(paces)
    return sizes


def step_time(sizes, paces):
    return max(pace.seconds(size, size) for size, pace in zip(sizes, paces, strict=True))


def best_time(total, paces, min_share=0, piece_size=1):
    choices = product(range(min_share, total + 1, piece_size), repeat=len(paces))
    return min(step_time(sizes, paces) for sizes in choices if sum(sizes) == total)


def test_a_micro_batch_takes_as_long_as_its_reads_or_its_computation():
    pace = Pace(speed=4.0, fixed_s=1.0, micro_batch_size=8)
    assert [pace.seconds(size, size) for size in (0, 1, 4, 6, 8, 9, 16)] == [0, 1, 1, 1.5, 2, 3, 4]
    assert pace.seconds(cost=12.0, samples=4) == 3
    assert (pace.top_speed, DISK_BOUND.top_speed) == (4, 8)


@given(st.lists(PACES, min_size=1, max_size=3), st.integers(6, 14), st.integers(0, 2))
def test_no_other_shares_end_earlier(paces, total, min_share):
    sizes = schedule.shares(total, paces, min_share)
    assert sum(sizes) == total
    assert min(sizes) >= min_share
    assert step_time(sizes, paces) == pytest.approx(best_time(total, paces, min_share))


@given(st.lists(PACES, min_size=1, max_size=3), st.integers(1, 10), st.integers(1, 4))
def test_no_other_division_of_equal_pieces_ends_earlier(paces, pieces, size):
    owners = schedule.distribute([size] * pieces, size, paces)
    sizes = [owners.count(rank) * size for rank in range(len(paces))]
    assert step_time(sizes, paces) == pytest.approx(best_time(pieces * size, paces, piece_size=size))


@pytest.mark.parametrize("total", [2, 8, 12, 16, 32])
@pytest.mark.parametrize("other_fixed_s", [1.0, 1.02])
def test_similar_members_get_equal_shares(total, other_fixed_s):
    assert schedule.shares(total, [DISK_BOUND, Pace(100.0, other_fixed_s, 8)], 1) == [total // 2] * 2


def test_if_there_are_too_few_samples_the_member_with_the_longest_reads_gets_none():
    assert schedule.shares(1, [DISK_BOUND, Pace(10.0)], 1) == [0, 1]


def test_an_unmeasured_member_is_not_assumed_to_outrun_a_disk_bound_one():
    assert schedule.shares(10, [DISK_BOUND, Pace(0.0)], 1) == [8, 2]


@pytest.mark.parametrize(
    "create", [lambda view: SharePlanner(view, 24, 1), lambda view: PiecePlanner(view, EqualPieces(24, 1))]
)
@pytest.mark.parametrize(("observed_speed", "first_share"), [(0.7, 1), (6.0, 9)])
def test_a_disk_bound_member_gets_exactly_one_full_micro_batch(create, observed_speed, first_share):
    """By its observed speed alone, it would keep a single sample, or need a second micro-batch for one."""
    planner = create(view_of(observed_speed, 10.0))
    steps = [run_step(planner, [DISK_BOUND, Pace(10.0)]) for _ in range(3)]
    assert steps == [[first_share, 24 - first_share], [8, 16], [8, 16]]


def test_measuring_an_idle_member_allows_for_its_fixed_cost():
    paces = [DISK_BOUND, Pace(100.0)]
    planner = PiecePlanner(view_of(1.0, 100.0), EqualPieces(8, 1))
    times = [step_time(run_step(planner, paces), paces) for _ in range(2000)]
    assert max(times) == 1.0
    assert sum(times) / (len(times) * 0.08) <= 1 + REMEASURE_TIME_FRACTION


def test_a_member_is_called_slow_by_its_fixed_cost():
    assert slow_member([Pace(100.0), DISK_BOUND], 16, 1) == (1, pytest.approx(1 / 0.16))
    assert slow_member([Pace(100.0), DISK_BOUND], 128, 1) is None
    assert slow_member([DISK_BOUND, DISK_BOUND], 2, 1) is None


def test_the_forecast_for_prefetching_equals_the_later_assignment():
    planner = PiecePlanner(view_of(100.0, 300.0), EqualPieces(8, 2))
    forecast = planner.forecast(0, [(8, 100)])
    assert [schedule.count(spans) for spans in forecast] == [2, 6]
    run_step(planner, [Pace(100.0), Pace(300.0)])
    assert planner.assign(0, [(8, 100)]) == forecast
