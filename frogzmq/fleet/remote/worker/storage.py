"""A worker's jobs on its disk: which are kept, and whether there is space for another one.

The files of the last few jobs are kept. Of an older job, only what has not been fetched remains.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from frogzmq.base.files import Disk
from frogzmq.base.platform.files import remove_tree
from frogzmq.base.text import format_bytes
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.store import space
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobSpec, Results
from frogzmq.fleet.remote import environments
from frogzmq.fleet.remote.names import SHOWN_ID_CHARS
from frogzmq.fleet.remote.worker.cache import remove_if_incomplete
from frogzmq.fleet.remote.worker.job import Job, JobContext
from frogzmq.fleet.remote.worker.lifecycle import Origin
from frogzmq.fleet.remote.worker.queue.driver import JobQueue
from frogzmq.fleet.remote.worker.records import JobRecord, PastJobs
from frogzmq.fleet.remote.worker.usage import Usage
from frogzmq.fleet.remote.worker.workspace import Resources

KEPT_JOBS = 10  # that have ended
MIN_FREE_BYTES = 8 << 20  # for a new job
QUOTA_INTERVAL_S = 30.0  # between the test writes while a job runs
USAGE_LIFETIME_S = 30.0  # measuring can take seconds, and launchers repeat their requests


class Storage:
    """Loads a worker's jobs, and deletes old ones.

    Hold the worker's lock to use the attributes, but not to call the methods, which block.

    Attributes:
        jobs: By id, oldest first.
    """

    def __init__(self, directory: Path, context: JobContext) -> None:
        self.jobs_dir = directory / "jobs"
        self.jobs: dict[str, Job] = {}
        self.past = PastJobs(directory)
        self.queue = JobQueue(directory, context, self.past)
        self._changed = context.changed
        self._resources = context.resources
        context.evict = self.evict
        self._trimmed: dict[Job, tuple[bool, bool]] = {}  # what older jobs had to keep when they were trimmed
        self._busy = threading.Lock()  # held while files are deleted
        self._usage: tuple[float, Usage] | None = None  # with the time until which it is used
        self._over_quota: Disk | None = None
        self._quota_due_at = 0.0
        loaded = []
        for path in self.jobs_dir.glob("*"):
            if (record := JobRecord.load(path)) is not None:
                loaded.append((record, path))
            elif JobRecord.exists(path):  # it is damaged or of another release, and may have results
                self.past.add(path.name)
                context.announce("warning", f"The job in {path} is left out. Its record is unreadable.")
            else:  # now, because its instruction may arrive again
                remove_tree(path)
        for record, path in sorted(loaded, key=lambda pair: pair[0].accepted_at):
            self.jobs[record.spec.id] = Job(path, record, Origin.RESTART, context)

    def maintain(self) -> None:
        """Delete what has expired, and catch up with what could not be written. Call this regularly."""
        if time.monotonic() >= self._quota_due_at and self._digests_in_use():
            self._quota_due_at = time.monotonic() + QUOTA_INTERVAL_S
            self._measure_disk()
        with self._changed:
            self.past.save()
            self.queue.maintain()
            for job in self.jobs.values():
                job.maintain(self._over_quota)
        self._prune(KEPT_JOBS, ())

    def clean(self, discard: Collection[str]) -> None:
        """Delete what no active or queued job uses except unfetched files of jobs not in ``discard``."""
        with self._changed:  # a queued job's log may be the only sign that it has run
            unqueued = [job for job in self.jobs.values() if job.has_ended and job.record.spec.keeper is None]
        unwanted = [job.record.spec.id for job in unqueued if not any(_unfetched(job))]
        self._prune(0, {*discard, *unwanted})
        in_use = self._digests_in_use()
        with self._resources.checkouts.reserve(in_use):
            self._resources.checkouts.clear()
        self._resources.homes.clear()
        environments.clean(self._resources.environments_dir)
        store = self._resources.store
        with self._changed:
            needed = self.queue.digests.union(in_use)
        for entry in store.entries():
            if not entry.announced and not entry.pinned and entry.digest not in needed:
                store.remove(entry.digest)
        self._usage = None

    def _digests_in_use(self) -> list[str]:
        """Return the active jobs' content. A job that is paused may not have reserved it."""
        with self._changed:
            jobs = [job for job in self.jobs.values() if not job.has_ended]
            return [digest for job in jobs for digest in job.record.spec.digests]

    def _measure_disk(self) -> Disk:
        """Measure the disk, after evicting if the quota is full. The caches' limits cannot foresee that."""
        disk = space.measure(self.jobs_dir)
        if disk.over_quota:
            while self.evict() and space.measure(self.jobs_dir, MIN_FREE_BYTES).over_quota:
                pass
            disk = space.measure(self.jobs_dir)
        self._over_quota = disk if disk.over_quota else None
        return disk

    def evict(self) -> bool:
        """Delete from the homes and caches that no job uses. Return False if nothing is left."""
        with self._resources.checkouts.reserve(self._digests_in_use()):
            return self._resources.evict()

    def find_predecessor(self, spec: JobSpec, launcher: str) -> str:
        """Return the directory's name of the latest job with the same output, if its results were fetched.

        Hold the lock to call this.
        """
        for job in reversed(self.jobs.values()) if spec.shipped_output else ():
            is_same = job.record.order.sender == launcher and _output_of(job.record.spec) == _output_of(spec)
            if is_same and job.results is Results.FETCHED:
                return job.directory.name
        return ""

    def _prune(self, kept: int, discard: Collection[str]) -> None:
        with self._busy:
            with self._changed:
                ended = [job for job in self.jobs.values() if job.has_ended]
                awaited = self.queue.digests if kept else set()
            for job in ended[: max(len(ended) - kept, 0)]:
                if job.record.results and job.record.results.content in awaited:
                    continue  # a queued job will take its results over
                with suppress(OSError):
                    unfetched = _unfetched(job)
                    if job.record.spec.id in discard or not (job.record.awaits_record or any(unfetched)):
                        self._remove(job)
                    elif self._trimmed.get(job) != unfetched:
                        self._trim(job, *unfetched)

    def _trim(self, job: Job, keeps_results: bool, keeps_other_files: bool) -> None:
        if not keeps_other_files and job.record.other_files:
            with self._changed:
                job.record.other_files = ""
                job.save()
        job.workspace.trim(keeps_results=keeps_results, keeps_other_files=keeps_other_files)
        self._trimmed[job] = keeps_results, keeps_other_files

    def _remove(self, job: Job) -> None:
        self._trimmed.pop(job, None)
        job.workspace.delete_files()  # first, because the disk may be full
        with self._changed:
            job.record.other_files = ""
            self.past.add(job.record.spec.id)
            if not self.past.save():  # until then, only the record keeps the job from running again
                return
            JobRecord.delete(job.directory)
            del self.jobs[job.record.spec.id]
        remove_tree(job.directory)
        for digest in job.record.exported:
            remove_if_incomplete(self._resources.store, digest)

    def no_space(self, machine: str) -> str:
        """Return why there is no space for a new job on this ``machine``, or an empty string."""
        disk = self._measure_disk()
        with self._changed:
            count = len(self.jobs)
        if disk.over_quota:
            problem = f"The worker's user on {machine} has exceeded their quota on the disk {disk.mount}."
        elif disk.full or disk.free < MIN_FREE_BYTES:
            problem = f"{format_bytes(disk.free)} free" if disk.has_free_inodes else "no free inodes"
            problem = f"The disk {disk.mount} of {machine} is full ({problem} of {format_bytes(disk.total)})."
        elif count >= limits.UNFETCHED_JOBS:
            problem = f"{machine} keeps {count:,} jobs for their unfetched files or logs, which is the limit."
        else:
            return ""
        usage = self._usage
        if usage is None or time.monotonic() >= usage[0]:
            measured = Usage.measure(self._resources.directory, self._resources.store)
            usage = self._usage = time.monotonic() + USAGE_LIFETIME_S, measured
        return limits.clip(f"{problem} {usage[1]} To free space, run `frogzmq worker clean` there.")

    def cached_bytes(self) -> int:
        """Return the size of the content in the homes and the caches."""
        with suppress(FrogError):
            return self._resources.checkouts.size() + self._resources.homes.size()
        return 0

    def stored_bytes(self) -> int:
        with suppress(FrogError):
            return self._resources.store.used_bytes()
        return 0


def _unfetched(job: Job) -> tuple[bool, bool]:
    """Return whether a job has unfetched results, and whether it has unfetched other files."""
    return job.results.must_be_kept, job.record.has_unfetched_other_files


def _output_of(spec: JobSpec) -> tuple[str, str, int]:
    """Identify the local directory that receives a job's results."""
    return spec.project_id, spec.output, spec.sweep.line if spec.sweep else 0


def find_ended_jobs(directory: Path, names: Sequence[str] | None) -> list[str]:
    """Return the ids of the ended jobs with these full names or id prefixes, or with None of all."""
    records = filter(None, map(JobRecord.load, (directory / "jobs").glob("*")))
    specs = [record.spec for record in records if record.outcome is not None]
    if names is None:
        return [spec.id for spec in specs]
    ids = []
    for name in names:
        matches = [spec for spec in specs if spec.full_name == name]
        if len(name) >= SHOWN_ID_CHARS:
            matches += [spec for spec in specs if spec.id.startswith(name) or spec.job_id.startswith(name)]
        if len({spec.job_id for spec in matches}) != 1:  # the attempts of a job have the same name
            raise ConfigError(
                f"{name!r} is not the full name of a job that has ended here. `frogzmq worker status` lists "
                "the jobs. Nothing was deleted."
            )
        ids += [spec.id for spec in matches]
    return ids


def clean_while_stopped(
    directory: Path, runtime_dir: Path, env: Mapping[str, str], discard: Collection[str]
) -> None:
    """Free the disk space of a worker that is not running. No job is resumed."""
    resources = Resources(directory, runtime_dir, env)
    context = JobContext(
        resources,
        threading.Condition(),
        call_soon=lambda task: task(),
        announce=lambda kind, text: None,
        ask_workers=lambda: None,
        spawn=lambda task: task(),
    )
    with resources.store:
        storage = Storage(directory, context)
        with context.changed:
            for job in storage.jobs.values():
                if job.record.outcome is not None:  # on a full disk, the rest of its end was not recorded
                    job.begin()
        storage.clean(discard)
