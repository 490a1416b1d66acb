"""One machine's output directory, and its last synchronized snapshot.

The store has a copy of every file in the snapshot, because programs overwrite their checkpoints in place.
Files are cut as in any other content, but never packed, so that each one can be compared by its chunks.
"""

from __future__ import annotations

import logging
import os
import shutil
import stat
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from pathlib import Path

from frogzmq.base.files import write_atomic
from frogzmq.base.platform import files
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import job_files_dir
from frogzmq.fabric.store import listing
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import add_chunks, let_timestamps_settle
from frogzmq.fabric.store.scanning import Scope, Source, scan
from frogzmq.fabric.store.spans import FileState
from frogzmq.fabric.wire.content import CUT_BYTES, ChunkRef, ContentManifest
from frogzmq.fabric.wire.outputs import OutputEntry, SyncRecord
from frogzmq.integrations.programs.output_sync.assembly import Assembly
from frogzmq.integrations.programs.output_sync.merging import Entries

logger = logging.getLogger("frogzmq.programs.output_sync.directory")

THREADS = 4
BATCH_CHUNKS = 1024  # are queued for the threads at a time


class SyncedDirectory:
    """The directory ``output`` of the job in ``job_dir``.

    Attributes:
        marker: A file that exists while the machines' directories could combine into a mixed checkpoint.
    """

    def __init__(self, job_dir: Path, output: str, store: Store) -> None:
        self.root = Path(os.path.realpath(job_files_dir(job_dir)), output)
        self.marker = job_dir / "sync-incomplete"
        self._staging = job_dir / "sync-staging"
        self.bundle_name = f"synchronized output of job {job_dir.name}"
        self.store = store
        self.threads = ThreadPoolExecutor(THREADS, "frogzmq-sync")
        self.record = SyncRecord()
        self._record_path = job_dir / "sync.json"
        self._known: dict[str, tuple[FileState, OutputEntry]] = {}  # the files that need not be read again
        with suppress(FileNotFoundError):
            self.record = SyncRecord.model_validate_json(self._record_path.read_bytes())

    def read(self) -> Entries:
        """List the directory, and copy the new chunks into the store."""
        if not self.root.exists():
            return {}
        if not self.root.is_dir():
            raise ConfigError("It is a file. Give --output a directory, and let the script write into that.")
        scope = Scope(os.path.realpath(self.root), keeps_links=True)
        found = scan(scope, self.store.private_dirs, logger.debug)
        entries = {path: OutputEntry(kind="link", target=target) for path, target in found.links.items()}
        root = Source(listing.FileEntry("", is_directory=True), FileState.of(found.info), found.info.st_mode)
        for source in (root, *found.sources):
            with suppress(FileNotFoundError):  # deleted since the scan
                entries[source.entry.path] = self._describe(source)
        self._known = {path: known for path, known in self._known.items() if path in entries}
        return entries

    def _describe(self, source: Source) -> OutputEntry:
        path, state = source.entry.path, source.state
        entry = self.record.entries.get(path)
        if source.entry.is_directory:
            if entry is not None and entry.kind == "directory":
                return entry
            return OutputEntry(kind="directory", mtime_ns=state.mtime_ns, mode=source.mode)
        if entry is not None and self._known.get(path) == (state, entry):
            return entry
        let_timestamps_settle([source])
        is_settled = not state.unsettled_ns(time.time_ns())
        # A log that differs between the machines stays local as long as it only grows.
        if entry is None or path not in self.record.local or not _begins_with(self.root / path, entry):
            chunks = tuple(self._add_file(self.root / path, state.size))
            entry = OutputEntry(kind="file", chunks=chunks, mtime_ns=state.mtime_ns, mode=source.mode)
        if is_settled:  # a file that has changed meanwhile has another state, and is read again next time
            self._known[path] = state, entry
        return entry

    def _add_file(self, path: Path, size: int) -> Iterator[ChunkRef]:
        def add(offset: int) -> ChunkRef | None:
            data = _read_chunk(path, offset, size)
            return self._add_chunk(data) if data else None  # the file may have shrunk

        offsets = iter(range(0, size, CUT_BYTES))
        while batch := list(islice(offsets, BATCH_CHUNKS)):
            run = self.threads.map if len(batch) > 1 else map
            yield from filter(None, run(add, batch))

    def _add_chunk(self, data: bytes) -> ChunkRef:
        chunk = ChunkRef.of(data)
        self.store.ensure_owned(chunk, data)
        return chunk

    def bundle(self, entries: Iterable[OutputEntry]) -> ContentManifest:
        """Add the entries' chunks to the store as one file. A random chunk makes it this job's own."""
        chunks = dict.fromkeys(chunk for entry in entries for chunk in entry.chunks)
        data = [self._add_chunk(os.urandom(16)), *chunks]
        file = listing.FileEntry("", sum(chunk.size for chunk in data))
        return add_chunks(self.store, [file], data, self.bundle_name)

    def save(self, record: SyncRecord) -> None:
        """Replace the snapshot. Its bundle must be pinned."""
        write_atomic(self._record_path, record.model_dump_json(), "synchronized snapshot", private=True)
        self.record = record

    def prune(self) -> None:
        """Delete the staged and the replaced files, and all bundles except that of the snapshot."""
        files.remove_tree(self._staging)
        for entry in self.store.entries():
            if entry.name == self.bundle_name and entry.digest != self.record.bundle:
                self.store.remove(entry.digest)

    def stage(self, old: Entries, new: Entries) -> Assembly:
        """Begin the files and links that ``apply`` needs, without changing the directory."""
        for path in old.keys() | new.keys():
            parent = path.rpartition("/")[0]
            if old.get(path) is not new.get(path) and parent in old and old[parent].kind == "directory":
                self._refuse_link(self.root / parent)
        files.remove_tree(self._staging)  # an earlier script of the job may have left it
        self._staging.mkdir()
        assembly = Assembly(self.store)
        for path, entry, staged in self._writes(old, new):
            if entry.kind == "link":
                is_directory = not (self.root / path).parent.joinpath(entry.target).is_file()
                files.create_link(staged, entry.target, is_directory=is_directory)
            elif entry.kind == "file":
                assembly.add_file(staged, entry.chunks)
        return assembly

    def _refuse_link(self, directory: Path) -> None:
        if os.path.realpath(directory) != os.fspath(directory):
            raise ConfigError(
                f"Another machine has changed {directory}, which is behind a symbolic link here. Use a "
                "directory, or a relative link that stays inside the output directory."
            )

    def _writes(self, old: Entries, new: Entries) -> Iterator[tuple[str, OutputEntry, Path]]:
        """Yield the entries that differ, outermost first, with their paths in the staging directory."""
        for number, (path, entry) in enumerate(new.items()):
            if entry is not old.get(path):
                yield path, entry, self._staging / str(number)

    def apply(self, old: Entries, new: Entries) -> None:
        """Change the directory from ``old`` to ``new``."""
        for path in sorted(old, key=listing.sort_key, reverse=True):
            if path not in new or new[path].kind != old[path].kind:
                files.remove_tree(self.root / path, check=True)
        for path, entry, staged in self._writes(old, new):
            target = self.root / path
            if entry.kind == "directory":
                target.mkdir(entry.mode & 0o777 | stat.S_IRWXU, parents=True, exist_ok=True)
            elif entry.kind == "link" or not _append(staged, target, old.get(path)):
                if os.path.lexists(target):  # deleting a large file is slow, so `prune` does that
                    files.replace(target, staged.with_suffix(".old"))
                files.replace(staged, target)
            if entry.kind == "file":
                os.utime(target, ns=(entry.mtime_ns, entry.mtime_ns))
                with suppress(OSError):  # some file systems have no permissions
                    target.chmod(entry.mode & 0o777 | stat.S_IRUSR)
                self._known[path] = FileState.of(target.stat())._replace(size=entry.size), entry


def _read_chunk(path: Path, offset: int, size: int) -> bytes:
    """Return one chunk of the first ``size`` bytes of a file."""
    with open(files.open_file(path, os.O_RDONLY), "rb") as file:
        file.seek(offset)
        return file.read(min(CUT_BYTES, size - offset))


def _begins_with(path: Path, entry: OutputEntry) -> bool:
    offsets = range(0, entry.size, CUT_BYTES)
    chunks = (ChunkRef.of(_read_chunk(path, offset, entry.size)) for offset in offsets)
    return entry.kind == "file" and all(next(chunks, None) == chunk for chunk in entry.chunks)


def _append(staged: Path, target: Path, old: OutputEntry | None) -> bool:
    """Extend ``target`` if it has only grown. A process that logs to it would not notice a replacement."""
    if old is None or not _begins_with(staged, old):
        return False
    if target.is_symlink() or target.stat().st_nlink > 1 or not os.access(target, os.W_OK):
        return False
    with staged.open("rb") as source, target.open("ab") as file:
        source.seek(old.size)
        shutil.copyfileobj(source, file)
    return True
