"""What a job has written: its results, which are in its output directory, and its other files."""

from __future__ import annotations

import os
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from itertools import accumulate
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.base.text import format_bytes, plural
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.scanning import Scan, Scope, inner_target, scan
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import FilesReply, JobSpec
from frogzmq.fleet.remote.names import is_chunk, join_names
from frogzmq.fleet.remote.project import is_environment
from frogzmq.fleet.remote.snapshots import Snapshot, Tree, add_snapshot
from frogzmq.fleet.remote.worker.validation import resolve_inside

SUMMARY_CHARS = 400


class Outputs:
    """The files of a job that has ended in the working directory ``root``. These methods block."""

    def __init__(self, root: Path, spec: JobSpec, store: Store) -> None:
        self._root = Path(os.path.realpath(root))
        self._spec = spec
        self._store = store

    @property
    def has_results(self) -> bool:
        """Whether the output directory exists. In doubt it does, so that it is kept."""
        try:
            os.lstat(self._root / self._spec.output)
        except OSError as error:
            return bool(self._spec.output) and not isinstance(error, FileNotFoundError | NotADirectoryError)
        return bool(self._spec.output)

    def _scan_results(self, warn: Callable[[str], None]) -> Scan:
        path = resolve_inside(self._root, self._spec.output)
        return scan(Scope(os.fspath(path), keeps_links=True, tolerant=True), self._store.private_dirs, warn)

    def _scan_others(self) -> Scan:
        shipped = Tree()  # if the store has evicted the listing, every file counts as written
        with suppress(FrogError):
            shipped = Tree.read(self._store, Snapshot(self._spec.project, self._spec.project_attributes))
        root, output = os.fspath(self._root), self._spec.output

        def excludes(path: str, entry: os.DirEntry[str]) -> bool:
            if path == output or entry.name == "__pycache__":
                return True
            if entry.is_dir(follow_symlinks=False):
                return is_environment(Path(entry.path))
            if shipped.is_unchanged(path, entry.path):
                return True
            return entry.is_symlink() and not inner_target(root, path)

        scope = Scope(root, excludes=excludes, keeps_links=True, tolerant=True)
        return scan(scope, self._store.private_dirs, lambda text: None)

    def copy_linked_files(self, staging: Path, warn: Callable[[str], None]) -> None:
        """Replace the links that lead out of the results by copies, because their targets may not last.

        The copies wait in ``staging`` once they are complete, so that this can be repeated after a crash.
        """
        root = resolve_inside(self._root, self._spec.output)
        if not staging.exists():
            found = self._scan_results(warn)
            incomplete = {parent for path in found.unusable for parent in _prefixes(path)}
            followed = {*found.followed}
            links = followed - incomplete  # a copy would lack the files that cannot be sent
            unfinished = staging.with_suffix(".partial")
            files.remove_tree(unfinished)
            try:
                if not links:
                    return
                for entry, _, _ in found.sources:
                    if next((path for path in _prefixes(entry.path) if path in followed), "") in links:
                        _copy_entry(root / entry.path, unfinished / entry.path)
                if not unfinished.exists():
                    return
                files.replace(unfinished, staging)
            finally:
                files.remove_tree(unfinished)
        move_into(staging, root)

    def summarize_others(self) -> str:
        """Describe the other files, as in ``runs/ (3 files, 1.0 MiB), a.txt (5 B)``. Empty if none exist."""
        sizes: Counter[str] = Counter()
        counts: Counter[str] = Counter()
        for entry, _, _ in self._scan_others().sources:
            if not entry.is_directory:
                top = "".join(entry.path.partition("/")[:2])
                sizes[top] += entry.size
                if not is_chunk(entry.path):
                    counts[top] += 1
        parts = []
        for top, size in sizes.most_common():
            count = f"{plural(counts[top], 'file')}, " if top.endswith("/") else ""
            parts.append(f"{top} ({count}{format_bytes(size)})")
        return limits.clip(join_names(parts), SUMMARY_CHARS)

    def export(self, progress: Callable[[int, int], None], *, other_files: bool) -> FilesReply:
        """Add the results or the other files to the store, which refers to them in place."""
        path = self._root if other_files else self._root / self._spec.output
        name = f"{'other files' if other_files else 'output'} of {self._spec.full_name}"
        try:
            found = self._scan_others() if other_files else self._scan_results(lambda text: None)
            snapshot = add_snapshot(self._store, found, name, progress=progress)
        except FrogError as error:
            raise ConfigError(f"{error} The files remain in {path} on that machine.") from error
        omitted = ""
        if found.unusable:
            reasons = join_names(f"{path!r} ({why})" for path, why in sorted(found.unusable.items()))
            omitted = limits.clip(f"These files cannot be sent, and remain in {path} there: {reasons}.")
        return FilesReply(content=snapshot.content, attributes=snapshot.attributes, omitted=omitted)

    def delete_others(self) -> None:
        """Delete everything in the working directory that the results do not need. In doubt, it all stays."""
        with suppress(ConfigError):
            self._delete_all_but(self._result_paths())

    def delete_unchanged(self) -> None:
        """Delete what is neither a result nor one of the other files, such as the project's code."""
        with suppress(ConfigError):
            found = self._scan_others()
            written = [entry.path for entry, _, _ in found.sources if not entry.is_directory]
            others = [self._root / path for path in (*written, *found.links, *found.unusable)]
            self._delete_all_but([*self._result_paths(), *others])

    def _result_paths(self) -> list[Path]:
        if not self.has_results:
            return []
        found = self._scan_results(lambda text: None)
        output = self._root / self._spec.output
        return [output, *(output / path for path in (*found.links, *found.followed, *found.unusable))]

    def _delete_all_but(self, needed: list[Path]) -> None:
        targets = {_identity(Path(os.path.realpath(path))) for path in needed}
        passed = {_identity(step) for step in _routes(needed)}
        pending = [self._root]
        while pending:
            directory = pending.pop()
            with suppress(OSError):
                if _identity(directory) not in targets and files.is_real_directory(directory):
                    for path in list(directory.iterdir()):
                        if _identity(path) in passed:
                            pending.append(path)
                        else:
                            files.remove_tree(path)


def _identity(path: Path) -> tuple[int, int] | None:
    """Identify a file. Its name does not, because a file system may ignore the case of letters."""
    with suppress(OSError):
        info = path.lstat()
        return info.st_dev, info.st_ino
    return None


def _routes(paths: list[Path]) -> Iterator[Path]:
    """Yield the directories and links through which ``paths`` lead, and where they end."""
    pending, seen = list(paths), set()
    resolve = cache(os.path.realpath)
    while pending:
        last = pending.pop()
        for step in (last, *last.parents):
            resolved = Path(resolve(step.parent), step.name)
            if resolved not in seen:
                seen.add(resolved)
                yield resolved
                if os.path.islink(resolved):
                    pending.append(resolved.parent / os.readlink(resolved))


def _prefixes(path: str) -> Iterator[str]:
    """Yield the parents of a relative path, outermost first, and then the path."""
    return accumulate(path.split("/"), "{}/{}".format)


def _copy_entry(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.is_dir():
        target.mkdir(source.stat().st_mode | 0o700, exist_ok=True)
    else:
        shutil.copy2(source, target)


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
