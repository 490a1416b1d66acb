"""Lets an integration continue a run that its framework has stopped early.

The decision is a file beside the checkpoint, so that it also holds for members that load that checkpoint
later. They would otherwise stop the team again.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.fabric.store.checkpoints import CheckpointFiles


def lift_stop(folder: Path) -> None:
    """Let the run in this checkpoint directory continue, if it was stopped."""
    saved = CheckpointFiles(folder).saved() if folder.is_dir() else []
    if saved and (position := saved[0].manifest.position).stopped_with is not None:
        _mark(folder / f"stop-{position.step}.lifted")


def keep_stop(folder: Path, step: int) -> None:
    """Exempt a stop from ``lift_stop``, because the script itself has called ``Team.stop``."""
    _mark(folder / f"stop-{step}.kept")


def forget_stops(folder: Path) -> None:
    """Delete the decisions about an earlier run, because a new one may stop at the same step."""
    for path in [*folder.glob("stop-*.lifted"), *folder.glob("stop-*.kept")]:
        with suppress(OSError):
            files.remove(path)


def is_stop_lifted(folder: Path, step: int) -> bool:
    return (folder / f"stop-{step}.lifted").exists() and not (folder / f"stop-{step}.kept").exists()


def _mark(path: Path) -> None:
    with suppress(OSError):  # the checkpoint reports a directory that cannot be written
        path.touch()
