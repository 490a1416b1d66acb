"""``Team(resume=...)`` chooses between a new run and the one in the checkpoint directory."""

from __future__ import annotations

import builtins
import shutil
import sys
import types
from collections import Counter
from functools import partial

import pytest
import torch
import torch.distributed.checkpoint as dcp

import frogzmq
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.config import LAUNCH_VARIABLE
from frogzmq.fabric.store.checkpoints import PREVIOUS_SUFFIX, CheckpointFiles
from frogzmq.integrations.options import TeamOptions
from frogzmq.team.state.checkpoint import finishing
from frogzmq.team.state.checkpoint.resume import read_saved_run

STEPS = 10


def train(directory, lr=1.0, *, resume="unfinished", ends=None, bias=False, **options):
    """Add ``lr`` to a weight in each step. Return it, and the number of iterations.

    ``ends`` is how the loop ends in the fifth step.
    """
    model = torch.nn.Linear(1, 1, bias=bias)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    checkpoint = frogzmq.Checkpoint(directory, steps=2)
    team = frogzmq.Team(model, optimizer, checkpoint=checkpoint, resume=resume, job="train", **options)
    iterations = 0
    for x in team.batches(torch.ones(4 * STEPS, 1), global_batch_size=4):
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


@pytest.fixture(autouse=True)
def command(monkeypatch):
    """Return a function that lets the following runs be those of another process, with this command."""

    def set_command(*words, has_script=True):
        main = types.ModuleType("__main__")
        if has_script:
            main.__file__ = words[0]
        monkeypatch.setitem(sys.modules, "__main__", main)
        monkeypatch.setattr(sys, "argv", list(words))
        monkeypatch.setattr(finishing, "_ended_counts", Counter())

    monkeypatch.setattr(finishing, "_ended", [])
    set_command("train.py")
    return set_command


@pytest.mark.parametrize(
    ("resume", "ends", "expected"),
    [
        ("always", None, (10, 0)),
        ("always", "break", (10, 6)),
        ("never", None, (10, 10)),
        ("never", "break", (10, 10)),
        ("unfinished", None, (10, 10)),
        ("unfinished", "stop", (10, 10)),
        ("unfinished", "break", (10, 6)),
    ],
)
def test_the_same_command_again(in_process, tmp_path, resume, ends, expected):
    train(tmp_path, resume="always", ends=ends)
    assert train(tmp_path, resume=resume) == expected


def test_frogzmq_stop_leaves_a_run_unfinished(scripted, tmp_path):
    scripted.start(partial(train, tmp_path))
    scripted.run_to(3)
    scripted.request_stop()
    scripted.finish()
    [second] = scripted.run(partial(train, tmp_path))
    assert second.value == (10, 6)


@pytest.mark.parametrize("change", ["arguments", "configuration", "learning rate"])
def test_another_experiment_sets_a_run_aside_until_its_command_restores_it(
    in_process, tmp_path, command, caplog, change
):
    directory, configuration = tmp_path / "checkpoint", tmp_path / "c.yaml"

    def run(value, **options):
        configuration.write_text(str(change == "configuration" and value))
        command("train.py", str(configuration), str(change == "arguments" and value))
        return train(directory, value if change == "learning rate" else 1, **options)

    run(1, ends="break")
    assert run(2, ends="break")[1] == 5
    assert "Starting a new run, because the unfinished one" in caplog.text
    assert ("lr was 1, and is now 2" in caplog.text) == (change == "learning rate")
    assert run(1) == (10, 6)
    assert run(2) == (20 if change == "learning rate" else 10, 6)
    assert caplog.text.count("Restored the run that was set aside") == 2


def test_a_run_that_was_set_aside_outlasts_a_longer_one_but_not_a_third(in_process, tmp_path):
    train(tmp_path, 1, ends="break")
    assert train(tmp_path, 2) == (20, 10)
    assert read_saved_run(tmp_path, PREVIOUS_SUFFIX).step == 4
    train(tmp_path, 3, ends="break")
    assert train(tmp_path, 1) == (10, 10)


def test_the_first_fold_does_not_resume_a_later_one(in_process, tmp_path, command):
    train(tmp_path)
    train(tmp_path, ends="break")
    command("train.py")
    assert [train(tmp_path), train(tmp_path)] == [(10, 10), (10, 6)]


def test_another_model_begins_a_new_run(in_process, tmp_path):
    train(tmp_path, ends="break")
    assert train(tmp_path, bias=True, resume_settings="script") == (10, 10)


def test_the_scripts_settings_continue_the_run(in_process, tmp_path):
    train(tmp_path, 1, ends="break")
    assert train(tmp_path, 2, resume_settings="script") == (4 + 2 * 6, 6)


def test_the_arguments_of_a_notebooks_kernel_do_not_count(in_process, tmp_path, command):
    command("ipykernel_launcher.py", "-f", "kernel-1.json", has_script=False)
    train(tmp_path, ends="break")
    command("ipykernel_launcher.py", "-f", "kernel-2.json", has_script=False)
    assert train(tmp_path) == (10, 6)


@pytest.mark.parametrize("is_notebook", [False, True])
def test_only_in_a_notebook_does_the_end_of_the_loop_suffice(in_process, tmp_path, monkeypatch, is_notebook):
    if is_notebook:
        monkeypatch.setattr(builtins, "__IPYTHON__", True, raising=False)
    train(tmp_path)
    assert read_saved_run(tmp_path).record.is_finished == is_notebook


@pytest.mark.parametrize(
    ("choice", "resume", "iterations"), [("new", "unfinished", 10), ("resume", "never", 6)]
)
def test_the_launchers_options_win(in_process, tmp_path, monkeypatch, choice, resume, iterations):
    train(tmp_path, ends="break")
    monkeypatch.setenv(LAUNCH_VARIABLE, LaunchInfo(id="now", choice=choice).model_dump_json())
    assert train(tmp_path, resume=resume) == (10, iterations)


def test_a_checkpoint_without_a_command_resumes_with_a_warning(in_process, tmp_path, caplog):
    train(tmp_path, ends="break")
    for path, manifest, _ in CheckpointFiles(tmp_path).saved():
        position = manifest.position.model_copy(update={"record": None})
        path.write_text(manifest.model_copy(update={"position": position}).model_dump_json())
    assert train(tmp_path, 2) == (10, 6)
    assert "does not record its command, so it is resumed" in caplog.text


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_a_new_run_starts_from_an_initial_state_that_was_written_for_it(in_process, tmp_path):
    state = {"model": {"weight": torch.full((1, 1), 5.0)}}
    dcp.save(state, storage_writer=frogzmq.Checkpoint(tmp_path).writer())
    assert train(tmp_path, resume="never") == (15, 10)


@pytest.mark.parametrize("resume", ["never", "unfinished"])
@pytest.mark.parametrize("directory", ["shared", "own"])
def test_a_joining_member_leaves_the_teams_checkpoints_alone(scripted, tmp_path, command, resume, directory):
    shared = tmp_path / "shared"
    scripted.run(partial(train, shared, 7.0))
    shutil.copytree(shared, tmp_path / "own")
    [first] = scripted.start(partial(train, shared, resume=resume))
    scripted.run_to(5)
    command("train.py", "--device", "cuda:1")
    second = scripted.join(partial(train, tmp_path / directory, resume=resume))
    scripted.finish()
    assert first.value == (10, 10)
    assert second.value[0] == 10
    assert ("joined a team that began with other arguments" in second.log) == (resume == "unfinished")
    assert "other arguments" not in first.log
    assert ("Starting a new run" in second.log) == (directory == "own")
    for path in (shared, tmp_path / directory):
        [earlier, current] = (read_saved_run(path, suffix) for suffix in (PREVIOUS_SUFFIX, ".json"))
        assert earlier.changed_settings(current.settings) == [
            "optimizer.param_groups[0].lr was 7, and is now 1"
        ]


def test_a_member_that_is_refused_changes_no_files(scripted, tmp_path):
    [first] = scripted.start(partial(train, tmp_path))
    scripted.run_to(5)
    [second] = scripted.start(partial(train, tmp_path, 2.0))
    scripted.run_until(lambda: second.has_exited, second)
    assert second.error.startswith("Mismatch")
    assert read_saved_run(tmp_path, PREVIOUS_SUFFIX) is None
    scripted.finish()
    assert first.value == (10, 10)


def test_a_state_object_may_still_be_passed_as_resume(in_process, tmp_path):
    counter = torch.nn.BatchNorm1d(1, affine=False)
    counter.num_batches_tracked += 3
    train(tmp_path, resume=counter)
    other = torch.nn.BatchNorm1d(1, affine=False)
    assert train(tmp_path, resume=other) == (10, 0)
    assert other.num_batches_tracked == 3


def test_mistakes_are_refused(tmp_path):
    with pytest.raises(frogzmq.ConfigError, match="resume=True .* 'always', 'never' or 'unfinished'"):
        train(tmp_path, resume=True)
    with pytest.raises(frogzmq.ConfigError, match="TeamStrategy: resume= needs a directory"):
        TeamOptions("TeamStrategy", {"resume": "never"})


def test_a_break_names_the_steps_that_were_not_saved(in_process, tmp_path, caplog):
    train(tmp_path / "a", ends="stop")
    assert "has not saved" not in caplog.text
    train(tmp_path / "b", ends="break")
    assert "has not saved step 5. To end a run and save it, call team.stop()" in caplog.text
