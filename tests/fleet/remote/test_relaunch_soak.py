"""Sequences of launches, edits and accidents with real workers, and programs whose weights count steps.

``Lab`` checks two rules after every command that follows a job to its end:

- With exit code 0, ``out`` has the model that was launched, unless ``--resume`` has accepted a change.
- A run does not begin again over unfinished progress without a message.
"""

from __future__ import annotations

import re
import shutil
import signal
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.frameworks.counting import (
    HELD_STEP,
    NEW_RUN,
    PREPARED_TRAINER,
    STEPS,
    TEAM,
    TRAINER,
    Probe,
    read_model,
    write_project,
)
from support.running.waiting import wait_until
from support.workers.real_workers import Cluster
from support.workers.remote_commands import Command

from frogzmq.fleet.commands import EXIT_INTERRUPTED

pytestmark = [
    pytest.mark.soak,
    pytest.mark.ecosystem,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not find_spec("transformers"), reason="needs Transformers"),
]

OUT = Path("out")
RUN = ("run", "--on", "all", "--output", "out", "--env", "OMP_NUM_THREADS=1")
MESSAGES_ABOUT_LOST_PROGRESS = (NEW_RUN, "out was deleted")


class Lab:
    """A laptop that launches ``train.py`` on its workers, with the same ``options`` each time.

    Attributes:
        text: The output of the latest launch, and of the command that has fetched its results.
    """

    def __init__(self, cluster, probe, stack, options, processes):
        self.laptop, *workers = cluster.machines
        self.workers = {worker.name: worker for worker in workers}
        self.probe = probe
        self.text = ""
        self._stack = stack
        self._options = (*options, "--nproc-per-node", str(processes))
        self._member_count = processes * len(workers)
        self._variant = "1"
        self._label = ""  # what the latest launch has asked for
        self._command = None  # the attached one
        self._job = ""  # the full name of a detached one
        self._is_resumed = False  # whether that launch has --resume
        self._unfinished_step = 0  # that the run had reached when it was last interrupted
        self._checked_steps = 0  # the number of the probe's steps that precede that interruption
        for name in self.workers:
            self.start_worker(name)

    # ------------------------------------------------------------------------------------------- edits
    def edit_data(self, letter):
        Path("data.txt").write_text(letter)

    def edit_arguments(self, variant):
        self._variant = variant

    def delete_output(self):
        """Delete ``out``. Progress that only it has is lost on purpose."""
        shutil.rmtree(OUT)
        if not self._job:
            self._unfinished_step = 0

    # ---------------------------------------------------------------------------------------- commands
    def launch(self, *options, **settings):
        """Start a job that does not finish before ``finish`` is called."""
        self._label = Path("data.txt").read_text() + self._variant
        self._is_resumed = "--resume" in options
        self.probe.take_steps()
        self.probe.set(held_label=self._label, **settings)
        self._checked_steps, self.text, self._job = 0, "", ""
        self._command = self._start(*RUN, *self._options, *options, "train.py", "--variant", self._variant)
        if "--detach" in options:
            self.text = self._command.finish()
            self._command = None
            self._job = next(word for word in self.text.split() if word.startswith("train.py-")).rstrip(".,`")

    def train(self, *options, **settings):
        """Launch, and wait until all members are training."""
        self.launch(*options, **settings)
        self.wait_for_members(self._member_count)

    def finish(self, code=0, **settings):
        """Let the job run to its end, fetch the results, check the rules, and return the model."""
        self.probe.set(**settings)
        return self.fetch(code)

    def fetch(self, code):
        command = self._command or self._start("logs", "-f", self._job)
        self.text += command.finish(code)
        self._command, self._job = None, ""
        self._check_progress()
        model = read_model(OUT)
        if code == 0:
            assert model == {self._label: STEPS} or self._is_resumed, f"{model}\n{self.text}"
            self._unfinished_step = 0
        return model

    def stop(self):
        """Stop the job, and return its last step. The results of a detached job stay on the workers."""
        if self._command is None:
            self._start("stop", self._job).finish()
            self._check_progress(self._start("logs", self._job).finish())
        else:
            self._command.process.send_signal(signal.SIGINT)
            self.fetch(EXIT_INTERRUPTED)
        assert self.last_step < STEPS
        return self.last_step

    def _start(self, *words):
        return self._stack.enter_context(Command(self.laptop, *words))

    # ----------------------------------------------------------------------------------------- workers
    def start_worker(self, name):
        self.workers[name].start_worker("--allow", "laptop", env=self.probe.variables | {"MACHINE": name})

    def pause(self, *names):
        for name in names:
            self.workers[name].frogzmq("worker", "pause")
        for name in names:
            self._wait_for_state(name, "paused")
        self._check_progress(self._command.text() if self._command else "")

    def resume(self, *names):
        for name in names:
            self.workers[name].frogzmq("worker", "resume")

    def kill_worker(self, name):
        self.workers[name].stop_worker(signal.SIGKILL)
        self._check_progress(self._command.text() if self._command else "")

    def _wait_for_state(self, name, state):
        worker = self.workers[name]
        wait_until(lambda: any(job.state == state for job in worker.status(worker).jobs), self._describe)

    # ------------------------------------------------------------------------------------ observations
    def wait_for_members(self, count):
        """Wait until this many processes of the launch, including those that have ended, have trained."""

        def have_trained():
            assert self._command is None or self._command.process.poll() is None, self._describe()
            return len({step.pid for step in self.probe.steps() if step.number >= HELD_STEP}) >= count

        wait_until(have_trained, self._describe)

    def wait_for_follower(self, name):
        pattern = rf"the team continues with {name}\b.* as a follower"
        wait_until(lambda: re.search(pattern, self._command.text()), self._describe)

    @property
    def first_step(self):
        return min((step.number for step in self.probe.steps()), default=None)

    @property
    def last_step(self):
        return max(step.number for step in self.probe.steps())

    def _check_progress(self, more_text=""):
        """Check that the steps since the previous call have not begun the run again without a message."""
        steps = [step.number for step in self.probe.steps()[self._checked_steps :]]
        if self._unfinished_step and 1 in steps:
            text = self.text + more_text
            assert not self._checked_steps, f"The launch has discarded its own progress.\n{text}"
            assert any(message in text for message in MESSAGES_ABOUT_LOST_PROGRESS), text
        self._checked_steps += len(steps)
        if steps:
            self._unfinished_step = max(steps)

    def _describe(self):
        return f"{self.probe.steps()[-6:]}\n{self._command.text() if self._command else self.text}"


@pytest.fixture
def open_lab(tmp_path, tmp_path_factory, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    with ExitStack() as stack:

        def open_lab(program, *options, workers="ab", processes=1):
            write_project(Path.cwd(), program)
            cluster = stack.enter_context(Cluster(tmp_path_factory.mktemp("lab"), "laptop", *workers))
            return Lab(cluster, Probe(tmp_path / "probe"), stack, options, processes)

        yield open_lab


def test_edited_data_after_a_finished_run_begins_a_new_one(open_lab):
    lab = open_lab(TEAM)
    lab.train()
    assert lab.finish() == {"a1": STEPS}
    lab.edit_data("b")
    lab.train("--detach")
    assert lab.finish() == {"b1": STEPS}


def test_a_deleted_output_stays_deleted_although_a_stopped_job_has_results(open_lab):
    lab = open_lab(TEAM)
    lab.train()
    step = lab.stop()
    lab.train("--detach")
    assert lab.first_step == step + 1
    lab.stop()
    lab.delete_output()
    lab.edit_data("b")
    lab.train()
    assert lab.finish() == {"b1": STEPS}


def test_a_leader_that_cannot_save_fails_the_job_and_a_queued_repeat_saves_the_model(open_lab):
    lab = open_lab(TEAM)
    lab.train()
    assert lab.finish(1, save_raises=True) is None
    lab.launch("--queue", "--nnodes", "2")
    assert lab.finish() == {"a1": STEPS}
    assert lab.first_step is None


def test_two_processes_on_a_worker_keep_a_new_run_through_a_pause(open_lab):
    lab = open_lab(TEAM, workers="a", processes=2)
    lab.train()
    lab.finish()
    lab.edit_arguments("2")
    lab.train("--new")
    lab.pause("a")
    lab.resume("a")
    lab.wait_for_members(4)
    assert lab.finish() == {"a2": STEPS}


def test_a_worker_that_starts_late_or_is_killed_does_not_bring_back_the_earlier_run(open_lab):
    lab = open_lab(TEAM)
    lab.train()
    lab.finish()
    lab.edit_data("b")
    lab.workers["b"].frogzmq("worker", "pause")
    lab.launch("--new")
    lab.wait_for_members(1)
    lab.resume("b")
    lab.wait_for_members(2)
    lab.kill_worker("a")
    lab.start_worker("a")
    lab.wait_for_members(3)
    assert lab.finish() == {"b1": STEPS}


def test_a_team_with_a_follower_is_stopped_and_resumed_on_other_data(open_lab):
    lab = open_lab(TEAM, workers="abc")
    lab.train(slow_machine="c")
    lab.wait_for_follower("c")
    step = lab.stop()
    lab.edit_data("b")
    lab.launch()
    lab.fetch(1)
    assert lab.first_step is None
    assert f"data.txt, the training data have changed since step {step}" in lab.text
    assert "frogzmq run --resume --on all" in lab.text
    lab.train("--resume", slow_machine="c")
    lab.wait_for_follower("c")
    assert lab.finish(slow_machine="c") == {"a1": step, "b1": STEPS - step}


def test_a_program_that_crashes_in_its_first_step_does_not_get_the_earlier_model(open_lab):
    lab = open_lab(TRAINER, "--team", "--max-restarts", "0")
    lab.train()
    assert lab.finish() == {"a1": STEPS}
    lab.edit_arguments("2")
    lab.launch(step_raises=True)
    lab.fetch(1)
    lab.train()
    assert lab.finish() == {"a2": STEPS}


def test_a_program_gets_its_stopped_run_back_when_an_edit_of_the_arguments_is_undone(open_lab):
    lab = open_lab(TRAINER, "--team")
    lab.train("--detach")
    step = lab.stop()
    lab.edit_arguments("2")
    lab.train()
    lab.stop()
    assert "its own command and settings continue it" in lab.text
    lab.edit_arguments("1")
    lab.train("--queue", "--nnodes", "2", "--detach")
    assert lab.finish() == {"a1": STEPS}
    assert lab.first_step == step + 1


def test_a_program_whose_save_raised_is_not_trained_again_until_it_has_ended_well(open_lab):
    lab = open_lab(TRAINER, "--team")
    lab.train()
    assert lab.finish(1, save_raises=True) is None
    lab.launch()
    assert lab.finish() == {"a1": STEPS}
    assert lab.first_step is None
    lab.edit_data("b")
    lab.train()
    assert lab.finish() == {"b1": STEPS}


def test_a_prepared_trainer_survives_a_pause_of_all_workers_and_continues_with_resume(open_lab):
    lab = open_lab(PREPARED_TRAINER)
    lab.train("--queue", "--nnodes", "2")
    lab.pause("a", "b")
    lab.resume("a", "b")
    lab.wait_for_members(4)
    step = lab.stop()
    lab.train("--resume", "--detach")
    assert lab.finish() == {"a1": STEPS}
    assert lab.first_step == step + 1
