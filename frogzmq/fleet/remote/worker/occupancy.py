"""Which parts of a worker its jobs hold, and which ones a new job can get."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterable, Mapping

from frogzmq.base.text import plural
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import Device, JobSpec, JobState
from frogzmq.fleet.remote.names import join_names
from frogzmq.fleet.remote.slots import allocate, unusable_devices
from frogzmq.fleet.remote.worker.health import MACHINE, Health, Run, program_of
from frogzmq.fleet.remote.worker.job import Job
from frogzmq.fleet.remote.worker.workspace import Resources

MEMORY_RELEASE_S = 6.0  # after a job's end, until a measurement shows that it has freed its GPUs


class Occupancy:
    """Follows the active ones among a worker's ``jobs``. Hold the worker's lock to use it."""

    def __init__(self, jobs: Mapping[str, Job], resources: Resources) -> None:
        self.health = Health()
        self._jobs = jobs
        self._resources = resources
        self._active = [job for job in jobs.values() if not job.has_ended]
        self._released_at: dict[int, float] = {}  # by slot
        for job in jobs.values():  # so that a reboot here does not release a broken worker
            if job.record.spec.keeper and job.record.starts and job.record.outcome is not JobState.FAILED:
                self.health.on_success(_as_run(job))

    def add(self, job: Job) -> None:
        self._active.append(job)

    @property
    def active(self) -> list[Job]:
        """The jobs that have not ended."""
        for job in [job for job in self._active if job.has_ended]:
            self._active.remove(job)
            self._released_at |= dict.fromkeys(_slots_of(job), time.monotonic())
            if job.record.spec.keeper and not job.record.is_interrupted:
                self.health.on_end(_as_run(job), job.lifecycle.state, time.monotonic())
        return list(self._active)

    def _runs(self) -> list[Run]:
        return [_as_run(job) for job in self.active if job.record.spec.keeper]

    def working(self) -> list[str]:
        """Return the programs that run, or have run, without failing here."""
        return self.health.working(self._runs())[: limits.DEVICES]

    def set_aside(self) -> dict[int, float]:
        return self.health.set_aside(self._runs(), time.monotonic())

    def describe_health(self) -> str:
        slots = self.set_aside()
        if not slots:
            return ""
        subject = "The worker is"
        if MACHINE not in slots:
            numbers = join_names(map(str, sorted(slots)))
            subject = f"GPU {numbers} is" if len(slots) == 1 else f"GPUs {numbers} are"
        minutes = plural(math.ceil(min(slots.values()) / 60), "minute")
        return (
            f"{subject} set aside, because jobs that run elsewhere keep failing there. The next trial is in "
            f"{minutes}. After a repair, restart the worker to use it at once."
        )

    def devices(self) -> list[Device] | None:
        """Describe the accelerators to other machines. Memory that this worker's jobs use counts as free."""
        measured = self._resources.devices()
        if measured is None:
            return None
        held = {slot for job in self.active for slot in _slots_of(job)}
        held |= {slot for slot, at in self._released_at.items() if time.monotonic() - at < MEMORY_RELEASE_S}
        set_aside = self.set_aside()
        devices = []
        for index, device in enumerate(measured):
            free_bytes = None if held & {index, MACHINE} else device.free_bytes
            changes = {"free_bytes": free_bytes, "is_set_aside": index in set_aside}
            devices.append(device.model_copy(update=changes))
        return devices

    def allocate(self, gpus: int, jobs: Iterable[Job], excluded: Collection[int] = ()) -> list[int] | None:
        total = len(self._resources.devices() or ()) if gpus else 0
        return allocate(gpus, total, [job.record.devices for job in jobs], excluded)

    def is_busy(self) -> bool:
        """Return whether the active jobs leave no usable device."""
        unusable = unusable_devices(self.devices() or [], None)
        return bool(self.active) and self.allocate(1, self.active, unusable) is None

    def best_devices(self, spec: JobSpec) -> list[int] | None:
        """Allocate usable devices, preferably those on which this job has not failed."""
        set_aside = self.set_aside() if spec.keeper else {}
        if MACHINE in set_aside:
            return None
        excluded = unusable_devices(self._resources.devices() or [], spec.gpu_memory_bytes).union(set_aside)
        devices = self.allocate(spec.gpus, self.active, excluded)
        if not devices or spec.attempt is None:
            return devices
        for job in self._jobs.values():
            has_failed = job.record.outcome is JobState.FAILED and not job.record.is_interrupted
            if has_failed and job.record.spec.job_id == spec.job_id:
                excluded.update(job.record.devices)
        return self.allocate(spec.gpus, self.active, excluded) or devices


def _slots_of(job: Job) -> list[int]:
    return job.record.devices or [MACHINE]


def _as_run(job: Job) -> Run:
    spec = job.record.spec
    follows_failure = spec.attempt is not None and spec.attempt.follows_failure
    return Run(spec.job_id, program_of(spec), _slots_of(job), job.lifecycle.run_s, follows_failure)
