"""Fetches a job's output from its machines, and merges it into a local directory (see ``merging``).

In the records, a machine's output is identified by the digests of its snapshot, one after the other.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.files import explain_os_errors
from frogzmq.errors import FrogError
from frogzmq.fabric.store import staging
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.spans import COARSE_TICK_NS
from frogzmq.fabric.wire.launch import JobState, Results
from frogzmq.fabric.wire.outputs import SyncPoint
from frogzmq.fleet.remote.launcher.destination import Destination
from frogzmq.fleet.remote.launcher.differences import Comparison
from frogzmq.fleet.remote.launcher.incoming import Fetcher, Incoming
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.losses import explain_loss, plan_delivery
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.merging import (
    Version,
)
from frogzmq.fleet.remote.launcher.records import (
    DeliveryKind,
    DeliveryRecord,
    Fingerprint,
    OutputSource,
    Records,
)
from frogzmq.fleet.remote.names import ATTEMPT_ID_CHARS, join_names, quote, quote_job
from frogzmq.fleet.remote.snapshots import Snapshot

_DIGEST_CHARS = 64


class Offer(NamedTuple):
    """What a machine has of a job."""

    machine: Machine
    snapshot: Snapshot
    synchronized: SyncPoint | None = None


class Delivery:
    """Brings the results of a job that has ended into ``directory``. ``report`` receives the messages.

    Args:
        is_requested: False if the user has not asked for this, and so cannot save the other versions in time.

    Attributes:
        received: The machines whose files are now here, and whether none of them was skipped.
    """

    def __init__(
        self,
        job: Job,
        directory: Path,
        records: Records,
        report: Callable[[str], None],
        kind: DeliveryKind = "output",
        *,
        is_requested: bool = True,
    ) -> None:
        self._is_requested = is_requested
        self.received: dict[Machine, bool] = {}
        self._job = job
        self._attempt = job.id if job.is_attempt else ""
        self._kind = kind
        self._what = "results" if kind == "output" else "other files"
        self._directory = Path(os.path.realpath(directory))
        self._name = _display_name(directory)
        self._records = records
        self._report = report
        launch = records.launch(job.job_id) if kind == "output" else None
        self._base = launch.shipped if launch else {}
        self._launch = launch
        self._is_base_known = launch is not None  # otherwise, shipped files look like results
        self._was_shipped = launch is not None and Path(os.path.realpath(launch.directory)) == self._directory
        shipped = self._base if self._was_shipped else {}
        self._destination = Destination(self._directory, self._name, shipped, report)
        self._incomplete: set[str] = set()  # the outputs of which this system cannot store every file
        self._sync_points: dict[str, SyncPoint] = {}  # by output

    def run(self, store: Store, offers: Iterable[Offer], fetch: Fetcher, *, again: bool = False) -> bool:
        """Return whether all offers are now here. With ``again``, an earlier delivery is repeated.

        Raises:
            ConfigError: The directory cannot be written.
        """
        outputs: dict[str, list[Machine]] = {}
        for machine, snapshot, point in offers:
            outputs.setdefault("".join(snapshot), []).append(machine)
            if point is not None:
                self._sync_points["".join(snapshot)] = point
        problem = f"Cannot store the {self._what} in {self._name}"
        with explain_os_errors(problem, self._directory, self._advice("DIR")):
            is_new = not self._directory.exists()
            self._directory.mkdir(parents=True, exist_ok=True)
            # The lock of the staging directory also serializes deliveries.
            with staging.staged(store.index, staging.directory_for(self._directory), lambda: None) as path:
                path.mkdir()
                incoming = Incoming(store, fetch, path, self._job.info.output.rpartition("/")[2])
                is_complete = self._deliver(outputs, incoming, again)
            if is_new and (mode := incoming.directories.get("")):
                with suppress(OSError):
                    self._directory.chmod(mode[1])
        return is_complete

    def _advice(self, directory: str) -> str:
        option = "--output" if self._kind == "output" else "--other-files"
        return (
            f"To fetch them, run `frogzmq logs {quote_job(self._job.full_name)} {option} {quote(directory)}`."
        )

    def _deliver(self, outputs: dict[str, list[Machine]], incoming: Incoming, again: bool) -> bool:
        previous = self._records.delivery(self._directory, self._kind)
        is_same_job = (previous.job, previous.attempt) == (self._job.full_name, self._attempt)
        if not is_same_job and previous.created_at > self._job.info.created_at:
            self._report(
                f"{self._name} has the {self._what} of the newer job {previous.job}, so those of this job "
                f"are not stored there. {self._advice('OTHER_DIRECTORY')}"
            )
            return not again and self._job.results is not Results.UNFETCHED
        paths = [self._directory / path for path in previous.files]
        is_gone = bool(paths) and not any(map(os.path.lexists, paths))
        earlier = previous if is_same_job else DeliveryRecord()
        is_known = (
            outputs.keys() <= set(earlier.digests) and self._missing(outputs, earlier) == earlier.missing
        )
        if is_same_job and is_known and not again and not is_gone:
            self._report(f"The {self._what} were already stored in {self._name}.")
            self.received = {machine: True for machines in outputs.values() for machine in machines}
            return True
        sources = {key: self._source(machines) for key, machines in outputs.items()}
        # A machine that is absent now still takes part in the merge, or worse results could replace its own.
        present = {machine.key for machines in outputs.values() for machine in machines}
        received_before = earlier.sources
        self._sync_points = {
            key: point for key, point in earlier.sync_points.items() if key not in outputs
        } | self._sync_points
        absent = {key: source for key, source in received_before.items() if source.key not in present}
        sources |= {key: source for key, source in absent.items() if source.is_finished or key not in outputs}
        wanted = {key: [Machine(source.key, source.name)] for key, source in absent.items()} | outputs
        versions = self._download(wanted, sources, incoming, received_before)
        if versions:
            record = DeliveryRecord(
                job=self._job.full_name,
                attempt=self._attempt,
                created_at=self._job.info.created_at,
                sources={key: sources[key] for key in versions},
                missing=self._missing({key: wanted[key] for key in versions}, earlier),
                sync_points={key: point for key, point in self._sync_points.items() if key in versions},
                snapshot=earlier.snapshot,
            )
            self._merge(versions, incoming, previous, record)
            for key in versions.keys() & outputs.keys():
                self.received |= dict.fromkeys(outputs[key], key not in self._incomplete)
        return len(versions) == len(wanted)

    def _missing(self, outputs: Mapping[str, list[Machine]], earlier: DeliveryRecord) -> list[str]:
        """Return the machines of a job with fixed ranks that may have further results."""
        if self._kind != "output" or not self._job.has_fixed_ranks:
            return []
        settled = [*self._job.declined, *(machine for machines in outputs.values() for machine in machines)]
        for machine, status in self._job.known.items():
            if status.state.is_final and status.results is Results.NONE:
                settled.append(machine)
        expected = set(earlier.missing) if earlier.sources else self._job.workers
        return sorted(expected - {machine.peer for machine in settled})

    def _download(
        self,
        wanted: Mapping[str, list[Machine]],
        sources: Mapping[str, OutputSource],
        incoming: Incoming,
        received_before: Mapping[str, OutputSource],
    ) -> dict[str, Version]:
        versions = {}
        for key in sorted(wanted, key=lambda key: not sources[key].is_finished):
            source = sources[key]
            try:
                digests, skipped, times = incoming.add(_snapshot_of(key), wanted[key])
                synchronized: dict[str, str] = {}
                if point := self._sync_points.get(key):
                    synchronized = incoming.add(Snapshot(point.content, point.attributes), wanted[key])[0]
            except FrogError as error:
                problem = f"Cannot fetch the {self._what} of {source.name}: {error}"
                if any(earlier.key == source.key for earlier in received_before.values()):
                    self._report(
                        f"{problem} {self._name} has received them before, so the other machines' "
                        f"{self._what} are not stored there. {self._advice('OTHER_DIRECTORY')}"
                    )
                    return {}
                self._report(f"{problem} {self._advice(self._name)}")
                continue
            versions[key] = Version(
                source.name,
                source.is_finished,
                digests,
                source.progress,
                source.score,
                source.is_leader,
                rewritten={path for path, file in self._base.items() if _is_rewritten(file, times.get(path))},
                synchronized=synchronized,
            )
            if skipped:
                self._incomplete.add(key)
                reasons = join_names(f"{path!r} ({why})" for path, why in skipped.items())
                self._report(
                    f"warning: These files cannot be stored, and remain on {source.name}: {reasons}."
                )
        return versions

    def _merge(
        self,
        versions: Mapping[str, Version],
        incoming: Incoming,
        previous: DeliveryRecord,
        record: DeliveryRecord,
    ) -> None:
        destination = self._destination
        if previous.job == self._job.full_name and previous.attempt != self._attempt:
            destination.move_out(
                previous.files, f"{self._job.info.name}-{previous.attempt[:ATTEMPT_ID_CHARS]}"
            )
        base = {path: file.digest for path, file in self._base.items()}
        local = destination.read(versions.values(), previous.files)
        plan = plan_delivery(self._job, record, previous, versions, base, local, incoming.staged)
        merge, current = plan.merge, plan.versions
        incoming.select(plan.contents)
        comparison = Comparison(current, base, merge.differing, incoming.staged)
        if self._was_shipped and plan.deletes:
            shipped = destination.directories_before(self._job.info.created_at)
            merge.deleted_directories = [path for path in shipped if path not in incoming.directories]
        is_output = self._kind == "output"
        try:
            empty = incoming.empty_directories if is_output else set()
            if previous.job != self._job.full_name:
                destination.keep_displaced(merge, self._base, previous.job)
            has_replaced = is_output and plan.keeps_replaced and destination.keep_replaced(merge, record.job)
            changes = destination.apply(merge, incoming.staged, incoming.directories, empty)
            is_compared = self._is_base_known and plan.is_comparable
            agreement = comparison.describe_agreement() if is_compared else ""
            stored = f"Stored the {self._what} in {self._name}: {changes}. {agreement}"
            for message in (stored.rstrip(), *merge.notes):
                self._report(message)
            if is_output:
                destination.delete_other_versions()
            lasting_for = "" if is_output and plan.is_whole and self._is_requested else self._job.full_name
            destination.set_aside(merge, incoming.staged, comparison, lasting_for)
            if has_replaced or not plan.is_whole:
                self._report(explain_loss(self._job, self._name, merge, record, has_replaced=has_replaced))
            record.digests = [key for key in versions if key not in self._incomplete]
        finally:  # after an interruption, the files that were written must not count as the user's
            record.files = destination.delivered
            if launch := self._launch:
                has_old_files = any(file.digest == base.get(path) for path, file in record.files.items())
                record.recipe = (launch.stale_recipe if has_old_files else {}) or launch.recipe
            self._records.save_delivery(self._directory, record, self._kind)

    def _source(self, machines: list[Machine]) -> OutputSource:
        """Describe the best of the machines that have one and the same output."""
        sources = [_describe(machine, self._job) for machine in machines]
        return max(sources, key=lambda source: (source.is_finished, source.progress, source.is_leader))


def _snapshot_of(output: str) -> Snapshot:
    return Snapshot(output[:_DIGEST_CHARS], output[_DIGEST_CHARS:])


def _describe(machine: Machine, job: Job) -> OutputSource:
    status = job.statuses[machine]
    training, best = status.training, status.best
    progress = (training.number if training else 0, status.step or 0)
    if training is not None and not training.is_open:  # the members' own reports of the step can lag
        progress = training.number, training.step
    score = None
    if best is not None and math.isfinite(value := float(best.metrics.get(best.metric, math.nan))):
        score = value if best.greater_is_better else -value
    is_finished, is_leader = status.state is JobState.FINISHED, machine.peer in job.leaders
    return OutputSource(machine.key, machine.name, is_finished, progress, score, is_leader)


def _is_rewritten(shipped: Fingerprint, mtime_ns: int | None) -> bool:
    """Return whether a worker's copy has another time. A coarse file system has rounded it down."""
    return mtime_ns is not None and not 0 <= shipped.mtime_ns - mtime_ns < COARSE_TICK_NS


def _display_name(directory: Path) -> str:
    with suppress(ValueError, OSError):
        if (cwd := Path.cwd()) != cwd.parent:
            return os.fspath(directory.relative_to(cwd))
    return os.fspath(directory)
