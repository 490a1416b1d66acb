"""Explains why workers or their GPUs stay unused. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from frogzmq.base.platform.shell import quote
from frogzmq.base.text import format_bytes
from frogzmq.fabric.wire.launch import JobState, WorkerStatus
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.machines import Absence, Machine
from frogzmq.fleet.remote.slots import lacks_memory


def explain_idle_workers(answers: Mapping[Machine, WorkerStatus | Absence], jobs: list[Job]) -> list[str]:
    """Return each reason once, with its remedy."""
    workers = {machine: answer for machine, answer in answers.items() if isinstance(answer, WorkerStatus)}
    waiting = [job for job in jobs if job.state is JobState.QUEUED]
    keepers = {machine: workers[machine] for job in waiting for machine in job.entries}
    notes = [
        f"{(job.info.sweep or job.info).full_name}: {job.info.advice}" for job in waiting if job.info.advice
    ]
    for machine, status in workers.items():
        notes += [f"{machine.name}: {text}" for text in _about_worker(machine, status, keepers)]
    return list(dict.fromkeys(notes))


def gpu_warnings(answers: Mapping[Machine, WorkerStatus | Absence], machines: list[Machine]) -> list[str]:
    """Return a warning for each of the ``machines`` that cannot use its GPUs."""
    return [
        f"warning: {machine.name}: {answer.gpu_problem}"
        for machine, answer in answers.items()
        if machine in machines and isinstance(answer, WorkerStatus) and answer.gpu_problem
    ]


def _about_worker(
    machine: Machine, status: WorkerStatus, keepers: Mapping[Machine, WorkerStatus]
) -> Iterator[str]:
    if status.gpu_problem:
        yield status.gpu_problem
    if status.health:
        yield status.health
    for index, device in enumerate(status.devices or ()):
        if lacks_memory(device, None):
            yield (
                f"Other programs leave {format_bytes(device.free_bytes)} free on GPU {index}. A queued job "
                "uses it only with a --gpu-memory that fits."
            )
    is_free = not (status.unavailable or status.draining) and all(job.state.is_final for job in status.jobs)
    if is_free and status.polled_by is not None:  # otherwise it has just started
        for keeper, its_status in keepers.items():
            if its_status.polled_by is not None and machine.peer not in its_status.polled_by:
                yield (
                    f"It is free, but cannot reach {keeper.name}, which keeps waiting jobs. To find the "
                    f"cause, run `frogzmq doctor {quote(keeper.name)}` on {machine.name}."
                )
