"""Each launch trains the experiment that it was asked for, with any front end, locally and on workers.

The oracle is an uninterrupted run of the same program, in a directory of its own.
"""

from __future__ import annotations

import re
import shlex
from functools import cache
from importlib.util import find_spec
from typing import NamedTuple

import pytest
import torch
from support.frameworks import counting
from support.frameworks.counting import STEPS, Probe, read_weights, steps_after, write_project
from support.running.waiting import DEADLINE_S, wait_until
from support.workers.real_workers import Cluster
from support.workers.remote_commands import Command

from frogzmq.fleet.commands import EXIT_CHECK_FAILED, EXIT_ERROR, EXIT_INTERRUPTED

pytestmark = [
    pytest.mark.integration,
    pytest.mark.ecosystem,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not all(map(find_spec, ["transformers", "lightning"])), reason="needs the frameworks"),
]


class FrontEnd(NamedTuple):
    """A program, its options of ``frogzmq run``, and two edits, each as the old and the new text."""

    program: str
    options: tuple[str, ...]
    double_rate: tuple[str, str]
    change_setting: tuple[str, str]  # one that neither the optimizer nor the model shows


RATE = ("lr=1", "lr=2")
CONFIG = ('"width": 1', '"width": 2')
FRONT_ENDS = {
    "team": FrontEnd(counting.TEAM, (), RATE, CONFIG),
    "trainer": FrontEnd(counting.TRAINER, ("--team",), ("rate=1", "rate=2"), ("beta1=0.9", "beta1=0.8")),
    "accelerate": FrontEnd(counting.ACCELERATE, (), RATE, CONFIG),
    "lightning": FrontEnd(counting.TEAM_STRATEGY, (), RATE, ("width=1", "width=2")),
}
PLACES = {
    "local": (),
    "worker": ("--on", "a", "--nnodes", "1:1", "--output", "out"),
    "two-workers": ("--on", "a,b", "--nnodes", "2:2", "--output", "out"),
}
CASES = [*((name, place) for name in FRONT_ENDS for place in ("local", "worker")), ("team", "two-workers")]
OTHER_ARGUMENTS = ("--variant", "2")


class Project:
    """A directory with ``train.py``. ``text`` is the output of the latest command."""

    def __init__(self, laptop, probe, directory, front_end, place):
        write_project(directory, front_end.program)
        self._laptop, self._probe, self._directory = laptop, probe, directory
        self._program = front_end.program
        self._run = ("run", *front_end.options, *PLACES[place], "train.py")
        self.text = ""

    def edit(self, old="", new=""):
        """Undo any earlier edit, and make this one."""
        assert old in self._program
        (self._directory / "train.py").write_text(self._program.replace(old, new, 1))

    def command(self, *arguments):
        return (*self._run, *arguments)

    def finish(self, command):
        """Run a command to its end, and return the numbers of the steps that it has trained."""
        (self._directory / "out/model.pt").unlink(missing_ok=True)
        self._probe.set()
        with self._start(command) as launch:
            return self._wait(launch, 0)

    def stop(self, command, after, label="a1"):
        """Check that a command begins ``after`` that step, stop it, and return its last step."""
        self._probe.set(held_label=label)
        with self._start(command) as launch:

            def is_held():
                assert launch.process.poll() is None
                return any(step.number >= counting.HELD_STEP for step in self._probe.steps())

            wait_until(is_held)
            self._laptop.frogzmq("stop", "train.py")
            steps = self._wait(launch, EXIT_INTERRUPTED)
        assert steps == list(range(after + 1, steps[-1] + 1))
        assert steps[-1] < STEPS
        return steps[-1]

    def refuse(self, command):
        """Check that a command changes nothing, and return the two commands that it prints instead."""
        before = self._files()
        with self._start(command) as launch:
            assert launch.process.wait(DEADLINE_S) in (EXIT_CHECK_FAILED, EXIT_ERROR)
            assert self._wait(launch, launch.process.returncode) == []
        assert self._files() == before
        assert "train.py has changed since step" in self.text
        to_resume = re.search(r"To keep its steps and continue: frogzmq (.*)", self.text)[1]
        to_start_over = re.search(r"To start over: frogzmq (.*)", self.text)[1]
        assert shlex.split(to_resume) == ["run", "--resume", *command[1:]]
        assert shlex.split(to_start_over) == ["run", "--new", *command[1:]]
        return shlex.split(to_resume), shlex.split(to_start_over)

    def weights(self):
        return read_weights(self._directory / "out")

    def _start(self, command):
        return Command(self._laptop, *command, cwd=self._directory)

    def _wait(self, launch, code):
        self.text = launch.finish(code)
        steps = self._probe.take_steps()
        return sorted({step.number for step in steps})

    def _files(self):
        return {path: path.read_bytes() for path in self._directory.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def probe(tmp_path_factory):
    return Probe(tmp_path_factory.mktemp("shared") / "probe")


@pytest.fixture(scope="module")
def laptop(probe, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), "laptop", "a", "b") as cluster:
        for machine in cluster.machines[1:]:
            machine.start_worker("--allow", "laptop", env=probe.variables | {"OMP_NUM_THREADS": "1"})
        yield cluster.machines[0]


@pytest.fixture(autouse=True)
def local_variables(probe, monkeypatch):
    for name, value in probe.variables.items():
        monkeypatch.setenv(name, value)
    probe.take_steps()


@pytest.fixture(scope="module")
def uninterrupted(laptop, probe, tmp_path_factory):
    @cache
    def train(name):
        project = Project(laptop, probe, tmp_path_factory.mktemp("oracle"), FRONT_ENDS[name], "local")
        assert project.finish(project.command()) == steps_after(0)
        return project.weights()

    return train


def with_double_rate(weights):
    """Return the result for twice the learning rate. The gradient of ``times`` doubles as well."""
    return {"steps": 2 * weights["steps"], "uses": 2 * weights["uses"], "times": 4 * weights["times"]}


def with_other_arguments(weights):
    return weights | {"steps": weights["steps"].roll(1)}  # the next label


@pytest.mark.table("trainers", in_ci=["team-worker"])
@pytest.mark.parametrize(("name", "place"), CASES)
def test_a_launch_continues_only_its_own_run(laptop, probe, uninterrupted, tmp_path, name, place):
    front_end, expected = FRONT_ENDS[name], uninterrupted(name)
    project = Project(laptop, probe, tmp_path, front_end, place)
    command, other_command = project.command(), project.command(*OTHER_ARGUMENTS)
    step = project.stop(command, after=0)
    step = project.stop(command, after=step)

    # Other arguments or settings begin new runs, which keep the first one.
    project.stop(other_command, after=0, label="a2")
    project.edit(*front_end.double_rate)
    assert project.finish(command) == steps_after(0)
    torch.testing.assert_close(project.weights(), with_double_rate(expected))
    project.edit(*front_end.change_setting)
    assert project.finish(command) == steps_after(0)
    torch.testing.assert_close(project.weights(), expected)
    project.edit()
    step = project.stop(command, after=step)

    # After an edit of the code, the user chooses for each of the two unfinished runs.
    project.edit("def save(", "# A fix.\ndef save(")
    to_resume, _ = project.refuse(command)
    _, to_start_over = project.refuse(other_command)
    assert project.finish(to_start_over) == steps_after(0)
    torch.testing.assert_close(project.weights(), with_other_arguments(expected))
    assert project.finish(to_resume) == steps_after(step)
    torch.testing.assert_close(project.weights(), expected)
