"""Manages a trainer's output directory: the team's checkpoint in it, and members that share it."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from filelock import FileLock, Timeout

from frogzmq.base.logs import log_routine
from frogzmq.base.platform.files import remove, remove_tree
from frogzmq.base.text import list_some
from frogzmq.errors import ConfigError, DeadlineExceeded
from frogzmq.fabric.client import recipes
from frogzmq.fabric.config import RESTARTED_VARIABLE, WORKER_JOB_VARIABLE, environment, path_for_user
from frogzmq.fabric.store.checkpoint_owner import claim_for_sweep_line
from frogzmq.fabric.store.checkpoints import CHECKPOINT_DIRECTORY, DISK_TIMEOUT_S, CheckpointFiles
from frogzmq.fabric.wire import limits
from frogzmq.integrations.saved_runs import read_run
from frogzmq.team.launch.names import team_name
from frogzmq.team.launch.slurm import next_slurm_name, spans_array
from frogzmq.team.launch.training import current_launch
from frogzmq.team.schedule import name_of
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.state.checkpoint.decision import Action, Decision, Default, Reason, SavedRun, decide
from frogzmq.team.state.checkpoint.resume import WITHOUT_CHECKPOINT
from frogzmq.team.state.checkpoint.stops import lift_stop
from frogzmq.team.team import Team

logger = logging.getLogger(__name__)


@dataclass
class ProgramRun:
    """One training run of a program under ``frogzmq run --team``."""

    checkpoint_path: Path
    seed: int = 0
    checkpoint_interval_s: float | None = None
    was_stopped: bool = False


class TrainerCheckpoint(Checkpoint):
    """A team checkpoint that is also saved after each step in which the trainer saved its own."""

    is_requested = False
    _is_decided = True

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
        self.launch = current_launch(self._team_name)
        self._path = Path(path).absolute()
        self._program_run = program_run
        self._checkpoint_path = (
            program_run.checkpoint_path if program_run else self._path / CHECKPOINT_DIRECTORY
        )
        self._previous_path = self._checkpoint_path.with_name(f"{self._checkpoint_path.name}.previous")
        self._root = self._checkpoint_path.parent  # a program may make a new output directory at each start
        self._write_lock = FileLock(self._root / "_write.lock")
        # Members hold such a lock while they train. Under --team, its name also identifies the team.
        self._lock_prefix = f"_run-{name_of(team_name().text)[:8]}-" if program_run else "_run-"
        self._run_lock = FileLock(self._root / f"{self._lock_prefix}{secrets.token_hex(4)}.lock")
        self._slurm_name = ""

    def claim(self) -> None:
        """Begin a training run in this directory.

        Raises:
            ConfigError: In a line of a sweep, unless the directory is or becomes that line's own.
        """
        self._slurm_name = next_slurm_name(self._team_name, self._root)
        claim_for_sweep_line(self._root, self._has_checkpoints)

    def _has_checkpoints(self) -> bool:
        return self.has_team_checkpoint()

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

    @property
    def is_shared_by_slurm_array(self) -> bool:
        return spans_array(self._team_name)

    def has_team_checkpoint(self) -> bool:
        return CheckpointFiles(self._checkpoint_path).has_checkpoints()

    def _read(self, path: Path) -> SavedRun | None:
        return read_run(path, self.launch, self._slurm_name)

    def decide(self, *, resume: bool = False) -> Decision:
        """Choose between a new run and the saved one. With ``resume``, the script asks for the latter."""
        default = Default.SAME_COMMAND if self._program_run else Default.NEW
        current, previous = self._read(self._checkpoint_path), self._read(self._previous_path)
        decision = decide(self.launch, default, current, previous)
        if resume and decision.action is Action.BEGIN:
            return decide(self.launch, Default.RESUME, current, previous)
        return decision

    def continue_stopped_run(self, checkpoint: Checkpoint | str | None, is_first_call: bool) -> None:
        """Lift an early stop, unless this process only repeats the start of the run that has stopped.

        ``checkpoint`` is the script's option.
        """
        is_restarted = environment().get(RESTARTED_VARIABLE) == "1"
        is_repeat = is_restarted or self.is_shared_by_slurm_array
        if checkpoint is None:
            is_repeat = is_repeat and self.decide().reason is Reason.SAME_LAUNCH
        if not isinstance(checkpoint, Checkpoint):
            checkpoint = Checkpoint(checkpoint or self._checkpoint_path)
        with self.locked():
            if not is_first_call or not (is_repeat or self._has_other_members()):
                lift_stop(checkpoint.folder)

    def end_run(self, team: Team | None) -> None:
        """Note whether ``frogzmq stop`` has ended this run, so that the next one must not begin."""
        if self._program_run is not None:
            self._program_run.was_stopped = team is not None and team.is_paused

    def open_checkpoint(self, *, resume: bool) -> TrainerCheckpoint:
        """Carry out the decision, unless another member has done that, and return the team's checkpoint."""
        path = self._checkpoint_path
        with self.locked():
            CheckpointFiles(path).claim()
            is_first_member = not self._has_other_members()
            self._run_lock.acquire(blocking=False)
            decision = self.decide(resume=resume)
            if decision.action is Action.BEGIN:
                if is_first_member and (earlier := self._read(path)) is not None:
                    self._begin_new_run(earlier, decision.reason)
            elif is_first_member:
                self._continue_run(decision)
            path.mkdir(exist_ok=True)
        seconds = self._program_run.checkpoint_interval_s if self._program_run else None
        return TrainerCheckpoint(path, seconds=seconds)

    def _continue_run(self, decision: Decision) -> None:
        path, shown = self._checkpoint_path, path_for_user(self._checkpoint_path)
        if decision.action is Action.RESTORE:
            swapped = path.with_name(f"{path.name}.swapped")
            remove_tree(swapped)
            is_swapped = self.has_team_checkpoint()
            if is_swapped:
                path.rename(swapped)
            remove_tree(path)
            self._previous_path.rename(path)
            if is_swapped:
                swapped.rename(self._previous_path)
            other = " The run that had replaced it now has that name." if is_swapped else ""
            logger.warning("Restoring the run in %s.%s", path_for_user(self._previous_path), other)
        if decision.reason is Reason.SAME_COMMAND:
            remedy = "For a new run, pass --new to `frogzmq run`."
            log_routine(logger, "Continuing the unfinished run of this command in %s. %s", shown, remedy)
        elif decision.reason is Reason.SAME_LAUNCH:
            log_routine(logger, "Continuing the run that this job has begun in %s.", shown)
        elif not self.has_team_checkpoint() and environment().get(RESTARTED_VARIABLE) != "1":
            logger.warning("There is no checkpoint in %s. %s", shown, WITHOUT_CHECKPOINT)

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

    def _has_finished(self, run: SavedRun) -> bool:
        return run.record.is_finished

    def _begin_new_run(self, earlier: SavedRun, reason: Reason) -> None:
        has_finished = self._has_finished(earlier)
        if reason is Reason.DEFAULT and has_finished:
            reason = Reason.FINISHED
        path, previous = self._checkpoint_path, self._previous_path
        older = self._read(previous)
        remove_tree(previous)
        path.rename(previous)
        shown = path_for_user(path)
        has_same_seed = earlier.record.allows_seed(self.launch.seed)
        if reason is Reason.OTHER_COMMAND and not has_same_seed:
            why = f"the unfinished one in {shown} had --seed {earlier.record.seed}"
        elif reason is Reason.OTHER_COMMAND:
            changed = recipes.differences(earlier.record.recipe, self.launch.recipe)
            listed = f" (changed: {list_some(changed, limits.RECIPE_CHANGES)})" if changed else ""
            why = f"the unfinished one in {shown} had other arguments or configuration files{listed}"
        else:
            why = {
                Reason.OPTION: "of --new",
                Reason.FINISHED: f"the one in {shown} has finished",
                Reason.DEFAULT: f"the script does not resume from the checkpoint in {shown}",
            }[reason]
        text = (
            f"Starting a new run, because {why}. The earlier checkpoint, of step {earlier.step}, is now "
            f"named {previous.name}."
        )
        if reason is Reason.OTHER_COMMAND:
            text += " Its own command continues that run."
        if has_same_seed and not has_finished and reason is not Reason.OPTION:
            text += f" To continue it with this command instead, {self._resume_advice()}."
        if older is not None:
            kind = "finished run" if older.record.is_finished else "run"
            text += f" An even older {kind}, of step {older.step}, had that name and was deleted."
        logger.warning("%s%s", "" if reason in (Reason.OPTION, Reason.FINISHED) else "Warning: ", text)

    def _resume_advice(self) -> str:
        path, previous = path_for_user(self._checkpoint_path), self._previous_path
        first_step = "stop this one"
        if not path.is_absolute():
            first_step = "stop the job and fetch its results. Then, on the launching machine"
        elif WORKER_JOB_VARIABLE in environment():
            first_step = "stop the job. Then, on this worker"
        if self.launch.journal:
            return f"{first_step}, delete {path}, and pass --resume to `frogzmq run`"
        return (
            f"{first_step}, delete {path}, rename {previous.name} to {path.name}, and call "
            "train(resume_from_checkpoint=True)"
        )
