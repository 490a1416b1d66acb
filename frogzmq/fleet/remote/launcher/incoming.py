"""Downloads the machines' outputs, and writes them into a staging directory for a merge."""

from __future__ import annotations

import itertools
import os
import stat
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Protocol

from frogzmq.base.platform import files
from frogzmq.fabric.store.checkout import extract
from frogzmq.fabric.store.disk import Store
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.records import fingerprint
from frogzmq.fleet.remote.project import OTHER_VERSIONS
from frogzmq.fleet.remote.snapshots import Snapshot, Tree


class Fetcher(Protocol):
    def __call__(self, digest: str, sources: list[Machine], use: Callable[[], None]) -> None:
        """Bring content into the store, and call ``use``. Raises ``FrogError``."""


class Incoming:
    """The machines' outputs in the staging directory ``root``. Each version of a file is kept once.

    Attributes:
        staged: By relative path and digest.
        directories: Their latest modification times, and their modes.
    """

    def __init__(self, store: Store, fetch: Fetcher, root: Path, file_name: str) -> None:
        self.staged: dict[tuple[str, str], Path] = {}
        self.directories: dict[str, tuple[int, int]] = {}
        self.empty_directories: set[str] = set()
        self._store = store
        self._fetch = fetch
        self._root = root
        self._numbers = itertools.count()  # name the outputs in it
        self._file_name = file_name  # for a script that wrote a file under the directory's name
        self._allowed = stat.S_IMODE(root.stat().st_mode)  # what the umask allows
        self._known: dict[tuple[str, str], tuple[dict[str, str], dict[str, str]]] = {}
        # For each content, its directories, and whether they are empty.
        self._found: dict[str, list[tuple[str, os.stat_result, bool]]] = {}

    def select(self, contents: Iterable[str]) -> None:
        """Choose the snapshots whose directories are delivered."""
        for content in contents:
            for path, info, is_empty in self._found[content]:
                mtime_ns, mode = self.directories.get(path, (0, stat.S_IMODE(info.st_mode)))
                self.directories[path] = max(mtime_ns, info.st_mtime_ns), mode
                if is_empty:
                    self.empty_directories.add(path)

    def add(
        self, snapshot: Snapshot, sources: list[Machine]
    ) -> tuple[dict[str, str], dict[str, str], dict[str, int]]:
        """Return the digests of an output's files, why some cannot be stored, and the files' times."""
        results = []

        def use() -> None:
            tree = Tree.read(self._store, snapshot)
            key = snapshot.content, str(tree.links)  # machines with equal files differ in their times
            if key not in self._known:
                self._known[key] = self._write(snapshot, tree)
            times = {path: mtime_ns for path, (mtime_ns, _) in tree.attributes.items()}
            results.append((*self._known[key], times))

        if snapshot.attributes:
            self._fetch(snapshot.attributes, sources, lambda: None)
        self._fetch(snapshot.content, sources, use)
        return results[-1]

    def _write(self, snapshot: Snapshot, tree: Tree) -> tuple[dict[str, str], dict[str, str]]:
        root = self._root / str(next(self._numbers))
        is_directory = tree.items[""].is_directory
        if not is_directory:
            root.mkdir()
        target = root if is_directory else root / self._file_name
        skipped = extract(self._store, snapshot.content, target)
        failed = tree.apply(target, allowed=self._allowed, skipped=skipped)
        skipped |= dict.fromkeys(failed, "this system cannot create the link")
        digests = {}
        for parent, directories, names in os.walk(root):
            prefix = "" if parent == os.fspath(root) else f"{Path(parent).relative_to(root).as_posix()}/"
            directories[:] = [name for name in directories if prefix + name != OTHER_VERSIONS]
            info = os.stat(parent)
            self._found.setdefault(snapshot.content, []).append(
                (prefix[:-1], info, not directories and not names)
            )
            for name in (*names, *(name for name in directories if os.path.islink(Path(parent, name)))):
                path = Path(parent, name)
                digests[prefix + name] = fingerprint(path).digest
                if self.staged.setdefault((prefix + name, digests[prefix + name]), path) != path:
                    directories[:] = [other for other in directories if other != name]
                    files.remove(path)
        return digests, skipped
