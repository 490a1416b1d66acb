"""Records in a checkpoint that its run has finished, once the code after the loop has not failed.

Often only the leader runs such code. Until it has succeeded, a marker therefore keeps the other members that
share its directory from recording that. Under ``--team``, the launcher decides from the exit code instead.
"""

from __future__ import annotations

import atexit
import builtins
import logging
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.platform import files, forks
from frogzmq.errors import FrogError
from frogzmq.fabric.store.checkpoints import CheckpointFiles
from frogzmq.fabric.wire.team import Position

logger = logging.getLogger(__name__)

_MARKER_SUFFIX = ".finishing"


class _EndedLoop(NamedTuple):
    directory: Path
    lineage: str
    marker: Path
    is_leader: bool


_ended: list[_EndedLoop] = []
_ended_counts: Counter[Path] = Counter()
forks.in_child(_ended.clear)


def has_uncaught_exception() -> bool:
    """Return whether this process is exiting because of one."""
    return hasattr(sys, "last_value") and not is_interactive()


def is_interactive() -> bool:
    return hasattr(builtins, "__IPYTHON__") or hasattr(sys, "ps1")


def begin_loop(directory: Path) -> int:
    """Finish the runs that this process has ended in a directory, and delete the markers of earlier ones.

    Returns:
        The number of those runs, or 0 in a notebook, whose cells run in any order.
    """
    confirm(directory)
    for marker in directory.glob(f"step-*{_MARKER_SUFFIX}"):
        with suppress(OSError):
            files.remove(marker)
    return 0 if is_interactive() else _ended_counts[directory]


def end_loop(directory: Path, position: Position, *, is_leader: bool) -> None:
    """Note that a run has taken its last step. Call this before the final checkpoint is saved."""
    marker = directory / f"step-{position.step:012}{_MARKER_SUFFIX}"
    _ended.append(_EndedLoop(directory, position.lineage, marker, is_leader))
    _ended_counts[directory] += 1
    if is_leader:
        with suppress(OSError):  # the checkpoint reports a directory that cannot be written
            marker.touch()


def confirm(directory: Path) -> None:
    """Record that the runs which this process has ended in a directory have finished."""
    for loop in [loop for loop in _ended if loop.directory == directory]:
        with suppress(ValueError):  # another thread has been faster
            _ended.remove(loop)
        try:
            if loop.is_leader:
                files.remove(loop.marker)
            if directory.is_dir() and not loop.marker.exists():
                CheckpointFiles(directory).mark_finished(loop.lineage)
        except (OSError, FrogError) as error:
            logger.warning("The run in %s has finished, but still counts as unfinished. %s", directory, error)


@atexit.register
def _confirm_at_exit() -> None:
    if not has_uncaught_exception():
        for directory in {loop.directory for loop in _ended}:
            confirm(directory)
