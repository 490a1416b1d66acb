"""Manages a Trainer's ``output_dir``: the team's checkpoint in it, and members that share it."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from filelock import FileLock, Timeout
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, get_last_checkpoint

from frogzmq.config import RESTARTED_VARIABLE, WORKER_JOB_VARIABLE, environment, path_for_user
from frogzmq.errors import ConfigError, DeadlineExceeded
from frogzmq.integrations.names import TEAM_MARKER
from frogzmq.platform.files import remove, remove_tree
from frogzmq.store.checkpoint_owner import claim_for_sweep_line
from frogzmq.store.checkpoints import DISK_TIMEOUT_S, CheckpointFiles
from frogzmq.team.launch.slurm import SlurmRun, claim_slurm_run
from frogzmq.team.schedule import name_of
from frogzmq.team.state.checkpoint import Checkpoint

logger = logging.getLogger("frogzmq")

# Trainer does not upload names that start with an underscore to the Hub.
CHECKPOINT_DIRECTORY = "_team"


def _step_of(name: str) -> int:
    return int(name.rpartition("-")[2])


class TrainerCheckpoint(Checkpoint):
    """A team checkpoint that is also saved after each step in which the trainer saved its own."""

    is_requested = False

    def is_due(self, step: int) -> bool:
        is_requested, self.is_requested = self.is_requested, False
        return is_requested or super().is_due(step)


class OutputDirectory:
    """One member's use of ``output_dir``. Members on one machine usually have the same one."""

    def __init__(self, path: str) -> None:
        self._path = Path(path).absolute()
        self._checkpoint_path = self._path / CHECKPOINT_DIRECTORY
        self._write_lock = FileLock(self._path / "_write.lock")
        self._run_lock = FileLock(self._path / f"_run-{secrets.token_hex(4)}.lock")  # held while training
        self._slurm_run: SlurmRun | None = None

    def claim(self, job: object) -> None:
        """Begin a run of the team that has this ``job`` argument.

        Raises:
            ConfigError: In a line of a sweep, unless the directory is or becomes that line's own.
        """
        self._slurm_run = claim_slurm_run(job, self._path)
        team_files = CheckpointFiles(self._checkpoint_path)
        claim_for_sweep_line(
            self._path, lambda: team_files.has_checkpoints() or self._latest_trainer_checkpoint() is not None
        )

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other members from writing or deleting checkpoints in the directory."""
        try:
            self._write_lock.acquire(timeout=DISK_TIMEOUT_S)
        except Timeout:
            raise DeadlineExceeded(
                f"Another process has been writing to {self._path} for {DISK_TIMEOUT_S:g} s. Check that disk."
            ) from None
        try:
            yield
        finally:
            self._write_lock.release()

    def checkpoint_to_import(self, resume_from_checkpoint: str | bool) -> str | None:
        """Return the Trainer's checkpoint that ``train()`` starts from, or None to use the team's own.

        Raises:
            ConfigError: If that is not a complete checkpoint.
        """
        latest = self._latest_trainer_checkpoint()
        is_named = not isinstance(resume_from_checkpoint, bool)
        path = str(resume_from_checkpoint) if is_named else latest
        if path is None:
            return None
        is_latest = latest is not None and Path(path).resolve() == Path(latest).resolve()
        if is_latest and self._checkpoint_path.is_dir() and self._prefers_team(Path(path), is_named):
            return None
        if not Path(path, TRAINER_STATE_NAME).is_file():
            raise ConfigError(
                f"train(): Cannot resume from {path_for_user(path)}, because it has no {TRAINER_STATE_NAME}. "
                "Pass a checkpoint-N directory that a Trainer has written on this machine, or True for the "
                "latest."
            )
        return path

    def _prefers_team(self, latest: Path, is_named: bool) -> bool:
        """Return whether the team's checkpoint applies, given the Trainer's latest one.

        Many scripts name the latest checkpoint instead of passing True. That means the team's run, unless a
        stock Trainer has gone further in this directory.
        """
        is_own = (latest / TEAM_MARKER).exists() or not (latest / TRAINER_STATE_NAME).is_file()
        manifests = CheckpointFiles(self._checkpoint_path).manifest_paths()
        if not manifests:
            return is_own
        step, team_step = _step_of(latest.resolve().name), _step_of(manifests[0].stem)
        is_ahead = step > team_step and not is_own
        if is_named and is_ahead:
            return False
        if is_ahead or (is_named and step < team_step):
            logger.warning(
                "Resuming the team's run from step %d, and not from %s. To start from that checkpoint "
                "instead, delete %s.",
                team_step,
                path_for_user(latest),
                path_for_user(self._checkpoint_path),
            )
        return True

    def mark_as_team_checkpoint(self, step: int) -> None:
        """Record that the team's checkpoint, which is written later, belongs to this one of the Trainer."""
        with suppress(FileNotFoundError):  # a subclass may save elsewhere
            (self._path / f"{PREFIX_CHECKPOINT_DIR}-{step}" / TEAM_MARKER).touch()

    def was_paused(self) -> bool:
        """Whether a worker has restarted this job, and the checkpoint here is not one that was shipped."""
        marker = self._worker_marker()
        if marker is None or environment().get(RESTARTED_VARIABLE) != "1":
            return False
        return marker.exists() and self._checkpoint_path.is_dir()

    @property
    def is_shared_by_slurm_array(self) -> bool:
        return self._slurm_run is not None and self._slurm_run.spans_array

    def continues_slurm_run(self) -> bool:
        """Whether a task of this Slurm job or array has saved the checkpoint, for this same experiment."""
        path = self._checkpoint_path
        if self._slurm_run is None or not (path / self._slurm_run.id).exists():
            return False
        return CheckpointFiles(path).has_checkpoints()

    def _worker_marker(self) -> Path | None:
        """Under a worker, return the file that shows that this job has opened the checkpoint before."""
        directory = environment().get(WORKER_JOB_VARIABLE)
        return Path(directory, f"trainer-{name_of(str(self._path))[:16]}") if directory else None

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
            if marker := self._worker_marker():
                marker.touch()
            if self._slurm_run is not None:
                path.mkdir(exist_ok=True)
                (path / self._slurm_run.id).touch()
        return TrainerCheckpoint(path)

    def _has_other_members(self) -> bool:
        """Return whether another member holds its lock, and delete the locks of those that were killed."""
        for path in self._path.glob("_run*.lock"):
            try:
                FileLock(path).acquire(blocking=False).lock.release()
            except Timeout:
                return True
            remove(path)
        return False

    def close(self) -> None:
        self._run_lock.release(force=True)
        with suppress(OSError):
            remove(Path(self._run_lock.lock_file))

    def _latest_trainer_checkpoint(self) -> str | None:
        latest: str | None = get_last_checkpoint(self._path) if self._path.is_dir() else None
        return latest

    def _move_checkpoint_aside(self) -> None:
        path = self._checkpoint_path
        previous = path.with_name(f"{path.name}.previous")
        deleted = f" An older {previous.name} was deleted." * previous.exists()
        remove_tree(previous)
        path.rename(previous)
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
