"""Deletes and merges directories whose content a job has chosen."""

from __future__ import annotations

import os
import shutil
import stat
from contextlib import suppress
from pathlib import Path

from frogzmq.platform import files


def remove_tree(directory: Path) -> None:
    """Delete a file or directory as far as possible, including read-only entries. Links are not followed."""
    if not _is_directory(directory):
        with suppress(OSError):
            directory.unlink()
        return
    with suppress(OSError):
        directory.chmod(stat.S_IRWXU)
    shutil.rmtree(directory, ignore_errors=True)
    if not directory.exists():
        return
    for parent, subdirectories, names in os.walk(directory):
        for name in (*subdirectories, *names):
            path = Path(parent, name)
            with suppress(OSError):
                if not path.is_symlink():
                    path.chmod(stat.S_IRWXU)
    shutil.rmtree(directory, ignore_errors=True)


def move_into(source: Path, target: Path) -> None:
    """Merge ``source`` into ``target``, and replace the links in its way. Repeat this after a crash."""
    if _is_directory(source) and _is_directory(target):
        for path in list(source.iterdir()):
            move_into(path, target / path.name)
        source.rmdir()
        return
    if _is_directory(source) and target.is_symlink():
        target.unlink()
    files.replace(source, target)


def _is_directory(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()
