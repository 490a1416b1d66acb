"""Decides what an output directory gets if a job with fixed ranks has lost a machine, and tells the user."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import NamedTuple

from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.remote.launcher.destination import REPLACED, job_versions
from frogzmq.fleet.remote.launcher.differences import Staged
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.merging import (
    Digests,
    LocalFile,
    Merge,
    Version,
    plan_merge,
    plan_partial,
    plan_snapshot,
    without_stale_copies,
)
from frogzmq.fleet.remote.launcher.records import DeliveryRecord
from frogzmq.fleet.remote.names import join_names

DIGEST_CHARS = 64


class Plan(NamedTuple):
    """How the machines' outputs are delivered."""

    merge: Merge
    versions: list[Version]  #: The outputs, without their stale copies of synchronized files.
    contents: list[str]  #: The digests of the snapshots whose directories are created.
    deletes: bool  #: Whether shipped directories that those lack are deleted.
    is_whole: bool  #: Whether this is everything that the job has written.
    is_comparable: bool  #: Whether equal files show that the machines agree. Synchronized ones do not.
    keeps_replaced: bool  #: Whether the shipped files that it replaces are set aside.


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
    current = without_stale_copies(list(versions.values()))
    delivered = record.snapshot or {}
    if key := _choose_snapshot(job, record):
        merge = plan_snapshot(versions[key], current, {**base, **delivered}, local)
        contents = [record.sync_points[key].content]
        record.snapshot, deletes = dict(versions[key].synchronized), True
    else:
        current = [version._replace(rewritten={*version.rewritten, *delivered}) for version in current]
        merge = (plan_partial if record.missing else plan_merge)(current, {**base, **delivered}, local)
        contents = [key[:DIGEST_CHARS] for key in versions]
        record.snapshot = None
        deletes = not record.missing and any(version.is_finished for version in current)
    in_place = base if record.snapshot is None else record.snapshot
    record.outdated = {path: in_place[path] for _, path, _ in merge.held_back if path in in_place}
    is_whole = not record.missing and record.snapshot is None
    keeps_replaced = record.snapshot is not None or _has_lost_machine(job, previous)
    is_comparable = is_whole and not record.sync_points
    return Plan(merge, current, contents, deletes, is_whole, is_comparable, keeps_replaced)


def _choose_snapshot(job: Job, record: DeliveryRecord) -> str | None:
    """Return the output with the newest synchronized snapshot, if only that is known to be whole."""
    points = record.sync_points
    is_interrupted = job.state is not JobState.FINISHED and any(
        point.is_interrupted for point in points.values()
    )
    # The return of a machine does not complete the checkpoint that its loss has cut short.
    was_lost = record.snapshot is not None and job.state is JobState.FAILED
    if job.has_fixed_ranks and (record.missing or is_interrupted or was_lost):
        return max(points, key=lambda key: points[key].number, default=None)
    return None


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
    sentences = [f"warning: {cause}, so {_describe_directory(name, missing, merge, record)}."]
    if merge.held_back:
        paths = join_names(sorted({choice.path for choice in merge.held_back}))
        sentences.append(
            f"The newer versions of {paths} are in {where}, under each machine's name. You can copy a "
            f"checkpoint that one rank has written alone into {name}, but never a sharded one."
        )
    if has_replaced:
        sentences.append(f"The shipped files that were replaced are in {os.path.join(where, REPLACED)}.")
    return " ".join(sentences)


def _describe_directory(name: str, missing: str, merge: Merge, record: DeliveryRecord) -> str:
    if record.snapshot is not None and any(point.number for point in record.sync_points.values()):
        return f"{name} has the files of the last synchronization"
    if record.snapshot is not None:
        return f"{name} has only what was shipped. No barrier had synchronized any of the job's changes"
    if not missing:
        return (
            f"if it was overwriting a sharded checkpoint, {name} now mixes the shards of two steps, and the "
            "next launch would train from them. --sync-output prevents that"
        )
    text = f"{name} keeps the files that were shipped"
    if merge.writes:
        text += f". Any new sharded checkpoint there lacks the shards of {missing}, and cannot be loaded"
    return text
