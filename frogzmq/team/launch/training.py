"""One training run of this process as a part of its launch: its number, and its reports to the launcher."""

from __future__ import annotations

import logging
import sys
from pathlib import Path

from frogzmq.base.logs import log_routine
from frogzmq.base.types import PeerId
from frogzmq.fabric.client.launches import JournalEntry, LaunchInfo, append_to_journal, read_journal
from frogzmq.fabric.client.script import digest_words
from frogzmq.fabric.config import WORKER_JOB_VARIABLE, environment
from frogzmq.fabric.wire.runs import LoopState, Refusal, RunChoice, TrainingReport
from frogzmq.fabric.wire.team import Position
from frogzmq.team.launch.exits import is_interactive, watch_exit_code
from frogzmq.team.launch.names import TeamName, ray_context
from frogzmq.team.launch.process import ScriptProcess
from frogzmq.team.launch.record import MemberRecord
from frogzmq.team.launch.slurm import slurm_command_id, slurm_launch_id

logger = logging.getLogger(__name__)

EXIT_STOPPED = 130


def current_launch(process: ScriptProcess, name: TeamName) -> LaunchInfo:
    """Describe this process's launch, for the training run that the team ``name`` is about to begin."""
    launch = LaunchInfo.inherited() or LaunchInfo()
    launch_id = _launch_id(launch, name)
    # A program can also start a process for each training run.
    numbers = [report.number for report in _reports(launch) if report.state is not LoopState.RUNNING]
    return launch.model_copy(
        update={"id": launch_id, "number": max([process.closed[launch_id], *numbers]) + 1}
    )


def _reports(launch: LaunchInfo) -> list[TrainingReport]:
    entries = read_journal(Path(launch.journal)) if launch.journal else []
    return [entry.report for entry in entries]


def _launch_id(launch: LaunchInfo, name: TeamName) -> str:
    env = environment()
    if WORKER_JOB_VARIABLE in env:
        return launch.id
    if (ray := ray_context()) is not None:  # each new cluster counts its jobs from 1
        return f"ray-{digest_words([ray.get_session_name(), ray.get_job_id()])}"
    if slurm_id := slurm_launch_id(name):
        part = slurm_command_id(name, launch.id) if launch.choice is RunChoice.NEW else ""
        return f"{slurm_id}+{part}" if part else slurm_id
    error_file = Path(env.get("TORCHELASTIC_ERROR_FILE", ""))
    if not launch.id and len(error_file.parents) > 3:  # RANDOM/attempt_N/RANK/error.json
        return f"torchrun-{digest_words([str(error_file.parents[2])])}"
    return launch.id


def begin_training(process: ScriptProcess, name: TeamName) -> LaunchInfo:
    """Return ``current_launch``, or end the script if ``frogzmq stop`` has ended an earlier training run."""
    launch = current_launch(process, name)
    is_paused = any(report.state is LoopState.PAUSED for report in _reports(launch))
    if (is_paused or launch.id in process.stopped) and not is_interactive():
        log_routine(logger, "The team was stopped, so the script's next training run does not begin.")
        sys.exit(0 if launch.journal else EXIT_STOPPED)  # a launcher would take that code for a failure
    watch_exit_code()
    return launch


class Training:
    """Reports how a member's loop ends. ``checkpoint`` is its directory, if there is one.

    Attributes:
        advice: Why a member had no work, and how to change that.
        record: Also gets that report, if no launcher keeps a record of the run.
    """

    def __init__(self, process: ScriptProcess, launch: LaunchInfo, checkpoint: Path | None) -> None:
        self._process = process
        self._launch = launch
        self._checkpoint = checkpoint
        self._leader: PeerId | None = None
        self._is_leader = False
        self._state = LoopState.RUNNING
        self.advice = ""
        self.record: MemberRecord | None = None

    def end(self, position: Position, leader: PeerId, *, is_leader: bool, is_paused: bool) -> None:
        """Report that the team has taken its last step, at once, because the last checkpoint can be slow."""
        if is_paused:
            self._state = LoopState.PAUSED
            self._process.stopped.add(self._launch.id)
        else:
            self._state = LoopState.ENDED
            self._leader, self._is_leader = leader, is_leader
        self.close(position)

    def close(self, position: Position, *, is_unsaved: bool = False) -> None:
        """Report that this member has left the loop. This may be called again, and from any thread."""
        closed, launch = self._process.closed, self._launch
        closed[launch.id] = max(closed[launch.id], launch.number)
        if self._state is LoopState.RUNNING:
            self._state = LoopState.LEFT
        self.report(position, is_unsaved=is_unsaved)
        if self.record is not None:
            self.record.end_loop(self._state)

    def report(self, position: Position, *, is_unsaved: bool = False, refusal: Refusal | None = None) -> None:
        if not self._launch.journal:
            return
        report = TrainingReport(
            number=self._launch.number,
            state=self._state,
            step=position.step,
            leader=self._leader,
            refusal=refusal,
            advice=self.advice,
        )
        entry = JournalEntry(
            report=report,
            is_leader=self._is_leader,
            checkpoint=str(self._checkpoint or ""),
            run_id=position.run_id,
            is_unsaved=is_unsaved,
        )
        append_to_journal(Path(self._launch.journal), entry)
