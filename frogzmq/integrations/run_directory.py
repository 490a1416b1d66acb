"""Manages a trainer's output directory: the team's checkpoint in it, and members that share it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path

from filelock import FileLock, Timeout

from frogzmq.errors import DeadlineExceeded
from frogzmq.fabric.config import RESTARTED_VARIABLE, environment
from frogzmq.fabric.store.checkpoint_owner import claim_for_sweep_line
from frogzmq.fabric.store.checkpoints import CHECKPOINT_DIRECTORY, DISK_TIMEOUT_S
from frogzmq.fabric.store.runs import StoredRun, list_runs, teams_using
from frogzmq.team.context import current_context
from frogzmq.team.launch.names import team_name
from frogzmq.team.launch.slurm import spans_array
from frogzmq.team.launch.training import current_launch
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.state.checkpoint.decision import is_from
from frogzmq.team.state.checkpoint.stops import lift_stop


@dataclass
class ProgramRun:
    """One training run of a program under ``frogzmq run --team``."""

    checkpoint_path: Path
    seed: int = 0
    checkpoint_interval_s: float | None = None


class TrainerCheckpoint(Checkpoint):
    """A team checkpoint that is also saved after each step in which the trainer saved its own."""

    is_requested = False

    def is_due(self, step: int) -> bool:
        is_requested, self.is_requested = self.is_requested, False
        return is_requested or super().is_due(step)


class RunDirectory:
    """One member's use of an output directory. Members on one machine usually have the same one.

    Args:
        job: The argument of the team.

    Attributes:
        launch: This process's launch, and the number of the training run that is about to begin.
    """

    def __init__(self, path: str, program_run: ProgramRun | None = None, job: object = None) -> None:
        self._team_name = team_name(job)
        self.launch = current_launch(current_context().process, self._team_name)
        self._path = Path(path).absolute()
        self._program_run = program_run
        self._checkpoint_path = (
            program_run.checkpoint_path if program_run else self._path / CHECKPOINT_DIRECTORY
        )
        self._root = self._checkpoint_path.parent  # a program may make a new output directory at each start
        self._write_lock = FileLock(self._root / "_write.lock")

    def claim(self) -> None:
        """Begin a training run in this directory.

        Raises:
            ConfigError: In a line of a sweep, unless the directory is or becomes that line's own.
        """
        claim_for_sweep_line(self._root, self._has_checkpoints)

    def _has_checkpoints(self) -> bool:
        return bool(self.runs())

    def locked(self) -> AbstractContextManager[object]:
        """Keep other members from writing or deleting checkpoints in the directory, from this call on."""
        try:
            return self._write_lock.acquire(timeout=DISK_TIMEOUT_S)
        except Timeout:
            raise DeadlineExceeded(
                f"Another process has been writing to {self._root} for {DISK_TIMEOUT_S:g} s. Check that disk."
            ) from None

    @contextmanager
    def unlocked(self) -> Iterator[None]:
        """Suspend ``locked``, so that other members can write while this one waits for the network."""
        depth = self._write_lock.lock_counter
        self._write_lock.release(force=True)
        try:
            yield
        finally:
            for _ in range(depth):
                self.locked()

    @property
    def is_shared_by_slurm_array(self) -> bool:
        return spans_array(self._team_name)

    def runs(self) -> list[StoredRun]:
        return list_runs(self._checkpoint_path)

    def continue_stopped_run(self, checkpoint: Checkpoint | str | None, is_first_call: bool) -> None:
        """Lift an early stop, unless this process only repeats the start of the run that has stopped.

        ``checkpoint`` is the script's option.
        """
        is_restarted = environment().get(RESTARTED_VARIABLE) == "1"
        is_repeat = is_restarted or self.is_shared_by_slurm_array
        if checkpoint is None:
            is_repeat = is_repeat and any(is_from(run, self.launch) for run in self.runs())
        if not isinstance(checkpoint, Checkpoint):
            checkpoint = Checkpoint(checkpoint or self._checkpoint_path)
        if not is_first_call or not (is_repeat or teams_using(checkpoint.folder)):
            lift_stop(checkpoint.folder)

    def team_checkpoint(self) -> TrainerCheckpoint:
        seconds = self._program_run.checkpoint_interval_s if self._program_run else None
        return TrainerCheckpoint(self._checkpoint_path, seconds=seconds)
