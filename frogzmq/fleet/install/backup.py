"""A copy of the records that a new build may migrate when it starts, for a return to the old build."""

from __future__ import annotations

import shutil
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.fabric.store.settings import INDEX_NAME

_RECORDS = ("*.json", "keys/*.json", "worker/*.json", "worker/queue/**/*", "worker/jobs/*/*.json")
_DIRECTORY = ".before-upgrade"


class Backup:
    """The copy for one state directory and its store. The peer and the worker must not be running.

    Each directory has its own copy, so restoring only renames files and needs no space.
    """

    def __init__(self, state: Path, store: Path) -> None:
        self._patterns = [(state, _RECORDS), (store, (f"{INDEX_NAME}*",))]

    def save(self) -> None:
        """Copy the records, unless an interrupted upgrade has done that."""
        for root, patterns in self._patterns:
            if (root / _DIRECTORY).exists():
                continue
            draft = root / f"{_DIRECTORY}.tmp"
            try:
                files.remove_tree(draft)
                for name in _find(root, patterns):
                    files.make_private_dir((draft / name).parent)
                    shutil.copy2(root / name, draft / name)
                if draft.exists():
                    files.replace(draft, root / _DIRECTORY)
            finally:
                files.remove_tree(draft)

    def restore(self) -> None:
        for root, patterns in self._patterns:
            if not (root / _DIRECTORY).exists():
                continue
            # A copy that has been partly moved back must never be taken for a complete one.
            copy = root / f"{_DIRECTORY}.tmp"
            files.replace(root / _DIRECTORY, copy)
            saved = _find(copy, patterns)
            for name in _find(root, patterns) - saved:
                files.remove(root / name)
            for name in saved:
                files.make_private_dir((root / name).parent)
                files.replace(copy / name, root / name)
            files.remove_tree(copy)

    def discard(self) -> None:
        for root, _ in self._patterns:
            files.remove_tree(root / _DIRECTORY)


def _find(root: Path, patterns: tuple[str, ...]) -> set[Path]:
    return {path.relative_to(root) for pattern in patterns for path in root.glob(pattern) if path.is_file()}
