"""The worker's part in synchronizing a job's output directory. These methods block."""

from __future__ import annotations

from collections.abc import Container, Mapping
from contextlib import suppress
from pathlib import Path
from posixpath import dirname

from frogzmq.errors import FrogError
from frogzmq.fabric.store.disk import MissingChunks, Store
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobSpec
from frogzmq.fabric.wire.outputs import MAX_DELETED, SyncPoint, SyncRecord
from frogzmq.fleet.remote.snapshots import add_entries
from frogzmq.integrations.programs.hooks import SYNC_OUTPUT_VARIABLE, startup_path
from frogzmq.integrations.programs.output_sync.directory import SyncedDirectory
from frogzmq.integrations.programs.output_sync.returned import record_returned


class SyncedOutput:
    """The synchronized snapshot of the job in ``job_dir``."""

    def __init__(self, job_dir: Path, spec: JobSpec, store: Store) -> None:
        self._job_dir = job_dir
        self._spec = spec
        self._store = store

    def _directory(self) -> SyncedDirectory:
        return SyncedDirectory(self._job_dir, self._spec.output, self._store)

    def prepare(self, env: Mapping[str, str]) -> dict[str, str]:
        """Make the shipped files the first snapshot, and return the variables to add to ``env``."""
        variables = {"PYTHONPATH": startup_path(env)}  # every job has some hooks
        if self._spec.returned_files:
            record_returned(self._job_dir, self._spec.returned_files)
            variables[SYNC_OUTPUT_VARIABLE] = ""
        if not self._spec.sync_output:
            return variables
        directory = self._directory()
        try:
            directory.record_shipped(is_optional=self._spec.is_sync_optional)
        except FrogError:
            if not self._spec.is_sync_optional:
                raise
            directory.save(SyncRecord(is_optional=True))
            directory.unsynchronized.write_text("It cannot be listed.", "utf-8")
        if self._spec.retries:
            directory.unsynchronized.write_text("A job with --retries does not synchronize.", "utf-8")
        return variables | {SYNC_OUTPUT_VARIABLE: self._spec.output}

    def export(self, *, is_interrupted: bool) -> SyncPoint | None:
        """Add the snapshot of a job that has ended to the store, if it has one."""
        if not self._spec.sync_output:
            return None
        directory = self._directory()
        record = directory.record
        if directory.root.is_file() and "" not in record.entries:  # an empty snapshot would be a directory
            return None
        name = f"synchronized output of {self._spec.full_name}"
        try:
            snapshot = add_entries(self._store, record.entries, name)
        except MissingChunks:  # it was evicted after a fetch
            return None
        deleted = {_outermost(path, record.entries) for path in record.deleted}
        return SyncPoint(
            number=record.number,
            is_interrupted=is_interrupted or directory.marker.exists(),
            is_midway=directory.marker.exists(),
            deleted=sorted(path for path in deleted if len(path) <= limits.NAME_CHARS)[:MAX_DELETED],
            has_removed=directory.unsynchronized.exists(),
            **snapshot._asdict(),
        )

    def release(self) -> None:
        """Let the store evict the snapshot, if the job has one."""
        with suppress(FrogError, OSError, ValueError):
            if self._spec.sync_output:
                directory = self._directory()
                directory.prune()
                self._store.unpin(directory.record.bundle)


def _outermost(deleted: str, existing: Container[str]) -> str:
    """Return a deleted path, or the directory together with which it was deleted."""
    while dirname(deleted) and dirname(deleted) not in existing:
        deleted = dirname(deleted)
    return deleted
