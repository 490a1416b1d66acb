"""Relative paths in a job's working directory, and which of them will exist on a worker."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from frogzmq.fleet.remote.project import Selection


class Shipped:
    """The relative paths that will exist on a worker. ``in`` tests for a file that is read from ``root``.

    Args:
        shares: The local paths of the shared files and directories, by the names under which they appear.
    """

    def __init__(
        self, root: Path, selection: Selection, shares: Mapping[str, Path], outputs: Sequence[str]
    ) -> None:
        self.root = root
        self.shares = shares
        self.outputs = outputs
        self._files = set(selection.files)
        self._links = set(selection.links)

    def __contains__(self, path: object) -> bool:
        assert isinstance(path, str)
        is_inside = any(is_within(path, name) for name in (*self.shares, *self._links))
        return path in self._files or (is_inside and (self.root / path).is_file())

    def output_with(self, path: str) -> str:
        """Return the output directory that contains ``path``, or an empty string."""
        return next((output for output in self.outputs if is_within(path, output)), "")

    def covers(self, path: str) -> bool:
        """Return whether the file ``path``, or anything in the directory ``path``, is shipped."""
        trees = [*self.shares, *self._links, *self.outputs]
        if path == "." or path in self._files or any(overlap(path, tree) for tree in trees):
            return True
        return any(overlap(path, file) for file in self._files)  # a file may be a link to a directory


def is_within(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")


def overlap(first: str, second: str) -> bool:
    return is_within(first, second) or is_within(second, first)


def relative_to(root: Path, text: str) -> str | None:
    """Return ``text`` relative to ``root``, or None if it is outside. Links inside are not resolved."""
    path = Path(os.path.normpath(root / text))
    for ancestor in (*reversed(path.parents), path):  # the user may reach `root` through a link
        if Path(os.path.realpath(ancestor)) == root:
            return path.relative_to(ancestor).as_posix()
    return None
