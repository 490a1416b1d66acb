"""Slow members are left out but measured again, and the team says how much faster it is than one member."""

from __future__ import annotations

import logging
import random
from types import SimpleNamespace

import numpy as np
import pytest

from frogzmq.fabric.wire.messages.heartbeats import Heartbeat
from frogzmq.fabric.wire.team import StepReport
from frogzmq.team import schedule
from frogzmq.team.context import TeamContext
from frogzmq.team.data.batching import Batcher
from frogzmq.team.division import Division
from frogzmq.team.gradients import timing
from frogzmq.team.gradients.messages import ADVICE_AFTER_S, StepLogger
from frogzmq.team.gradients.speedup import SpeedupMeter, slow_member
from frogzmq.team.protocol.encodings import GradientSize
from frogzmq.team.protocol.events import MemberInfo, View
from frogzmq.team.protocol.planner import PiecePlanner
from frogzmq.team.schedule import Pace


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
        planner.complete_step([Pace(speed) for speed in measured])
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


class LoggedTeam:
    """The log of one member, whose clock advances by the durations of the steps."""

    def __init__(self, members, allows_idle=True, rank=0):
        self.now = 0.0
        self.messages = []
        self.logger = StepLogger(self._log, Division(), lambda: self.now)
        self._allows_idle = allows_idle
        self.form_view(members, rank)

    def _log(self, text, routine=False):
        self.messages.append(text)

    def form_view(self, members, rank=0):
        batcher = SimpleNamespace(
            allows_idle=self._allows_idle,
            smallest_share=1,
            members=members,
            is_whole=False,
            whole_size=0,
            batch_size=8,
        )
        batcher.typical_sizes = lambda: [1] * members
        self.steps = SimpleNamespace(
            batcher=batcher,
            names="abc"[:members],
            speedup=SpeedupMeter(members),
            gradient=GradientSize(1000, 32),
            payoff=SimpleNamespace(step_s=0.0),
            view=SimpleNamespace(rank=rank),
        )
        self.logger.log_division(self.steps)

    def run(self, seconds, work, speeds, network_s, update_s=0.0, overhead_s=0.0):
        """Take steps in which the members compute ``work``, and return the new messages."""
        compute = [each / speed for each, speed in zip(work, speeds, strict=True)]
        exchanged_s = max(compute) + network_s
        step_s = exchanged_s + update_s + overhead_s
        reports = [
            StepReport(
                check=0, speed=speed, step_s=step_s, waited_s=exchanged_s - own_s, overhead_s=overhead_s
            )
            for speed, own_s in zip(speeds, compute, strict=True)
        ]
        self.steps.batcher.batch_size = sum(work)
        self.steps.payoff.step_s = step_s
        self.messages = []
        for _ in range(round(seconds / step_s)):
            self.now += step_s
            self.steps.speedup.record(work, reports)
            self.logger.log_speed(self.steps, reports)
        return self.messages


def logged_speed(work, speeds, network_s, allows_idle=True, **durations):
    """Return the estimate and the messages after ten minutes of such steps."""
    team = LoggedTeam(len(work), allows_idle)
    messages = team.run(600, work, speeds, network_s, **durations)
    return team.steps.speedup.estimate, messages


def test_the_speedup_counts_the_time_that_one_member_would_also_need():
    estimate, messages = logged_speed([4, 8], [4.0, 8.0], network_s=0.1, update_s=0.5)
    assert estimate.factor == pytest.approx((12 / 8 + 0.5) / 1.6)
    assert messages == ["The team is at most 1.25 times as fast as its fastest member, b, would be alone."]


def test_copying_gradients_is_not_work_that_one_member_would_need():
    estimate, _ = logged_speed([4, 4], [4.0, 4.0], network_s=0.1, overhead_s=0.5)
    assert estimate.factor == pytest.approx(2 / 1.6)


def test_a_members_earlier_steps_alone_limit_the_speedup():
    alone = SpeedupMeter(1)
    for step_s in (0.0, 30.0, 1.0, 1.0, 9.0):  # the first step is slow, and the last one evaluates
        alone.record([8], [StepReport(check=0, speed=8.0, step_s=step_s)])
    assert alone.team_speed == 8

    together = SpeedupMeter(2)
    joined = StepReport(check=0, speed=1.0, step_s=4.0)  # they compete for the same cores
    for _ in range(20):
        together.record([4, 4], [joined, joined.model_copy(update={"lone_speed": alone.team_speed})])
    assert together.estimate.factor == pytest.approx(0.25)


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


SLOW_NETWORK = [4, 4], [40.0, 40.0], 0.3
SLOW_MEMBER = [7, 1], [100.0, 1.0], 0.01
NO_PROBLEM = [4, 4], [4.0, 4.0], 0.01


def test_a_slow_network_is_named_once_after_a_minute_with_one_remedy():
    team = LoggedTeam(2)
    (speed,) = team.run(ADVICE_AFTER_S, *SLOW_NETWORK)
    assert speed == "The team is at most 0.50 times as fast as its fastest member, a, would be alone."
    assert team.run(600, *SLOW_NETWORK) == [
        "The team is slower than its fastest member would be alone. The members wait for the network. Use a "
        "larger global batch."
    ]
    team.form_view(2)
    assert team.run(600, *SLOW_NETWORK) == []


@pytest.mark.parametrize("interruption", ["good steps", "new view"])
def test_an_interruption_restarts_the_wait_for_advice(interruption):
    team = LoggedTeam(2, allows_idle=False)
    team.run(ADVICE_AFTER_S - 5, *SLOW_MEMBER)
    if interruption == "new view":
        team.form_view(2)
    else:
        assert team.run(2, [40, 40], [40.0, 40.0], 0.01) == []
        team.steps.speedup = SpeedupMeter(2)  # its average would still show a slowdown
    assert team.run(ADVICE_AFTER_S - 5, *SLOW_MEMBER) == []
    assert len(team.run(10, *SLOW_MEMBER)) == 1


def test_a_slow_member_that_joins_is_named_after_earlier_advice():
    team = LoggedTeam(2, allows_idle=False)
    assert len(team.run(600, *SLOW_NETWORK)) == 2
    team.form_view(3)
    (advice,) = team.run(600, [4, 3, 1], [100.0, 100.0, 1.0], 0.01)
    assert advice.startswith("c makes the steps")


def test_later_speeds_and_the_tuning_options_have_the_debug_level(caplog):
    caplog.set_level(logging.DEBUG, "frogzmq.team")
    team = LoggedTeam(2)
    assert len(team.run(60, *NO_PROBLEM)) == 1
    assert caplog.messages == []
    team.form_view(2)
    assert team.run(30, *SLOW_NETWORK) == []
    speed, options = caplog.messages
    assert "is at most 0.50 times as fast" in speed
    assert all(word in options for word in ("wait for the network", "larger", "bf16", "bits=8", "DiLoCo"))
    assert {record.levelno for record in caplog.records} == {logging.DEBUG}


@pytest.mark.parametrize("rank", [0, 1])
def test_one_member_has_the_tuning_options_for_monitors_while_a_slowdown_lasts(rank):
    team = LoggedTeam(2, rank=rank)
    team.run(ADVICE_AFTER_S, *SLOW_NETWORK)
    assert team.logger.tuning_options == ""
    team.run(10, *SLOW_NETWORK)
    assert ("bits=8" in team.logger.tuning_options) == (rank == 0)
    team.run(600, *NO_PROBLEM)
    assert team.logger.tuning_options == ""


def test_an_idle_member_is_named_if_it_only_adds_the_exchange():
    _, (_, advice) = logged_speed([8, 0], [8.0, 0.1], network_s=0.1)
    assert "There is no work for b, but the gradients still cross the network. Use a larger" in advice


def test_a_slow_member_that_must_compute_is_named():
    _, (speed, advice) = logged_speed(*SLOW_MEMBER, allows_idle=False)
    assert "is at most 0.08 times as fast" in speed
    assert advice.startswith("b makes the steps 11.2 times as long as they would be without it")
    assert advice.endswith("on every member. Stop that member.")


def test_a_slow_member_that_may_be_idle_is_only_named_as_the_cause():
    _, (_, advice) = logged_speed(*SLOW_MEMBER)
    assert advice.endswith("The others wait for b. Use a larger global batch.")


def test_a_member_is_not_blamed_for_milliseconds_of_a_long_step():
    """A tiny model's passes take about as long for any share, so equal members can drift to 127 and 1."""
    _, messages = logged_speed([127, 1], [127 / 0.001, 1 / 0.005], 0.02, allows_idle=False, update_s=0.1)
    assert not any("Stop" in message for message in messages)


def test_a_member_that_helps_is_not_called_slow():
    assert slow_member([Pace(100.0), Pace(20.0)], 8, 1) is None
    assert slow_member([Pace(100.0), Pace(0.0)], 8, 1) is None
    assert slow_member([Pace(100.0), Pace(100.0)], 8, 8) is None
