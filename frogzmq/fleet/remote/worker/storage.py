"""A worker's jobs on its disk: which are kept, and whether there is space for another one.

The files of the last few jobs are kept. Of an older job, only unfetched results and the log remain, and
the unfetched other files of a queued job while there is space for them.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from frogzmq.base.files import Disk, disk_of
from frogzmq.base.platform.files import remove_tree
from frogzmq.base.text import format_bytes
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.store import space
from frogzmq.fabric.wire import limits
from frogzmq.fleet.remote import environments
from frogzmq.fleet.remote.names import SHOWN_ID_CHARS
from frogzmq.fleet.remote.worker.checkouts import remove_if_incomplete
from frogzmq.fleet.remote.worker.job import Job, JobContext
from frogzmq.fleet.remote.worker.lifecycle import Origin
from frogzmq.fleet.remote.worker.queue.driver import JobQueue
from frogzmq.fleet.remote.worker.records import JobRecord, PastJobs
from frogzmq.fleet.remote.worker.usage import Usage, size_on_disk
from frogzmq.fleet.remote.worker.workspace import Resources

KEPT_JOBS = 10  # that have ended
MIN_FREE_BYTES = 8 << 20  # for a new job
HEADROOM_BYTES = 1 << 30  # that the other files of older jobs leave free, besides what new jobs will write
MAX_HEADROOM_FRACTION = 0.05  # of a small disk
MIN_GAIN = 0.1  # as a fraction of the free space; deleting less would not save the next job
MAX_QUOTA_TEST_BYTES = 64 << 20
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
        self._announce = context.announce
        context.evict = self.evict
        self._kept_bytes: dict[Job, int] = {}  # the sizes of older jobs with other files, without the project
        self._recent_bytes: dict[Job, int] = {}  # the sizes of the jobs that have ended last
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
        self._prune(KEPT_JOBS, (), keeps_other_files=True)
        self._make_space()

    def clean(self, discard: Collection[str]) -> None:
        """Delete what no active or queued job uses. Unfetched results go only if they are in ``discard``."""
        with self._changed:  # a queued job's log may be the only sign that it has run
            unqueued = [job for job in self.jobs.values() if job.has_ended and job.record.spec.keeper is None]
        unwanted = [job.record.spec.id for job in unqueued if not job.results.must_be_kept]
        self._prune(0, {*discard, *unwanted})
        in_use = self._digests_in_use()
        with self._resources.checkouts.reserve(in_use):
            self._resources.checkouts.clear()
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

    def _split_ended(self, kept: int) -> tuple[list[Job], list[Job]]:
        """Return the older jobs that have ended, and the ``kept`` latest ones."""
        with self._changed:
            ended = [job for job in self.jobs.values() if job.has_ended]
        count = max(len(ended) - kept, 0)
        return ended[:count], ended[count:]

    def evict(self) -> bool:
        """Delete from the caches, or else the other files of the oldest job. False if nothing is left."""
        with self._resources.checkouts.reserve(self._digests_in_use()):
            if self._resources.evict():
                return True
        with self._busy:
            older, _ = self._split_ended(KEPT_JOBS)
            for job in filter(_has_unfetched_files, older):
                with suppress(OSError):
                    self._give_up_files(job, "the worker is running out of disk space")
                    return True
        return False

    def _make_space(self) -> None:
        """Keep the other files of older jobs from taking the space that the next jobs need."""
        older, recent = self._split_ended(KEPT_JOBS)
        if not any(map(_has_unfetched_files, older)):
            return
        if len(self.jobs) >= limits.UNFETCHED_JOBS:
            self._limit_job_count(older)
        known = self._recent_bytes
        sizes = self._recent_bytes = {job: known.get(job) or size_on_disk(job.directory) for job in recent}
        with self._changed:
            active = sum(not job.has_ended for job in self.jobs.values())
        expected_bytes = MIN_FREE_BYTES + (active + 1) * max(sizes.values(), default=0)
        while self._lacks_space(expected_bytes, tests_quota=sizes != known) and self.evict():
            pass

    def _lacks_space(self, size: int, *, tests_quota: bool) -> bool:
        disk = disk_of(self.jobs_dir)
        if tests_quota:
            disk = space.measure(self.jobs_dir, min(size, MAX_QUOTA_TEST_BYTES))
        if disk.full or disk.free < MIN_FREE_BYTES:
            return True
        is_worthwhile = sum(self._kept_bytes.copy().values()) > disk.free * MIN_GAIN
        return is_worthwhile and disk.free < size + min(HEADROOM_BYTES, disk.total * MAX_HEADROOM_FRACTION)

    def _limit_job_count(self, older: list[Job]) -> None:
        with self._busy:
            for job in filter(_has_unfetched_files, older):
                if len(self.jobs) >= limits.UNFETCHED_JOBS and not _is_wanted(job):
                    with suppress(OSError):
                        self._give_up_files(job, f"the worker keeps at most {limits.UNFETCHED_JOBS:,} jobs")
                        self._remove(job)

    def _give_up_files(self, job: Job, reason: str) -> None:
        self._trim(job)
        text = f"Deleted the unfetched files that job {job.name} wrote outside --output, because {reason}."
        with self._changed:
            job.log.note(f"Warning: {text}")
            self._announce("warning", text)

    def _prune(self, kept: int, discard: Collection[str], *, keeps_other_files: bool = False) -> None:
        with self._busy:
            older, _ = self._split_ended(kept)
            for job in older:
                with suppress(OSError):
                    if keeps_other_files and _has_unfetched_files(job):
                        self._reduce(job)
                    elif not _is_wanted(job) or job.record.spec.id in discard:
                        self._remove(job)
                    elif not job.record.is_trimmed:
                        self._trim(job)

    def _reduce(self, job: Job) -> None:
        if job not in self._kept_bytes:
            job.workspace.outputs.delete_unchanged()
            self._kept_bytes[job] = size_on_disk(job.directory)

    def _trim(self, job: Job) -> None:
        self._kept_bytes.pop(job, None)
        job.workspace.delete_other_files()
        with self._changed:
            job.record.is_trimmed, job.record.other_files = True, ""
            job.save()

    def _remove(self, job: Job) -> None:
        self._kept_bytes.pop(job, None)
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
        self._make_space()
        disk = self._measure_disk()
        with self._changed:
            count = len(self.jobs)
        if disk.over_quota:
            problem = f"The worker's user on {machine} has exceeded their quota on the disk {disk.mount}."
        elif disk.full or disk.free < MIN_FREE_BYTES:
            problem = f"{format_bytes(disk.free)} free" if disk.has_free_inodes else "no free inodes"
            problem = f"The disk {disk.mount} of {machine} is full ({problem} of {format_bytes(disk.total)})."
        elif count >= limits.UNFETCHED_JOBS:
            problem = (
                f"{machine} keeps {count:,} jobs for their unfetched results or logs, which is the limit."
            )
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
            return self._resources.checkouts.size()
        return 0

    def stored_bytes(self) -> int:
        with suppress(FrogError):
            return self._resources.store.used_bytes()
        return 0


def _is_wanted(job: Job) -> bool:
    """Return whether the launcher still needs a job's log or results."""
    return job.record.awaits_record or job.results.must_be_kept


def _has_unfetched_files(job: Job) -> bool:
    """Return whether a queued job has other files that its launcher has not fetched."""
    record = job.record
    return record.spec.keeper is not None and bool(record.other_files) and not record.are_other_files_fetched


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
