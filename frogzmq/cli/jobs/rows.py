"""The workers in ``frogzmq jobs --json``, from which its table is made too. Released keys never change."""

from __future__ import annotations

from typing import Any

from frogzmq.cli.formatting import Row
from frogzmq.fabric.wire.launch import WorkerStatus
from frogzmq.fleet.remote.launcher.machines import Absence, Machine
from frogzmq.fleet.remote.slots import unusable_devices


def worker_row(machine: Machine, answer: WorkerStatus | Absence) -> Row:
    names = ("version", "devices", "memory_bytes", "free_disk_bytes", "is_set_aside", "health", "gpu_problem")
    row: dict[str, Any] = {"name": machine.name, "peer": machine.peer}
    if isinstance(answer, Absence):
        facts = dict.fromkeys((*names, "jobs", "free_devices"))
        return row | {"state": answer.cause.value, "detail": str(answer)} | facts
    if answer.draining and not answer.unavailable:
        row |= {"state": "draining", "detail": answer.draining}
    elif answer.no_space and not answer.unavailable:
        row |= {"state": "no space", "detail": answer.no_space}
    else:
        row |= {"state": "paused" if answer.unavailable else "available", "detail": answer.unavailable}
    active = [job for job in answer.jobs if not job.state.is_final]
    devices = answer.devices or []
    usable = len(devices) - len(unusable_devices(devices, None))
    row["jobs"] = [job.full_name for job in active]
    row["free_devices"] = max(usable - sum(job.gpus or usable for job in active), 0)
    return row | answer.model_dump(include={*names})
