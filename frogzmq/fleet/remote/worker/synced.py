"""The worker's part in synchronizing a job's output directory. These methods block."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from frogzmq.errors import FrogError
from frogzmq.fabric.store import holds
from frogzmq.fabric.store.disk import MissingChunks, Store
from frogzmq.fabric.wire.launch import JobSpec
from frogzmq.fabric.wire.outputs import SyncPoint, SyncRecord
from frogzmq.fleet.remote.snapshots import add_entries
from frogzmq.integrations.programs.hooks import SYNC_OUTPUT_VARIABLE, startup_path
from frogzmq.integrations.programs.output_sync.directory import SyncedDirectory


class SyncedOutput:
    """The synchronized snapshot of the job in ``job_dir``. ``note`` adds a line to its log."""

    def __init__(self, job_dir: Path, spec: JobSpec, store: Store, note: Callable[[str], None]) -> None:
        self._job_dir = job_dir
        self._spec = spec
        self._store = store
        self._note = note

    def _directory(self) -> SyncedDirectory:
        return SyncedDirectory(self._job_dir, self._spec.output, self._store)

    def prepare(self, env: Mapping[str, str]) -> dict[str, str]:
        """Make the shipped files the first snapshot, and return the variables to add to ``env``."""
        if not self._spec.sync_output:
            return {}
        directory = self._directory()
        with self._store.hold(holds.IMPORT):
            entries = directory.read()
            bundle = directory.bundle(entries.values())
            self._store.pin(bundle.digest)
        directory.save(SyncRecord(entries=entries, bundle=bundle.digest))
        return {SYNC_OUTPUT_VARIABLE: self._spec.output, "PYTHONPATH": startup_path(env)}

    def export(self, *, is_interrupted: bool) -> SyncPoint | None:
        """Add the snapshot of a job that has ended to the store, if it has one."""
        if not self._spec.sync_output:
            return None
        directory = self._directory()
        name = f"synchronized output of {self._spec.full_name}"
        try:
            snapshot = add_entries(self._store, directory.record.entries, name)
        except MissingChunks:  # it was evicted after a fetch
            return None
        is_interrupted |= directory.marker.exists()
        return SyncPoint(number=directory.record.number, is_interrupted=is_interrupted, **snapshot._asdict())

    def release(self) -> None:
        """Let the store evict the snapshot, if the job has one."""
        with suppress(FrogError, OSError, ValueError):
            if self._spec.sync_output:
                directory = self._directory()
                directory.prune()
                self._store.unpin(directory.record.bundle)
