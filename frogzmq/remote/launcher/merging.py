"""Merges the output directories of a job's machines with the local one. This module does no I/O.

Every machine starts with the *base*: the files that the output directory had at the launch. A file that
still equals the base is no result, so any machine's change to it takes precedence. A Team's checkpoint
directory is merged as a whole, because its manifests and chunks are only valid together.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

_MANIFEST = re.compile(r"(.*/|)step-(\d{12})\.json")
_CHECKPOINT_FILE = re.compile(r"(.*/|)(?:step-\d{12}\.\w+|chunks/[0-9a-f]{64}|lock)")

Digests: TypeAlias = Mapping[str, str]  # relative path -> digest of the file, or the target of the link


class Version(NamedTuple):
    """The output directory of one machine."""

    machine: str
    is_finished: bool
    files: Digests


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
    notes: list[str] = field(default_factory=list)


def checkpoint_directories(paths: Iterable[str]) -> set[str]:
    """Return the directories that hold Team checkpoints, as prefixes such as ``run/`` or the empty string."""
    paths = list(paths)
    with_manifests = {match[1] for path in paths if (match := _MANIFEST.fullmatch(path))}
    with_chunks = {_directory_of(path) for path in paths if "chunks/" in path}
    return with_manifests & with_chunks


def _directory_of(path: str) -> str | None:
    match = _CHECKPOINT_FILE.fullmatch(path)
    return match[1] if match else None


def plan_merge(versions: Sequence[Version], base: Digests, local: Mapping[str, LocalFile]) -> Merge:
    """Decide how to merge at least one version into the local files."""

    def rank(version: Version) -> tuple[bool, int, int, str]:
        # A follower that has ended by itself may be many steps behind the others.
        changed = [path for path, digest in version.files.items() if base.get(path) != digest]
        step = max(map(_step, changed), default=-1)
        return not version.is_finished, -step, -len(changed), version.machine

    ranked = sorted(versions, key=rank)
    merge = Merge()
    directories = checkpoint_directories(path for version in ranked for path in version.files)
    for directory in sorted(directories):
        _merge_checkpoint(merge, directory, ranked, base, local)
    for path in sorted({*base, *(path for version in ranked for path in version.files)}):
        if _directory_of(path) not in directories:
            _merge_file(merge, path, ranked, base, local.get(path))
    merge.writes.sort(key=lambda choice: bool(_MANIFEST.fullmatch(choice.path)))
    merge.deletions.sort(key=lambda path: not _MANIFEST.fullmatch(path))
    return merge


def _merge_file(
    merge: Merge, path: str, ranked: list[Version], base: Digests, local: LocalFile | None
) -> None:
    changes: dict[str, Choice] = {}
    for version in ranked:
        digest = version.files.get(path)
        if digest is not None and digest != base.get(path):
            changes.setdefault(digest, Choice(version.machine, path, digest))
    if not changes:
        was_deleted = ranked[0].is_finished and path not in ranked[0].files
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
    def manifests(files: Digests) -> dict[str, str]:
        return {path: files[path] for path in files if _directory_of(path) == directory and _step(path) >= 0}

    def last_step(version: Version) -> int:
        return max(map(_step, manifests(version.files)))

    holders = [version for version in ranked if manifests(version.files)]
    changed = [version for version in holders if manifests(version.files) != manifests(base)]
    if not changed and manifests({path: file.digest for path, file in local.items()}):
        return
    best = max(changed or holders, key=lambda version: (version.is_finished, last_step(version)))
    dropped = [
        f"{version.machine} (step {last_step(version)})"
        for version in changed
        if last_step(version) != last_step(best)
    ]
    if dropped:
        merge.notes.append(
            f"Using the checkpoint {directory or './'} of {best.machine} (step {last_step(best)}), and not "
            f"that of {', '.join(dropped)}."
        )
    choices = [
        Choice(best.machine, path, digest)
        for path, digest in best.files.items()
        if _directory_of(path) == directory and path != f"{directory}lock"
    ]
    existing = {path: file for path, file in local.items() if _directory_of(path) == directory}
    existing.pop(f"{directory}lock", None)
    outdated = {path: file for path, file in existing.items() if file.digest != best.files.get(path)}
    if not all(file.is_replaceable for file in outdated.values()):
        merge.conflicts += choices
        return
    merge.writes += [choice for choice in choices if choice.path in outdated or choice.path not in existing]
    merge.deletions += [path for path in outdated if path not in best.files]


def _step(path: str) -> int:
    """Return the step of a checkpoint's manifest, or -1 for any other file."""
    match = _MANIFEST.fullmatch(path)
    return int(match[2]) if match else -1
