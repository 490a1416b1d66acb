"""Whatever the user does and whatever happens meanwhile, exit code 0 means the model that was launched."""

from collections import Counter

import pytest
from support.workers.relaunch_simulation import RelaunchSimulation

from frogzmq.base.platform.files import remove_tree
from frogzmq.fabric.client.project_files import Digests
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.records import Records
from frogzmq.team.protocol.setups import SetupRegistry

SITUATIONS = [
    *("edit", "delete", "fetch", "crash", "quit", "pause", "reboot", "partition", "suspend"),
    *(
        f"{kind} launch with {choice}"
        for kind in ("direct", "queued")
        for choice in ("default", "new", "resume")
    ),
    "crash in the first step",
    "failed save of the leader",
    "resumed launch",
    "right model",
    "refusal",
]
RARE_SITUATIONS = [
    "Restored the run",
    "refusal by the launcher",
    "change that --resume has accepted",
    "was deleted, so",
    "restart from the job's own checkpoint",
    "warning about the leader",
]


def simulate(directory, seed):
    directory = directory / "run"
    directory.mkdir()
    try:
        simulation = RelaunchSimulation(directory, seed)
        simulation.play()
    except AssertionError as error:
        raise AssertionError(f"Seed {seed}: {error}") from error
    finally:
        remove_tree(directory)
    return simulation.seen


@pytest.mark.integration
@pytest.mark.timeout(600)
def test_the_invariants_hold_in_every_situation(tmp_path):
    seen = sum((simulate(tmp_path, seed) for seed in (*range(24), 64)), Counter())
    assert [situation for situation in SITUATIONS if not seen[situation]] == []


@pytest.mark.integration
@pytest.mark.parametrize("seed", [1396, 1823])
def test_a_job_that_is_stopped_while_its_worker_is_offline_may_have_results(tmp_path, seed):
    assert simulate(tmp_path, seed)["suspend"]


@pytest.mark.integration
def test_the_last_member_may_leave_its_loop_after_another_has_crashed(tmp_path):
    seen = simulate(tmp_path, 1351)
    assert seen["crash"]
    assert seen["loop that all members have left"]


def relaunch_after_deleting_a_stopped_run(directory):
    """Random sequences rarely do this, because the stopped run must be unfinished and unfetched."""
    with RelaunchSimulation(directory, seed=0) as simulation:
        (simulation.root / "out").mkdir()
        simulation.launch(detach=True)
        simulation.wait(5)
        simulation.stop_latest_job()
        simulation.wait(30)
        simulation.delete_output()
        simulation.launch()
    return simulation.seen


@pytest.mark.integration
def test_a_deleted_run_does_not_come_back_from_the_workers(tmp_path):
    seen = relaunch_after_deleting_a_stopped_run(tmp_path)
    assert seen["was deleted, so"]
    assert seen["right model"]


@pytest.mark.integration
def test_the_checks_notice_a_fetch_into_a_deleted_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(Records, "was_deleted", lambda *_: False)
    with pytest.raises(AssertionError, match="has come back"):
        relaunch_after_deleting_a_stopped_run(tmp_path)


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first_seed", range(0, 2000, 500))
def test_the_invariants_hold_in_2000_sequences(tmp_path, first_seed):
    """With ``-s``, this prints how often each situation was reached."""
    seen, failures = Counter(), []
    for seed in range(first_seed, first_seed + 500):
        try:
            seen += simulate(tmp_path, seed)
        except AssertionError as error:
            failures.append(str(error))
    print(*(f"{count:7,} {situation}" for situation, count in sorted(seen.items())), sep="\n")
    assert not failures, "\n".join(failures)
    assert [situation for situation in SITUATIONS + RARE_SITUATIONS if not seen[situation]] == []


def ignore_edits(monkeypatch):
    monkeypatch.setattr(Digests, "changed", lambda *_: [])


def let_any_machine_finish_the_job(monkeypatch):
    monkeypatch.setattr(Job, "leaders", set())


def compare_initial_weights_within_a_launch(monkeypatch):
    monkeypatch.setattr(SetupRegistry, "_is_one_launch", lambda *_: False)


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("break_rule", "error"),
    [
        (ignore_edits, "came with another model"),
        (let_any_machine_finish_the_job, "came without a complete model"),
        (compare_initial_weights_within_a_launch, "refuse each other"),
    ],
)
def test_the_checks_notice_a_broken_rule(tmp_path, monkeypatch, break_rule, error):
    break_rule(monkeypatch)
    for seed in range(500):
        try:
            simulate(tmp_path, seed)
        except AssertionError as failure:
            if error in str(failure):
                print(failure)
                return
    pytest.fail("No sequence has noticed it.")
