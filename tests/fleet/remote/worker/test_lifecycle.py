"""A job's state machine, in virtual time."""

import random

import pytest

from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.remote.worker import lifecycle
from frogzmq.fleet.remote.worker.lifecycle import (
    Collected,
    Effect,
    Exited,
    Lifecycle,
    Origin,
    Outcome,
    Phase,
    PreparationEnded,
    Reports,
    Stop,
    Tick,
)

PAUSE = Tick("It is paused.")
AVAILABLE = Tick("")


def running(elastic=True):
    machine = Lifecycle(Origin.LAUNCHER, elastic=elastic, now=0)
    assert machine.begin() == [Effect.PREPARE]
    assert machine.handle(PreparationEnded(), 1) == [Effect.START]
    return machine


def held():
    machine = running()
    assert machine.handle(PAUSE, 2) == [Effect.TERMINATE]
    assert machine.handle(Exited(0), 3) == []
    assert (machine.state, machine.exit_code) == (JobState.PAUSED, None)
    return machine


def test_the_final_state_appears_only_after_the_files_are_listed():
    machine = running()
    assert machine.handle(Exited(0), 2) == [Effect.COLLECT]
    assert not machine.state.is_final
    machine.handle(Collected("Too many files."), 3)
    assert (machine.state, machine.outcome.reason) == (JobState.FINISHED, "Too many files.")


def test_a_shortage_ends_only_processes_that_wait_for_other_machines():
    saving, waiting, paused = running(), running(), held()
    for machine in (saving, waiting):
        assert machine.handle(lifecycle.TooFewMachines("Too few."), 2) == [Effect.FIND_TEAM]
    saving.handle(Exited(0), 3)
    assert saving.outcome.state is JobState.FINISHED
    assert waiting.handle(lifecycle.TooFewMachines("Too few.", is_waiting=True), 3) == [Effect.TERMINATE]
    waiting.handle(Exited(130), 4)
    assert paused.handle(lifecycle.TooFewMachines("Too few."), 4) == [Effect.COLLECT]
    for machine in (waiting, paused):
        assert (machine.outcome, machine.exit_code) == ((JobState.FAILED, "Too few."), None)


def test_a_kill_after_a_pause_is_not_reported_as_the_exit_code_of_the_script():
    machine = running(elastic=False)
    machine.handle(PAUSE, 10)
    assert machine.handle(PAUSE, 10 + lifecycle.LEAVE_GRACE_S) == [Effect.KILL]
    machine.handle(Exited(137), 20)
    assert machine.exit_code == 130


def test_a_pause_kills_after_its_grace_period_and_shortens_that_of_a_stop():
    for first in (PAUSE, Stop("stop", lifecycle.STOP_GRACE_S)):
        machine = running()
        assert machine.handle(first, 10) == [Effect.TERMINATE]
        assert machine.handle(PAUSE, 10) == []
        assert machine.handle(PAUSE, 9.9 + lifecycle.LEAVE_GRACE_S) == []
        assert machine.handle(PAUSE, 10 + lifecycle.LEAVE_GRACE_S) == [Effect.KILL]


@pytest.mark.parametrize("elastic", [True, False])
@pytest.mark.parametrize(
    ("event", "after_s"),
    [(lifecycle.NoTeam(), 1), (PAUSE, 1), (Stop("revoked", 8), 1), (AVAILABLE, lifecycle.TEAM_STOP_S)],
)
def test_a_stop_instruction_signals_the_processes_only_if_their_team_does_not_stop(elastic, event, after_s):
    machine = running(elastic)
    stop = Stop("stop", lifecycle.STOP_GRACE_S, "laptop")
    assert machine.handle(stop, 10) == [Effect.STOP_TEAM]
    assert machine.handle(stop, 10.1) + machine.handle(AVAILABLE, 10.2) == []
    assert machine.handle(event, 10 + after_s) == [Effect.TERMINATE]
    assert machine.handle(event, 11 + after_s) == []


def test_a_forced_stop_overrides_a_graceful_one():
    machine = running()
    machine.handle(Stop("first", lifecycle.STOP_GRACE_S), 10)
    assert machine.handle(AVAILABLE, 100) == []
    assert machine.handle(Stop("second", 0), 101) == [Effect.KILL]
    machine.handle(Exited(0), 102)
    assert machine.outcome == (JobState.STOPPED, "first")


def test_resuming_waits_for_a_fresh_report_but_not_forever():
    machine = held()
    assert machine.handle(AVAILABLE, 10) == [Effect.ASK_WORKERS]
    assert machine.handle(Reports({"b": JobState.RUNNING}, 9, True), 10.1) == []
    assert machine.handle(Reports({"b": JobState.PAUSED}, 10, False), 10.2) == []
    assert machine.handle(Reports({"b": JobState.RUNNING}, 10, False), 10.3) == [Effect.START]
    machine = held()
    machine.handle(AVAILABLE, 10)
    assert machine.handle(AVAILABLE, 10 + lifecycle.RESUME_CHECK_S) == [Effect.START]


@pytest.mark.parametrize(
    ("states", "ends"),
    [
        ([JobState.FINISHED, JobState.RUNNING], True),
        ([JobState.STOPPED, JobState.FAILED], True),
        ([JobState.STOPPED, JobState.RUNNING], False),
        ([JobState.FAILED], False),
    ],
)
def test_reports_can_end_a_paused_job_but_never_a_running_one(states, ends):
    reports = Reports(dict(zip("bc", states, strict=False)), 99, True)
    assert held().handle(reports, 100) == [Effect.COLLECT] * ends
    machine = running()
    assert machine.handle(reports, 100) == []
    assert machine.state is JobState.RUNNING


def test_a_short_script_runs_everywhere_but_a_long_download_ends_with_the_job():
    machine = Lifecycle(Origin.LAUNCHER, elastic=True, now=0)
    reports = Reports({"b": JobState.FINISHED}, 0, True)
    assert machine.handle(reports, 5) == []
    assert machine.handle(reports, lifecycle.LAUNCH_WINDOW_S) == [Effect.CANCEL_PREPARATION]


def test_a_restart_keeps_a_decided_outcome_and_fails_a_job_that_is_not_elastic():
    stopped = Outcome(JobState.STOPPED, "stop")
    for elastic, outcome, expected in ((True, stopped, JobState.STOPPED), (False, None, JobState.FAILED)):
        machine = Lifecycle(Origin.RESTART, elastic=elastic, now=0)
        assert machine.begin(outcome) == [Effect.COLLECT]
        machine.handle(Collected(), 1)
        assert machine.state is expected


@pytest.mark.parametrize("origin", Origin)
def test_random_histories_keep_the_invariants(origin):
    for seed in range(300):
        rng = random.Random(seed)
        machine = Lifecycle(origin, elastic=rng.random() < 0.8, now=0)
        effects = machine.begin()
        pending = None  # the effect that has not been answered
        was_signaled = False
        now = 0.0
        while machine.phase is not Phase.ENDED:
            for effect in effects:
                if effect in (Effect.PREPARE, Effect.START, Effect.COLLECT):
                    assert pending is None, seed
                    assert effect is not Effect.START or not (machine.unavailable or machine.outcome), seed
                    pending = effect
                was_signaled = effect is not Effect.START and (was_signaled or effect is Effect.TERMINATE)
            now += rng.expovariate(0.2)
            assert now < 1e5, seed
            answers = {
                Effect.PREPARE: PreparationEnded(rng.choice(["", "", "error"])),
                Effect.START: Exited(rng.choice([0, 1])),
                Effect.COLLECT: Collected(),
            }
            reports = Reports({"b": rng.choice(list(JobState))}, now, rng.random() < 0.5)
            events = [
                PAUSE,
                AVAILABLE,
                reports,
                Stop("stop", rng.choice([0, 130])),
                answers.get(pending, PAUSE),
            ]
            event = rng.choices(events, [3, 6, 1, 0.3, 3])[0]
            if event is answers.get(pending):
                pending = None
            effects = machine.handle(event, now)
        assert pending is None, seed
        assert not (was_signaled and machine.state is JobState.FINISHED), seed
