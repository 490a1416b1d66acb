"""Drives a ``Keeper``: stores its decisions before they take effect, and keeps the jobs' files."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, ValidationError

from frogzmq.errors import ConfigError
from frogzmq.files import describe_os_error, write_atomic
from frogzmq.platform import files
from frogzmq.remote.worker.job import JobContext
from frogzmq.remote.worker.queue.keeper import Content, Entry, Keeper
from frogzmq.remote.worker.queue.stock import Stock
from frogzmq.remote.worker.records import PastJobs, visible_arguments
from frogzmq.types import PeerId
from frogzmq.wire import limits
from frogzmq.wire.launch import (
    Assignment,
    JobSpec,
    JobState,
    JobStatus,
    OrdersRequest,
    QueueOffer,
    SealedOrder,
)

RETRY_S = 30.0  # A keeper that cannot write offers no job for this long, so that it blocks no worker.


class _Batch(BaseModel):
    """A file in ``queue/``. It is private, because the specs may contain secrets."""

    format: Literal[1] = 1
    entries: list[Entry]


class JobQueue:
    """The jobs that this worker keeps. Hold the worker's lock to use it.

    A method that changes jobs raises ``ConfigError`` if it cannot store that.
    """

    def __init__(self, directory: Path, context: JobContext, past: PastJobs) -> None:
        self._directory = directory / "queue"
        self._context = context
        self._past = past
        self._me = PeerId("")
        self._problem = ("", -math.inf)  # the latest error in writing, and until when it applies
        self._stock = Stock(context, self._fail)
        self._keeper = Keeper(self._load(), self._stock, time.monotonic())

    def _load(self) -> Iterator[Entry]:
        for path in self._directory.glob("[!.]*.json"):
            try:
                yield from _Batch.model_validate_json(path.read_bytes()).entries
            except (OSError, ValidationError):
                self._context.announce("warning", f"Cannot read {path}. The jobs in it will not run.")

    def begin(self, me: PeerId) -> None:
        self._me = me
        self._restock()

    def maintain(self) -> None:
        """Some time after a failed write, download again what could not be stored."""
        if self._problem[0] and time.monotonic() >= self._problem[1]:
            self._problem = "", -math.inf
            self._restock()

    @property
    def entries(self) -> Mapping[str, Entry]:
        return self._keeper.entries

    @property
    def digests(self) -> set[str]:
        """The content that workers may still fetch from here."""
        return {
            digest for each in self.entries.values() if not each.is_settled for digest in each.needs.content
        }

    def add(self, orders: Sequence[tuple[JobSpec, SealedOrder]], launcher_name: Callable[[str], str]) -> None:
        """Queue the jobs that are new, all or none of them."""
        new = {spec.id: (spec, order) for spec, order in orders if spec.id not in self.entries}
        excess = len(self.entries) + len(new) - limits.QUEUED_JOBS
        if excess > 0:
            settled = [job_id for job_id, entry in self.entries.items() if entry.is_settled]
            if len(settled) < excess:
                raise ConfigError(f"The queue is full. It holds at most {limits.QUEUED_JOBS:,} jobs.")
            self.remove(settled[:excess])
        batch = next(iter(new), "")
        times = self._keeper.arrival_times(time.time())
        self._commit(
            Entry(
                spec=spec, order=order, launcher_name=launcher_name(order.sender), queued_at=at, batch=batch
            )
            for (spec, order), at in zip(new.values(), times, strict=False)
        )

    def stop(self, stops: Mapping[str, tuple[str, SealedOrder]]) -> None:
        """Stop jobs, for a reason and by an order that is passed on to their workers."""
        self._commit(
            entry.changed(
                outcome=entry.outcome or JobState.STOPPED, reason=entry.reason or reason, stop=order
            )
            for job_id, (reason, order) in stops.items()
            if (entry := self.entries.get(job_id))
        )

    def end_waiting(self, outcome: JobState, reason_for: Callable[[Entry], str]) -> bool:
        """End the waiting jobs for which there is a reason. Return False if the disk prevents that."""
        if self._problem[0]:
            return False
        waiting = (entry for entry in self.entries.values() if entry.is_waiting)
        with suppress(ConfigError):
            self._commit(
                entry.changed(outcome=outcome, reason=text)
                for entry in waiting
                if (text := reason_for(entry))
            )
        return not self._problem[0]

    def _fail(self, content: Content, error: str) -> None:
        reason = limits.clip(f"Its keeper cannot store its files. {error}")
        self.end_waiting(JobState.FAILED, lambda entry: reason * (entry.needs.content == content))

    def remove(self, job_ids: Collection[str]) -> None:
        """Forget the jobs that are settled. Their orders cannot be queued again."""
        settled = [entry for each in job_ids if (entry := self.entries.get(each)) and entry.is_settled]
        self._past.add(*(entry.spec.id for entry in settled))
        for batch in {entry.batch for entry in settled} if self._past.save() else ():
            gone = {entry.spec.id for entry in settled if entry.batch == batch}
            self._write(batch, [each for each in self._batch(batch).values() if each.spec.id not in gone])
            for job_id in gone:
                del self._keeper.entries[job_id]

    def answer(self, peer: PeerId, request: OrdersRequest) -> tuple[QueueOffer | None, Iterator[Assignment]]:
        """Handle a worker's poll."""
        now = time.monotonic()
        changes = self._keeper.on_poll(peer, request, now)
        with suppress(ConfigError):  # the worker repeats its claim and its receipts
            self._commit(changes)
        offer = None if self._problem[0] else self._keeper.offer(peer, now)
        return offer, self._keeper.assignments(peer, request.known)

    def describer(self, viewer: PeerId, name_of: Callable[[PeerId], str]) -> Callable[[str], JobStatus]:
        """Return a function that describes a job to the machine ``viewer``."""
        now = time.monotonic()
        reasons = self._keeper.reasons(name_of, now)
        problem = self._problem[0]

        def describe(job_id: str) -> JobStatus:
            entry = self.entries[job_id]
            has_files = not entry.is_waiting or entry.needs.content in self._stock
            done, total = (0, 0) if has_files else self._stock.progress(entry.needs.content)
            detail = reasons[job_id] if has_files else "Its keeper is downloading the files."
            return entry.spec.status(
                entry.needs.launcher,
                entry.launcher_name,
                entry.state,
                workers=entry.assigned,
                detail=limits.clip(problem if problem and entry.is_waiting else detail),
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
        batches: dict[str, dict[str, Entry]] = {}
        for entry in changes:
            batches.setdefault(entry.batch, {})[entry.spec.id] = entry
        for name, changed in batches.items():
            self._write(name, list((self._batch(name) | changed).values()))
            self._keeper.apply(changed.values())
        if batches:
            self._restock()

    def _write(self, batch: str, entries: list[Entry]) -> None:
        path = self._directory / f"{batch}.json"
        try:
            files.make_private_dir(self._directory)
            if entries:
                write_atomic(path, _Batch(entries=entries).model_dump_json(), "queue", private=True)
            else:
                files.remove(path)
            files.sync_directory(self._directory)
        except (OSError, ConfigError) as error:
            cause = f"{describe_os_error(error, path)}." if isinstance(error, OSError) else error
            self._problem = f"Its keeper cannot update {self._directory}: {cause}", time.monotonic() + RETRY_S
            raise ConfigError(self._problem[0]) from None

    def _restock(self) -> None:
        needs = [entry.needs for entry in self.entries.values() if not entry.is_settled]
        self._stock.keep({each.content: each for each in needs}, self._me)
