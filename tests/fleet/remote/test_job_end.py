"""Whose exit code decides an elastic job, and who is stopped after its end."""

import sys

import pytest
from support.workers.launches import A, B, C, SupervisedJob

from frogzmq.fabric.wire.launch import JobSpec, JobState, KnownJob
from frogzmq.fabric.wire.runs import LoopState, Refusal, TrainingReport
from frogzmq.fleet.remote.launcher.machines import Absence, Cause
from frogzmq.fleet.remote.launcher.outcome import Ending, sweep_exit_code
from frogzmq.fleet.remote.launcher.session import supervisor
from frogzmq.fleet.remote.launcher.session.summary import closing_warnings, summarize
from frogzmq.fleet.remote.worker import discovery

RUNNING, FINISHED, FAILED = JobState.RUNNING, JobState.FINISHED, JobState.FAILED
TRAINING = TrainingReport(number=1, state=LoopState.RUNNING)
LEFT = TrainingReport(number=1, state=LoopState.LEFT)
PAUSED = TrainingReport(number=1, state=LoopState.PAUSED)


def ended(leader, number=1):
    return TrainingReport(number=number, state=LoopState.ENDED, leader=leader.peer)


@pytest.fixture
def job():
    job = SupervisedJob(elastic=True)
    for machine in (A, B):
        job.report(machine, RUNNING, training=TRAINING)
    return job


@pytest.mark.parametrize("leaders_report", [ended(A), TRAINING], ids=["error", "full disk"])
def test_the_leaders_failure_is_the_jobs(job, leaders_report):
    job.report(B, FINISHED, exit_code=0, training=ended(A))
    job.report(A, FAILED, exit_code=3, training=leaders_report)
    assert (job.result, job.job.label) == ((Ending.FAILED, 3), "failed")
    assert (
        "a led the team when its training ended, but its script did not end well"
        in closing_warnings(job.job)[0]
    )


def test_a_leader_that_fails_after_its_loop_does_not_wait_for_a_paused_worker(job):
    job.report(A, JobState.PAUSED, training=LEFT, duration_s=9.0)
    assert job.report(B, FAILED, exit_code=3, training=ended(B)) == [A]
    job.report(A, JobState.STOPPED, training=LEFT)
    assert (job.result, job.job.label) == ((Ending.FAILED, 3), "failed")
    assert job.notices[-1] == "Stopping a, because the team's leader has failed after its training loop."


def test_a_paused_worker_can_continue_a_loop_that_has_not_ended(job):
    job.report(A, JobState.PAUSED, training=LEFT, duration_s=9.0)
    assert job.report(B, FAILED, exit_code=3, training=LEFT) == []
    assert job.result is None


def test_a_paused_worker_can_join_the_next_loop_of_a_member_that_outlives_the_leader(job):
    job.report(C, JobState.PAUSED, training=LEFT, duration_s=9.0)
    job.report(B, RUNNING, training=ended(A))
    assert job.report(A, FAILED, exit_code=3, training=ended(A)) == []
    assert not job.supervisor.is_decided
    assert job.report(B, FAILED, exit_code=3, training=ended(A)) == [C]


def test_the_summary_repeats_the_advice_about_an_idle_member_once(job):
    for machine in (A, B):
        job.report(machine, FINISHED, exit_code=0, training=ended(A).model_copy(update={"advice": "Split."}))
    assert closing_warnings(job.job) == ["Split."]


def test_another_members_failure_is_not_the_jobs(job):
    job.report(B, FAILED, exit_code=3, training=ended(A))
    job.report(A, FINISHED, exit_code=0, training=ended(A))
    assert (job.result, closing_warnings(job.job)) == ((Ending.FINISHED, 0), [])


def test_only_the_last_training_counts(job):
    job.report(A, FAILED, exit_code=3, training=ended(A))
    job.report(B, FINISHED, exit_code=0, training=ended(B, number=2))
    assert job.result == (Ending.FINISHED, 0)


def test_the_leader_may_take_any_time_to_save(job):
    job.report(C, JobState.PAUSED)
    job.report(A, RUNNING, training=ended(A))
    assert job.report(B, FINISHED, exit_code=0, training=ended(A)) == [C]
    job.report(C, JobState.STOPPED)
    assert job.wait(10 * (supervisor.FINISH_GRACE_S + supervisor.STOP_TIMEOUT_S)) == []
    assert job.result is None


def test_an_unreachable_leader_leaves_the_outcome_unknown(job):
    job.report(A, Absence(Cause.OFFLINE))
    job.report(B, FINISHED, exit_code=0, training=ended(A))
    job.wait(supervisor.ABSENCE_GRACE_S)
    assert job.result == (Ending.UNKNOWN, 2)
    assert sweep_exit_code([job.result]) == 2
    assert "but cannot be reached. Files that only the leader writes" in closing_warnings(job.job)[0]
    job.report(A, FINISHED, exit_code=0, training=ended(A))
    assert job.result == (Ending.FINISHED, 0)


def test_another_unreachable_member_does_not(job):
    job.report(A, Absence(Cause.OFFLINE))
    job.report(B, FINISHED, exit_code=0, training=ended(B))
    job.wait(supervisor.ABSENCE_GRACE_S)
    assert job.result == (Ending.FINISHED, 0)


@pytest.mark.parametrize(
    ("state", "step", "expected"),
    [
        (FAILED, 40, (Ending.FAILED, 3)),
        (FAILED, 39, (Ending.FINISHED, 0)),
        (JobState.STOPPED, 40, (Ending.STOPPED, 130)),
        (Absence(Cause.OFFLINE), 0, (Ending.UNKNOWN, 2)),
    ],
    ids=["failed save", "earlier crash", "stopped", "lost"],
)
def test_after_a_break_any_member_of_the_last_step_may_have_led(job, state, step, expected):
    job.report(A, state, exit_code=3, training=LEFT.model_copy(update={"step": step}))
    job.report(B, FINISHED, exit_code=0, training=LEFT.model_copy(update={"step": 40}))
    job.wait(supervisor.ABSENCE_TIMEOUT_S)
    assert job.result == expected
    assert bool(closing_warnings(job.job)) == bool(job.result.exit_code)


@pytest.mark.parametrize("elastic", [True, False])
def test_a_job_whose_team_was_stopped_has_not_finished(elastic):
    job = SupervisedJob(elastic=elastic, workers=[A.peer, B.peer])
    for machine in (A, B):
        job.report(machine, FINISHED, exit_code=0, training=PAUSED)
    assert (job.result, job.job.label) == ((Ending.STOPPED, 130), "stopped")
    assert sweep_exit_code([job.result]) == 130
    assert summarize("Job x", job.job, job.result.ending)[0].startswith("Job x was stopped")


def test_a_team_that_went_on_without_a_stopped_member_has_finished(job):
    job.report(A, FINISHED, exit_code=0, training=PAUSED)
    job.report(B, FINISHED, exit_code=0, training=ended(B))
    assert (job.result, job.job.label) == ((Ending.FINISHED, 0), "finished")


def test_a_refusal_is_explained_with_both_commands(job, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["frogzmq", "run", "--on", "all", "train.py"])
    report = TRAINING.model_copy(update={"refusal": Refusal(reason="train.py has changed.")})
    for machine in (A, B):
        job.report(machine, FAILED, exit_code=1, training=report)
    [warning] = closing_warnings(job.job)
    assert "train.py has changed." in warning
    assert "frogzmq run --resume --on all train.py" in warning
    assert "frogzmq run --new --on all train.py" in warning


def test_a_member_that_leaves_its_loop_does_not_end_the_job_for_the_others(job):
    job.report(C, JobState.PAUSED)
    assert job.report(B, FINISHED, exit_code=0, training=LEFT) == []
    assert job.wait(2 * supervisor.FINISH_GRACE_S) == []
    assert job.report(A, FINISHED, exit_code=0, training=LEFT) == [C]
    job.report(C, JobState.STOPPED)
    assert (job.result, closing_warnings(job.job)) == ((Ending.FINISHED, 0), [])


def test_nor_does_it_make_a_stopped_job_a_finished_one(job):
    job.report(B, FINISHED, exit_code=0, training=LEFT)
    job.report(A, JobState.STOPPED, exit_code=0, training=PAUSED)
    assert job.result.ending is Ending.STOPPED


@pytest.mark.parametrize(
    ("theirs", "own", "is_stopped"),
    [
        (ended(B), TRAINING, True),
        (ended(B), None, True),
        (ended(B, number=2), ended(B), True),
        (ended(B), ended(B), False),
        (ended(A), TRAINING, False),
        (LEFT, TRAINING, False),
        (PAUSED, TRAINING, False),
        (None, None, False),
    ],
    ids=["woken", "late", "earlier fold", "saving", "leader", "break", "stop", "no team"],
)
def test_a_worker_stops_the_members_that_have_missed_the_end(theirs, own, is_stopped):
    spec = JobSpec.model_construct(id="1" * 32, workers=[A.peer, B.peer])
    known = {spec.id: KnownJob(id=spec.id, state=FINISHED, training=theirs)}
    assert discovery.finished_without(spec, {B.peer: known}, A.peer, own) == (B.peer if is_stopped else None)
    assert discovery.finished_without(spec, {C.peer: known}, A.peer, own) is None, "It is not in the job."
