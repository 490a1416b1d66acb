"""Merges the output directories of a job's machines with the local one. This module does no I/O.

Every machine starts with the *base*: the files that the output directory had at the launch. A file that a
machine has not written is no result, so any machine's change to it takes precedence. A Team's checkpoint
directory is merged as a whole, because its manifests, chunks and markers are only valid together.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import NamedTuple, TypeAlias

from frogzmq.fleet.remote.names import is_chunk

_MANIFEST = re.compile(r"(.*/|)step-(\d{12})\.json")
_MARKER = r"stop-\d+\.(?:lifted|kept)|max_time|command|slurm-\d+-[0-9a-f]{8}"
_CHECKPOINT_FILE = re.compile(rf"(.*/|)(?:step-\d{{12}}\.\w+|chunks/[0-9a-f]{{64}}|lock|{_MARKER})")

Digests: TypeAlias = Mapping[str, str]  # relative path -> digest of the file, or the target of the link


class Version(NamedTuple):
    """The output directory of one machine."""

    machine: str
    is_finished: bool
    files: Digests
    progress: tuple[int, int] = (0, 0)  #: The number of its last training run, and its step.
    score: float | None = None  #: That of its best model, with a sign that makes a higher one better.
    is_leader: bool = False  #: Whether it led the team when the loop ended.
    rewritten: Collection[str] = ()  #: The files that it has written again, with the content of the base.
    synchronized: Digests = MappingProxyType({})  #: Its files after the last synchronization.

    def has_written(self, path: str, base: Digests) -> bool:
        return path in self.files and (self.files[path] != base.get(path) or path in self.rewritten)

    def has_deleted(self, path: str) -> bool:
        """Return whether a shipped file is permanently gone. An unfinished job may be replacing it."""
        was_synchronized = bool(self.synchronized) and path not in self.synchronized
        return path not in self.files and (self.is_finished or was_synchronized)

    def rank(self, *, is_fetched: bool = False) -> tuple[bool, tuple[int, int], float, bool, bool]:
        """Return a key by which the better version sorts later."""
        score = -math.inf if self.score is None else self.score
        return self.is_finished, self.progress, score, is_fetched, self.is_leader


class LocalFile(NamedTuple):
    digest: str
    is_replaceable: bool  #: It is unchanged since it was shipped, or since a job delivered it.


class Choice(NamedTuple):
    """One machine's version of a file."""

    machine: str
    path: str
    digest: str


@dataclass
class Merge:
    """What to do with the local directory."""

    writes: list[Choice] = field(default_factory=list)  #: In order: a checkpoint's manifests come last.
    deletions: list[str] = field(default_factory=list)  #: In order: a checkpoint's manifests come first.
    deleted_directories: list[str] = field(default_factory=list)  #: Innermost first. Only empty ones go.
    differing: list[Choice] = field(default_factory=list)  #: Other machines' versions of the same files.
    conflicts: list[Choice] = field(default_factory=list)  #: Results that would replace the user's changes.
    held_back: list[Choice] = field(default_factory=list)  #: Results that could make a mixed checkpoint.
    notes: list[str] = field(default_factory=list)


def checkpoint_directories(paths: Iterable[str]) -> set[str]:
    """Return the directories that hold Team checkpoints, as prefixes such as ``run/`` or the empty string."""
    paths = list(paths)
    with_manifests = {match[1] for path in paths if (match := _MANIFEST.fullmatch(path))}
    with_chunks = {_directory_of(path) for path in paths if "chunks/" in path}
    return with_manifests & with_chunks


def is_manifest(path: str) -> bool:
    return bool(_MANIFEST.fullmatch(path))


def _directory_of(path: str) -> str | None:
    match = _CHECKPOINT_FILE.fullmatch(path)
    return match[1] if match else None


def plan_merge(versions: Sequence[Version], base: Digests, local: Mapping[str, LocalFile]) -> Merge:
    """Decide how to merge at least one version into the local files."""
    # Without a leader, the machine that has written the most usually has rank 0.
    ranked = sorted(versions, key=lambda version: version.machine)
    ranked.sort(key=lambda version: -sum(version.has_written(path, base) for path in version.files))
    ranked.sort(key=Version.rank, reverse=True)
    merge = Merge()
    directories = checkpoint_directories([*base, *(path for version in ranked for path in version.files)])
    for directory in sorted(directories):
        _merge_checkpoint(merge, directory, ranked, base, local)
    for path in sorted({*base, *(path for version in ranked for path in version.files)}):
        if _directory_of(path) not in directories:
            _merge_file(merge, path, ranked, base, local.get(path))
    merge.writes.sort(key=lambda choice: is_manifest(choice.path))
    merge.deletions.sort(key=lambda path: not is_manifest(path))
    return merge


def without_stale_copies(versions: Sequence[Version]) -> list[Version]:
    """Leave out the synchronized files that another machine has changed or deleted since."""
    stale = {item for version in versions for item in version.synchronized.items() - version.files.items()}
    return [version._replace(files=dict(version.files.items() - stale)) for version in versions]


def _merge_file(
    merge: Merge, path: str, ranked: list[Version], base: Digests, local: LocalFile | None
) -> None:
    def rank(version: Version) -> tuple[bool, tuple[int, int], float, bool, bool]:
        return version.rank(is_fetched=local is not None and local.digest == version.files[path])

    changes: dict[str, Choice] = {}
    writers = [version for version in ranked if version.has_written(path, base)]
    for version in sorted(writers, key=rank, reverse=True):
        changes.setdefault(version.files[path], Choice(version.machine, path, version.files[path]))
    if changes.keys() <= {base.get(path)}:
        was_deleted = ranked[0].has_deleted(path) and not changes
        if was_deleted and local == LocalFile(base[path], True):
            merge.deletions.append(path)
        elif local is None and path in ranked[0].files:
            merge.writes.append(Choice(ranked[0].machine, path, base[path]))
        return
    result, *others = changes.values()
    merge.differing += others
    if local is None or (local.is_replaceable and local.digest != result.digest):
        merge.writes.append(result)
    elif local.digest != result.digest:
        merge.conflicts.append(result)


def _merge_checkpoint(
    merge: Merge, directory: str, ranked: list[Version], base: Digests, local: Mapping[str, LocalFile]
) -> None:
    def contents(files: Digests) -> dict[str, str]:
        """Select the checkpoint's files, except for its lock."""
        paths = [path for path in files if _directory_of(path) == directory and path != f"{directory}lock"]
        return {path: files[path] for path in paths}

    def description(files: Digests) -> dict[str, str]:
        """Select the manifests and the markers."""
        return {path: digest for path, digest in contents(files).items() if not is_chunk(path)}

    def last_step(version: Version) -> int:
        return max(map(_step, description(version.files)), default=-1)

    def has_changed(version: Version) -> bool:
        """Return whether it has saved a checkpoint, or has renamed the shipped one for a new run."""
        has_shipped = set(shipped.values()) <= set(version.files.values())
        may_be_empty = version.is_finished or has_shipped
        return description(version.files) != shipped and (last_step(version) >= 0 or may_be_empty)

    def rank(version: Version) -> tuple[object, ...]:
        # If the leader has failed after the loop, only its checkpoint says that the run is unfinished.
        has_failed_as_leader = version.is_leader and not has_leader_finished
        has_ended = version.is_finished or version.is_leader
        is_fetched = description(version.files) == stored
        return has_ended, last_step(version), has_failed_as_leader, version.rank(is_fetched=is_fetched)

    existing = contents({path: file.digest for path, file in local.items()})
    shipped, stored = description(base), description(existing)
    has_leader_finished = any(version.is_leader and version.is_finished for version in ranked)
    changed = list(filter(has_changed, ranked))
    holders = [version for version in changed or ranked if last_step(version) >= 0]
    if not changed and (stored or not holders):
        return
    best = max(holders or changed, key=rank)
    dropped = [
        f"{version.machine} (step {last_step(version)})"
        for version in holders
        if last_step(version) != last_step(best)
    ]
    if dropped:
        merge.notes.append(
            f"Using the checkpoint {directory or './'} of {best.machine} (step {last_step(best)}), and not "
            f"that of {', '.join(dropped)}."
        )
    choices = [Choice(best.machine, path, digest) for path, digest in contents(best.files).items()]
    outdated = {path: local[path] for path, digest in existing.items() if digest != best.files.get(path)}
    if not all(file.is_replaceable for file in outdated.values()):
        merge.conflicts += choices
        return
    merge.writes += [choice for choice in choices if choice.path in outdated or choice.path not in existing]
    merge.deletions += [path for path in outdated if path not in best.files]


def _step(path: str) -> int:
    """Return the step of a checkpoint's manifest, or -1 for any other file."""
    match = _MANIFEST.fullmatch(path)
    return int(match[2]) if match else -1
