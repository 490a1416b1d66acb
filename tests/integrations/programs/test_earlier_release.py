"""The runs of earlier releases resume at their step. 0.11 has marker files instead of a record."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing
from importlib.util import find_spec

import pytest
import torch
from support.frameworks.counting import (
    ACCELERATE,
    LIGHTNING,
    NEW_RUN,
    PREPARED_TRAINER,
    STEPS,
    TEAM,
    TEAM_STRATEGY,
    TRAINER,
    Probe,
    assert_complete,
    numbers,
    preempt,
    read_weights,
    steps_after,
    write_project,
)
from support.frameworks.hooked import Launch
from support.peers.processes import ROOT, Fleet
from support.running.forked import COLD

from frogzmq.fabric.config import RESTARTED_VARIABLE, WORKER_JOB_VARIABLE

pytestmark = [
    pytest.mark.integration,
    pytest.mark.ecosystem,
    pytest.mark.linux,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not all(map(find_spec, ["transformers", "lightning"])), reason="needs the frameworks"),
]

RELEASES = {"0.11": "d2636726", "0.12": "021a9f00", "0.13": "927c0397"}
RUN = ("run", "train.py")
RUN_AS_TEAM = ("run", "--team", "train.py")
YAML = ("--config", "config.yaml")
UNFINISHED_TEAM = TEAM.replace("config={", 'resume="unfinished", config={')


class Script(Launch):
    """A script that runs without a launcher, as under ``srun``."""

    def __init__(self, runtime, directory, *words, **variables):
        self._log = directory / f"launch-{len(list(directory.glob('launch-*.log')))}.log"
        env = os.environ | {"FROGZMQ_RUNTIME_DIR": os.fspath(runtime), "OMP_NUM_THREADS": "1"} | variables
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, *words], cwd=directory, env=env, stdout=log, stderr=subprocess.STDOUT
            )


class Release:
    """Runs commands with the code in ``source``. Each release has its own peer, as their protocols differ."""

    def __init__(self, source, runtime, directory, probe):
        self._source, self._runtime, self._directory, self._probe = source, runtime, directory, probe
        self.text = ""

    def run(self, *words, **variables):
        """Run a command to its end, and return the numbers of the steps that it has trained."""
        self._probe.set()
        with self._start(words, variables) as launch:
            return self._finish(launch)

    def resume_after_refusal(self, *words, **variables):
        """Run a command whose unfinished run records no command, first as it is and then with --resume."""
        self._probe.set()
        with self._start(words, variables) as launch:
            assert self._finish(launch, 1) == []
        assert "its code cannot be compared" in self.text
        return self.run(words[0], "--resume", *words[1:], **variables)

    def run_and_stop(self, *words):
        """End a command with ``frogzmq stop``, and return its last step."""
        self._probe.set(held_label="a1")
        with self._start(words, {}) as launch:
            self._probe.wait_until_held(launch)
            with self._start(("stop", "train.py"), {}) as stop:
                stop.finish()
            step = self._finish(launch)[-1]
        assert step < STEPS
        return step

    def run_and_preempt(self, *words, **variables):
        """End a command with SIGTERM, and return the step of its checkpoint."""
        self._probe.set(held_label="a1")
        with self._start(words, variables) as launch:
            self._probe.wait_until_held(launch)
            step = preempt(launch)
            self._finish(launch, launch.process.returncode)
        return step

    def _start(self, words, variables):
        variables = variables | self._probe.variables | import_variables(self._source)
        kind = Script if words[0].endswith(".py") else Launch
        return closing(kind(self._runtime, self._directory, *words, **variables))

    def _finish(self, launch, code=0):
        self.text = launch.finish(code)
        print(self.text)
        steps = self._probe.take_steps()
        assert all(step.package == os.fspath(self._source / "frogzmq") for step in steps)
        return numbers(steps)


def import_variables(source):
    variables = {"PYTHONPATH": os.fspath(source)}
    if source != ROOT:  # the fork servers have imported the current code
        variables |= {COLD: "1", "PYTHONDONTWRITEBYTECODE": ""}
    return variables


@pytest.fixture(scope="module")
def old_source(request, tmp_path_factory):
    commit = RELEASES[getattr(request, "param", "0.11")]
    archive = subprocess.run(
        ["git", "archive", commit, "frogzmq"], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip("needs the repository's history")
    directory = tmp_path_factory.mktemp("release")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return directory


@pytest.fixture(scope="module")
def old_runtime(old_source, tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("old")) as fleet:
        yield fleet.start(env=import_variables(old_source)).runtime_dir


@pytest.fixture
def probe(tmp_path):
    return Probe(tmp_path / "probe")


@pytest.fixture
def old(old_source, old_runtime, tmp_path, probe):
    return Release(old_source, old_runtime, tmp_path, probe)


@pytest.fixture
def new(runtime, tmp_path, probe):
    return Release(ROOT, runtime, tmp_path, probe)


@pytest.mark.table("trainers", in_ci=["trainer"])
@pytest.mark.parametrize(
    ("program", "command", "checkpoint"),
    [
        pytest.param(TEAM, RUN, "out/checkpoint", id="team"),
        pytest.param(TRAINER, RUN_AS_TEAM, "out/_team/command", id="trainer"),
        pytest.param(LIGHTNING, RUN_AS_TEAM, "lightning_logs/team_*/_team/command", id="lightning"),
    ],
)
def test_the_same_command_resumes_a_stopped_run(old, new, tmp_path, program, command, checkpoint):
    write_project(tmp_path, program)
    step = old.run_and_stop(*command)
    assert any(tmp_path.glob(checkpoint))
    resume = new.run if "--team" in command else new.resume_after_refusal
    assert resume(*command) == steps_after(step)
    assert_complete(tmp_path / "out")
    assert NEW_RUN not in new.text
    assert "has changed" not in new.text


@pytest.mark.table("trainers")
def test_a_finished_run_of_a_program_is_not_resumed(old, new, tmp_path):
    write_project(tmp_path, TRAINER)
    assert old.run(*RUN_AS_TEAM) == steps_after(0)
    (tmp_path / "data.txt").write_text("b")
    assert new.run(*RUN_AS_TEAM) == steps_after(0)
    assert_complete(tmp_path / "out", "b1")
    assert "because it has finished" in new.text


@pytest.mark.table("trainers")
def test_a_requeued_slurm_job_resumes_on_request(old, new, tmp_path):
    write_project(tmp_path, PREPARED_TRAINER)
    slurm = {"SLURM_JOB_ID": "71", "XDG_STATE_HOME": os.fspath(tmp_path / "state")}
    step = old.run_and_preempt(*RUN, **slurm)
    assert any(tmp_path.glob("out/_team/slurm-71-*"))
    assert new.resume_after_refusal(*RUN, **slurm, SLURM_RESTART_COUNT="1") == steps_after(step)
    assert_complete(tmp_path / "out")
    assert NEW_RUN not in new.text


@pytest.mark.table("trainers")
def test_a_job_that_a_worker_restarts_resumes_on_request(old, new, tmp_path):
    """The processes get a worker's variables, but there is no worker."""
    write_project(tmp_path, PREPARED_TRAINER)
    job = {WORKER_JOB_VARIABLE: os.fspath(tmp_path)}
    step = old.run_and_preempt(*RUN, **job)
    assert any(tmp_path.glob("trainer-*"))
    assert new.resume_after_refusal(*RUN, **job, **{RESTARTED_VARIABLE: "1"}) == steps_after(step)
    assert_complete(tmp_path / "out")
    assert NEW_RUN not in new.text


@pytest.mark.table("trainers")
@pytest.mark.parametrize("old_source", ["0.12"], indirect=True)
@pytest.mark.parametrize(
    ("program", "command"),
    [(TEAM, RUN), (TRAINER, RUN_AS_TEAM), (LIGHTNING, RUN_AS_TEAM)],
    ids=["team", "trainer", "lightning"],
)
def test_a_stopped_run_with_a_record_resumes(old_source, old, new, tmp_path, program, command):
    write_project(tmp_path, program)
    step = old.run_and_stop(*command)
    assert '__version__ = "0.12.0"' in (old_source / "frogzmq/__init__.py").read_text()
    assert not any(tmp_path.rglob("_team/command"))
    resume = new.run if "--team" in command else new.resume_after_refusal
    assert resume(*command) == steps_after(step)
    assert_complete(tmp_path / "out")
    assert NEW_RUN not in new.text
    assert "has changed" not in new.text


@pytest.fixture
def uninterrupted(old_source, old_runtime, tmp_path_factory, probe):
    """Return a function that returns the weights of the earlier release's uninterrupted run."""

    def train(program, command):
        directory = tmp_path_factory.mktemp("oracle")
        write_configured_project(directory, program)
        Release(old_source, old_runtime, directory, probe).run(*command)
        assert_complete(directory / "out")
        return read_weights(directory / "out")

    return train


def write_configured_project(directory, program):
    write_project(directory, program)
    (directory / "config.yaml").write_text('{"logging_steps": 500}')


@pytest.mark.table("trainers")
@pytest.mark.parametrize("old_source", ["0.13"], indirect=True)
@pytest.mark.parametrize(
    ("program", "command"),
    [
        pytest.param(TEAM, (*RUN, *YAML), id="team"),
        pytest.param(TEAM, ("train.py", *YAML), id="team-without-launcher"),
        pytest.param(PREPARED_TRAINER, RUN, id="prepared-trainer"),
        pytest.param(TRAINER, (*RUN_AS_TEAM, *YAML), id="trainer"),
        pytest.param(LIGHTNING, RUN_AS_TEAM, id="lightning"),
        pytest.param(ACCELERATE, RUN, id="accelerate"),
        pytest.param(TEAM_STRATEGY, RUN, id="team-strategy"),
    ],
)
def test_a_stopped_run_keeps_its_order_of_samples(old, new, uninterrupted, tmp_path, program, command):
    write_configured_project(tmp_path, program)
    step = old.run_and_stop(*command)
    assert new.run(*command) == steps_after(step)
    assert NEW_RUN not in new.text
    torch.testing.assert_close(read_weights(tmp_path / "out"), uninterrupted(program, command))


@pytest.mark.table("trainers")
@pytest.mark.parametrize("old_source", ["0.13"], indirect=True)
@pytest.mark.parametrize(
    ("program", "command", "set_aside"),
    [
        pytest.param(UNFINISHED_TEAM, RUN, "out/checkpoint/step-*.previous", id="team"),
        pytest.param(TRAINER, RUN_AS_TEAM, "out/_team.previous", id="trainer"),
    ],
)
def test_a_run_that_was_set_aside_is_restored(old, new, uninterrupted, tmp_path, program, command, set_aside):
    write_configured_project(tmp_path, program)
    step = old.run_and_stop(*command)
    assert old.run(*command, "--variant", "2") == steps_after(0)
    assert any(tmp_path.glob(set_aside))
    assert new.run(*command) == steps_after(step)
    assert not any(tmp_path.glob(set_aside))
    torch.testing.assert_close(read_weights(tmp_path / "out"), uninterrupted(program, command))
