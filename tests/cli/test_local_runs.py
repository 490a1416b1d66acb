"""How the records of this machine's processes, and the peers' reports, become runs."""

import json
import shutil
from pathlib import Path

import pytest
from support.cli.stored_runs import store_local_run, store_sweep

from frogzmq.cli.monitor.fabric import FabricState
from frogzmq.cli.runs.curves import read_history
from frogzmq.cli.runs.local import KILLED, local_runs
from frogzmq.cli.runs.reported import with_reports
from frogzmq.fabric.client import run_records
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.metrics import TeamSummary
from frogzmq.fabric.wire.reports import public_text, quote_private
from frogzmq.fleet.remote.launcher.history import History

TEAM = TeamSummary(job="team train.py", run_id="1" * 16, machines=["laptop"])
NO_REPORTS = FabricState().overview() | {"curves": {}}


def member(runtime, steps, state="running", loss=1.0, team=TEAM):
    return store_local_run(runtime, "train.py", {step: {"loss": loss} for step in steps}, state, team=team)


@pytest.mark.parametrize(
    ("ends", "expected"),
    [
        ([(3, "failed"), (9, "finished")], "finished"),
        ([(9, "failed"), (9, "finished")], "failed"),  # as when the leader cannot save the model
        ([(9, "failed"), (3, "running")], "running"),
        ([(3, "failed"), (9, "stopped")], "stopped"),
    ],
)
def test_the_members_that_got_furthest_decide_the_outcome(tmp_path, ends, expected):
    records = [member(tmp_path, [step]) for step, _ in ends]
    for record, (_, state) in zip(records, ends, strict=True):
        if state != "running":
            record.end(JobState(state))
    assert [run.state for run in local_runs(tmp_path)] == [expected]


@pytest.mark.parametrize("job", [TEAM.job, "team with other arguments"])
def test_a_resume_replaces_the_outcome_and_the_steps_that_it_repeats(tmp_path, job):
    member(tmp_path, range(1, 6), "failed", loss=2.0)
    member(tmp_path, range(1, 3), "finished", loss=9.0, team=TEAM.model_copy(update={"run_id": "2" * 16}))
    member(tmp_path, range(4, 6), "finished", team=TEAM.model_copy(update={"job": job}))
    runs = with_reports(local_runs(tmp_path), NO_REPORTS, 0.0)
    assert [run.state for run in runs] == ["finished", "finished"] + ([] if job == TEAM.job else ["failed"])
    points = read_history(runs[0], runs, [], NO_REPORTS).curves["loss"]
    assert [mean for _, mean, _ in points] == [2.0, 2.0, 2.0, 1.0, 1.0]


def test_the_exception_of_a_member_is_shown_although_the_team_continues(tmp_path):
    crashed, _ = member(tmp_path, [3]), member(tmp_path, [9])
    crashed.end(JobState.FAILED, error="KeyError: 7")
    [run] = local_runs(tmp_path)
    assert (run.state, run.error, run.reason) == (
        "running",
        "",
        "One of its members has failed with KeyError: 7",
    )


def test_a_process_that_is_gone_has_failed_even_if_another_has_its_pid(tmp_path):
    path = member(tmp_path, [1]).directory / run_records.FILE_NAME
    assert [run.state for run in local_runs(tmp_path)] == ["running"]
    record = json.loads(path.read_text())
    record["process"][2] -= 1
    path.write_text(json.dumps(record))
    assert [(run.state, run.reason) for run in local_runs(tmp_path)] == [("failed", KILLED)]


def test_old_records_are_evicted_but_no_running_one_and_no_sweep(tmp_path, monkeypatch):
    monkeypatch.setattr(run_records, "MAX_RECORDS", 3)
    store_sweep(tmp_path, "rates", [(1, "finished", [1.0])])
    for number in range(6):
        store_local_run(tmp_path, str(number), {}, "finished" if number else "running")
    assert [run.name for run in local_runs(tmp_path)] == ["0", "3", "4", "5"]
    assert len(History(tmp_path).runs()) == 1


def test_a_damaged_record_is_reported_and_an_unwritable_one_is_skipped(tmp_path):
    path = member(tmp_path, [1]).directory / run_records.FILE_NAME
    path.write_text('{"format": 2}')
    [run] = local_runs(tmp_path)
    assert (run.state, str(path) in run.reason) == ("unknown", True)
    shutil.rmtree(tmp_path / "runs")
    (tmp_path / "runs").touch()
    store_local_run(tmp_path, "train.py", {1: {"loss": 1.0}}, arguments=["\udcff" * 10_000])
    assert local_runs(tmp_path) == []


def report(run_id, peer):
    job = {"name": TEAM.job, "run_id": run_id, "steps": 50, "elapsed_s": 1.0, "loss": 0.5, "metrics": {}}
    job |= {"peers": [peer], "processes": [{"machine": peer}]}
    return {"machines": [{"peer": "laptop", "here": True}], "jobs": [job]}


@pytest.mark.parametrize(
    ("state", "overview", "expected"),
    [
        ("running", report(TEAM.run_id, "laptop"), [("local", "running", 50)]),
        ("running", report("", "laptop"), [("local", "running", 50)]),  # before its first report
        ("failed", report(TEAM.run_id, "desktop"), [("local", "running", 50)]),  # a teammate continues
        ("finished", report(TEAM.run_id, "desktop"), [("local", "finished", 1)]),  # an outdated report
        ("finished", report("2" * 16, "desktop"), [("peers", "running", 50), ("local", "finished", 1)]),
    ],
)
def test_a_reported_job_is_listed_once(tmp_path, state, overview, expected):
    member(tmp_path, [1], state)
    runs = with_reports(local_runs(tmp_path), overview, now=1e10)
    assert [(run.source, run.state, run.step) for run in runs] == expected


@pytest.mark.parametrize("message", ["SECRET", "a ” SECRET “ b", "SECRET" * 1000])
def test_reports_and_events_leave_out_the_message_of_an_exception(message):
    text = f"rank 1 left: KeyError: {quote_private(message)} (twice)"
    assert public_text(text) == "rank 1 left: KeyError (twice)"
    assert public_text(text[:30]) == "rank 1 left: KeyError"


def test_the_records_of_format_1_open(tmp_path):
    """Two members of ``examples/team.py --epochs 20`` wrote them. The first was killed."""
    shutil.copytree(Path(__file__).parents[1] / "stored" / "local-runs" / "runs", tmp_path / "runs")
    [run] = local_runs(tmp_path)
    assert (run.name, run.state, run.arguments, run.step) == ("team.py", "finished", ["--epochs", "20"], 240)
    history = read_history(run, [run], [], NO_REPORTS)
    assert (len(history.curves["loss"]), [item.step for item in history.departures]) == (240, [62])
