"""Fetches a job's output from its machines, and merges it into a local directory (see ``merging``).

In the records, a machine's output is identified by the digests of its snapshot, one after the other.
"""

from __future__ import annotations

import itertools
import math
import os
import stat
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from frogzmq.errors import FrogError
from frogzmq.files import explain_os_errors
from frogzmq.platform import files
from frogzmq.remote.launcher.destination import Destination
from frogzmq.remote.launcher.differences import Comparison
from frogzmq.remote.launcher.job import Job
from frogzmq.remote.launcher.machines import Machine
from frogzmq.remote.launcher.merging import Version, plan_merge
from frogzmq.remote.launcher.records import (
    DeliveryKind,
    DeliveryRecord,
    Fingerprint,
    OutputSource,
    Records,
    fingerprint,
)
from frogzmq.remote.names import ATTEMPT_ID_CHARS, join_names, quote, quote_job
from frogzmq.remote.project import OTHER_VERSIONS
from frogzmq.remote.snapshots import Snapshot, Tree
from frogzmq.store import staging
from frogzmq.store.checkout import extract
from frogzmq.store.disk import Store
from frogzmq.store.spans import COARSE_TICK_NS
from frogzmq.wire.launch import JobState, Results

_DIGEST_CHARS = 64


class Fetcher(Protocol):
    def __call__(self, digest: str, sources: list[Machine], use: Callable[[], None]) -> None:
        """Bring content into the store, and call ``use``. Raises ``FrogError``."""


class Offer(NamedTuple):
    """What a machine has of a job."""

    machine: Machine
    snapshot: Snapshot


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

    def run(self, store: Store, offers: Iterable[Offer], fetch: Fetcher, *, again: bool = False) -> bool:
        """Return whether all offers are now here. With ``again``, an earlier delivery is repeated.

        Raises:
            ConfigError: The directory cannot be written.
        """
        outputs: dict[str, list[Machine]] = {}
        for machine, snapshot in offers:
            outputs.setdefault("".join(snapshot), []).append(machine)
        problem = f"Cannot store the {self._what} in {self._name}"
        with explain_os_errors(problem, self._directory, self._advice("DIR")):
            is_new = not self._directory.exists()
            self._directory.mkdir(parents=True, exist_ok=True)
            # The lock of the staging directory also serializes deliveries.
            with staging.staged(store.index, staging.directory_for(self._directory), lambda: None) as path:
                path.mkdir()
                incoming = _Incoming(store, fetch, path, self._job.info.output.rpartition("/")[2])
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

    def _deliver(self, outputs: dict[str, list[Machine]], incoming: _Incoming, again: bool) -> bool:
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
        if is_same_job and outputs.keys() <= set(previous.digests) and not again and not is_gone:
            self._report(f"The {self._what} were already stored in {self._name}.")
            self.received = {machine: True for machines in outputs.values() for machine in machines}
            return True
        sources = {key: self._source(machines) for key, machines in outputs.items()}
        # A machine that is absent now still takes part in the merge, or worse results could replace its own.
        present = {machine.key for machines in outputs.values() for machine in machines}
        received_before = previous.sources if is_same_job else {}
        absent = {key: source for key, source in received_before.items() if source.key not in present}
        sources |= {key: source for key, source in absent.items() if source.is_finished or key not in outputs}
        wanted = {key: [Machine(source.key, source.name)] for key, source in absent.items()} | outputs
        versions = self._download(wanted, sources, incoming, received_before)
        if versions:
            self._merge(versions, sources, incoming, previous)
            for key in versions.keys() & outputs.keys():
                self.received |= dict.fromkeys(outputs[key], key not in self._incomplete)
        return len(versions) == len(wanted)

    def _download(
        self,
        wanted: Mapping[str, list[Machine]],
        sources: Mapping[str, OutputSource],
        incoming: _Incoming,
        received_before: Mapping[str, OutputSource],
    ) -> dict[str, Version]:
        versions = {}
        for key in sorted(wanted, key=lambda key: not sources[key].is_finished):
            source = sources[key]
            try:
                snapshot = Snapshot(key[:_DIGEST_CHARS], key[_DIGEST_CHARS:])
                digests, skipped, times = incoming.add(snapshot, wanted[key])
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
        sources: Mapping[str, OutputSource],
        incoming: _Incoming,
        previous: DeliveryRecord,
    ) -> None:
        destination = self._destination
        if previous.job == self._job.full_name and previous.attempt != self._attempt:
            destination.move_out(
                previous.files, f"{self._job.info.name}-{previous.attempt[:ATTEMPT_ID_CHARS]}"
            )
        local = destination.read(versions.values(), previous.files)
        base = {path: file.digest for path, file in self._base.items()}
        merge = plan_merge(list(versions.values()), base, local)
        comparison = Comparison(list(versions.values()), base, merge.differing, incoming.staged)
        if self._was_shipped and any(version.is_finished for version in versions.values()):
            shipped = destination.directories_before(self._job.info.created_at)
            merge.deleted_directories = [path for path in shipped if path not in incoming.directories]
        record = DeliveryRecord(
            job=self._job.full_name, attempt=self._attempt, created_at=self._job.info.created_at
        )
        record.sources = {key: sources[key] for key in versions}
        is_output = self._kind == "output"
        try:
            empty = incoming.empty_directories if is_output else set()
            if previous.job != self._job.full_name:
                destination.keep_displaced(merge, self._base, previous.job)
            changes = destination.apply(merge, incoming.staged, incoming.directories, empty)
            agreement = comparison.describe_agreement() if self._is_base_known else ""
            stored = f"Stored the {self._what} in {self._name}: {changes}. {agreement}"
            for message in (stored.rstrip(), *merge.notes):
                self._report(message)
            if is_output:
                destination.delete_other_versions()
            lasting_for = "" if is_output and self._is_requested else self._job.full_name
            destination.set_aside(merge, incoming.staged, comparison, lasting_for)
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


class _Incoming:
    """The machines' outputs in the staging directory ``root``. Each version of a file is kept once.

    Attributes:
        staged: By relative path and digest.
        directories: Their latest modification times, and their modes.
    """

    def __init__(self, store: Store, fetch: Fetcher, root: Path, file_name: str) -> None:
        self.staged: dict[tuple[str, str], Path] = {}
        self.directories: dict[str, tuple[int, int]] = {}
        self.empty_directories: set[str] = set()
        self._store = store
        self._fetch = fetch
        self._root = root
        self._numbers = itertools.count()  # name the outputs in it
        self._file_name = file_name  # for a script that wrote a file under the directory's name
        self._allowed = stat.S_IMODE(root.stat().st_mode)  # what the umask allows
        self._known: dict[tuple[str, str], tuple[dict[str, str], dict[str, str]]] = {}

    def add(
        self, snapshot: Snapshot, sources: list[Machine]
    ) -> tuple[dict[str, str], dict[str, str], dict[str, int]]:
        """Return the digests of an output's files, why some cannot be stored, and the files' times."""
        results = []

        def use() -> None:
            tree = Tree.read(self._store, snapshot)
            key = snapshot.content, str(tree.links)  # machines with equal files differ in their times
            if key not in self._known:
                self._known[key] = self._write(snapshot, tree)
            times = {path: mtime_ns for path, (mtime_ns, _) in tree.attributes.items()}
            results.append((*self._known[key], times))

        if snapshot.attributes:
            self._fetch(snapshot.attributes, sources, lambda: None)
        self._fetch(snapshot.content, sources, use)
        return results[-1]

    def _write(self, snapshot: Snapshot, tree: Tree) -> tuple[dict[str, str], dict[str, str]]:
        root = self._root / str(next(self._numbers))
        is_directory = tree.items[""].is_directory
        if not is_directory:
            root.mkdir()
        target = root if is_directory else root / self._file_name
        skipped = extract(self._store, snapshot.content, target)
        failed = tree.apply(target, allowed=self._allowed, skipped=skipped)
        skipped |= dict.fromkeys(failed, "this system cannot create the link")
        digests = {}
        for parent, directories, names in os.walk(root):
            prefix = "" if parent == os.fspath(root) else f"{Path(parent).relative_to(root).as_posix()}/"
            directories[:] = [name for name in directories if prefix + name != OTHER_VERSIONS]
            info = os.stat(parent)
            newest = self.directories.setdefault(prefix[:-1], (info.st_mtime_ns, stat.S_IMODE(info.st_mode)))
            self.directories[prefix[:-1]] = max(newest[0], info.st_mtime_ns), newest[1]
            if not directories and not names:
                self.empty_directories.add(prefix[:-1])
            for name in (*names, *(name for name in directories if os.path.islink(Path(parent, name)))):
                path = Path(parent, name)
                digests[prefix + name] = fingerprint(path).digest
                if self.staged.setdefault((prefix + name, digests[prefix + name]), path) != path:
                    directories[:] = [other for other in directories if other != name]
                    files.remove(path)
        return digests, skipped


def _display_name(directory: Path) -> str:
    with suppress(ValueError, OSError):
        if (cwd := Path.cwd()) != cwd.parent:
            return os.fspath(directory.relative_to(cwd))
    return os.fspath(directory)
