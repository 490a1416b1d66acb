"""Decides what an output directory gets if a job with fixed ranks has lost a machine, and tells the user."""

from __future__ import annotations

import os
from collections.abc import Container, Iterable, Mapping
from typing import NamedTuple

from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.outputs import SyncPoint
from frogzmq.fleet.remote.launcher.destination import REPLACED, job_versions
from frogzmq.fleet.remote.launcher.differences import Staged
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.merging import (
    Choice,
    Digests,
    LocalFile,
    Merge,
    Version,
    plan_merge,
    without_stale_copies,
)
from frogzmq.fleet.remote.launcher.records import DeliveryRecord
from frogzmq.fleet.remote.launcher.salvage import salvage
from frogzmq.fleet.remote.names import join_names


class Plan(NamedTuple):
    """How the machines' outputs are delivered."""

    merge: Merge
    versions: list[Version]  #: The outputs, without their stale copies of synchronized files.
    deletes: bool = False  #: Whether shipped directories that the outputs lack are deleted.
    is_salvaged: bool = False  #: Whether it has only the files that are known to be whole.
    is_comparable: bool = False  #: Whether equal files show that machines agree. Synchronized ones do not.
    keeps_replaced: bool = False  #: Whether the shipped files that it replaces are set aside.


def plan_delivery(
    job: Job,
    record: DeliveryRecord,
    previous: DeliveryRecord,
    versions: Mapping[str, Version],
    base: Digests,
    local: Mapping[str, LocalFile],
    staged: Staged,
) -> Plan:
    """Plan the merge of ``versions``, which are by output, and note in ``record`` what it holds back."""
    points = record.sync_points
    existing = {path for version in versions.values() for path in version.files}
    restorable = None if record.missing else existing
    whole = {key: _complete(version, points.get(key), base, restorable) for key, version in versions.items()}
    current = without_stale_copies(list(whole.values()))
    delivered = record.snapshot or {}
    has_lost_machine = _has_lost_machine(job, previous)
    # Without synchronization, no shard would ever count as whole. A single file is no shard.
    if _may_be_inconsistent(job, record) or (has_lost_machine and (points or len(existing) == 1)):
        number = max((point.number for point in points.values()), default=0)
        newest = [key for key, point in points.items() if point.number == number]
        # The others may have a mix of two snapshots, or a part of a save.
        behind = {key for key, point in points.items() if point.is_midway or key not in newest}
        onward = [version for key, version in whole.items() if key not in behind]
        snapshot = whole[newest[0]].synchronized if newest else base
        files = salvage(snapshot, onward, base, staged, is_missing=bool(record.missing or behind))
        merge = _plan_exactly(files, versions, current, {**base, **delivered}, local)
        merge.held_back = [choice for choice in merge.held_back if choice.digest != base.get(choice.path)]
        record.snapshot = files
        record.outdated = {path: files[path] for _, path, _ in merge.held_back if path in files}
        return Plan(merge, current, is_salvaged=True, keeps_replaced=True)
    delivered = delivered if points else {}  # only a snapshot tells stale copies from changes
    current = [version._replace(rewritten={*version.rewritten, *delivered}) for version in current]
    record.snapshot, record.outdated = None, {}
    return Plan(
        plan_merge(current, {**base, **delivered}, local),
        current,
        deletes=any(version.is_finished for version in current),
        is_comparable=not any(point.number for point in points.values()),
        keeps_replaced=has_lost_machine,
    )


def _complete(
    version: Version, point: SyncPoint | None, base: Digests, restorable: Container[str] | None
) -> Version:
    """Add the shipped files to a machine's snapshot, and undo its removal of outdated copies.

    Only the paths in ``restorable`` can have been removed like that. With None, all can.
    """
    if point is None:
        return version
    deleted = tuple(f"{path}/" for path in point.deleted)
    snapshot = {path: digest for path, digest in base.items() if not f"{path}/".startswith(deleted)}
    snapshot |= version.synchronized
    removed = {}
    if point.has_removed:
        removed = {path: snapshot[path] for path in snapshot if restorable is None or path in restorable}
    return version._replace(files={**removed, **version.files}, synchronized=snapshot)


def _may_be_inconsistent(job: Job, record: DeliveryRecord) -> bool:
    """Return whether a save may have been cut short, or a machine's part of one is missing."""
    points = record.sync_points.values()
    is_interrupted = job.state is not JobState.FINISHED and any(point.is_interrupted for point in points)
    # The return of a machine does not complete the checkpoint that its loss has cut short.
    was_lost = bool(points) and record.snapshot is not None and job.state is JobState.FAILED
    return job.has_fixed_ranks and (bool(record.missing) or is_interrupted or was_lost)


def _plan_exactly(
    files: Digests,
    fetched: Mapping[str, Version],
    current: list[Version],
    base: Digests,
    local: Mapping[str, LocalFile],
) -> Merge:
    """Deliver ``files`` as far as they were fetched, and hold back all other versions."""
    owners: dict[tuple[str, str], str] = {}
    for version in reversed(list(fetched.values())):
        owners |= dict.fromkeys([*version.synchronized.items(), *version.files.items()], version.machine)

    def choose(items: Iterable[tuple[str, str]]) -> list[Choice]:
        return [Choice(owners[item], *item) for item in items if item in owners]

    merge = plan_merge([Version("", True, files)], base, local)
    merge.writes = choose(choice[1:] for choice in merge.writes)
    merge.conflicts = choose(choice[1:] for choice in merge.conflicts)
    merge.held_back = choose(
        sorted({item for version in current for item in version.files.items()} - files.items())
    )
    return merge


def _has_lost_machine(job: Job, previous: DeliveryRecord) -> bool:
    """Return whether a loss has failed the job, even if that machine has returned since."""
    was_missing = previous.job == job.full_name and bool(previous.missing)
    return job.has_fixed_ranks and job.state is JobState.FAILED and (was_missing or job.was_cut_off)


def explain_loss(job: Job, name: str, merge: Merge, record: DeliveryRecord, *, has_replaced: bool) -> str:
    """Return the warning for a merge into the directory ``name``."""
    names = {str(machine.peer): machine.name for machine in (*job.absent, *job.last_seen)}
    missing = join_names(sorted(names.get(peer, peer[:8]) for peer in record.missing))
    where = job_versions(name, record.job)
    cause = f"The results of {missing} are missing" if missing else "The job was interrupted"
    sentences = [f"warning: {cause}, so {_describe_directory(name, record)}."]
    if merge.held_back:
        paths = join_names(sorted({choice.path for choice in merge.held_back}))
        sentences.append(
            f"The newer versions of {paths} may be incomplete, or shards of different steps. They are in "
            f"{where}, under each machine's name."
        )
    if has_replaced:
        sentences.append(f"The shipped files that were replaced are in {os.path.join(where, REPLACED)}.")
    return " ".join(sentences)


def _describe_directory(name: str, record: DeliveryRecord) -> str:
    if record.snapshot is not None:
        return f"{name} has the newest files that are known to be whole"
    return (
        f"if it was overwriting a sharded checkpoint, {name} now mixes the shards of two steps, and the "
        "next launch would train from them. Leaving out --no-sync-output prevents that"
    )
