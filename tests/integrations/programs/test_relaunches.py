"""A second ``frogzmq run`` on one machine resumes the earlier run, begins a new one, or is refused.

``test_experiments.py`` has the main cases, for every front end.
"""

from __future__ import annotations

import os
from importlib.util import find_spec

import pytest
from support.frameworks.counting import (
    LIGHTNING,
    NEW_RUN,
    PREPARED_TRAINER,
    STEPS,
    TEAM,
    TRAINER,
    Probe,
    assert_complete,
    numbers,
    preempt,
    read_model,
    steps_after,
    write_project,
)

from frogzmq.fabric.store.runs import list_runs
from frogzmq.fleet.commands import EXIT_ERROR, EXIT_INTERRUPTED

pytestmark = [
    pytest.mark.integration,
    pytest.mark.ecosystem,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not all(map(find_spec, ["transformers", "lightning"])), reason="needs the frameworks"),
]

PROCESS_PER_FOLD = """
import subprocess, sys
for fold in "12":
    subprocess.run([sys.executable, "train.py", "--variant", fold, *sys.argv[1:]], check=True)
"""


class User:
    """Launches ``train.py``. ``text`` and ``steps`` are those of the latest launch."""

    def __init__(self, frogzmq, directory):
        self._frogzmq = frogzmq
        self.probe = Probe(directory / "probe")
        self.text = ""
        self.steps = []

    def run(self, *words, code=0, **variables):
        """Run a command to its end, and return the numbers of the steps that it has trained."""
        return self._finish(self._start(words, variables), code)

    def run_and_stop(self, *words, label="a1", job="train.py"):
        """End a command with ``frogzmq stop``, and return its last step."""
        launch = self._start_and_hold(words, {}, label)
        self._frogzmq("stop", job).finish()
        step = self._finish(launch, EXIT_INTERRUPTED)[-1]
        assert step < STEPS
        assert f"The team was stopped at step {step}, before the end" in self.text
        return step

    def run_and_preempt(self, *words, **variables):
        """End a command with SIGTERM, and return the step of its checkpoint."""
        launch = self._start_and_hold(words, variables, "a1")
        step = preempt(launch)
        self._finish(launch, launch.process.returncode)
        return step

    def _start(self, words, variables):
        return self._frogzmq("run", *words, **self.probe.variables, **variables)

    def _start_and_hold(self, words, variables, label):
        self.probe.set(held_label=label)
        launch = self._start(words, variables)
        self.probe.wait_until_held(launch, label)
        return launch

    def _finish(self, launch, code):
        self.text = launch.finish(code)
        print(self.text)
        self.probe.set()
        self.steps = self.probe.take_steps()
        return numbers(self.steps)


@pytest.fixture
def user(frogzmq, tmp_path):
    return User(frogzmq, tmp_path)


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


# ------------------------------------------------------------------------------------------------ --team
@pytest.mark.table("trainers")
def test_a_program_that_crashed_after_train_loads_the_final_state_once_it_is_fixed(user, tmp_path, out):
    write_project(tmp_path, TRAINER.replace("save(trainer.model)", "save(trainer.modle)"))
    assert user.run("--team", "train.py", code=1) == steps_after(0)
    assert read_model(out) is None
    write_project(tmp_path, TRAINER)
    assert user.run("--team", "train.py", code=EXIT_ERROR) == []
    assert f"train.py has changed since step {STEPS}" in user.text
    assert user.run("--resume", "--team", "train.py") == []
    assert_complete(out)


@pytest.mark.table("trainers")
def test_a_lightning_program_that_crashed_in_on_train_end_saves_its_model_there(user, tmp_path, out):
    write_project(tmp_path, LIGHTNING)
    command = ("--team", "train.py", "--save-in-hook")
    user.probe.set(save_raises=True)
    assert user.run(*command, code=1) == steps_after(0)
    assert user.run(*command) == []
    assert_complete(out)


@pytest.mark.table("trainers")
@pytest.mark.parametrize(
    ("program", "words"),
    [
        pytest.param(TRAINER, ["train.py", "--variant", "1", "2"], id="trainer"),
        pytest.param(LIGHTNING, ["train.py", "--variant", "1", "2"], id="lightning"),
        pytest.param(TRAINER, ["folds.py"], id="child-processes"),
    ],
)
def test_after_a_stop_in_the_second_fold_the_first_loads_its_final_state(user, tmp_path, out, program, words):
    write_project(tmp_path, program)
    (tmp_path / "folds.py").write_text(PROCESS_PER_FOLD)
    command = ("--team", *words, "--directory", "out/fold-{variant}")
    step = user.run_and_stop(*command, label="a2", job=words[0])
    (out / "fold-1/model.pt").unlink()  # the code after the first training must run again
    assert user.run(*command) == steps_after(step)
    assert {step.label for step in user.steps} == {"a2"}
    assert_complete(out / "fold-1", "a1")
    assert_complete(out / "fold-2", "a2")
    assert NEW_RUN not in user.text


@pytest.mark.table("trainers")
def test_undoing_an_edit_of_the_config_restores_the_previous_run(user, tmp_path, out):
    write_project(tmp_path, TRAINER)
    config = tmp_path / "config.yaml"
    command = ("--team", "train.py", "--config", "config.yaml")
    config.write_text('{"adam_beta2": 0.9}')
    step = user.run_and_stop(*command)

    config.write_text('{"adam_beta2": 0.8}')
    user.run_and_stop(*command)
    assert user.steps[0].number == 1
    assert "adam_beta2 was 0.9, and is now 0.8" in user.text

    config.write_text('{"adam_beta2": 0.9}')
    assert user.run(*command) == steps_after(step)
    assert_complete(out)
    assert "Restored the run that was set aside" in user.text
    assert [run.is_set_aside for run in list_runs(out / "_team")] == [False, True]


@pytest.mark.table("trainers")
def test_a_run_whose_directory_is_named_by_the_date_resumes_until_it_has_finished(user, tmp_path, out):
    write_project(tmp_path, TRAINER)
    command = ("--team", "train.py", "--directory", "out/{date}")
    step = user.run_and_stop(*command)
    assert user.run(*command) == steps_after(step)
    _, second = sorted(out.iterdir())
    assert_complete(second)
    assert user.run(*command) == steps_after(0)


@pytest.mark.table("trainers")
def test_a_lightning_program_that_asks_for_its_last_checkpoint_resumes(user, tmp_path, out):
    write_project(tmp_path, LIGHTNING)
    command = ("train.py", "--from-checkpoint")
    step = user.run_and_stop("--team", *command)
    assert (out / "last.ckpt").exists()
    assert user.run("--team", *command) == steps_after(step)
    assert_complete(out)
    (tmp_path / "data.txt").write_text("b")
    assert user.run("--team", "--new", *command) == steps_after(0)
    assert_complete(out, "b1")


# ------------------------------------------------------------------------------------ --new and --resume
@pytest.mark.table("trainers")
def test_edited_data_begins_a_new_run_after_a_finished_one_and_needs_a_choice_otherwise(user, tmp_path, out):
    write_project(tmp_path, TEAM)
    command = ("train.py", "--data", "data.txt")
    assert user.run(*command) == steps_after(0)
    (tmp_path / "data.txt").write_text("b")
    user.run_and_stop(*command, label="b1")
    assert user.steps[0].number == 1
    assert "because it has finished" in user.text
    (tmp_path / "data.txt").write_text("a")
    assert user.run(*command, code=1) == []
    assert "data.txt, the training data have changed since step" in user.text
    assert user.run("--new", *command) == steps_after(0)
    assert_complete(out)


@pytest.mark.table("trainers")
def test_a_team_resumes_the_run_that_began_with_new_and_not_the_longer_one_before_it(user, tmp_path, out):
    write_project(tmp_path, TEAM)
    user.run("train.py")
    step = user.run_and_stop("--new", "train.py", "--variant", "2", label="a2")
    assert user.steps[0].number == 1
    assert user.run("--resume", "train.py", "--variant", "2") == steps_after(step)
    assert_complete(out, "a2")


@pytest.mark.table("trainers")
def test_a_prepared_trainer_continues_by_its_command_and_with_resume_by_any_other(user, tmp_path, out):
    write_project(tmp_path, PREPARED_TRAINER)
    first_step = user.run_and_stop("train.py")
    step = user.run_and_stop("train.py")
    assert user.steps[0].number == first_step + 1
    assert user.run("--resume", "train.py", "--variant", "2") == steps_after(step)
    assert read_model(out) == {"a1": step, "a2": STEPS - step}


@pytest.mark.table("trainers")
@pytest.mark.parametrize("earlier", [PREPARED_TRAINER, TRAINER], ids=["team", "stock"])
def test_new_overrides_resume_from_checkpoint_and_the_new_run_can_be_resumed(user, tmp_path, out, earlier):
    write_project(tmp_path, earlier)
    user.run("train.py")
    assert (out / f"checkpoint-{STEPS}").is_dir()
    write_project(tmp_path, PREPARED_TRAINER)
    command = ("train.py", "--variant", "2", "--from-checkpoint")
    step = user.run_and_stop("--new", *command, label="a2")
    assert user.steps[0].number == 1
    assert user.run(*command) == steps_after(step)
    assert_complete(out, "a2")


@pytest.mark.table("trainers")
@pytest.mark.parametrize("program", [TEAM, PREPARED_TRAINER], ids=["team", "trainer"])
def test_under_slurm_new_applies_to_each_command_but_not_to_a_requeue(user, tmp_path, out, program):
    write_project(tmp_path, program)
    slurm = {"SLURM_JOB_ID": "71", "XDG_STATE_HOME": os.fspath(tmp_path / "state")}
    command = ("--new", "train.py")
    user.run_and_preempt(*command, **slurm)
    step = user.run_and_preempt(*command, **slurm)
    assert user.steps[0].number == 1
    assert "because this launch starts over" in user.text
    assert user.run(*command, **slurm, SLURM_RESTART_COUNT="1") == steps_after(step)
    assert NEW_RUN not in user.text
    assert_complete(out)
