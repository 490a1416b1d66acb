"""What a member that streams weights measures and reports. The streams are stand-ins with scripted times."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
from support.team.loops import (
    ROWS,
    Step,
    Trainer,
    check_equals_single_process,
    check_finished,
    global_batches,
)
from support.team.members import note
from support.team.scripted import current_member

from frogzmq.fabric.client.progress import progress
from frogzmq.fabric.wire.team import StepReport, StreamingPace
from frogzmq.team import loop, schedule
from frogzmq.team.context import TeamContext
from frogzmq.team.gradients import timing
from frogzmq.team.gradients.timing import StepTimer
from frogzmq.team.schedule import Pace, reported_paces

pytestmark = pytest.mark.torch

MICRO = 8


class Stream:
    waited_s = busy_s = 0.0
    advice = ""
    placeholders = nullcontext


class TimedMember:
    """A timer whose clock and stream advance only as a test says."""

    def __init__(self, monkeypatch, **context):
        self.now = 0.0
        monkeypatch.setattr(timing, "time", SimpleNamespace(perf_counter=lambda: self.now))
        self.stream = Stream()
        self.timer = StepTimer(TeamContext(**context), [self.stream], MICRO)

    def spend(self, elapsed_s, waited_s, busy_s):
        self.now += elapsed_s
        self.stream.waited_s += waited_s
        self.stream.busy_s += busy_s

    def step(self, samples, elapsed_s, waited_s, busy_s):
        """Return the pace that the other members would plan with afterward."""
        self.timer.start_step()
        self.spend(elapsed_s, waited_s, busy_s)
        self.timer.end_work(samples, samples)
        report = StepReport(check=0, speed=self.timer.speed, pace=self.timer.pace)
        return reported_paces([StepReport.model_validate_json(report.model_dump_json())])[0]


@pytest.fixture
def member(monkeypatch):
    return TimedMember(monkeypatch)


def test_the_pace_excludes_the_waits_and_the_speed_includes_them(member):
    assert member.step(9, elapsed_s=4.0, waited_s=3.0, busy_s=4.0) == Pace(9.0, 2.0, MICRO)
    assert member.timer.speed == 9 / 4


def test_reads_that_are_hidden_are_still_a_fixed_cost(member):
    assert member.step(16, elapsed_s=4.0, waited_s=0.0, busy_s=1.0) == Pace(4.0, 0.5, MICRO)


@pytest.mark.parametrize(("samples", "waited_s", "busy_s"), [(1, 2.9, 2.5), (12, 1, 2), (8, 0, 0), (8, 3, 4)])
def test_the_pace_reproduces_the_time_of_the_step(member, samples, waited_s, busy_s):
    assert member.step(samples, 3.0, waited_s, busy_s).seconds(samples, samples) == pytest.approx(3.0)


def test_neither_one_slow_step_nor_an_evaluation_changes_the_pace(member):
    usual = member.step(8, 2.0, 1.0, 2.0)
    assert member.step(8, 20.0, 10.0, 20.0) == usual
    for _ in range(3):
        member.spend(50.0, 40.0, 50.0)
        assert member.step(8, 2.0, 1.0, 2.0) == usual


def test_measurements_from_before_an_idle_step_are_replaced(member):
    for _ in range(3):
        usual = member.step(8, 2.0, 1.0, 2.0)
    assert member.step(0, 0.0, 0.0, 0.0) == usual
    assert member.step(8, 4.0, 3.0, 4.0) == Pace(8.0, 4.0, MICRO)


def test_a_member_without_streams_reports_no_pace():
    timer = StepTimer(TeamContext(), [], MICRO)
    timer.start_step()
    timer.end_work(8, 8)
    assert timer.pace is None


def test_a_scripted_speed_replaces_all_measurements(monkeypatch):
    member = TimedMember(monkeypatch, speed=lambda *_: 4.0)
    assert member.step(9, 7.0, 5.0, 6.5) == Pace(4.0, 0.25, MICRO)


def test_a_share_of_one_sample_grows_to_a_micro_batch_despite_imperfect_overlap(member):
    speeds = [Pace(0.5), Pace(10.0)]
    for _ in range(12):
        samples, _ = schedule.shares(24, speeds, 1)
        sizes = [schedule.count(part) for part in schedule.split([(0, samples)], MICRO)]
        computed = [0.3 + 0.05 * size for size in sizes]
        # Each pass reads for 0.5 s. The backward pass computes twice as long as the forward pass.
        elapsed_s = sum(max(each / 3, 0.5) + max(each * 2 / 3, 0.5) + 0.05 for each in computed)
        pace = member.step(samples, elapsed_s, elapsed_s - sum(computed), len(sizes))
        speeds = schedule.rebalance(24, speeds, [pace, Pace(10.0)], 1)
    assert samples == MICRO


# ------------------------------------------------------------------------------------------- in a team
@pytest.fixture
def stream(monkeypatch):
    """The stream of member a. The other members have none."""
    stream = Stream()
    monkeypatch.setattr(loop, "streams_of", lambda _: [stream] * (current_member().machine == "a"))
    return stream


def train(exchange="exact", **options):
    trainer = Trainer(exchange)
    for step in trainer.team.batches(ROWS, global_batch_size=12, micro_batch_size=4, epochs=3, **options):
        loaded = []
        for batch in step:
            loaded += batch[2].tolist()
            trainer.team.backward(trainer.loss(batch))
        trainer.update()
        note(Step(trainer.team.step, trainer.team.epoch, loaded, trainer.team.global_indices, [], 0))
    return trainer.result()


@pytest.mark.usefixtures("stream")
@pytest.mark.parametrize("whole_batches", [False, True])
def test_scripted_speeds_decide_the_shares_of_a_member_that_streams(scripted, whole_batches):
    a, b = scripted.run(*[partial(train, whole_batches=whole_batches)] * 2, speeds=[20, 10])
    check_finished(a, b)
    assert [len(step.loaded) for step in a.notes[-4:]] == [8] * 4


@pytest.mark.usefixtures("stream")
@pytest.mark.parametrize("whole_batches", [False, True])
def test_all_members_plan_with_a_reported_pace(scripted, monkeypatch, whole_batches):
    pace = StreamingPace(speed=100.0, fixed_s=1.0, micro_batch_size=4)
    monkeypatch.setattr(StepTimer, "pace", property(lambda timer: pace if timer._streams else None))
    a, b = scripted.run(*[partial(train, whole_batches=whole_batches)] * 2, speeds=[0.1, 5])
    check_equals_single_process(check_finished(a, b), global_batches(a, b))
    assert [len(step.loaded) for step in a.notes[-4:]] == [4] * 4
    assert "makes the steps" not in b.log


@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_each_step_reports_the_current_advice(scripted, monkeypatch, stream, exchange):
    monkeypatch.setattr(progress, "record_step", lambda *_, advice, **__: note(advice))
    (a,) = scripted.start(partial(train, exchange))
    for step, advice in enumerate(["", "Each micro-batch waits.", ""], start=1):
        stream.advice = advice
        scripted.run_to(step)
    assert [each for each in a.notes if isinstance(each, str)] == ["", "Each micro-batch waits.", ""]
    scripted.finish()
