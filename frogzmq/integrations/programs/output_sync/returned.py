"""Keeps ranks from reading an earlier launch's version of a file outside the output.

Such files are not synchronized. Once a machine has changed one, the others remove their copies, so that
reading it fails as it did in the first launch.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.fabric.config import job_files_dir
from frogzmq.fabric.store.spans import FileState

_RECORD = "returned-files"  # in the job's directory


def record_returned(job_dir: Path, paths: Iterable[str]) -> None:
    """Remember the state of the returned files, before the job starts."""
    root = os.path.realpath(job_files_dir(job_dir))
    states = {path: state for path in paths if (state := _state_of(Path(root, path)))}
    (job_dir / _RECORD).write_text(json.dumps(states), "utf-8")


class ReturnedCopies:
    """One rank's view of the files that earlier jobs have returned, and that this job was shipped.

    Attributes:
        outdated: The absolute paths that any machine has written.
    """

    problem = "Only --output is synchronized, so save it there."

    def __init__(self, job_dir: Path) -> None:
        self.outdated: set[str] = set()
        self._root = Path(os.path.realpath(job_files_dir(job_dir)))
        self._states: dict[str, list[int]] = {}
        self._is_watching = (job_dir / _RECORD).exists()  # the same on all machines
        if self._is_watching:
            self._states = json.loads((job_dir / _RECORD).read_text("utf-8"))

    def remove_outdated(self, gather: Callable[[str], list[str]]) -> None:
        """Remove the copies that another machine has changed. All ranks must call this."""
        if not self._is_watching:
            return
        own = [path for path, state in self._states.items() if _state_of(self._root / path) != state]
        texts = gather(json.dumps(own) if own else "")
        changed = {path for text in filter(None, texts) for path in json.loads(text)}
        for path in changed:
            if self._states.pop(path, None) and path not in own:
                with suppress(OSError):
                    files.remove(self._root / path)
            self.outdated.add(os.fspath(self._root / path))
        if changed:
            gather("")


def _state_of(path: Path) -> list[int] | None:
    with suppress(OSError):
        return list(FileState.of(path.lstat()))
    return None
