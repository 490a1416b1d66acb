"""Downloads the machines' outputs, and writes their new files into a staging directory for a merge."""

from __future__ import annotations

import errno
import itertools
import os
import posixpath
import shutil
import stat
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple, Protocol

from blake3 import blake3

from frogzmq.base.files import explain_os_errors
from frogzmq.base.platform import files
from frogzmq.errors import ConfigError
from frogzmq.fabric.store.checkout import check_destination
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import absolute_path
from frogzmq.fabric.store.listing import FileEntry
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.merging import Choice
from frogzmq.fleet.remote.launcher.records import Fingerprint, fingerprint
from frogzmq.fleet.remote.project import OTHER_VERSIONS
from frogzmq.fleet.remote.snapshots import Snapshot, Tree

_BAD_NAME_ERRNOS = (errno.EINVAL, errno.EILSEQ, errno.ENAMETOOLONG)


class Fetcher(Protocol):
    def __call__(self, digest: str, sources: list[Machine], use: Callable[[], None]) -> None:
        """Bring content into the store, and call ``use``. Raises ``FrogError``."""


class Target(NamedTuple):
    """Where the outputs are going."""

    directory: Path
    file_name: str  #: For an output that is a single file.
    is_file: bool  #: Whether it must be one, because the rest of the directory is not for results.
    unchanged: Mapping[str, Fingerprint]  #: The files there that the outputs are likely to have too.


class _Staged(dict[tuple[str, str], Path]):
    """Where each version of a file can be read. One that needed no staging is in the ``directory``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def __missing__(self, key: tuple[str, str]) -> Path:
        return self._directory / key[0]


class _Data:
    """Reads the files of stored content."""

    def __init__(self, store: Store, digest: str) -> None:
        self._store = store
        self._manifest = store.require_manifest(digest)
        self._ends = list(itertools.accumulate(ref.size for ref in self._manifest.data))
        self._chunk = memoryview(b"")
        self._start = 0  # the offset of that chunk

    def read(self, start: int, size: int) -> Iterator[memoryview]:
        end = start + size
        while start < end:
            if not 0 <= start - self._start < len(self._chunk):
                number = bisect_right(self._ends, start)
                chunk = self._store.require_chunk(self._manifest, self._manifest.data[number])
                self._chunk, self._start = memoryview(chunk), self._ends[number] - len(chunk)
            part = self._chunk[start - self._start : end - self._start]
            start += len(part)
            yield part


class Incoming:
    """The machines' outputs in the staging directory ``root``. Each version of a file is kept once.

    Attributes:
        staged: By relative path and digest. Call ``secure`` before such a file is moved.
        directories: Their latest modification times, and their modes.
    """

    def __init__(self, store: Store, fetch: Fetcher, root: Path, target: Target) -> None:
        self.staged = _Staged(target.directory)
        self.directories: dict[str, tuple[int, int]] = {}
        self.empty_directories: set[str] = set()
        self._store = store
        self._fetch = fetch
        self._root = root
        self._target = target
        self._numbers = itertools.count()  # name the outputs in it
        self._allowed = stat.S_IMODE(root.stat().st_mode)  # what the umask allows
        self._known: dict[tuple[str, str], tuple[dict[str, str], dict[str, str]]] = {}
        # For each content, its directories, and whether they are empty.
        self._found: dict[str, list[tuple[str, os.stat_result, bool]]] = {}

    def select(self, contents: Iterable[str]) -> None:
        """Choose the snapshots whose directories are delivered."""
        for content in contents:
            for path, info, is_empty in self._found.get(content, ()):
                mtime_ns, mode = self.directories.get(path, (0, stat.S_IMODE(info.st_mode)))
                self.directories[path] = max(mtime_ns, info.st_mtime_ns), mode
                if is_empty:
                    self.empty_directories.add(path)

    def secure(self, choices: Iterable[Choice]) -> None:
        """Stage those of the files that are only in the destination so far."""
        for _, path, digest in choices:
            if (path, digest) not in self.staged:
                copy = Path(shutil.copy2(self.staged[path, digest], self._root / str(next(self._numbers))))
                if fingerprint(copy).digest != digest:
                    raise OSError(errno.EBUSY, f"{path} has changed in the meantime")
                self.staged[path, digest] = copy

    def add(
        self, snapshot: Snapshot, sources: list[Machine]
    ) -> tuple[dict[str, str], dict[str, str], dict[str, int]]:
        """Return the digests of an output's files, why some cannot be stored, and the files' times."""
        results = []

        def use() -> None:
            tree = Tree.read(self._store, snapshot)
            if self._target.is_file and tree.items[""].is_directory:
                raise ConfigError(f"It has a directory, but {self._target.file_name} is a file.")
            key = snapshot.content, str(tree.links)  # machines with equal files differ in their times
            if key not in self._known:
                with explain_os_errors(f"Cannot write to {self._target.directory}", self._root):
                    self._known[key] = self._stage(snapshot.content, tree)
            times = {path or self._target.file_name: time for path, (time, _) in tree.attributes.items()}
            results.append((*self._known[key], times))

        if snapshot.attributes:
            self._fetch(snapshot.attributes, sources, lambda: None)
        self._fetch(snapshot.content, sources, use)
        return results[-1]

    def _stage(self, content: str, tree: Tree) -> tuple[dict[str, str], dict[str, str]]:
        self._store.keep_copies(content)
        root = self._root / str(next(self._numbers))
        root.mkdir()
        top = root if tree.items[""].is_directory else root / self._target.file_name
        data = _Data(self._store, content)
        offsets = list(itertools.accumulate((entry.size for entry in tree.entries), initial=0))
        placed = list(zip(tree.entries, offsets, strict=False))
        present = self._find_present(tree, data, placed)
        needed = [(entry, offset) for entry, offset in placed if entry.path not in present]
        check_destination(root, sum(entry.size for entry, _ in needed), merge=True)
        written, skipped = _write(os.fspath(top), data, needed)
        failed = tree.apply(top, allowed=self._allowed, skipped=present.keys() | skipped.keys())
        skipped |= dict.fromkeys(failed, "this system cannot create the link")
        for link in tree.links.keys() - failed:  # or the copy that stands in for it
            is_copied_directory = files.is_real_directory(root / link)
            for file in (root / link).rglob("*") if is_copied_directory else [root / link]:
                if not files.is_real_directory(file):
                    written[file.relative_to(root).as_posix()] = fingerprint(file).digest
        name = self._target.file_name
        digests = {path or name: digest for path, digest in (present | written).items() if _is_result(path)}
        for path in digests.keys() & {path or name for path in written}:
            if self.staged.setdefault((path, digests[path]), file := root / path) is not file:
                files.remove(file)
        directories = [path for path, item in tree.items.items() if item.is_directory and path not in skipped]
        parents = {path.rpartition("/")[0] for path in (*digests, *filter(None, directories))}
        self._found[content] = [
            (path, (root / path).stat(), path not in parents) for path in filter(_is_result, directories)
        ]
        return digests, skipped

    def _find_present(self, tree: Tree, data: _Data, placed: list[tuple[FileEntry, int]]) -> dict[str, str]:
        """Return the digests of the files that the destination has already, with the same times."""
        # A system without links needs their targets, to copy them.
        targets = (posixpath.join(posixpath.dirname(path), to) for path, to in tree.links.items())
        linked = tuple(map(posixpath.normpath, targets))
        present = {}
        for entry, offset in placed if tree.attributes else ():
            file = self._target.unchanged.get(entry.path or self._target.file_name)
            if file and file[:2] == (entry.size, tree.attributes[entry.path][0]) and not entry.is_directory:
                hasher = blake3()
                for part in data.read(offset, entry.size):
                    hasher.update(part)
                if hasher.hexdigest() == file.digest and not entry.path.startswith(linked):
                    present[entry.path] = file.digest
        return present


def _is_result(path: str) -> bool:
    return path.partition("/")[0] != OTHER_VERSIONS


def _write(
    top: str, data: _Data, placed: list[tuple[FileEntry, int]]
) -> tuple[dict[str, str], dict[str, str]]:
    """Create files and directories in ``top``. Return the files' digests, and why some are skipped."""
    digests, skipped = {}, dict[str, str]()
    for entry, offset in placed:
        parent, _, name = entry.path.rpartition("/")
        try:
            if parent in skipped:
                skipped[entry.path] = skipped[parent]
            elif files.is_reserved_name(name):
                raise OSError(errno.EINVAL, name)
            elif entry.is_directory:
                os.mkdir(absolute_path(top, entry.path))
            else:
                hasher = blake3()
                with open(absolute_path(top, entry.path), "xb") as file:
                    for part in data.read(offset, entry.size):
                        hasher.update(part)
                        file.write(part)
                digests[entry.path] = hasher.hexdigest()
        except FileExistsError:
            skipped[entry.path] = "this file system cannot tell its name from another one"
        except OSError as error:
            if error.errno not in _BAD_NAME_ERRNOS:
                raise
            skipped[entry.path] = "this system does not allow its name"
    if digests:
        files.sync_many((Path(absolute_path(top, path)) for path in digests), [Path(top).parent])
    return digests, skipped
