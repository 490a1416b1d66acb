"""Drives a ``Keeper``: stores its decisions before they take effect, and keeps the jobs' files."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from frogzmq.base.files import describe_os_error
from frogzmq.base.platform import files
from frogzmq.base.stored import UnreadableFile
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import (
    Assignment,
    JobSpec,
    JobState,
    JobStatus,
    PollRequest,
    QueueOffer,
    QueueProgress,
    SealedInstruction,
)
from frogzmq.fleet.remote.worker.job import JobContext
from frogzmq.fleet.remote.worker.queue.batches import QUEUE, Batch
from frogzmq.fleet.remote.worker.queue.entries import Entry
from frogzmq.fleet.remote.worker.queue.forwarding import ForwardedStops
from frogzmq.fleet.remote.worker.queue.keeper import Keeper
from frogzmq.fleet.remote.worker.queue.queued_files import QueuedFiles
from frogzmq.fleet.remote.worker.queue.reasons import Reasons
from frogzmq.fleet.remote.worker.queue.replication import Replication
from frogzmq.fleet.remote.worker.records import PastJobs, visible_arguments

RETRY_S = 30.0  # A keeper that cannot write offers no job for this long, so that it blocks no worker.


class JobQueue:
    """The jobs that this worker keeps. Hold the worker's lock to use it.

    A method that changes jobs raises ``ConfigError`` if it cannot store that.

    Attributes:
        can_write: Whether the latest write has succeeded.
    """

    def __init__(self, directory: Path, context: JobContext, past: PastJobs) -> None:
        self._directory = directory / "queue"
        self._context = context
        self._past = past
        self.can_write = True
        self._problem = ""  # the latest error in writing
        self._retry_at = -math.inf  # until when it applies
        self._files = QueuedFiles(context, self._fail)
        self._keeper = Keeper(self._load(), self._files, time.monotonic())
        self.fair_share = self._keeper.fair_share
        self.replication = Replication(self._keeper)
        self.forwarded_stops = ForwardedStops(directory)

    def _load(self) -> Iterator[Entry]:
        for path in self._directory.glob("[!.]*.json"):
            try:
                batch = QUEUE.read(path) or Batch(entries=[])
            except UnreadableFile as error:
                self._context.announce("warning", str(error))
            else:  # merging removes the variables that no worker needs
                yield from (entry.merged(QueueProgress()) for entry in batch.entries)

    def begin(self, me: PeerId) -> None:
        self._keeper.me = me
        self.replication.on_change(self.entries)
        self._update_files()

    def maintain(self) -> None:
        """Forget the jobs that are complete, and download again what a failed write has lost."""
        done = [entry for entry in self.entries.values() if entry.progress.is_recorded and entry.is_settled]
        with suppress(ConfigError):
            self._forget([entry for entry in done if not self.replication.is_pending(entry.spec.id)])
        if self._problem and time.monotonic() >= self._retry_at:
            self._problem = ""
            self._update_files()

    @property
    def entries(self) -> Mapping[str, Entry]:
        return self._keeper.entries

    @property
    def digests(self) -> set[str]:
        """The content that workers may still fetch from here."""
        return {digest for entry in self._needing_files() for digest in entry.content}

    def _needing_files(self) -> list[Entry]:
        return [entry for entry in self.entries.values() if entry.can_be_assigned or entry.is_being_delivered]

    def polled_by(self) -> list[PeerId] | None:
        """Return the value for a ``WorkerStatus``."""
        roster, now = self._keeper.roster, time.monotonic()
        peers = list(roster.present(now))
        return None if roster.is_starting(now) or len(peers) > limits.JOB_WORKERS else peers

    def add(
        self, launches: Sequence[tuple[JobSpec, SealedInstruction]], launcher_name: Callable[[str], str]
    ) -> None:
        """Queue the jobs that are new, all or none of them."""
        new = {spec.id: (spec, sealed) for spec, sealed in launches if spec.id not in self.entries}
        excess = len(self.entries) + len(new) - limits.QUEUED_JOBS
        if excess > 0:
            settled = [
                entry for entry in self.entries.values() if entry.is_settled or entry.progress.is_recorded
            ]
            if len(settled) < excess:
                raise ConfigError(f"The queue is full. It holds at most {limits.QUEUED_JOBS:,} jobs.")
            self._forget(settled[:excess])
        batch = next(iter(new), "")
        times = self._keeper.arrival_times(time.time())
        self._commit(
            Entry(
                spec=spec, order=sealed, launcher_name=launcher_name(sealed.sender), queued_at=at, batch=batch
            )
            for (spec, sealed), at in zip(new.values(), times, strict=False)
        )

    def stop(self, stops: Mapping[str, tuple[str, SealedInstruction]]) -> None:
        """Stop jobs, for a reason and by an instruction that is passed on to their workers."""
        self._commit(
            entry.merged(QueueProgress(outcome=JobState.STOPPED, reason=limits.clip(reason), stop=sealed))
            for job_id, (reason, sealed) in stops.items()
            if (entry := self.entries.get(job_id))
        )

    def end_waiting(self, outcome: JobState, reason_for: Callable[[Entry], str]) -> bool:
        """End the waiting jobs for which there is a reason. Return False if the disk prevents that."""
        if self._problem:
            return False
        ended, dropped = [], []
        for entry in self.entries.values():
            if entry.can_be_assigned and (reason := reason_for(entry)):
                if entry.spec.keeper == self._keeper.me:
                    ended.append(entry.merged(QueueProgress(outcome=outcome, reason=reason)))
                else:  # the job continues without a backup
                    dropped.append(entry)
        with suppress(ConfigError):
            self._commit(ended)
            self._delete(dropped)
        return not self._problem

    def _fail(self, digest: str, error: str) -> None:
        reason = limits.clip(f"Its keeper cannot store its files. {error}")
        self.end_waiting(JobState.FAILED, lambda entry: reason if digest in entry.content else "")

    def on_recorded(self, job_ids: Collection[str]) -> None:
        """Let go of jobs whose launcher has their outcomes. They get no further attempts."""
        entries = [self.entries[job_id] for job_id in job_ids]
        self._commit(entry.merged(QueueProgress(is_recorded=True)) for entry in entries if entry.spec.retries)
        self._forget([entry for entry in entries if not entry.spec.retries and entry.is_settled])

    def _forget(self, entries: Collection[Entry]) -> None:
        """Delete entries. Their instructions cannot be queued again."""
        self._past.add(*(entry.spec.id for entry in entries))
        if self._past.save():
            self._delete(entries)

    def _delete(self, entries: Collection[Entry]) -> None:
        for batch in {entry.batch for entry in entries}:
            gone = {entry.spec.id for entry in entries if entry.batch == batch}
            self._write(batch, [kept for kept in self._batch(batch).values() if kept.spec.id not in gone])
            for job_id in gone:
                del self._keeper.entries[job_id]
        if entries:
            self._update_files()

    def merge(self, peer: PeerId, progress: Mapping[str, QueueProgress]) -> None:
        """Add what the other keeper of these jobs knows."""
        received = {
            job_id: theirs
            for job_id, theirs in progress.items()
            if self.replication.other_keeper(job_id) == peer
        }
        self._store(self.entries[job_id].merged(theirs) for job_id, theirs in received.items())
        self.replication.on_merged(received)

    def answer(self, peer: PeerId, request: PollRequest) -> tuple[list[QueueOffer], Iterator[Assignment]]:
        """Handle a worker's poll."""
        now = time.monotonic()
        with suppress(ConfigError):  # the worker repeats its claim and its statuses
            self._commit(self._keeper.on_poll(peer, request, now))
            if request.claim is not None:
                self._commit(self._keeper.on_claim(peer, request.claim, now))
        offers = [] if self._problem else self._keeper.offers(peer, now)
        return offers, self._keeper.assignments(peer, request.known, now)

    def describer(self, viewer: PeerId, name_of: Callable[[PeerId], str]) -> Callable[[str], JobStatus]:
        """Return a function that describes a job to the machine ``viewer``."""
        reasons = Reasons(self._keeper, name_of, time.monotonic())

        def describe(job_id: str) -> JobStatus:
            entry = self.entries[job_id]
            is_waiting = entry.is_waiting(reasons.losses)
            record = entry.best_assignment(reasons.losses)
            has_files = not entry.can_be_assigned or entry.content in self._files
            done, total = (0, 0) if has_files else self._files.progress(entry.content)
            detail = reasons.detail(entry) if has_files else "Its keeper is downloading the files."
            return entry.spec.status(
                entry.needs.launcher,
                entry.launcher_name,
                entry.state(reasons.losses),
                workers=record.workers if record and not is_waiting else [],
                attempt=record.attempt if record else None,
                detail=limits.clip(self._problem if self._problem and is_waiting else detail),
                advice=limits.clip(reasons.advice(entry.needs)) if is_waiting else "",
                has_files=has_files,
                done_bytes=done,
                total_bytes=total,
                arguments=visible_arguments(entry.spec, entry.order, viewer),
                awaits_record=True,
            )

        return describe

    def _batch(self, name: str) -> dict[str, Entry]:
        return {job_id: entry for job_id, entry in self.entries.items() if entry.batch == name}

    def _commit(self, changes: Iterable[Entry]) -> None:
        """Store this keeper's own changes, which the other keeper then needs."""
        changes = list(changes)
        try:
            self._store(changes)
        finally:  # some batches may have been written
            self.replication.on_change(entry.spec.id for entry in changes)

    def _store(self, changes: Iterable[Entry]) -> None:
        batches: dict[str, dict[str, Entry]] = {}
        for entry in changes:
            known = self.entries.get(entry.spec.id)
            if known is None or known.progress != entry.progress:
                batches.setdefault(entry.batch, {})[entry.spec.id] = entry
        for name, changed in batches.items():
            self._write(name, list((self._batch(name) | changed).values()))
            self._keeper.apply(changed.values(), time.monotonic())
        if batches:
            self._update_files()

    def _write(self, batch: str, entries: list[Entry]) -> None:
        path = self._directory / f"{batch}.json"
        try:
            files.make_private_dir(self._directory)
            if entries:
                QUEUE.write(path, Batch(entries=entries))
            else:
                files.remove(path)
            files.sync_directory(self._directory)
        except (OSError, ConfigError) as error:
            cause = f"{describe_os_error(error, path)}." if isinstance(error, OSError) else error
            self._problem = f"Its keeper cannot update {self._directory}: {cause}"
            self._retry_at = time.monotonic() + RETRY_S
            self.can_write = False
            raise ConfigError(self._problem) from None
        self.can_write = True

    def _update_files(self) -> None:
        wanted = {digest: entry.needs for entry in self._needing_files() for digest in entry.content}
        self._files.keep(wanted, self._keeper.me)
