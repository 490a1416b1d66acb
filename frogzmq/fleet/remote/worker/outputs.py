"""What a job has written: its results, which are in its output directory, and its other files."""

from __future__ import annotations

import os
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import accumulate
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.base.text import format_bytes, plural
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.config import JOB_WORK_DIRECTORY, job_files_dir
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.scanning import Scan, Scope, inner_target, scan
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import FilesReply, JobSpec
from frogzmq.fleet.remote.names import is_chunk, join_names
from frogzmq.fleet.remote.project import is_environment
from frogzmq.fleet.remote.snapshots import Snapshot, add_snapshot
from frogzmq.fleet.remote.worker.homes import make_parents, move_content
from frogzmq.fleet.remote.worker.live_files import add_live_snapshot
from frogzmq.fleet.remote.worker.processes import files_being_written
from frogzmq.fleet.remote.worker.records import HOME_RECORD
from frogzmq.fleet.remote.worker.shipped import ShippedFiles
from frogzmq.fleet.remote.worker.validation import resolve_inside

SUMMARY_CHARS = 400
PARENT_DIRECTORY = ".parent-directory"  # among the other files, for what a job has written to ``..``


class Outputs:
    """The files of the job in ``job_dir``. These methods block."""

    def __init__(self, job_dir: Path, spec: JobSpec, store: Store) -> None:
        self._job_dir = job_dir
        self._spec = spec
        self._store = store

    @property
    def _root(self) -> Path:
        return Path(os.path.realpath(job_files_dir(self._job_dir)))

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
        shipped = ShippedFiles(self._spec, self._store)
        root, output = os.fspath(self._root), self._spec.output

        def excludes(path: str, entry: os.DirEntry[str]) -> bool:
            if path == output:
                return True
            if entry.is_dir(follow_symlinks=False):
                return _is_cache(Path(entry.path)) or is_environment(Path(entry.path))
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
            if not _has_links(root):
                return
            found = self._scan_results(warn)
            for path, target in found.links.items():
                _make_relative(root / path, target, staging.with_suffix(".link"))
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

    def leave_home(self, shipped: ShippedFiles) -> None:
        """Move what the job has written into its own directory. This can be repeated after a crash."""
        home, target = self._root, self._job_dir / JOB_WORK_DIRECTORY
        try:
            target.mkdir(exist_ok=True)
            if self.has_results:
                with suppress(ConfigError):  # a link that leads outside is moved like any other file
                    self._move_results(home, target)
            for path in list(shipped.changes(os.fspath(home))):
                make_parents(target, path)
                move_into(home / path, target / path)
            for stray in set(home.parent.iterdir()) - {home, home.with_name(HOME_RECORD)}:
                (target / PARENT_DIRECTORY).mkdir(exist_ok=True)
                move_into(stray, target / PARENT_DIRECTORY / stray.name)
        except OSError:  # the disk may be full, and this needs no space
            if home.exists():
                move_into(home, target)

    def _move_results(self, home: Path, target: Path) -> None:
        output = self._spec.output
        results = resolve_inside(home, output)
        if results != home and results.exists():
            move_content(self._store, results, target, output)
        for path in _prefixes(output):  # the results are no longer behind it
            if (home / path).is_symlink() and os.path.lexists(target / output):
                files.remove(home / path)

    def summarize_others(self) -> tuple[str, int]:
        """Return a text such as ``runs/ (3 files, 1.0 MiB), a.txt (5 B)`` and the size of the other files."""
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
        return limits.clip(join_names(parts), SUMMARY_CHARS), sizes.total()

    def export(self, progress: Callable[[int, int], None], *, other_files: bool, is_live: bool) -> FilesReply:
        """Add the results or the other files to the store, which refers to them once the job has ended."""
        root = self._root
        path = root if other_files else root / self._spec.output
        name = f"{'other files' if other_files else 'output'} of {self._spec.full_name}"
        unfinished: list[str] = []
        if is_live and not other_files and not self.has_results:
            return FilesReply(is_live=True, is_empty=True)
        try:
            found = self._scan_others() if other_files else self._scan_results(lambda text: None)
            if is_live:
                open_files = files_being_written(self._job_dir)
                snapshot, unfinished = add_live_snapshot(
                    self._store, found, f"live {name}", open_files, progress
                )
            else:
                snapshot = add_snapshot(self._store, found, name, progress=progress)
        except FrogError as error:
            raise ConfigError(f"{error} The files remain in {path} on that machine.") from error
        if root != self._root:  # another job may have its home by now
            raise ConfigError("The job has ended while its files were read.")
        omitted = ""
        if found.unusable:
            reasons = join_names(f"{path!r} ({why})" for path, why in sorted(found.unusable.items()))
            omitted = limits.clip(f"These files cannot be sent, and remain in {path} there: {reasons}.")
        return FilesReply(
            content=snapshot.content,
            attributes=snapshot.attributes,
            omitted=omitted,
            is_file=os.path.isfile(found.scope.root),
            is_live=is_live,
            unfinished=unfinished[: limits.UNFINISHED_FILES],
        )

    def export_copy(self, results: Snapshot) -> FilesReply:
        """Offer results that are no longer in the job's directory, if the store still has them."""
        if not all(map(self._store.check, results.digests)):
            raise ConfigError(
                f"The results of job {self._spec.full_name} were fetched, and then deleted there."
            )
        is_file = self._store.require_manifest(results.content).kind == "file"
        return FilesReply(content=results.content, attributes=results.attributes, is_file=is_file)

    def move_results_to(self, target: Path) -> None:
        """Rename the output, unless it is behind a link."""
        path = self._root / self._spec.output
        if self._spec.output and os.path.realpath(path) == os.fspath(path):
            files.replace(path, target)


def _has_links(directory: str | Path) -> bool:
    """Return whether a directory may contain a link. This is much faster than a scan."""
    try:
        with os.scandir(directory) as entries:
            return any(entry.is_symlink() or (entry.is_dir() and _has_links(entry.path)) for entry in entries)
    except OSError as error:
        return not isinstance(error, NotADirectoryError)


def _make_relative(link: Path, target: str, temporary: Path) -> None:
    """Give a link its relative ``target``, so that it survives a move of its directory."""
    if os.readlink(link).replace(os.sep, "/") != target:
        files.remove(temporary)
        files.create_link(temporary, Path(target), is_directory=link.is_dir())
        files.replace(temporary, link)


def _is_cache(directory: Path) -> bool:
    """Return whether a directory is Python's cache, or is tagged as one, like those of pytest and uv."""
    return directory.name == "__pycache__" or (directory / "CACHEDIR.TAG").exists()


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
