"""Slow members are left out but measured again, and the team says how much faster it is than one member."""

from __future__ import annotations

import random
from types import SimpleNamespace

import numpy as np
import pytest

from frogzmq.team import schedule
from frogzmq.team.context import TeamContext
from frogzmq.team.data.batching import Batcher
from frogzmq.team.division import Division
from frogzmq.team.gradients import timing
from frogzmq.team.gradients.messages import StepLogger
from frogzmq.team.gradients.speedup import SpeedupMeter, slow_member
from frogzmq.team.protocol.encodings import GradientSize
from frogzmq.team.protocol.events import MemberInfo, View
from frogzmq.team.protocol.planner import PiecePlanner
from frogzmq.wire.messages.heartbeats import Heartbeat
from frogzmq.wire.team import StepReport


class Samples:
    """Steps of single samples, whose costs are given."""

    def __init__(self, size, costs=None):
        self.size = size
        self.costs = costs

    def next_pieces(self, epoch, pool):
        return schedule.split(schedule.first(pool, self.size), 1)

    def typical_sizes(self):
        return [1] * self.size

    def cost(self, epoch, spans):
        return sum(self.costs[each] if self.costs else 1 for each in schedule.positions(spans))


def step_times(speeds_at, steps, samples):
    """Run a planner in virtual time. A member's speed is known only from the steps in which it has work."""
    size = len(speeds_at(0))
    members = [MemberInfo(None, Heartbeat(id=f"{rank:016x}", pid=rank)) for rank in range(size)]
    planner = PiecePlanner(View("view", members, 0), samples)
    measured, times = [0.0] * size, []
    for step in range(steps):
        assigned = planner.assign(0, [(step * samples.size, (step + 1) * samples.size)])
        assert sum(map(schedule.count, assigned)) == samples.size
        speeds = speeds_at(step)
        times.append(
            max(samples.cost(0, spans) / speed for spans, speed in zip(assigned, speeds, strict=True))
        )
        measured = [new if spans else old for spans, old, new in zip(assigned, measured, speeds, strict=True)]
        planner.complete_step(measured)
    return times


@pytest.mark.integration
@pytest.mark.parametrize("slow_members", [1, 3])
def test_measuring_members_that_are_100_times_slower_costs_at_most_2_percent(slow_members):
    times = step_times(lambda _: [100.0, *[1.0] * slow_members], 4000, Samples(8))[2:]
    assert max(times) == 1.0
    assert 1.005 < sum(times) / (len(times) * 0.08) <= 1.02


def test_an_idle_member_gets_work_again_after_it_has_become_fast():
    times = step_times(lambda step: [100.0, 1.0 if step < 10 else 100.0], 700, Samples(8))
    assert (times[500], times[-1]) == (0.08, 0.04)


def test_a_slow_first_step_does_not_make_a_member_idle():
    assert step_times(lambda step: [100.0, 100.0 if step else 0.1], 3, Samples(8))[-1] == 0.04


def test_dividing_by_cost_keeps_four_members_busy():
    draw = random.Random(0)
    costs = [draw.randint(16, 128) for _ in range(32 * 100)]
    assert sum(costs) / sum(step_times(lambda _: [1.0] * 4, 100, Samples(32, costs))) > 3.9


def logged_speed(work, speeds, network_s, allows_idle=True, update_s=0.0, overhead_s=0.0):
    """Return the estimate and the messages after steps in which the members compute ``work``."""
    compute = [each / speed for each, speed in zip(work, speeds, strict=True)]
    exchanged_s = max(compute) + network_s
    reports = [
        StepReport(
            check=0,
            speed=speed,
            step_s=exchanged_s + update_s + overhead_s,
            waited_s=exchanged_s - seconds,
            overhead_s=overhead_s,
        )
        for speed, seconds in zip(speeds, compute, strict=True)
    ]
    batcher = SimpleNamespace(allows_idle=allows_idle, batch_size=sum(work), smallest_share=1)
    steps = SimpleNamespace(batcher=batcher, names="abc"[: len(work)], speedup=SpeedupMeter(len(work)))
    steps.gradient = GradientSize(1000, 32)
    messages = []
    logger = StepLogger(lambda text, routine=False: messages.append(text), Division())
    for _ in range(50):
        steps.speedup.record(work, reports)
        logger.log_speed(steps, reports)
    return steps.speedup.estimate, messages


def test_the_speedup_counts_the_time_that_one_member_would_also_need():
    estimate, messages = logged_speed([4, 8], [4.0, 8.0], network_s=0.1, update_s=0.5)
    assert estimate.factor == pytest.approx((12 / 8 + 0.5) / 1.6)
    assert messages == ["The team is at most 1.25 times as fast as its fastest member, b, would be alone."]


def test_copying_gradients_is_not_work_that_one_member_would_need():
    estimate, _ = logged_speed([4, 4], [4.0, 4.0], network_s=0.1, overhead_s=0.5)
    assert estimate.factor == pytest.approx(2 / 1.6)


def test_one_working_member_is_never_faster_than_alone():
    meter = SpeedupMeter(2)
    working = StepReport(check=0, speed=8.0, step_s=1.1, waited_s=0.1)
    idle = StepReport(check=0, speed=8.1, step_s=1.1, waited_s=0.5)  # its optimizer is slow
    for _ in range(20):
        meter.record([8, 0], [working, idle])
    assert meter.estimate.factor == pytest.approx(1 / 1.1)


def test_a_members_speed_leaves_out_the_teams_own_work(monkeypatch):
    clock = SimpleNamespace(perf_counter=lambda: 0.0)
    monkeypatch.setattr(timing, "time", clock)
    timer = timing.StepTimer(TeamContext(), [], 8)
    timer.start_step()
    clock.perf_counter = lambda: 3.0
    timer.exclude(1.0)
    timer.end_work(8, 8)
    timer.end_exchange()
    assert (timer.speed, timer.overhead_s) == (4.0, 1.0)


@pytest.mark.parametrize(
    ("members", "costs", "expected"),
    [
        (1, None, [[0, 1], [2, 3], [4]]),
        (2, None, [[0], [1, 2], [3, 4]]),
        (2, np.array([9, 8, 1, 5, 4]), [[2], [3, 4], [0, 1]]),
    ],
)
def test_with_several_members_the_largest_micro_batch_is_last(members, costs, expected):
    source = SimpleNamespace(indices=lambda epoch, spans: schedule.positions(spans))
    parts = Batcher(source, 10, 2, costs=costs, members=members).micro_batches(0, [(0, 5)])
    assert list(map(schedule.positions, parts)) == expected


def test_a_lone_member_has_no_speedup():
    assert logged_speed([8], [8.0], 0.0) == (None, [])


def test_a_slow_network_is_named_once_with_its_remedies():
    _, (message,) = logged_speed([4, 4], [4.0, 4.0], network_s=3.0)
    assert "is at most 0.50 times as fast" in message
    assert all(word in message for word in ("wait for the network", "Accumulate", "bits=8", "DiLoCo"))


def test_an_idle_member_is_named_if_it_only_adds_the_exchange():
    _, (message,) = logged_speed([8, 0], [8.0, 0.1], network_s=0.1)
    assert "There is no work for b, but the gradients still cross the network. Accumulate" in message


def test_a_slow_member_that_must_compute_is_named():
    _, (warning, message) = logged_speed([7, 1], [100.0, 1.0], network_s=0.01, allows_idle=False)
    assert warning.startswith("b makes the steps 12.5 times as long as they would be without it")
    assert "is at most 0.08 times as fast" in message
    assert "The others wait for b." in message


def test_a_member_that_helps_is_not_called_slow():
    assert slow_member([100.0, 20.0], 8, 1) is None
    assert slow_member([100.0, 0.0], 8, 1) is None
    assert slow_member([100.0, 100.0], 8, 8) is None
