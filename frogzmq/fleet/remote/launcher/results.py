"""Fetches a job's output from its machines, and merges it into a local directory (see ``merging``).

In the records, a machine's output is identified by the digests of its snapshot, one after the other.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from frogzmq.base.files import explain_os_errors
from frogzmq.base.platform.shell import quote
from frogzmq.errors import FrogError
from frogzmq.fabric.store import staging
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import absolute_path
from frogzmq.fabric.store.spans import COARSE_TICK_NS
from frogzmq.fabric.wire.launch import FilesReply, JobState, JobStatus, Results
from frogzmq.fabric.wire.outputs import SyncPoint
from frogzmq.fleet.remote.launcher.destination import Destination, job_versions
from frogzmq.fleet.remote.launcher.differences import Comparison, Staged
from frogzmq.fleet.remote.launcher.incoming import Fetcher, Incoming, Target
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.live import plan_live, replace_live
from frogzmq.fleet.remote.launcher.losses import Plan, explain_loss, plan_delivery
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.merging import Digests, LocalFile, Merge, Version
from frogzmq.fleet.remote.launcher.records import (
    DeliveryKind,
    DeliveryRecord,
    Fingerprint,
    LaunchRecord,
    OutputSource,
    Records,
)
from frogzmq.fleet.remote.names import ATTEMPT_ID_CHARS, is_chunk, join_names, quote_job
from frogzmq.fleet.remote.snapshots import Snapshot

_DIGEST_CHARS = 64


class Delivery:
    """Brings the results of a job to ``path``. ``report`` receives the messages.

    Args:
        is_live: Whether the job is still running.
        is_file: Whether the results are a single file, which ``path`` names. Otherwise it is a directory.

    Attributes:
        received: The machines whose final files are now here, and whether none of them was skipped.
    """

    KIND: DeliveryKind = "output"
    WHAT = "results"
    OPTION = "--output"

    def __init__(
        self,
        job: Job,
        path: Path,
        records: Records,
        report: Callable[[str], None],
        *,
        is_live: bool = False,
        is_file: bool = False,
    ) -> None:
        self.received: dict[Machine, bool] = {}
        self._job = job
        self._attempt = job.id if job.is_attempt else ""
        self._is_live = is_live
        self._is_file = is_file
        self._path = Path(os.path.realpath(path))
        self._directory = self._path.parent if is_file else self._path
        self._name = display_name(path)
        directory_name = display_name(self._directory) if is_file else self._name
        self._aside = job_versions(directory_name, job.full_name)
        self._records = records
        self._report = report
        launch = self._launch = self._read_launch()  # without it, shipped files look like results
        self._base = launch.shipped if launch else {}
        if is_file and len(self._base) == 1:  # it may get another name
            self._base = dict(zip([self._path.name], self._base.values(), strict=True))
        self._was_shipped = launch is not None and Path(os.path.realpath(launch.directory)) == self._path
        shipped = self._base if self._was_shipped else {}
        self._destination = Destination(self._directory, directory_name, shipped, report)
        self._incomplete: set[str] = set()  # the outputs of which this system cannot store every file
        self._sync_points: dict[str, SyncPoint] = {}  # by output
        self._unfinished: set[str] = set()

    def _read_launch(self) -> LaunchRecord | None:
        return self._records.launch(self._job.job_id)

    def _record_key(self) -> Path:
        return self._path

    def _has_files(self, status: JobStatus) -> bool:
        return status.results is not Results.NONE

    def run(
        self, store: Store, offers: Mapping[Machine, FilesReply], fetch: Fetcher, *, again: bool = False
    ) -> bool:
        """Return whether all offers are now here. With ``again``, an earlier delivery is repeated.

        Raises:
            ConfigError: The directory cannot be written.
        """
        outputs: dict[str, list[Machine]] = {}
        for machine, offer in offers.items():
            key, unfinished = offer.content + offer.attributes, offer.unfinished
            outputs.setdefault(key, []).append(machine)
            self._unfinished.update([self._path.name] if self._is_file and unfinished else unfinished)
            if offer.synchronized is not None and not self._is_live:
                self._sync_points[key] = offer.synchronized
        problem = f"Cannot store the {self.WHAT} in {self._name}"
        with explain_os_errors(problem, self._directory, self._advice("DIR")):
            is_new = not self._directory.exists()
            self._directory.mkdir(parents=True, exist_ok=True)
            # The lock of the staging directory also serializes deliveries.
            with staging.staged(store.index, staging.directory_for(self._directory), lambda: None) as path:
                path.mkdir()
                name = self._path.name if self._is_file else self._job.info.output.rpartition("/")[2]
                target = Target(self._directory, name or "output", self._is_file, self._destination.local)
                incoming = Incoming(store, fetch, path, target)
                is_complete = self._deliver(outputs, incoming, again)
            if is_new and (mode := incoming.directories.get("")):
                with suppress(OSError):
                    self._directory.chmod(mode[1])
        return is_complete

    def _advice(self, directory: str) -> str:
        job = quote_job(self._job.full_name)
        return f"To fetch them, run `frogzmq logs {job} {self.OPTION} {quote(directory)}`."

    def _deliver(self, outputs: dict[str, list[Machine]], incoming: Incoming, again: bool) -> bool:
        previous = self._records.delivery(self._record_key(), self.KIND)
        is_same_job = (previous.job, previous.attempt) == (self._job.full_name, self._attempt)
        if not is_same_job and previous.created_at > self._job.info.created_at:
            self._report(
                f"{self._name} has the {self.WHAT} of the newer job {previous.job}, so those of this job "
                f"are not stored there. {self._advice('OTHER_DIRECTORY')}"
            )
            return not again and self._job.results is not Results.UNFETCHED
        paths = (self._directory / path for path in previous.files)
        is_gone = bool(previous.files) and not any(map(os.path.lexists, paths))
        earlier = previous if is_same_job else DeliveryRecord()
        is_known = (
            outputs.keys() <= set(earlier.digests) and self._missing(outputs, earlier) == earlier.missing
        )
        if is_same_job and is_known and not again and not is_gone:
            self._report(f"The {self.WHAT} were already stored in {self._name}.")
            self.received = {machine: True for machines in outputs.values() for machine in machines}
            return True
        sources = {key: self._source(machines) for key, machines in outputs.items()}
        # A machine that is absent now still takes part in the merge, or worse results could replace its own.
        present = {machine.key for machines in outputs.values() for machine in machines}
        received_before = {} if self._is_live else earlier.sources
        self._sync_points = {
            key: point for key, point in earlier.sync_points.items() if key not in outputs
        } | self._sync_points
        absent = {key: source for key, source in received_before.items() if source.key not in present}
        sources |= {key: source for key, source in absent.items() if source.is_finished or key not in outputs}
        wanted = {key: [Machine(source.key, source.name)] for key, source in absent.items()} | outputs
        if not is_same_job and self._is_as_shipped(outputs):
            record = self._new_record(wanted, sources, earlier)
            record.digests, record.files = list(wanted), previous.files
            self._records.save_delivery(self._path, record)
            self._report(f"Stored the results in {self._name}: 0 files new or changed.")
            self.received = {machine: True for machines in outputs.values() for machine in machines}
            return True
        self._prepare(previous)
        versions = self._download(wanted, sources, incoming, received_before)
        if versions:
            record = self._new_record({key: wanted[key] for key in versions}, sources, earlier)
            self._merge(versions, incoming, previous, record)
            for key in () if self._is_live else versions.keys() & outputs.keys():
                self.received |= dict.fromkeys(outputs[key], key not in self._incomplete)
        return len(versions) == len(wanted)

    def _is_as_shipped(self, outputs: Mapping[str, list[Machine]]) -> bool:
        """Return whether the job has changed nothing on any machine, and the files are all still here."""
        is_whole = self._job.state is JobState.FINISHED and not self._missing(outputs, DeliveryRecord())
        if not (self._launch and self._was_shipped and is_whole and list(outputs) == [self._launch.snapshot]):
            return False
        top = os.fspath(self._directory)
        return not self._is_live and all(os.path.lexists(absolute_path(top, path)) for path in self._base)

    def _new_record(
        self,
        merged: Mapping[str, list[Machine]],
        sources: Mapping[str, OutputSource],
        earlier: DeliveryRecord,
    ) -> DeliveryRecord:
        if self._is_live:  # the final files are merged without these
            record = earlier.model_copy()
        else:
            record = DeliveryRecord(
                sources={key: sources[key] for key in merged},
                missing=self._missing(merged, earlier),
                sync_points={key: point for key, point in self._sync_points.items() if key in merged},
                snapshot=earlier.snapshot,
                live=earlier.live,
            )
        record.job, record.attempt = self._job.full_name, self._attempt
        record.created_at = self._job.info.created_at
        return record

    def _prepare(self, previous: DeliveryRecord) -> None:
        """Read the local files that need not be staged if the job has left them as they were."""
        if previous.job != self._job.full_name or previous.attempt == self._attempt:
            self._destination.read([], previous.files)

    def _missing(self, outputs: Mapping[str, list[Machine]], earlier: DeliveryRecord) -> list[str]:
        """Return the machines of a job with fixed ranks that may have further results."""
        if not self._job.has_fixed_ranks:
            return []
        settled = [*self._job.declined, *(machine for machines in outputs.values() for machine in machines)]
        for machine, status in self._job.known.items():
            if status.state.is_final and not self._has_files(status):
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
                digests, skipped, times = incoming.add(snapshot_of(key), wanted[key])
                synchronized: dict[str, str] = {}
                if point := self._sync_points.get(key):
                    synchronized = incoming.add(Snapshot(point.content, point.attributes), wanted[key])[0]
            except FrogError as error:
                problem = f"Cannot fetch the {self.WHAT} of {source.name}: {error}"
                if any(earlier.key == source.key for earlier in received_before.values()):
                    self._report(
                        f"{problem} {self._name} has received them before, so the other machines' "
                        f"{self.WHAT} are not stored there. {self._advice('OTHER_DIRECTORY')}"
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
        local = destination.read(versions.values(), previous.files)
        base = {path: file.digest for path, file in self._base.items()}
        plan = self._plan(versions, incoming, base, local, previous, record)
        merge = plan.merge
        if not plan.is_salvaged:
            incoming.select(snapshot_of(key).content for key in versions)
        comparison = Comparison(plan.versions, base, merge.differing, incoming.staged)
        if self._was_shipped and plan.deletes and not self._is_file:
            shipped = destination.directories_before(self._job.info.created_at)
            merge.deleted_directories = [path for path in shipped if path not in incoming.directories]
        incoming.secure([*merge.writes, *merge.differing, *merge.conflicts, *merge.held_back])
        try:
            if previous.job != self._job.full_name:
                destination.keep_displaced(merge, self._base, previous.job)
            has_replaced = plan.keeps_replaced and destination.keep_replaced(merge, record.job, record.live)
            changes = destination.apply(
                merge, incoming.staged, incoming.directories, incoming.empty_directories
            )
            is_compared = self._launch is not None and plan.is_comparable and not self._job.was_repeated
            agreement = comparison.describe_agreement() if is_compared else ""
            self._report(f"Stored the results in {self._name}: {changes}. {agreement}".rstrip())
            destination.delete_other_versions()
            routine = [choice for choice in merge.differing if comparison.is_routine(choice.path)]
            merge.differing = [choice for choice in merge.differing if not comparison.is_routine(choice.path)]
            destination.set_aside(routine, incoming.staged, "")
            self._set_aside(merge, incoming.staged, comparison, "would replace local changes")
            if has_replaced or plan.is_salvaged:
                self._report(explain_loss(self._job, self._name, merge, record, has_replaced=has_replaced))
            record.digests = self._complete(versions)
        finally:  # after an interruption, the files that were written must not count as the user's
            record.files = destination.delivered
            self._records.save_delivery(self._path, record)

    def _plan(
        self,
        versions: Mapping[str, Version],
        incoming: Incoming,
        base: Digests,
        local: Mapping[str, LocalFile],
        previous: DeliveryRecord,
        record: DeliveryRecord,
    ) -> Plan:
        if self._is_live:
            current = list(versions.values())
            merge = plan_live(current, base, local, incoming.staged, self._unfinished, self._directory)
            record.live = sorted({*record.live, *(choice.path for choice in merge.writes)})
            return Plan(merge, current)
        # Once every machine has sent its final files, the result is as if none had been fetched earlier.
        is_final = not record.missing and not self._job.unended
        live = {path: local[path] for path in record.live if is_final and path in self._destination.delivered}
        others = {path: file for path, file in local.items() if path not in live} if live else local
        plan = plan_delivery(self._job, record, previous, versions, base, others, incoming.staged)
        replace_live(plan.merge, live, deletes=plan.deletes)
        return plan

    def _set_aside(self, merge: Merge, staged: Staged, comparison: Comparison, conflict: str) -> None:
        """Keep the versions that were not stored in place, and say so. ``conflict`` is a predicate."""
        for message in merge.notes:
            self._report(message)
        choices = [*merge.differing, *merge.conflicts, *merge.held_back]
        self._destination.set_aside(choices, staged, self._job.full_name)
        if merge.conflicts:
            paths = join_names(sorted({_shown_path(choice.path) for choice in merge.conflicts}, key=len))
            self._report(
                f"warning: These files {conflict}, so they were not stored in place: {paths}. They are in "
                f"{self._aside}."
            )
        for message in comparison.describe_differences(self._aside):
            self._report(message)

    def _complete(self, versions: Mapping[str, Version]) -> list[str]:
        """Return the outputs that need not be fetched again."""
        return [] if self._is_live else [key for key in versions if key not in self._incomplete]

    def _source(self, machines: list[Machine]) -> OutputSource:
        """Describe the best of the machines that have one and the same output."""
        sources = [_describe(machine, self._job) for machine in machines]
        return max(sources, key=lambda source: (source.is_finished, source.progress, source.is_leader))


def snapshot_of(output: str) -> Snapshot:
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


def _shown_path(path: str) -> str:
    return f"{path.rpartition('/')[0]}/" if is_chunk(path) else path


def display_name(directory: Path) -> str:
    with suppress(ValueError, OSError):
        if (cwd := Path.cwd()) != cwd.parent:
            return os.fspath(directory.relative_to(cwd))
    return os.fspath(directory)
