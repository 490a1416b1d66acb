"""Manages a trainer's output directory: the team's checkpoint in it, and members that share it."""

from __future__ import annotations

import logging
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from filelock import FileLock, Timeout

from frogzmq.config import (
    RESTARTED_VARIABLE,
    TRAINER_MARKER_PREFIX,
    WORKER_JOB_VARIABLE,
    environment,
    path_for_user,
)
from frogzmq.errors import ConfigError, DeadlineExceeded
from frogzmq.files import write_atomic
from frogzmq.logs import log_routine
from frogzmq.platform.files import remove, remove_tree
from frogzmq.store.checkpoint_owner import claim_for_sweep_line
from frogzmq.store.checkpoints import DISK_TIMEOUT_S, CheckpointFiles
from frogzmq.team.launch.names import team_name
from frogzmq.team.launch.slurm import SlurmRun, claim_slurm_run
from frogzmq.team.schedule import name_of
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.state.checkpoint.stops import lift_stop
from frogzmq.team.team import Team

logger = logging.getLogger(__name__)

# Trainer does not upload names that start with an underscore to the Hub.
CHECKPOINT_DIRECTORY = "_team"
# A file in that directory. It has the digest of the command whose run is unfinished, or _FINISHED.
_COMMAND_FILE = "command"
_FINISHED = "finished"


@dataclass
class ProgramRun:
    """One training run of a program under ``frogzmq run --team``."""

    checkpoint_path: Path
    command: str  #: A digest of the program, its arguments and its configuration files.
    was_stopped: bool = False


class TrainerCheckpoint(Checkpoint):
    """A team checkpoint that is also saved after each step in which the trainer saved its own."""

    is_requested = False

    def is_due(self, step: int) -> bool:
        is_requested, self.is_requested = self.is_requested, False
        return is_requested or super().is_due(step)


class RunDirectory:
    """One member's use of an output directory. Members on one machine usually have the same one."""

    def __init__(self, path: str, program_run: ProgramRun | None = None) -> None:
        self._path = Path(path).absolute()
        self._program_run = program_run
        self._checkpoint_path = (
            program_run.checkpoint_path if program_run else self._path / CHECKPOINT_DIRECTORY
        )
        self._root = self._checkpoint_path.parent  # a program may make a new output directory at each start
        self._write_lock = FileLock(self._root / "_write.lock")
        # Members hold such a lock while they train. Under --team, its name also identifies the team.
        self._lock_prefix = f"_run-{name_of(team_name().text)[:8]}-" if program_run else "_run-"
        self._run_lock = FileLock(self._root / f"{self._lock_prefix}{secrets.token_hex(4)}.lock")
        self._slurm_run: SlurmRun | None = None

    def claim(self, job: object) -> None:
        """Begin a run of the team that has this ``job`` argument.

        Raises:
            ConfigError: In a line of a sweep, unless the directory is or becomes that line's own.
        """
        self._slurm_run = claim_slurm_run(job, self._root)
        claim_for_sweep_line(self._root, self._has_checkpoints)

    def _has_checkpoints(self) -> bool:
        return CheckpointFiles(self._checkpoint_path).has_checkpoints()

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other members from writing or deleting checkpoints in the directory."""
        self._acquire()
        try:
            yield
        finally:
            self._write_lock.release()

    @contextmanager
    def unlocked(self) -> Iterator[None]:
        """Suspend ``locked``, so that other members can write while this one waits for the network."""
        depth = self._write_lock.lock_counter
        self._write_lock.release(force=True)
        try:
            yield
        finally:
            for _ in range(depth):
                self._acquire()

    def _acquire(self) -> None:
        try:
            self._write_lock.acquire(timeout=DISK_TIMEOUT_S)
        except Timeout:
            raise DeadlineExceeded(
                f"Another process has been writing to {self._root} for {DISK_TIMEOUT_S:g} s. Check that disk."
            ) from None

    def was_paused(self) -> bool:
        """Whether a worker has restarted this job, and the checkpoint here is not one that was shipped."""
        if environment().get(RESTARTED_VARIABLE) != "1":
            return False
        return any(marker.exists() for marker in self._worker_markers()) and self._checkpoint_path.is_dir()

    @property
    def is_shared_by_slurm_array(self) -> bool:
        return self._slurm_run is not None and self._slurm_run.spans_array

    def continues_slurm_run(self) -> bool:
        """Whether a task of this Slurm job or array has saved the checkpoint, for this same experiment."""
        if self._slurm_run is None or not (self._checkpoint_path / self._slurm_run.id).exists():
            return False
        return CheckpointFiles(self._checkpoint_path).has_checkpoints()

    def continues_command(self) -> bool:
        """Return whether this same command of ``--team`` has left an unfinished run, and log it if so."""
        path = self._checkpoint_path
        if self._program_run is None or self._recorded_command() != self._program_run.command:
            return False
        if not CheckpointFiles(path).has_checkpoints():
            return False
        log_routine(
            logger,
            "Continuing the unfinished run of this command. For a new run, stop this one and delete %s.",
            path_for_user(path),
        )
        return True

    def continue_stopped_run(self, checkpoint: Checkpoint | str | None, is_first_call: bool) -> None:
        """Lift an early stop, unless this process only repeats the start of the run that has stopped.

        ``checkpoint`` is the script's option. Such a directory does not record which jobs have used it.
        """
        is_restarted = environment().get(RESTARTED_VARIABLE) == "1"
        is_repeat = is_restarted or self.is_shared_by_slurm_array
        if checkpoint is None:
            is_repeat = is_repeat and (self.was_paused() or self.continues_slurm_run())
        if not isinstance(checkpoint, Checkpoint):
            checkpoint = Checkpoint(checkpoint or self._checkpoint_path)
        with self.locked():
            if not is_first_call or not (is_repeat or self._has_other_members()):
                lift_stop(checkpoint.folder)

    def end_run(self, team: Team | None) -> None:
        """Record that training has ended. Unless it was stopped, the same command starts a new run."""
        if self._program_run is None:
            return
        self._program_run.was_stopped = team is not None and team.is_paused
        if not self._program_run.was_stopped:
            self._record_command(_FINISHED)

    def _recorded_command(self) -> str:
        path = self._checkpoint_path / _COMMAND_FILE
        return path.read_text() if path.is_file() else ""

    def _record_command(self, text: str) -> None:
        self._checkpoint_path.mkdir(exist_ok=True)
        write_atomic(self._checkpoint_path / _COMMAND_FILE, text, "the state of the run")

    def _worker_markers(self) -> list[Path]:
        """Return the files that show that this job of a worker has opened the checkpoint before.

        One is named after the relative path, because the next attempt of a job has another directory.
        """
        directory = environment().get(WORKER_JOB_VARIABLE)
        if not directory:
            return []
        paths = {str(self._root), str(self._root).removeprefix(os.path.realpath(directory))}
        return [Path(directory, TRAINER_MARKER_PREFIX + name_of(path)[:16]) for path in paths]

    def open_checkpoint(self, resume: bool) -> TrainerCheckpoint:
        """Return the team's checkpoint. Unless ``resume`` is set, that of an earlier run is moved aside."""
        path = self._checkpoint_path
        with self.locked():
            CheckpointFiles(path).claim()
            is_first_member = not self._has_other_members()
            self._run_lock.acquire(blocking=False)
            has_state = CheckpointFiles(path).has_checkpoints()
            if is_first_member and has_state and not resume and not self.continues_slurm_run():
                self._move_checkpoint_aside()
            if resume and not has_state and environment().get(RESTARTED_VARIABLE) != "1":
                logger.warning(
                    "There is no checkpoint in %s. Using another member's state, if any.", path_for_user(path)
                )
            for marker in self._worker_markers():
                marker.touch()
            if self._program_run is not None:
                self._record_command(self._program_run.command)
            if self._slurm_run is not None:
                path.mkdir(exist_ok=True)
                (path / self._slurm_run.id).touch()
        return TrainerCheckpoint(path)

    def _has_other_members(self) -> bool:
        """Return whether another member holds its lock, and delete the locks of those that were killed.

        Raises:
            ConfigError: Under ``--team``, if that process belongs to another team.
        """
        for path in self._root.glob("_run*.lock"):
            try:
                FileLock(path).acquire(blocking=False).lock.release()
            except Timeout:
                if self._program_run is not None and not path.name.startswith(self._lock_prefix):
                    raise ConfigError(
                        f"Another team on this machine is using {path_for_user(self._root)}. Choose "
                        "another output directory, or pass --checkpoint DIR to `frogzmq run`."
                    ) from None
                return True
            remove(path)
        return False

    def close(self) -> None:
        self._run_lock.release(force=True)
        with suppress(OSError):
            remove(Path(self._run_lock.lock_file))

    def _move_checkpoint_aside(self) -> None:
        path = self._checkpoint_path
        previous = path.with_name(f"{path.name}.previous")
        deleted = f" An older {previous.name} was deleted." if previous.exists() else ""
        was_finished = self._recorded_command() == _FINISHED
        remove_tree(previous)
        path.rename(previous)
        if self._program_run is not None:
            logger.warning(
                "Starting a new run, because the one in %s %s. Its checkpoint is now named %s.%s",
                path_for_user(path),
                "has finished" if was_finished else "had other arguments or configuration files",
                previous.name,
                deleted,
            )
            return
        first_step = "stop this run"
        if not path_for_user(path).is_absolute():
            first_step = "stop the job and fetch its results. Then, on the launching machine"
        elif WORKER_JOB_VARIABLE in environment():
            first_step = "stop the job. Then, on this worker"
        logger.warning(
            "Warning: Starting a new run, and not resuming from the checkpoint in %s, which is now named "
            "%s.%s To resume instead, %s, delete %s, rename %s to %s, and call "
            "train(resume_from_checkpoint=True).",
            path_for_user(path),
            previous.name,
            deleted,
            first_step,
            path_for_user(path),
            previous.name,
            path.name,
        )
