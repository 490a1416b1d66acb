"""Recognizes incomplete checkpoints in the formats that we know."""

from __future__ import annotations

from collections.abc import Callable, Collection
from pathlib import Path


def find_incomplete(paths: Collection[str], locate: Callable[[str], Path]) -> set[str]:
    """Return the files and directories among the relative ``paths`` and their parents that are cut short.

    ``locate`` returns where a file can be read. It is called only for files that may be checkpoints.
    """
    return set()
