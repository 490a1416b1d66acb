"""Fetches a job's output from its machines, and merges it into a local directory (see ``merging``)."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from frogzmq.errors import ConfigError, FrogError
from frogzmq.files import describe_os_error
from frogzmq.platform import files
from frogzmq.remote.launcher.contents import join_names
from frogzmq.remote.launcher.listing import Job
from frogzmq.remote.launcher.machines import Machine
from frogzmq.remote.launcher.merging import (
    OTHER_VERSIONS,
    Choice,
    LocalFile,
    Merge,
    Version,
    checkpoint_directories,
    plan_merge,
)
from frogzmq.remote.launcher.records import DeliveryRecord, Fingerprint, OutputSource, Records, fingerprint
from frogzmq.store import staging
from frogzmq.store.disk import Store
from frogzmq.wire.launch import JobState


class Downloader(Protocol):
    def __call__(self, digest: str, sources: list[Machine], dest: Path) -> None:
        """Write content to the new directory ``dest``. Raises ``FrogError``."""


class Delivery:
    """Brings the results of a job that has ended into ``directory``. ``report`` receives the messages."""

    def __init__(self, job: Job, directory: Path, records: Records, report: Callable[[str], None]) -> None:
        self._job = job
        self._directory = Path(os.path.realpath(directory))
        self._name = _display_name(directory)
        self._records = records
        self._report = report
        launch = records.launch(job.info.id)
        self._base = launch.shipped if launch else {}
        is_same = launch is not None and Path(os.path.realpath(launch.directory)) == self._directory
        self._shipped = self._base if is_same else {}
        self._staged: dict[tuple[str, str], Path] = {}  # by relative path and digest
        self._local: dict[str, Fingerprint] = {}

    def run(self, store: Store, download: Downloader, *, again: bool = False) -> bool:
        """Return whether all results are now here. With ``again``, an earlier delivery is repeated.

        Raises:
            ConfigError: The directory cannot be written.
        """
        outputs: dict[str, list[Machine]] = {}
        for machine, status in self._job.statuses.items():
            if status.output_digest:
                outputs.setdefault(status.output_digest, []).append(machine)
        if not outputs:
            self._report(f"No machine has results to send for {self._job.info.output}.")
            return True
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            # The lock of the staging directory also serializes deliveries.
            with staging.staged(
                store.index, staging.directory_for(self._directory), lambda: None
            ) as incoming:
                return self._deliver(outputs, download, incoming, again)
        except OSError as error:
            raise ConfigError(
                f"Cannot store the results in {self._name}: {describe_os_error(error, self._directory)}. "
                f"{self._advice('DIR')}"
            ) from None

    def _advice(self, directory: str) -> str:
        return f"To fetch them, run `frogzmq logs {self._job.full_name} --output {directory}`."

    def _deliver(
        self, outputs: dict[str, list[Machine]], download: Downloader, incoming: Path, again: bool
    ) -> bool:
        previous = self._records.delivery(self._directory)
        if previous.job != self._job.full_name and previous.created_at > self._job.info.created_at:
            self._report(
                f"{self._name} has the results of the newer job {previous.job}, so those of this job are not "
                f"stored there. {self._advice('OTHER_DIRECTORY')}"
            )
            return not again
        if previous.job == self._job.full_name and outputs.keys() <= set(previous.digests) and not again:
            self._report(f"The results were already stored in {self._name}.")
            return True
        # A machine that is absent now still takes part in the merge, or worse results could replace its own.
        earlier = previous.sources if previous.job == self._job.full_name else {}
        sources = {digest: self._source(machines) for digest, machines in outputs.items()}
        sources |= {
            digest: each for digest, each in earlier.items() if each.is_finished or digest not in outputs
        }
        outputs = {digest: [Machine(each.key, each.name)] for digest, each in earlier.items()} | outputs
        versions = {}
        for index, (digest, machines) in enumerate(outputs.items()):
            try:
                download(digest, machines, incoming / str(index))
            except FrogError as error:
                problem = f"Cannot fetch the results of {machines[0].name}: {error}"
                if digest in earlier:
                    self._report(
                        f"{problem} {self._name} has received them before, so the other machines' results "
                        f"are not stored there. {self._advice('OTHER_DIRECTORY')}"
                    )
                    return False
                self._report(f"{problem} {self._advice(self._name)}")
            else:
                versions[digest] = self._read_version(sources[digest], incoming / str(index))
        if versions:
            local = self._read_local(versions.values(), previous)
            base = {path: file.digest for path, file in self._base.items()}
            merge = plan_merge(list(versions.values()), base, local)
            record = DeliveryRecord(job=self._job.full_name, created_at=self._job.info.created_at)
            record.sources = {digest: sources[digest] for digest in versions}
            record.files = {
                path: self._local[path] for path in local if previous.files.get(path) == self._local[path]
            }
            try:
                self._apply(merge, record)
                record.digests = list(versions)
            finally:  # after an interruption, the files that were written must not count as the user's
                self._records.save_delivery(self._directory, record)
        return len(versions) == len(outputs)

    def _source(self, machines: list[Machine]) -> OutputSource:
        finished = [machine for machine in machines if self._job.statuses[machine].state is JobState.FINISHED]
        machine = (finished or machines)[0]
        return OutputSource(machine.key, machine.name, bool(finished))

    def _read_version(self, source: OutputSource, root: Path) -> Version:
        """Hash a downloaded directory, and delete the files that an earlier one has too."""
        if root.is_file():  # the script wrote a file under the directory's name
            file = root.rename(root.with_suffix(".file"))
            root.mkdir()
            file.rename(root / self._job.info.output.rpartition("/")[2])
        digests = {}
        for path in _files_in(root):
            if not path.startswith(f"{OTHER_VERSIONS}/"):
                digests[path] = fingerprint(root / path).digest
                if self._staged.setdefault((path, digests[path]), root / path) != root / path:
                    files.remove(root / path)
        return Version(source.name, source.is_finished, digests)

    def _read_local(self, versions: Iterable[Version], previous: DeliveryRecord) -> dict[str, LocalFile]:
        paths = {path for version in versions for path in version.files}
        for prefix in checkpoint_directories(paths):
            paths |= {f"{prefix}{file.name}" for file in (self._directory / prefix).glob("step-*")}
            paths |= {f"{prefix}chunks/{file.name}" for file in (self._directory / prefix).glob("chunks/*")}
        local = {}
        for path in paths | self._shipped.keys() | previous.files.keys():
            if (self._directory / path).is_file():
                known = [file for file in (self._shipped.get(path), previous.files.get(path)) if file]
                current = self._local[path] = fingerprint(self._directory / path, *known)
                local[path] = LocalFile(current.digest, any(file.digest == current.digest for file in known))
        return local

    def _apply(self, merge: Merge, record: DeliveryRecord) -> None:
        written = []
        for choice in merge.writes:
            if self._is_unchanged(choice.path):
                self._move(choice, self._directory / choice.path)
                info = (self._directory / choice.path).stat()
                record.files[choice.path] = Fingerprint(info.st_size, info.st_mtime_ns, choice.digest)
                written.append(self._directory / choice.path)
            else:
                merge.conflicts.append(choice)
        files.sync_many((), {path.parent for path in written})
        deletions = [path for path in merge.deletions if self._is_unchanged(path)]
        for path in deletions:
            files.remove(self._directory / path)
            record.files.pop(path, None)
            self._remove_empty_parents(path)
        removed = f", and removed {_count(deletions)} that the job had deleted" if deletions else ""
        self._report(f"Stored the results in {self._name}: {_count(written)} new or changed{removed}.")
        for note in merge.notes:
            self._report(note)
        self._set_aside(merge)

    def _is_unchanged(self, path: str) -> bool:
        """Return whether ``path`` is as it was when the merge was planned, and nothing else is in its way."""
        target = self._directory / path
        parent = next(parent for parent in target.parents if os.path.lexists(parent))
        if not parent.is_dir() or not parent.resolve().is_relative_to(self._directory) or target.is_symlink():
            return False
        known = self._local.get(path)
        if not target.exists():
            return True
        return known is not None and target.is_file() and fingerprint(target, known) == known

    def _move(self, choice: Choice, target: Path) -> None:
        target.parent.mkdir(parents=True, exist_ok=True)
        files.replace(self._staged[choice.path, choice.digest], target)

    def _remove_empty_parents(self, path: str) -> None:
        with suppress(OSError):
            for parent in list(Path(path).parents)[:-1]:
                (self._directory / parent).rmdir()

    def _set_aside(self, merge: Merge) -> None:
        root = self._directory / OTHER_VERSIONS
        if root.exists():
            shutil.rmtree(root)
        if not merge.differing and not merge.conflicts:
            return
        root.mkdir()
        (root / ".gitignore").write_text("*\n", encoding="utf-8")
        for choice in (*merge.differing, *merge.conflicts):
            self._move(choice, root / re.sub(r"^\.|[^\w.-]", "_", choice.machine) / choice.path)
        where = f"{os.path.join(self._name, OTHER_VERSIONS)} until the next results arrive"
        if merge.conflicts:
            paths = join_names(sorted({choice.path for choice in merge.conflicts}, key=len))
            self._report(
                "warning: These results would replace local changes, so they were not stored in place: "
                f"{paths}. They are in {where}."
            )
        if merge.differing:
            paths = join_names(sorted({choice.path for choice in merge.differing}))
            machines = join_names(sorted({choice.machine for choice in merge.differing}))
            self._report(
                f"These files differ between the machines: {paths}. The versions of {machines} are in "
                f"{where}."
            )


def _files_in(root: Path) -> list[str]:
    paths = (Path(parent, name) for parent, _, names in os.walk(root) for name in names)
    return [path.relative_to(root).as_posix() for path in paths]


def _count(items: list[str] | list[Path]) -> str:
    return f"{len(items):,} file{'s' * (len(items) != 1)}"


def _display_name(directory: Path) -> str:
    with suppress(ValueError, OSError):
        if (cwd := Path.cwd()) != cwd.parent:
            return os.fspath(directory.relative_to(cwd))
    return os.fspath(directory)
