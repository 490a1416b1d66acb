"""Applies a merge (see ``merging``) to a local directory, without overwriting what the user has changed."""

from __future__ import annotations

import os
import re
import shutil
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from frogzmq.base.credentials import is_credential
from frogzmq.base.platform import files
from frogzmq.base.text import plural
from frogzmq.fabric.store.importing import absolute_path
from frogzmq.fleet.remote.launcher.differences import Staged
from frogzmq.fleet.remote.launcher.merging import Choice, LocalFile, Merge, Version, checkpoint_directories
from frogzmq.fleet.remote.launcher.records import LINK_PREFIX, Fingerprint, NotAFile, fingerprint
from frogzmq.fleet.remote.names import is_chunk
from frogzmq.fleet.remote.project import OTHER_VERSIONS, is_left_out, is_never_shipped

_JOB_PREFIX = "job="  # of the other versions that are never deleted; no machine's directory has it
REPLACED = "files=replaced"  # beside the machines' directories


class Destination:
    """The ``directory``, which has no links in its path and is called ``name`` in messages.

    Args:
        shipped: The files with which it was shipped to the job.

    Attributes:
        delivered: The files that deliveries have written, and that the user has not changed since.
        local: The files that have been read.
    """

    def __init__(
        self, directory: Path, name: str, shipped: Mapping[str, Fingerprint], report: Callable[[str], None]
    ) -> None:
        self.delivered: dict[str, Fingerprint] = {}
        self.local: dict[str, Fingerprint] = {}
        self._directory = directory
        self._top = os.fspath(directory)
        self._name = name
        self._shipped = shipped
        self._report = report
        self._real_directories: set[str] = set()  # those that were found to have no link in their path

    def read(self, versions: Iterable[Version], delivered: Mapping[str, Fingerprint]) -> dict[str, LocalFile]:
        """Return the local files that a merge of ``versions`` could affect."""
        paths = {path for version in versions for path in (*version.files, *version.synchronized)}
        for prefix in checkpoint_directories([*paths, *self._shipped, *delivered]):
            paths |= {f"{prefix}{file.name}" for file in (self._directory / prefix).glob("step-*")}
            paths |= {f"{prefix}chunks/{file.name}" for file in (self._directory / prefix).glob("chunks/*")}
        for path in (paths | self._shipped.keys() | delivered.keys()) - self.local.keys():
            if file := self._examine(path, self._shipped.get(path), delivered.get(path)):
                self.local[path] = file
        self.delivered = {path: file for path, file in self.local.items() if _has(delivered, path, file)}
        return {
            path: LocalFile(file.digest, path in self.delivered or _has(self._shipped, path, file))
            for path, file in self.local.items()
        }

    def _examine(self, path: str, *known: Fingerprint | None) -> Fingerprint | None:
        """Return None unless ``path`` is a file or a link, and is not behind a link."""
        if self._is_directory(path.rpartition("/")[0]):
            with suppress(FileNotFoundError, NotAFile):
                return fingerprint(absolute_path(self._top, path), *known)
        return None

    def directories_before(self, time_s: float, prefix: str = "") -> Iterator[str]:
        """Yield the directories that a launch at ``time_s`` has shipped as they are now, innermost first."""
        entries = []
        with suppress(OSError), os.scandir(self._directory / prefix) as scan:
            entries = [item for item in scan if item.is_dir(follow_symlinks=False) and not is_left_out(item)]
        for entry in entries:
            yield from self.directories_before(time_s, f"{prefix}{entry.name}/")
            if entry.stat().st_mtime <= time_s:
                yield prefix + entry.name

    def apply(
        self, merge: Merge, staged: Staged, directories: Mapping[str, tuple[int, int]], empty: Iterable[str]
    ) -> str:
        """Write and delete files, and return a summary. What cannot be written becomes a conflict.

        Args:
            directories: The modification time and the mode of each of the job's directories.
            empty: The directories to create although no file needs them.
        """
        self._real_directories.clear()
        paths = (path for path in directories if path and self._is_directory(path))
        times = {path: (self._directory / path).stat().st_mtime_ns for path in paths}
        self._touch_rewritten(staged)
        # A link comes after its target, and a file or link can replace a directory that the job has deleted.
        ordered = sorted(merge.writes, key=lambda choice: choice.digest.startswith(LINK_PREFIX))
        blocked = [choice for choice in ordered if not self._write(choice, staged)]
        files.sync_many((), self._parents(ordered))
        deletions = [path for path in merge.deletions if self._delete(path)]
        for path in merge.deleted_directories:
            with suppress(OSError):
                (self._directory / path).rmdir()
        self._real_directories.clear()
        kept = set(filter(self._is_directory, times))
        conflicts = [choice for choice in blocked if not self._write(choice, staged)]
        for path in empty:
            if self._is_direct(path) and not os.path.lexists(self._directory / path):
                (self._directory / path).mkdir(parents=True)
        for path, (mtime_ns, mode) in directories.items():
            if path and self._is_directory(path):
                with suppress(OSError):
                    os.utime(self._directory / path, ns=(max(mtime_ns, times.get(path, 0)),) * 2)
                    if path not in kept:
                        (self._directory / path).chmod(mode)
        files.sync_many((), self._parents(blocked))
        merge.conflicts += conflicts
        written = _count_results(choice.path for choice in {*ordered} - {*conflicts})
        deleted = _count_results(deletions)
        removed = f", and removed {plural(deleted, 'file')} that the job had deleted" if deleted else ""
        return f"{plural(written, 'file')} new or changed{removed}"

    def _parents(self, choices: Iterable[Choice]) -> set[Path]:
        parents = {"", *(choice.path.rpartition("/")[0] for choice in choices)}
        return {self._directory / parent for parent in parents if self._is_directory(parent)}

    def _touch_rewritten(self, staged: Staged) -> None:
        """Update the time and mode of the files that the job has written again with the same content."""
        for path, file in self.local.items():
            source = staged.get((path, file.digest))
            if not source or not (path in self.delivered or _has(self._shipped, path, file)):
                continue
            info = source.lstat()
            if stat.S_ISREG(info.st_mode) and info.st_mtime_ns > file.mtime_ns and self._is_unchanged(path):
                with suppress(OSError):
                    os.utime(self._directory / path, ns=(info.st_mtime_ns, info.st_mtime_ns))
                    self.local[path] = self._note_delivered(path, file.digest)
                    (self._directory / path).chmod(stat.S_IMODE(info.st_mode))

    def _note_delivered(self, path: str, digest: str) -> Fingerprint:
        info = os.lstat(absolute_path(self._top, path))
        stamp = (0, 0) if digest.startswith(LINK_PREFIX) else (info.st_size, info.st_mtime_ns)
        self.delivered[path] = Fingerprint(*stamp, digest)
        return self.delivered[path]

    def _write(self, choice: Choice, staged: Staged) -> bool:
        target = self._directory / choice.path
        if choice.digest.startswith(LINK_PREFIX):  # one of the user's own links could make it lead outside
            resolved = os.path.realpath(target.parent / choice.digest.removeprefix(LINK_PREFIX))
            if not Path(resolved).is_relative_to(self._directory):
                return False
        if not self._is_unchanged(choice.path):
            return False
        _move(staged[choice.path, choice.digest], target)
        self._note_delivered(choice.path, choice.digest)
        return True

    def _delete(self, path: str) -> bool:
        if not self._is_unchanged(path):
            return False
        files.remove(self._directory / path)
        self.delivered.pop(path, None)
        self._remove_empty_parents(path)
        return True

    def _remove_empty_parents(self, path: str) -> None:
        with suppress(OSError):
            for parent in list(Path(path).parents)[:-1]:
                (self._directory / parent).rmdir()

    def _is_directory(self, path: str) -> bool:
        if path not in self._real_directories:
            target = absolute_path(self._top, path)
            if os.path.isdir(target) and os.path.realpath(target) == target:
                self._real_directories.add(path)
        return path in self._real_directories

    def _is_direct(self, path: str) -> bool:
        """Return whether the way to ``path`` passes neither a link nor a file."""
        parent = path.rpartition("/")[0]
        if self._is_directory(parent):
            return True
        return bool(parent) and not os.path.lexists(self._directory / parent) and self._is_direct(parent)

    def _is_unchanged(self, path: str) -> bool:
        """Return whether ``path`` is as it was when it was read, and nothing else is in its way."""
        if not self._is_direct(path):
            return False
        if not os.path.lexists(absolute_path(self._top, path)):
            return True
        known = self.local.get(path)
        return known is not None and self._examine(path, known) == known

    def keep_displaced(self, merge: Merge, base: Mapping[str, Fingerprint], job: str) -> None:
        """Keep the results of ``job``, if the merge would replace some that are not in its ``base``."""
        unseen = []
        for path, file in self.delivered.items():
            if _has(base, path, file) or any(map(is_never_shipped, path.split("/"))):
                continue
            if not is_credential(absolute_path(self._top, path)):  # which no base has
                unseen.append(path)
        if {*merge.deletions, *(choice.path for choice in merge.writes)}.isdisjoint(unseen):
            return
        where = self.keep(unseen, job)
        self._report(
            f"warning: These results replace those of job {job}, which this job did not start from. A copy "
            f"is in {where}."
        )

    def keep(self, paths: Iterable[str], job: str) -> str:
        """Copy files that ``job`` has delivered to its other versions, and return where those are."""
        self._copy(paths, self._make_other_versions() / _job_directory(job))
        return job_versions(self._name, job)

    def keep_replaced(self, merge: Merge, job: str, others: Collection[str]) -> bool:
        """Keep the shipped files and ``others`` that the merge would replace. Return whether it has any."""
        paths = {*merge.deletions, *(choice.path for choice in merge.writes)} & self.local.keys()
        paths = {path for path in paths if path in others or _has(self._shipped, path, self.local[path])}
        if paths:
            self._copy(paths, self._make_other_versions() / _job_directory(job) / REPLACED)
        return bool(paths)

    def _copy(self, paths: Iterable[str], root: Path) -> None:
        for path in paths:
            (root / path).parent.mkdir(parents=True, exist_ok=True)
            files.remove(root / path)
            shutil.copy2(self._directory / path, root / path, follow_symlinks=False)

    def move_out(self, delivered: Mapping[str, Fingerprint], attempt: str) -> None:
        """Set aside what another attempt of the job has delivered, unless the user has changed it."""
        self.read([], delivered)
        if not self.delivered:
            return
        root = self._make_other_versions() / _job_directory(attempt)
        for path in self.delivered:
            _move(self._directory / path, root / path)
            self._remove_empty_parents(path)
        self.local.clear()
        self._real_directories.clear()
        self._report(
            f"{self._name} had the files of another attempt. They are now in "
            f"{job_versions(self._name, attempt)}."
        )

    def _make_other_versions(self) -> Path:
        root = self._directory / OTHER_VERSIONS
        root.mkdir(exist_ok=True)
        (root / ".gitignore").write_text("*\n", encoding="utf-8")
        return root

    def delete_other_versions(self) -> None:
        """Delete the routine copies that the previous results have set aside."""
        root = self._directory / OTHER_VERSIONS
        temporary = [root]
        if any(root.glob(f"{_JOB_PREFIX}*")):
            temporary = [path for path in root.glob("*/") if not path.name.startswith(_JOB_PREFIX)]
        for path in temporary:
            if path.is_dir():
                files.remove_tree(path, check=True)

    def set_aside(self, choices: Collection[Choice], staged: Staged, job: str) -> None:
        """Keep versions that are not stored in place: permanently, or without a ``job`` as routine copies."""
        if not choices:
            return
        root = self._make_other_versions() / (_job_directory(job) if job else "")
        for machine, path, digest in choices:
            _clear_way(root / _safe_name(machine), path)
            _move(staged[path, digest], root / _safe_name(machine) / path)


def job_versions(directory: str, job: str) -> str:
    """Return where an output directory keeps the other versions of a job's files."""
    return os.fspath(Path(directory, OTHER_VERSIONS, _job_directory(job)))


def _has(known: Mapping[str, Fingerprint], path: str, file: Fingerprint) -> bool:
    return path in known and known[path].digest == file.digest


def _count_results(paths: Iterable[str]) -> int:
    return sum(not is_chunk(path) for path in paths)


def _safe_name(name: str) -> str:
    return re.sub(r"^\.|[^\w.-]", "_", name)


def _job_directory(job: str) -> str:
    return _JOB_PREFIX + _safe_name(job)


def _clear_way(target: Path, path: str) -> None:
    """Delete what an earlier fetch from the same machine has in the way of ``path``, such as a link."""
    for name in path.split("/"):
        target /= name
        if not files.is_real_directory(target):
            break
    files.remove_tree(target, check=True)


def _move(source: Path, target: Path) -> None:
    try:
        files.replace(source, target)
    except FileNotFoundError:
        target.parent.mkdir(parents=True, exist_ok=True)
        files.replace(source, target)
