"""Tells the user what an output directory holds after a job with fixed ranks has lost a machine."""

from __future__ import annotations

import os

from frogzmq.fleet.remote.launcher.destination import REPLACED, job_versions
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.merging import Merge
from frogzmq.fleet.remote.launcher.records import DeliveryRecord
from frogzmq.fleet.remote.names import join_names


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
