"""Merges directories whose content a job has chosen."""

from __future__ import annotations

from pathlib import Path

from frogzmq.platform import files


def move_into(source: Path, target: Path) -> None:
    """Merge ``source`` into ``target``, and replace the links in its way. Repeat this after a crash."""
    if files.is_real_directory(source) and files.is_real_directory(target):
        for path in list(source.iterdir()):
            move_into(path, target / path.name)
        source.rmdir()
        return
    if files.is_real_directory(source) and target.is_symlink():
        files.remove(target)
    files.replace(source, target)
