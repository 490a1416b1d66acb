"""Chooses the newest files that make whole checkpoints, if a job with fixed ranks has lost a machine.

The last synchronized snapshot is consistent. The machines' later changes are added to it, except those that
are cut short, those that may be shards of another step than the rest, and the files that belong with either.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from posixpath import basename, dirname, splitext

from frogzmq.fleet.remote.launcher.checkpoint_formats import find_incomplete, without_numbers
from frogzmq.fleet.remote.launcher.merging import (
    Choice,
    Digests,
    LocalFile,
    Version,
    plan_merge,
    without_stale_copies,
)

_STATE_SUFFIXES = {"", ".pt", ".pth", ".ckpt", ".bin", ".safetensors", ".distcp", ".pkl", ".npz", ".tar"}
_RANDOM_STATE = re.compile(r"(rng_state|random_states)(_\d+)?\.\w+")  # a resume works without them
_LOG = re.compile(r"\.(log|out|csv|jsonl)$|tfevents")
_RANK = re.compile(r"(?:rank|shard|proc|worker|node)[-_=]?(\d+)|__\d+_\d+(?=\.distcp)")
_MIN_LORA_RANK = 4  # from here on, a lone name such as rank8 is more likely a setting than a process


def salvage(
    snapshot: Digests,
    versions: Sequence[Version],
    base: Digests,
    staged: Mapping[tuple[str, str], Path],
    *,
    is_missing: bool,
) -> dict[str, str]:
    """Return the files to deliver.

    Args:
        versions: The files of the machines that have continued from the snapshot.
        is_missing: Whether the job has other machines than those.
    """

    def incomplete() -> set[str]:
        def locate(path: str) -> Path:
            if files[path] == base.get(path):
                raise FileNotFoundError(path)  # a shipped file may be on no machine
            return staged[path, files[path]]

        return find_incomplete(files, locate)

    current = [version._replace(rewritten=()) for version in without_stale_copies(versions)]
    deleted = {path for version in versions for path in version.synchronized.keys() - version.files.keys()}
    unedited = {path: LocalFile(digest, True) for path, digest in snapshot.items()}
    later = plan_merge(current, snapshot, unedited).writes if current else []
    newest = {**base, **snapshot, **{choice.path: choice.digest for choice in later}}
    files = dict(newest)
    shards = _find_doubtful_shards(later, snapshot, None if is_missing else len(versions))
    _revert(files, incomplete() | shards, {**base, **snapshot})
    _revert(files, incomplete(), base)  # a barrier may have come in the middle of a save
    is_all = all(files.get(path) == digest for path, digest in newest.items())
    for old, gone in ((snapshot, deleted), (base, base.keys() - snapshot.keys())):
        unwritten = {path for path in gone if files.get(path) == old.get(path)}
        new = {without_numbers(path) for path in filter(_is_state, files) if files[path] != old.get(path)}
        # A program may delete its old checkpoint before the new one is whole.
        if (new and is_all) or not new.isdisjoint(map(without_numbers, unwritten)):
            files = {path: digest for path, digest in files.items() if path not in unwritten}
    return files


def _is_state(path: str) -> bool:
    name = basename(path)
    return splitext(name)[1] in _STATE_SUFFIXES and name[0] != "." and not _RANDOM_STATE.fullmatch(name)


def _find_doubtful_shards(later: Sequence[Choice], snapshot: Digests, machines: int | None) -> set[str]:
    """Find the changes that may be parts of a checkpoint. ``machines`` is None if one is missing."""

    def group(path: str) -> str:
        return _RANK.sub("", path) if _RANK.search(path) else f"{dirname(path)}/*{splitext(path)[1]}"

    changes = {choice.path: choice.machine for choice in later if _is_state(choice.path)}
    unchanged = set(map(without_numbers, snapshot.keys() - changes.keys()))
    writers = defaultdict(set)
    for path, machine in changes.items():
        writers[group(path)].add(machine)
    sizes = Counter(map(group, {*snapshot, *changes}))
    doubtful = set()
    for path in changes:
        count = len(writers[group(path)])
        match = _RANK.search(path)
        has_rank = match and (int(match[1] or 0) < _MIN_LORA_RANK or sizes[group(path)] > 1)
        is_shard = has_rank or count > 1 or (path in snapshot and without_numbers(path) in unchanged)
        # Only a name with the step in it shows that all machines have written their parts at the same time.
        is_verified = count == machines and path not in snapshot and re.search(r"\d", group(path))
        if is_shard and not is_verified:
            doubtful.add(path)
    return doubtful


def _revert(files: dict[str, str], unusable: Collection[str], earlier: Digests) -> None:
    """Restore the ``earlier`` versions of files and directories, and of the files saved with them."""
    saves = {_save_of(path) for path in unusable if path in files}
    directories = tuple(f"{path}/".lstrip("/") for path in unusable if path not in files)
    for path in list(files):
        if (_save_of(path) in saves or path.startswith(directories)) and not _LOG.search(path):
            if path in earlier:
                files[path] = earlier[path]
            else:
                del files[path]


def _save_of(path: str) -> tuple[str, ...]:
    """Return a key that is equal for the files of one save, such as model-8.pt and optimizer-8.pt."""
    directory, _, name = _RANK.sub("", path).rpartition("/")
    return directory.rstrip("/"), *re.findall(r"\d+|best|last", name)
