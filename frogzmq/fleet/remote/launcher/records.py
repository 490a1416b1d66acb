"""What this machine remembers about its launches, and about the directories that received their results.

The records are JSON files in ``launches/`` in the peer's state directory.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Literal, NamedTuple, TypeVar, cast

from blake3 import blake3
from pydantic import BaseModel, ConfigDict

from frogzmq.base.files import describe_os_error, explain_os_errors, locked_directory
from frogzmq.base.platform import files
from frogzmq.base.stored import StoredFormat
from frogzmq.errors import ConfigError, DeadlineExceeded
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import absolute_path
from frogzmq.fabric.wire.outputs import SyncPoint

MAX_RECORDS = 5000  # of each kind, which is more than a keeper can queue
MAX_PINNED_LAUNCHES = 8
MAX_AWAITED_LAUNCHES = 32  # of one working directory, for their other files
MAX_PIN_AGE_S = 14 * 86400.0
LOCK_TIMEOUT_S = 60.0
READ_BYTES = 1 << 20
LINK_PREFIX = "link:"  # followed by its target, in place of a digest


class Fingerprint(NamedTuple):
    """A file's digest, and the metadata by which a later change is noticed."""

    size: int
    mtime_ns: int
    digest: str


class NotAFile(OSError):
    """A path is neither a regular file nor a link."""


def fingerprint(path: str | Path, *known: Fingerprint | None) -> Fingerprint:
    """Hash a file, unless its metadata matches one of the ``known`` fingerprints. A link is not followed."""
    info = os.lstat(path)
    if stat.S_ISLNK(info.st_mode):
        return Fingerprint(0, 0, LINK_PREFIX + os.readlink(path).replace(os.sep, "/"))
    if not stat.S_ISREG(info.st_mode):
        raise NotAFile(errno.EINVAL, "It is not a file", os.fspath(path))
    for candidate in known:
        if candidate is not None and candidate[:2] == (info.st_size, info.st_mtime_ns):
            return candidate
    hasher = blake3()
    with open(path, "rb", buffering=0) as file:
        while data := file.read(READ_BYTES):
            hasher.update(data)
    return Fingerprint(info.st_size, info.st_mtime_ns, hasher.hexdigest())


class _Record(BaseModel):
    model_config = ConfigDict(defer_build=True)

    format: Literal[1] = 1


class LaunchRecord(_Record):
    """A launch from this machine that has an output directory."""

    root: str  #: The working directory.
    directory: str  #: The output directory or file, as an absolute path.
    shipped: dict[str, Fingerprint]  #: Its files at the launch. An output file is listed by its name.
    existed: bool = False  #: Whether it existed then.
    snapshot: str = ""  #: The digests of the job's ``shipped_output``, one after the other.
    is_abandoned: bool = False  #: Whether the user has deleted the directory, and launched into it again.

    @property
    def output(self) -> str:
        """The ``directory``, relative to the ``root``."""
        return Path(os.path.relpath(self.directory, self.root)).as_posix()


class ProjectRecord(_Record):
    """Where a launch from this machine took its files from."""

    root: str  #: The working directory.
    shipped_apart: list[str]  #: The shared paths and the output directory.
    ignored: list[str] = []  #: The outermost paths that were not shipped because of an ignore rule.


class RootRecord(_Record):
    """The launches from a working directory."""

    shipped_apart: list[str] = []  #: As in all their ``ProjectRecord``s.
    awaited: list[str] = []  #: The ids of those whose other files may still have to be fetched.


class ReturnedFile(NamedTuple):
    """One of a job's other files, as it was stored."""

    file: Fingerprint
    job: str  #: The job's full name.
    created_at: float
    stored_at: float  #: When it arrived. A job that was launched before that has not seen it.
    sweep: str = ""  #: The id of the job's sweep.
    line: int = 0


class ReturnedRecord(_Record):
    """The other files that a directory has received from all jobs."""

    files: dict[str, ReturnedFile] = {}


class AwaitedRecord(_Record):
    """The latest launch into an output directory, until this machine has fetched its results."""

    id: str
    job: str  #: The job's full name.
    workers: list[str]  #: The peer ids of the machines that may have run it.
    expected: list[str]  #: Those that were available at the launch.


class OutputSource(NamedTuple):
    """A machine that has produced an output directory."""

    key: str
    name: str
    is_finished: bool
    progress: tuple[int, int] = (0, 0)  #: This and the following fields are as in ``merging.Version``.
    score: float | None = None
    is_leader: bool = False


class DeliveryRecord(_Record):
    """The latest results that an output directory has received."""

    job: str = ""  #: The job's full name.
    attempt: str = ""  #: The id of its attempt, if it has retries.
    created_at: float = 0.0  #: When that job was launched.
    digests: list[str] = []  #: The machines' output directories that were merged (see ``results``).
    sources: dict[str, OutputSource] = {}  #: By digest. Also set if the merge was interrupted.
    files: dict[str, Fingerprint] = {}  #: The files that deliveries have written.
    missing: list[str] = []  #: The peer ids of a fixed job's machines whose results were not merged.
    outdated: dict[str, str] = {}  #: The digests of the files whose newer versions were held back.
    sync_points: dict[str, SyncPoint] = {}  #: For the ``sources`` of a job with ``--sync-output``.
    snapshot: dict[str, str] | None = None  #: The files' digests, if only such a snapshot was delivered.
    live: list[str] = []  #: Those of the ``files`` that were fetched while the job was running.


class _PinnedLaunch(BaseModel):
    model_config = ConfigDict(defer_build=True)

    pinned_at: float
    digests: list[str]


class _Pins(_Record):
    launches: dict[str, _PinnedLaunch] = {}  # by job id, oldest first


DeliveryKind = Literal["output", "others"]  #: A job's results, or its other files.
RecordT = TypeVar("RecordT", bound=_Record)


class _Format(StoredFormat[RecordT]):
    """Returns records that callers must not change, because a command reads the large ones several times."""

    def parse(self, data: bytes, source: Path | str) -> RecordT:
        return cast(RecordT, _parse_once(self, data, source))


_parse_once = lru_cache(maxsize=8)(StoredFormat.parse)
_LAUNCH = _Format(LaunchRecord, "record of a launch")
_PROJECT = _Format(ProjectRecord, "record of a launch's project")
_ROOT = _Format(RootRecord, "record of a working directory")
_RETURNED = _Format(ReturnedRecord, "record of returned files")
_AWAITED = _Format(AwaitedRecord, "record of awaited results")
_DELIVERY = _Format(DeliveryRecord, "record of delivered results")
_PINS = _Format(_Pins, "record of pinned launches")


class Records:
    """Reads and writes the records.

    One launch's unreadable record is reported. A directory's raises ``UnreadableFile``, because the next
    launch would replace it, and could then overwrite results.
    """

    def __init__(self, state_dir: Path) -> None:
        self._directory = state_dir / "launches"
        self._pruned: set[str] = set()

    def launch(self, job_id: str) -> LaunchRecord | None:
        return _LAUNCH.read_or_report(self._directory / f"job-{job_id}.json")

    def save_launch(
        self, job_id: str, root: Path, output: str, paths: Iterable[str], snapshot: str = ""
    ) -> None:
        """Remember the files with which ``output`` in ``root`` is shipped. A file needs no ``paths``."""
        directory = root / output
        delivered = self.delivery(directory).files
        top = os.fspath(directory)
        if directory.is_file():
            top, name = os.path.split(os.path.realpath(directory))
            paths = [name]
        try:
            shipped = {path: fingerprint(absolute_path(top, path), delivered.get(path)) for path in paths}
        except OSError as error:
            raise ConfigError(f"Cannot read {error.filename}: {describe_os_error(error, root)}.") from None
        record = LaunchRecord(
            root=str(root),
            directory=str(directory),
            shipped=shipped,
            existed=directory.exists(),
            snapshot=snapshot,
        )
        self._write(f"job-{job_id}", _LAUNCH, record)

    def was_deleted(self, job_id: str, full_name: str) -> bool:
        """Return whether the user has deleted or emptied a job's output directory since its launch."""
        launch = self.launch(job_id)
        if launch is None:
            return False
        directory = Path(launch.directory)
        if directory.is_file():
            return False
        delivery = self.delivery(directory)
        if not directory.is_dir():
            return launch.existed or bool(launch.shipped) or delivery.job == full_name
        had_files = bool(launch.shipped or (delivery.job == full_name and delivery.files))
        return had_files and all(path.name.startswith(".") for path in directory.iterdir())

    def project(self, job_id: str) -> ProjectRecord | None:
        """Return the record of a job, or of a sweep for all its lines."""
        return _PROJECT.read_or_report(self._directory / f"project-{job_id}.json")

    def save_project(self, job_id: str, record: ProjectRecord) -> None:
        """Record a launch, and await its other files."""
        self._write(f"project-{job_id}", _PROJECT, record)
        with self._edit_root(Path(record.root)) as root:
            root.shipped_apart = sorted({*root.shipped_apart, *record.shipped_apart})
            root.awaited = [*root.awaited, job_id][-MAX_AWAITED_LAUNCHES:]

    def root(self, root: Path) -> RootRecord | None:
        return self._read(_name_for("root", root), _ROOT)

    def settle_other_files(self, root: Path, job_ids: Collection[str]) -> None:
        """Stop awaiting the other files of these jobs or sweeps."""
        if (known := self.root(root)) and any(job_id in job_ids for job_id in known.awaited):
            with self._edit_root(root) as record:
                record.awaited = [job_id for job_id in record.awaited if job_id not in job_ids]

    @contextmanager
    def _edit_root(self, root: Path) -> Iterator[RootRecord]:
        with locked_directory(self._directory, "launch records", LOCK_TIMEOUT_S, DeadlineExceeded):
            record = (self.root(root) or RootRecord()).model_copy()
            yield record
            self._write(_name_for("root", root), _ROOT, record)

    def returned(self, directory: Path) -> dict[str, ReturnedFile]:
        record = self._read(_name_for("returned", directory), _RETURNED)
        return dict(record.files) if record else {}

    def save_returned(self, directory: Path, returned: dict[str, ReturnedFile]) -> None:
        self._write(_name_for("returned", directory), _RETURNED, ReturnedRecord(files=returned))

    def awaited(self, directory: Path) -> AwaitedRecord | None:
        return self._read(_name_for("awaited", directory), _AWAITED)

    def save_awaited(self, directory: Path, record: AwaitedRecord) -> None:
        self._write(_name_for("awaited", directory), _AWAITED, record)

    def settle(self, job_id: str) -> None:
        """Stop awaiting a job's results."""
        launch = self.launch(job_id)
        if launch and (awaited := self.awaited(Path(launch.directory))) and awaited.id == job_id:
            with suppress(OSError):
                files.remove(self._directory / f"{_name_for('awaited', Path(launch.directory))}.json")

    def abandon(self, job_id: str) -> None:
        """Stop awaiting a job's results, and do not remind the user of them."""
        self.settle(job_id)
        if launch := self.launch(job_id):
            self._write(f"job-{job_id}", _LAUNCH, launch.model_copy(update={"is_abandoned": True}))

    def delivery(self, directory: Path, kind: DeliveryKind = "output") -> DeliveryRecord:
        return self._read(_name_for(kind, directory), _DELIVERY) or DeliveryRecord()

    def save_delivery(self, directory: Path, record: DeliveryRecord, kind: DeliveryKind = "output") -> None:
        self._write(_name_for(kind, directory), _DELIVERY, record)

    def result_directories(self) -> Callable[[Path], bool]:
        """Return a test for whether a directory, given without links, has received results."""
        names = {path.stem for path in self._directory.glob("output-*.json")}
        return lambda directory: bool(names) and f"output-{_hash_path(directory)}" in names

    def pin(self, store: Store, job_id: str, digests: Iterable[str]) -> None:
        """Pin a job's content until ``unpin``, or until it is old. The user's own pins are left alone."""
        with self._edit_pins(store) as launches:
            ours = _pinned_digests(launches)
            entries = {digest: store.entry(digest) for digest in digests}
            new = [
                digest for digest, entry in entries.items() if entry and (digest in ours or not entry.pinned)
            ]
            launches[job_id] = _PinnedLaunch(pinned_at=time.time(), digests=new)
            # First, so that a crash leaves no unknown pin.
            self._write("pins", _PINS, _Pins(launches=launches))
            for digest in new:
                store.pin(digest)

    def unpin(self, store: Store, job_id: str) -> None:
        if job_id in (self._read("pins", _PINS) or _Pins()).launches:
            with self._edit_pins(store) as launches:
                launches.pop(job_id, None)

    @contextmanager
    def _edit_pins(self, store: Store) -> Iterator[dict[str, _PinnedLaunch]]:
        with locked_directory(self._directory, "launch records", LOCK_TIMEOUT_S, DeadlineExceeded):
            launches = dict((self._read("pins", _PINS) or _Pins()).launches)
            before = _pinned_digests(launches)
            yield launches
            newest = list(launches.items())[-MAX_PINNED_LAUNCHES:]
            kept = {job: launch for job, launch in newest if time.time() - launch.pinned_at < MAX_PIN_AGE_S}
            for digest in before - _pinned_digests(kept):
                if store.entry(digest) is not None:
                    store.unpin(digest)
            self._write("pins", _PINS, _Pins(launches=kept))

    def _read(self, name: str, stored: StoredFormat[RecordT]) -> RecordT | None:
        return stored.read(self._directory / f"{name}.json")

    def _write(self, name: str, stored: StoredFormat[RecordT], record: RecordT) -> None:
        with explain_os_errors(f"Cannot store the launch record in {self._directory}", self._directory):
            files.make_private_dir(self._directory)
        stored.write(self._directory / f"{name}.json", record)
        self._prune(kind=name.partition("-")[0])

    def _prune(self, kind: str) -> None:
        if kind in self._pruned:  # a sweep writes many records
            return
        self._pruned.add(kind)
        with suppress(OSError):  # another command may be pruning too
            paths = sorted(self._directory.glob(f"{kind}-*.json"), key=lambda path: path.stat().st_mtime_ns)
            for path in paths[:-MAX_RECORDS]:
                files.remove(path)


def _name_for(kind: str, directory: Path) -> str:
    return f"{kind}-{_hash_path(Path(os.path.realpath(directory)))}"


def _hash_path(path: Path) -> str:
    return blake3(os.fsencode(path)).hexdigest(16)


def _pinned_digests(launches: Mapping[str, _PinnedLaunch]) -> set[str]:
    return {digest for launch in launches.values() for digest in launch.digests}
