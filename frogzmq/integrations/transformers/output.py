"""Chooses between the team's checkpoint and the Trainer's own in a Trainer's ``output_dir``."""

from __future__ import annotations

import json
import logging
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from filelock import FileLock, Timeout
from huggingface_hub.utils import DEFAULT_IGNORE_PATTERNS, filter_repo_objects
from transformers import TrainerState
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, get_last_checkpoint

from frogzmq.base.platform.files import remove_tree
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import path_for_user
from frogzmq.fabric.store.checkpoints import CheckpointFiles
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.integrations.names import TEAM_MARKER
from frogzmq.integrations.run_directory import RunDirectory

logger = logging.getLogger(__name__)


def _step_of(name: str) -> int:
    return int(name.rpartition("-")[2])


def has_best_metric(state: TrainerState) -> bool:
    """Return whether the state's ``best_model_checkpoint`` was saved with its ``best_metric``."""
    if state.best_model_checkpoint is None:
        return False
    with suppress(OSError, ValueError):
        saved = json.loads(Path(state.best_model_checkpoint, TRAINER_STATE_NAME).read_bytes())
        return bool(saved.get("best_metric") == state.best_metric)
    return False


class OutputDirectory(RunDirectory):
    """One member's use of ``output_dir``, which also has the Trainer's own checkpoints."""

    def _has_checkpoints(self) -> bool:
        return super()._has_checkpoints() or self._latest_trainer_checkpoint() is not None

    def override(self, resume_from_checkpoint: Any) -> Any:
        """Apply ``--new`` or ``--resume`` to that argument. A checkpoint from elsewhere stays."""
        has_applied = any(self.launch.includes(run.record.launch) for run in self.runs())
        if self.launch.choice is RunChoice.DEFAULT or has_applied:
            return resume_from_checkpoint
        if self.launch.choice is RunChoice.RESUME:
            return resume_from_checkpoint or True
        is_named = resume_from_checkpoint and not isinstance(resume_from_checkpoint, bool)
        if is_named and Path(resume_from_checkpoint).resolve().parent != self._path.resolve():
            return resume_from_checkpoint
        if resume_from_checkpoint:
            logger.warning("Ignoring resume_from_checkpoint, because of --new.")
        return None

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

    @contextmanager
    def copy_of(self, folder: Path, ignore_patterns: list[str] | None) -> Iterator[Path]:
        """Yield a temporary copy of the files to upload, which is made while no member is saving."""
        staging = self._path / f"_upload-{secrets.token_hex(4)}"
        patterns = [*(ignore_patterns or []), *DEFAULT_IGNORE_PATTERNS]
        with ExitStack() as cleanup:
            cleanup.callback(remove_tree, staging)
            with self.locked():
                self._remove_abandoned_copies()
                cleanup.enter_context(FileLock(staging / "lock", thread_local=False))
                # Unlike rglob(), walk() tolerates the removal of an earlier copy meanwhile.
                paths = [Path(parent, name) for parent, _, files in os.walk(folder) for name in files]
                names = [path.relative_to(folder).as_posix() for path in paths if path.is_file()]
                for name in filter_repo_objects(names, ignore_patterns=patterns):
                    (staging / "files" / name).parent.mkdir(parents=True, exist_ok=True)
                    shutil.copyfile(folder / name, staging / "files" / name)
            yield staging / "files"

    def _remove_abandoned_copies(self) -> None:
        for staging in self._path.glob("_upload-*"):
            with suppress(Timeout, FileNotFoundError):
                FileLock(staging / "lock").acquire(blocking=False).lock.release()
                remove_tree(staging)

    def _latest_trainer_checkpoint(self) -> str | None:
        latest: str | None = get_last_checkpoint(self._path) if self._path.is_dir() else None
        return latest
