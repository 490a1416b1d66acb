"""Plans the delivery of a running job's files, and their replacement by its final ones."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from posixpath import dirname, splitext

from blake3 import blake3

from frogzmq.fleet.remote.launcher.checkpoint_formats import find_incomplete
from frogzmq.fleet.remote.launcher.differences import WEIGHT_SUFFIXES, Staged
from frogzmq.fleet.remote.launcher.merging import Digests, LocalFile, Merge, Version, plan_merge
from frogzmq.fleet.remote.launcher.records import LINK_PREFIX, READ_BYTES
from frogzmq.fleet.remote.names import join_names

_STATE_SUFFIXES = {*WEIGHT_SUFFIXES, ".distcp", ".pkl", ".npz", ""}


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

    # The files beside a partial model may be further parts of its checkpoint. Those beside a log are not.
    trees = tuple(f"{path}/".lstrip("/") for path in partial if path not in chosen)
    saves = {dirname(path) for path in partial if path in chosen and splitext(path)[1] in _STATE_SUFFIXES}
    kept = set()
    for _, path, digest in merge.writes:
        is_in_doubt = path in partial or dirname(path) in saves or path.startswith(trees)
        if (
            is_in_doubt
            and path in local
            and not _extends(staged[path, digest], directory / path, local[path])
        ):
            kept.add(path)
    merge.writes = [choice for choice in merge.writes if choice.path not in kept]
    if partial:
        names = join_names(sorted(path or "." for path in partial))
        merge.notes.append(f"warning: These files are partial, because the job is writing them: {names}.")
    if kept:
        merge.notes.append(f"The earlier versions of {join_names(sorted(kept))} were therefore not replaced.")
    return merge


def _extends(new: Path, old: Path, known: LocalFile) -> bool:
    """Return whether a file has only grown, as a log does."""
    if new.is_symlink() or not old.is_file() or (remaining := old.stat().st_size) >= new.stat().st_size:
        return False
    hasher = blake3()
    with new.open("rb") as file:
        while data := file.read(min(remaining, READ_BYTES)):
            hasher.update(data)
            remaining -= len(data)
    return hasher.hexdigest() == known.digest


def replace_live(merge: Merge, live: Mapping[str, LocalFile], *, deletes: bool) -> None:
    """Adapt a merge that was planned as if the ``live`` files had not been fetched while the job ran."""
    if deletes:
        merge.deletions += sorted(live.keys() - {path for _, path, _ in (*merge.writes, *merge.conflicts)})
    merge.writes = [choice for choice in merge.writes if live.get(choice.path) != (choice.digest, True)]
