"""A training process without a process. Its decision, its checkpoint files and its reports are real.

Its weights list the ``Step`` records of what has trained them. It uses them as ``TeamMember`` and the
integrations do, and ``RelaunchSimulation`` plays the protocol between members.
"""

from __future__ import annotations

import json
import math
import os
import sys
from contextlib import contextmanager
from dataclasses import replace
from enum import Enum
from typing import NamedTuple
from unittest.mock import patch

import torch
from support.workers.command_world import working_in

from frogzmq.fabric.client.project_files import ProjectFiles
from frogzmq.fabric.config import RESTARTED_VARIABLE, WORKER_JOB_VARIABLE
from frogzmq.fabric.wire.messages.heartbeats import Experiment
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fabric.wire.team import Position
from frogzmq.fleet.local import launcher, trainings
from frogzmq.fleet.remote.worker.processes import launcher_arguments
from frogzmq.integrations.run_directory import ProgramRun, RunDirectory
from frogzmq.team.launch import process, training
from frogzmq.team.launch.names import TeamName
from frogzmq.team.protocol.setups import make_setup
from frogzmq.team.schedule import name_of
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.state.checkpoint.choice import DirectoryChoice
from frogzmq.team.state.checkpoint.decision import Request, Resume
from frogzmq.team.state.checkpoint.resume import find_start
from frogzmq.team.state.content import Content

STEPS = 8
SAVE_INTERVAL = 3
MODEL = "out/model.json"


class FrontEnd(Enum):
    TEAM = "a Team with checkpoint=, whose leader saves the model"
    TRAINER = "prepare_trainer() with a plain train()"
    PROGRAM = "--team"


class Step(NamedTuple):
    data: int
    rate: int
    job: int  # the number of the launch


class Weights:
    """A ``ReplicatedState``. As without a seed, each member has other initial weights."""

    def __init__(self, noise):
        self.steps, self._noise = [], noise

    def read(self):
        return {"model": {"noise": self._noise, "steps": torch.tensor(self.steps, dtype=torch.int64)}}

    def load(self, state, source):
        self.steps = [Step(*row) for row in state["model"]["steps"].tolist()]
        self._noise = state["model"]["noise"]

    def resume(self, state, source):
        self.load(state, source)
        return []


def _without_imported_modules():
    """Keep each member from examining the thousands of modules that pytest has imported."""
    return patch.object(ProjectFiles, "_imported", lambda files: files._modules)


class Member:
    """The local launcher of a job on one worker, and its only process. ``log`` receives their messages."""

    def __init__(self, processes, job_dir, front_end, job_number, log):
        self.processes = processes
        self.position = None  # until it has joined
        self.saved_step = 0
        self.job_dir = job_dir
        self._front_end = front_end
        self._log = log
        self._root = processes.root
        self._process = process.ScriptProcess(since=math.inf)
        self._choice = None
        fields, *command = launcher_arguments(processes.spec, 1)
        self._command = command
        spec = launcher.LaunchSpec([sys.executable, *command], **json.loads(fields), for_worker=True)
        self._env = {WORKER_JOB_VARIABLE: str(job_dir)}
        self._env[RESTARTED_VARIABLE] = str(int(processes.is_restart))
        with self._running():
            info = launcher.describe_launch(replace(spec, hooks=launcher._complete_hooks(spec)))
        self._trainings = trainings.Trainings(info, job_dir)
        self._env |= self._trainings.start(0)
        data, rate = (self._root / "data.txt").read_text(), processes.spec.arguments[-1]
        self._step = Step(int(data), int(rate), job_number)

    @contextmanager
    def _running(self):
        os.environ.update(self._env)
        try:
            with (
                working_in(self._root),
                patch.object(trainings, "print_status", self._log.append),
                patch.object(sys, "argv", self._command),
                patch.object(process, "_script", lambda: self._root / "train.py"),
                _without_imported_modules(),
            ):
                yield
        finally:
            for name in self._env:
                del os.environ[name]

    def _note(self, text, *, routine=False):
        self._log.append(text)

    def _open_checkpoint(self):
        if self._front_end is FrontEnd.TEAM:
            return Checkpoint("out/ckpt")
        program = ProgramRun(self._root / "out/_team") if self._front_end is FrontEnd.PROGRAM else None
        directory = RunDirectory("out", program)
        directory.claim()
        return directory.team_checkpoint()

    def join(self, noise):
        """Load the run that this launch continues. Raises ``ConfigError`` if the launch is refused."""
        with self._running():
            launch = training.current_launch(self._process, TeamName("train.py"))
            self._checkpoint = self._open_checkpoint()
            folder = self._checkpoint.folder
            self._process.files(launch).search(folder)
            self.setup = make_setup(
                {},
                {},
                0,
                f"{noise:016x}",
                training_id=launch.training_id,
                is_new=launch.choice is RunChoice.NEW,
                command=self._process.command(launch),
            )
            self.weights = Weights(noise)
            self._training = training.Training(self._process, launch, folder)
            request = Request(launch, Resume.DEFAULT, self.setup, "rows")
            self._choice = DirectoryChoice(folder, self._process, request, self._training, self._note)
            self._choice.open("team", has_state=False)
            initial, run = Position(data="rows"), self._choice.decision.run
            self.position = find_start(
                self.weights, self.setup, initial, self._checkpoint, None, self._note, run=run
            ).position
            self._training.report(self.position)

    def begin(self, position):
        """Begin the first step, in a team that is at ``position``."""
        self._choice.settle(position)

    def experiment(self, setups):
        position = self.position
        return Experiment(
            setups.add(self.setup), position.origin, setups.add(position.setup), position.resumed
        )

    def adopt(self, donor):
        self.weights.load(donor.weights.read(), "")
        self.position = donor.position

    def take_step(self):
        position = self.position
        self.weights.steps = [*self.weights.steps, self._step]
        changes = {
            "step": position.step + 1,
            "lineage": name_of(position.lineage, tuple(self._step)),
            "origin": position.origin or position.lineage,
            "setup": position.setup or self.setup,
        }
        self.position = position.model_copy(update=changes)

    def save(self):
        self.begin(self.position)
        with _without_imported_modules():
            position = self.position.model_copy(update=self._choice.describe())
        self._checkpoint.save(Content(position, self.weights.read()))
        self.saved_step = position.step

    def end_loop(self, leader, *, is_leader, is_paused):
        self._training.end(self.position, leader.id, is_leader=is_leader, is_paused=is_paused)
        if not is_paused:
            self._choice.end_loop(self.position, is_leader=is_leader)
        self.save()

    def save_model(self, *, is_damaged=False):
        (self._root / MODEL).write_text(json.dumps(None if is_damaged else self.weights.steps))

    def exit(self, code):
        with self._running():
            if self.position is not None:
                self._training.close(self.position)
            code = self._trainings.conclude(code, for_worker=True)
        self.release()
        self.processes.exit(code)

    def release(self):
        """Release the locks, as the system does when a process is killed."""
        if self._choice is not None:
            self._choice.close()
