"""Plans the delivery of a running job's files, and their replacement by its final ones."""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from blake3 import blake3

from frogzmq.fleet.remote.launcher.checkpoint_formats import find_incomplete
from frogzmq.fleet.remote.launcher.differences import Staged
from frogzmq.fleet.remote.launcher.merging import Choice, Digests, LocalFile, Merge, Version, plan_merge
from frogzmq.fleet.remote.launcher.paths import is_within
from frogzmq.fleet.remote.launcher.records import LINK_PREFIX, READ_BYTES
from frogzmq.fleet.remote.names import join_names


def plan_live(
    versions: Sequence[Version],
    base: Digests,
    local: Mapping[str, LocalFile],
    staged: Staged,
    unfinished: Collection[str],
    directory: Path,
) -> Merge:
    """Merge without deleting anything, and without replacing what may be whole by what is partial."""
    merge = plan_merge(versions, base, local)
    merge.deletions = []
    merge.differing = []  # the machines were read at different moments, and still have them
    chosen = {path: digest for version in versions for path, digest in version.files.items()}
    for version in versions:
        chosen |= {path: digest for path, digest in version.files.items() if digest != base.get(path)}
    chosen |= {path: digest for _, path, digest in (*merge.writes, *merge.conflicts)}
    regular = [path for path, digest in chosen.items() if not digest.startswith(LINK_PREFIX)]
    partial = {*unfinished, *find_incomplete(regular, lambda path: staged[path, chosen[path]])}

    def would_lose_data(choice: Choice) -> bool:
        _, path, digest = choice
        return path in local and not _extends(staged[path, digest], directory / path, local[path].digest)

    # The files of one directory may be the parts of one checkpoint.
    replacing = [choice for choice in merge.writes if would_lose_data(choice)]
    damaged = {
        posixpath.dirname(path) if path == part else part
        for _, path, _ in replacing
        for part in partial
        if not part or is_within(path, part)
    }
    kept = {
        path for _, path, _ in replacing if posixpath.dirname(path) in damaged or _is_in_any(path, damaged)
    }
    merge.writes = [choice for choice in merge.writes if choice.path not in kept]
    if partial:
        names = join_names(sorted(path or "." for path in partial))
        merge.notes.append(f"warning: These files are partial, because the job is writing them: {names}.")
    if kept:
        merge.notes.append(f"The earlier versions of {join_names(sorted(kept))} were therefore not replaced.")
    return merge


def _is_in_any(path: str, directories: Collection[str]) -> bool:
    return any(is_within(path, directory) for directory in directories)


def _extends(new: Path, old: Path, old_digest: str) -> bool:
    """Return whether a file has only grown, as a log does."""
    if new.is_symlink() or not old.is_file() or (remaining := old.stat().st_size) >= new.stat().st_size:
        return False
    hasher = blake3()
    with new.open("rb") as file:
        while data := file.read(min(remaining, READ_BYTES)):
            hasher.update(data)
            remaining -= len(data)
    return hasher.hexdigest() == old_digest


def replace_live(merge: Merge, live: Mapping[str, LocalFile], *, deletes: bool) -> None:
    """Adapt a merge that was planned as if the ``live`` files had not been fetched while the job ran."""
    if deletes:
        merge.deletions += sorted(live.keys() - {path for _, path, _ in (*merge.writes, *merge.conflicts)})
    merge.writes = [choice for choice in merge.writes if live.get(choice.path) != (choice.digest, True)]
