"""Whether a ``Team`` begins a new run, continues one in its checkpoint directory, or is refused."""

from __future__ import annotations

import builtins
import re
import shutil
import sys
import threading
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.distributed.checkpoint as dcp
from support.team.members import note
from support.team.memory_session import MemorySession
from support.team.scripted import hold
from support.team.scripts import new_script

import frogzmq
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.config import LAUNCH_VARIABLE
from frogzmq.fabric.store.checkpoints import CheckpointFiles
from frogzmq.fabric.store.runs import list_runs
from frogzmq.integrations.options import TeamOptions
from frogzmq.team.launch import process

STEPS = 10


def loop(directory, lr=1.0, *, ends=None, bias=False, job="train", epochs=1, **options):
    """Add ``lr`` to a weight in each step. Return it, and the number of iterations.

    ``ends`` is how the loop ends in the fifth step.
    """
    model = torch.nn.Linear(1, 1, bias=bias)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    checkpoint = frogzmq.Checkpoint(directory, steps=2)
    team = frogzmq.Team(model, optimizer, checkpoint=checkpoint, job=job, **options)
    iterations = 0
    for x in team.batches(torch.ones(4 * STEPS, 1), global_batch_size=4, epochs=epochs):
        checkpoint.wait()
        team.backward(-model(x).mean())
        optimizer.step()
        optimizer.zero_grad()
        iterations += 1
        if team.step == 4 and ends == "break":
            break
        if team.step == 4 and ends == "stop":
            team.stop()
    return round(model.weight.item(), 3), iterations


def train(*arguments, **options):
    """Run a script with one ``loop`` in the test's own thread."""
    with new_script():
        return loop(*arguments, **options)


@pytest.fixture
def command(monkeypatch):
    """Return a function that sets the command line of the following runs."""
    return lambda *words: monkeypatch.setattr(sys, "argv", list(words))


@pytest.fixture
def script(tmp_path_factory, monkeypatch):
    """The file of the script, which the test may edit."""
    path = tmp_path_factory.mktemp("project") / "train.py"
    path.write_text("version = 1")
    monkeypatch.setattr(process, "_script", lambda: path)
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", None)  # as without `python -m`
    return path


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


# ---------------------------------------------------------------------------- one launch after another
@pytest.mark.parametrize(
    ("resume", "ends", "expected"),
    [
        (None, None, (10, 10)),
        (None, "stop", (10, 10)),
        (None, "break", (10, 6)),
        ("always", None, (10, 0)),
        ("always", "break", (10, 6)),
        ("never", None, (10, 10)),
        ("never", "break", (10, 10)),
        ("unfinished", None, (10, 10)),
        ("unfinished", "break", (10, 6)),
    ],
)
def test_the_same_command_again(in_process, tmp_path, resume, ends, expected):
    train(tmp_path, ends=ends)
    assert train(tmp_path, resume=resume) == expected


def test_frogzmq_stop_leaves_a_run_unfinished(scripted, tmp_path):
    scripted.start(partial(loop, tmp_path))
    scripted.run_to(3)
    scripted.request_stop()
    scripted.finish()
    [second] = scripted.run(partial(loop, tmp_path))
    assert second.value == (10, 6)


@pytest.mark.parametrize("change", ["arguments", "config", "learning rate"])
def test_another_experiment_sets_a_run_aside_until_its_command_restores_it(
    in_process, tmp_path, command, caplog, change
):
    def run(value, **options):
        command("train.py", str(change == "arguments" and value))
        config = {"dropout": change == "config" and value}
        return train(tmp_path, value if change == "learning rate" else 1, config=config, **options)

    run(1, ends="break")
    assert run(2, ends="break")[1] == 5
    assert "The earlier run, at step 4, is set aside in" in caplog.text
    assert ("lr was 1, and is now 2" in caplog.text) == (change == "learning rate")
    assert run(1) == (10, 6)
    assert run(2) == (20 if change == "learning rate" else 10, 6)
    assert caplog.text.count("Restored the run that was set aside") == 2


def test_an_unfinished_run_outlasts_any_number_of_others_but_a_finished_one_does_not(in_process, tmp_path):
    train(tmp_path, 1, ends="break")
    for rate in (2, 3, 4):
        assert train(tmp_path, rate) == (10 * rate, 10)
    assert [run.record.is_finished for run in list_runs(tmp_path)] == [True, True, False]
    assert train(tmp_path, 1) == (10, 6)


def test_another_model_begins_a_new_run(in_process, tmp_path):
    train(tmp_path, ends="break")
    assert train(tmp_path, bias=True) == (10, 10)


def test_a_requested_resume_has_the_scripts_settings(in_process, tmp_path):
    train(tmp_path, 1, ends="break")
    assert train(tmp_path, 2, resume="always") == (4 + 2 * 6, 6)


def test_an_edit_is_refused_with_both_commands_and_changes_no_files(in_process, tmp_path, script):
    train(tmp_path, ends="break")
    before = contents(tmp_path)
    script.write_text("version = 2")
    commands = r"frogzmq run --resume .*train\.py.*frogzmq run --new .*train\.py"
    with pytest.raises(frogzmq.ConfigError, match=rf"(?s)train\.py has changed since step 4.*{commands}"):
        train(tmp_path)
    assert contents(tmp_path) == before


def test_a_notebook_must_ask_to_resume_and_its_kernels_arguments_do_not_count(
    in_process, tmp_path, command, monkeypatch
):
    monkeypatch.delattr(sys.modules["__main__"], "__file__")
    monkeypatch.setattr(builtins, "__IPYTHON__", True, raising=False)
    command("ipykernel_launcher.py", "-f", "kernel-1.json")
    train(tmp_path, ends="break")
    command("ipykernel_launcher.py", "-f", "kernel-2.json")
    with pytest.raises(frogzmq.ConfigError, match=r'(?s)cannot be compared.*resume="always".*resume="never"'):
        train(tmp_path)
    assert train(tmp_path, resume="unfinished") == (10, 6)


@pytest.mark.parametrize("is_notebook", [False, True])
def test_only_in_a_notebook_does_the_end_of_the_loop_suffice(in_process, tmp_path, monkeypatch, is_notebook):
    if is_notebook:
        monkeypatch.setattr(builtins, "__IPYTHON__", True, raising=False)
    loop(tmp_path)
    assert list_runs(tmp_path)[0].record.is_finished == is_notebook


@pytest.mark.parametrize(("choice", "resume", "iterations"), [("new", "always", 10), ("resume", "never", 6)])
def test_the_launchers_options_win(in_process, tmp_path, monkeypatch, choice, resume, iterations):
    train(tmp_path, ends="break")
    monkeypatch.setenv(LAUNCH_VARIABLE, LaunchInfo(id="now", choice=choice).model_dump_json())
    assert train(tmp_path, resume=resume) == (10, iterations)


@pytest.mark.parametrize("choice", ["default", "resume"])
def test_the_option_resume_warns_if_there_is_nothing_to_resume(
    in_process, tmp_path, monkeypatch, caplog, choice
):
    monkeypatch.setenv(LAUNCH_VARIABLE, LaunchInfo(id="now", choice=choice).model_dump_json())
    train(tmp_path / "mistyped", resume="always")
    assert ("There is no run to resume in" in caplog.text) == (choice == "resume")


def test_a_checkpoint_without_a_command_resumes_only_on_request(in_process, tmp_path):
    train(tmp_path, ends="break")
    for path, manifest, _ in CheckpointFiles(tmp_path).saved():
        setup = manifest.position.setup.model_copy(update={"command": ""})
        position = manifest.position.model_copy(update={"record": None, "latest_setup": None, "setup": setup})
        path.write_text(manifest.model_copy(update={"position": position}).model_dump_json())
    with pytest.raises(frogzmq.ConfigError, match="its code cannot be compared"):
        train(tmp_path)
    assert train(tmp_path, resume="unfinished") == (10, 6)


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_every_new_run_starts_from_an_initial_state_that_was_written_for_it(in_process, tmp_path):
    state = {"model": {"weight": torch.full((1, 1), 5.0)}}
    dcp.save(state, storage_writer=frogzmq.Checkpoint(tmp_path).writer())
    assert train(tmp_path, resume="never") == (15, 10)
    assert train(tmp_path, 2) == (25, 10)


# --------------------------------------------------------------------------------------------- restarts
def test_a_restart_by_torchrun_is_never_refused(in_process, tmp_path, script, monkeypatch):
    def attempt(invocation, number, **options):
        error_file = f"/tmp/torchelastic_{invocation}/none_{invocation}/attempt_{number}/0/error.json"
        monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", error_file)
        return train(tmp_path, **options)

    attempt("first", 0, ends="break")
    script.write_text("version = 2")
    with pytest.raises(frogzmq.ConfigError, match="has changed"):
        attempt("second", 0)
    assert attempt("first", 1) == (10, 6)
    assert attempt("first", 2, resume="never") == (10, 0)


def test_a_retry_by_ray_is_never_refused(in_process, tmp_path, script, monkeypatch, command):
    def attempt(cluster, worker, **options):
        context = SimpleNamespace(
            get_session_name=lambda: cluster, get_job_id=lambda: "01", get_placement_group_id=lambda: None
        )
        ray = SimpleNamespace(is_initialized=lambda: True, get_runtime_context=lambda: context)
        monkeypatch.setitem(sys.modules, "ray", ray)
        command("default_worker.py", f"--startup-token={worker}")
        return train(tmp_path, job=None, **options)

    monkeypatch.setenv("RAY_RAYLET_PID", "1")
    attempt("first", 1, ends="break")
    script.write_text("version = 2")
    with pytest.raises(frogzmq.ConfigError, match="unfinished run"):
        attempt("second", 2)
    assert attempt("first", 3) == (10, 6)


# ------------------------------------------------------------------------------------------------ folds
def test_the_first_fold_does_not_resume_a_later_one(in_process, tmp_path):
    with new_script():
        loop(tmp_path)
        loop(tmp_path, ends="break")
    with new_script():
        assert [loop(tmp_path), loop(tmp_path)] == [(10, 10), (10, 6)]


def test_resume_extends_every_fold_of_a_finished_script(in_process, tmp_path, monkeypatch):
    with new_script():
        assert [loop(tmp_path, epochs=1) for _ in range(3)] == [(10, 10)] * 3
    monkeypatch.setenv(LAUNCH_VARIABLE, LaunchInfo(id="later", choice="resume").model_dump_json())
    with new_script():
        assert [loop(tmp_path, epochs=2) for _ in range(3)] == [(20, 10)] * 3


def three_folds(directories):
    for number, directory in enumerate(directories):
        if number == 1:
            hold()
        note(loop(directory))


@pytest.mark.parametrize("names", ["abc", "aaa"], ids=["own directories", "one directory"])
def test_after_a_stop_in_the_second_fold_the_next_launch_trains_only_what_is_missing(
    scripted, tmp_path, names
):
    folds = partial(three_folds, [tmp_path / name for name in names])

    def run(*, stops=False):
        [member] = scripted.start(folds)
        scripted.run_until(lambda: member.is_held)
        member.release()
        if stops:
            scripted.run_to(3)
            scripted.request_stop()
        scripted.finish()
        return member.notes, member.error

    assert run(stops=True) == ([(10, 10), (4, 4)], "SystemExit: 130")
    assert run() == ([(10, 0), (10, 6), (10, 10)], None)
    assert run() == ([(10, 10)] * 3, None)


# ---------------------------------------------------------------------------------- simultaneous members
@pytest.mark.parametrize("resume", ["never", None])
@pytest.mark.parametrize("directory", ["shared", "own"])
def test_a_joining_member_leaves_the_teams_checkpoints_alone(scripted, tmp_path, command, resume, directory):
    shared = tmp_path / "shared"
    scripted.run(partial(loop, shared, 7.0))
    shutil.copytree(shared, tmp_path / "own")
    [first] = scripted.start(partial(loop, shared, resume=resume))
    scripted.run_to(5)
    command("train.py", "--device", "cuda:1")
    second = scripted.join(partial(loop, tmp_path / directory, resume=resume))
    scripted.finish()
    assert first.value == (10, 10)
    assert second.value[0] == 10
    assert ("is set aside" in second.log) == (directory == "own")
    for path in (shared, tmp_path / directory):
        rates = [run.position.setup.settings["optimizer.param_groups[0].lr"] for run in list_runs(path)]
        assert rates == ["1", "7"]


def test_a_named_teams_run_continues_under_any_members_command(scripted, tmp_path, command):
    scripted.start(partial(loop, tmp_path / "a"))
    scripted.run_to(2)
    command("train.py", "--device", "cuda:1")
    scripted.join(partial(loop, tmp_path / "b"))
    scripted.run_to(5)
    scripted.request_stop()
    scripted.finish()
    [resumed] = scripted.run(partial(loop, tmp_path / "a"))
    assert resumed.value == (10, 4)


@pytest.mark.parametrize(
    ("change", "error"),
    [({"lr": 2.0}, "Mismatch"), ({"job": "other"}, "ConfigError: Another run is training")],
)
def test_a_second_live_run_in_a_directory_is_refused(scripted, tmp_path, change, error):
    [first] = scripted.start(partial(loop, tmp_path))
    scripted.run_to(5)
    [second] = scripted.start(partial(loop, tmp_path, **change))
    scripted.run_until(lambda: second.has_exited, second)
    assert second.error.startswith(error)
    assert [run.is_set_aside for run in list_runs(tmp_path)] == [False]
    scripted.finish()
    assert first.value == (10, 10)


@pytest.mark.parametrize("job", [None, "named"])
def test_a_member_with_other_code_joins_only_a_named_job(scripted, tmp_path, script, job):
    [first] = scripted.start(partial(loop, tmp_path / "a", job=job))
    scripted.run_to(3)
    script.write_text("version = 2")
    second = scripted.join(partial(loop, tmp_path / "b", job=job))
    scripted.finish()
    assert first.value == (10, 10)
    if job:
        assert second.value[0] == 10
    else:
        assert second.error.startswith("Mismatch")
        assert "train.py differs" in second.error


@pytest.mark.parametrize("job", [None, "named"])
def test_an_unnamed_member_says_how_to_join_a_team_with_other_arguments(scripted, tmp_path, monkeypatch, job):
    monkeypatch.setattr(MemorySession, "similar_teams", lambda _: ["train.py-123abc"])
    [member] = scripted.run(partial(loop, tmp_path, job=job))
    assert member.log.count("frogzmq run --job train.py-123abc") == (0 if job else 1)


def train_with_arguments(*arguments):
    sys.argv = ["train.py", *arguments]
    model = torch.nn.Linear(1, 1)
    for _ in frogzmq.Team(model, torch.optim.SGD(model.parameters())).batches(torch.ones(4, 1), 4):
        note("training")
        threading.Event().wait()  # until the test ends the process


@pytest.mark.integration
def test_a_process_finds_such_a_team_through_its_peer(members):
    for arguments in (["--lr", "1"], ["--lr", "2"]):
        [member] = members.start(partial(train_with_arguments, *arguments), others=0)
        members.collect_until(lambda member=member: member.notes or member.has_exited)
    first, second = members.all
    [name] = set(re.findall(r"^team (train\.py-\w+):", first.log, re.MULTILINE))
    assert f"`frogzmq run --job {name} ...`" in second.log


# --------------------------------------------------------------------------------------------- mistakes
def test_mistakes_are_refused(tmp_path):
    with pytest.raises(frogzmq.ConfigError, match="resume=True .* 'always', 'never'.* 'unfinished'"):
        train(tmp_path, resume=True)
    model = torch.nn.Linear(1, 1)
    with pytest.raises(frogzmq.ConfigError, match="TeamStrategy: resume= needs a directory"):
        TeamOptions("TeamStrategy", {"resume": "never"}).create_team(
            model, torch.optim.SGD(model.parameters())
        )


def test_a_break_names_the_steps_that_were_not_saved(in_process, tmp_path, caplog):
    train(tmp_path / "a", ends="stop")
    assert "has not saved" not in caplog.text
    train(tmp_path / "b", ends="break")
    assert "has not saved step 5. To end a run and save it, call team.stop()" in caplog.text
