"""One machine's output directory, and its last synchronized snapshot.

The store has a copy of every file in the snapshot, because programs overwrite their checkpoints in place.
Files that are still as shipped are the exception: the launcher has them, so only their state is recorded.
Files are cut as in any other content, but never packed, so that each one can be compared by its chunks.
"""

from __future__ import annotations

import logging
import os
import re
import secrets
import shutil
import stat
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from operator import attrgetter
from pathlib import Path

from frogzmq.base.files import disk_of
from frogzmq.base.platform import files, processes
from frogzmq.base.stored import StoredFormat
from frogzmq.base.text import format_bytes
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import job_files_dir
from frogzmq.fabric.store import listing
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import absolute_path, add_chunks, let_timestamps_settle
from frogzmq.fabric.store.scanning import Scope, Source, scan
from frogzmq.fabric.store.spans import FileState
from frogzmq.fabric.wire.content import CUT_BYTES, ChunkRef, ContentManifest
from frogzmq.fabric.wire.outputs import OutputEntry, SyncRecord
from frogzmq.integrations.programs.hooks import UNSYNCHRONIZED_FILE
from frogzmq.integrations.programs.output_sync.assembly import Assembly
from frogzmq.integrations.programs.output_sync.locks import find_in_use
from frogzmq.integrations.programs.output_sync.merging import Entries

logger = logging.getLogger(__name__)

_SNAPSHOT = StoredFormat(SyncRecord, "synchronized snapshot")
THREADS = 5  # one of them runs a phase, and hands out chunks to the others
BATCH_CHUNKS = 1024  # are queued for the threads at a time
SPACE_FACTOR = 3  # new files need space in the store, in the directory, and for the program's next save
SHIPPED = OutputEntry(kind="file", mtime_ns=-1)  # stands for any file that is still as shipped
_STATE = attrgetter("st_size", "st_mtime_ns", "st_ctime_ns", "st_ino")  # a ``FileState``, but faster
_NFS_LEFTOVER = re.compile(r"\.nfs[0-9a-f]{8,}")  # a deleted file that is still open


class SyncedDirectory:
    """The directory ``output`` of the job in ``job_dir``.

    Attributes:
        marker: A file that exists while the machines' directories could combine into a mixed checkpoint.
        unsynchronized: A file that exists once the job has given up synchronizing. It may say why.
        removal_marker: A file that exists once an outdated copy may have been removed.
        entries: Those of the snapshot, including the shipped files.
        in_use: The changed files that the last ``read`` has left alone, because they are locked.
    """

    def __init__(self, job_dir: Path, output: str, store: Store) -> None:
        self.root = Path(os.path.realpath(job_files_dir(job_dir)), output)
        self.marker = job_dir / "sync-incomplete"
        self.unsynchronized = job_dir / UNSYNCHRONIZED_FILE
        self.removal_marker = job_dir / "sync-removed"
        self._staging = job_dir / "sync-staging"
        self.bundle_name = f"synchronized output of job {job_dir.name}"
        self.store = store
        self.threads = ThreadPoolExecutor(THREADS, "frogzmq-sync")
        self._record_path = job_dir / "sync.json"
        self.record = _SNAPSHOT.read(self._record_path) or SyncRecord()
        shipped = self.record.shipped
        self.entries = dict.fromkeys(shipped.keys() - self.record.deleted, SHIPPED) | self.record.entries
        self.in_use: set[str] = set()
        # The files that need not be read again while they have this state.
        self._known = {path: (state, SHIPPED) for path, state in shipped.items()}
        # The states by absolute path for which ``read`` returns the same entries again.
        self._unchanged: tuple[dict[str, tuple[int, int, int, int]], Entries] = {}, {}

    def record_shipped(self, *, is_optional: bool) -> None:
        """Make the present files the first snapshot, without reading them."""
        shipped: dict[str, tuple[int, int, int, int]] = {}

        def note(path: str, item: os.DirEntry[str]) -> bool:
            if is_file := item.is_file(follow_symlinks=False):
                shipped[path] = _STATE(os.stat(item.path))
            return is_file

        entries, sources = self._scan(note, tolerant=True)
        shipped |= {path: source.state for path, source in sources.items() if path not in entries}
        self.save(SyncRecord(entries=entries, shipped=shipped, is_optional=is_optional))

    def _scan(
        self, excludes: Callable[[str, os.DirEntry[str]], bool], *, tolerant: bool
    ) -> tuple[Entries, dict[str, Source]]:
        """Return the entries of the directories and links, and the directories and files that it found."""
        if not self.root.exists():
            return {}, {}
        scope = Scope(os.path.realpath(self.root), excludes=excludes, keeps_links=True, tolerant=tolerant)
        found = scan(scope, self.store.private_dirs, logger.debug)
        entries = {path: OutputEntry(kind="link", target=target) for path, target in found.links.items()}
        root = Source(listing.FileEntry("", is_directory=True), FileState.of(found.info), found.info.st_mode)
        sources = {source.entry.path: source for source in (root, *found.sources)}  # the root may be a file
        for path, (item, state, mode) in sources.items():
            if item.is_directory:
                entry = self.entries.get(path)
                if entry is None or entry.kind != "directory":
                    entry = OutputEntry(kind="directory", mtime_ns=state.mtime_ns, mode=mode)
                entries[path] = entry
        return entries, sources

    def read(self, *, copies: bool = True) -> Entries:
        """List the directory, and copy the new chunks into the store. Without ``copies``, read no file."""
        states, entries = self._unchanged
        with suppress(OSError):  # a new name changes the state of its directory, so none has to be listed
            if states and list(map(_STATE, map(os.stat, states))) == list(states.values()):
                return dict(entries)
        if copies:  # the store may have lost the chunks of a synchronization that has failed
            self._known = {
                path: last for path, last in self._known.items() if last[1] is self.entries.get(path)
            }
        started_ns = time.time_ns()
        entries, sources = self._list(tolerant=not copies)
        changed = {path: source for path, source in sources.items() if path not in entries}
        self.in_use = find_in_use(self.root, changed) if changed and copies else set()
        entries |= {path: self.entries[path] for path in self.in_use if path in self.entries}
        usable = [source for path, source in changed.items() if path not in self.in_use]
        if copies:
            self._require_space(sum(source.state.size for source in usable))
        for source in usable:
            with suppress(FileNotFoundError):  # deleted since the scan
                entries[source.entry.path] = self._describe(source) if copies else self._summarize(source)
        self._unchanged = {}, {}
        if not changed and not any(source.state.unsettled_ns(started_ns) for source in sources.values()):
            found = {path: self._known[path][0] for path in entries.keys() & self._known.keys()}
            found |= {path: source.state for path, source in sources.items()}
            root = os.fspath(self.root)
            self._unchanged = {absolute_path(root, path): found[path] for path in found}, dict(entries)
        return entries

    def _list(self, *, tolerant: bool) -> tuple[Entries, dict[str, Source]]:
        """Do a ``_scan``, whose entries include the files that are known."""
        unchanged = {}

        def skip(path: str, item: os.DirEntry[str]) -> bool:  # the scan would take much longer for each
            if (last := self._known.get(path)) and last[0] == _STATE(os.lstat(item.path)):
                unchanged[path] = last[1]
                return True
            return _NFS_LEFTOVER.fullmatch(item.name) is not None

        entries, sources = self._scan(skip, tolerant=tolerant)
        for path, source in sources.items():  # the root, or a link that is followed
            if (last := self._known.get(path)) and last[0] == source.state:
                unchanged[path] = last[1]
        return entries | unchanged, sources

    def _require_space(self, size: int) -> None:
        """A job that has not asked to synchronize must not run out of space because of it."""
        if size and self.record.is_optional:
            free = disk_of(self.root).free // SPACE_FACTOR
            if size > min(free, self.store.max_bytes):
                limit = "disk" if size > free else "store (store_bytes)"
                raise ConfigError(f"The {limit} has too little space for {format_bytes(size)} of new files.")

    def _summarize(self, source: Source) -> OutputEntry:
        """Describe a file by its time alone."""
        entry = self.entries.get(source.entry.path)
        if entry is None or (entry.size, entry.mtime_ns) != source.state[:2]:
            entry = OutputEntry(kind="file", mtime_ns=source.state.mtime_ns, mode=source.mode)
        let_timestamps_settle([source])
        self._known[source.entry.path] = source.state, entry
        return entry

    def _describe(self, source: Source) -> OutputEntry:
        path, state = source.entry.path, source.state
        entry = self.entries.get(path)
        let_timestamps_settle([source])
        is_settled = not state.unsettled_ns(time.time_ns())
        # A log that differs between the machines stays local as long as it only grows.
        if entry is None or path not in self.record.local or not _begins_with(self.root / path, entry):
            chunks = tuple(self._add_file(self.root / path, state.size))
            new = OutputEntry(kind="file", chunks=chunks, mtime_ns=state.mtime_ns, mode=source.mode)
            entry = self.entries[path] if new == entry else new  # identical entries are compared faster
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
        _SNAPSHOT.write(self._record_path, record)
        self.record = record

    def advance(self, entries: Entries, local: frozenset[str], bundle: str) -> None:
        """Make ``entries`` the next snapshot."""
        update = {
            "number": self.record.number + 1,
            "entries": {path: entry for path, entry in entries.items() if entry is not SHIPPED},
            "deleted": frozenset(self.record.shipped.keys() - entries.keys()),
            "local": local,
            "bundle": bundle,
        }
        self.save(self.record.model_copy(update=update))
        self.entries = entries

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
        self._staging.mkdir(exist_ok=True)  # NFS cannot delete a file that a rank still has open
        self._require_space(sum(entry.size for _, entry, _ in self._writes(old, new)))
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
                self._discard(self.root / path)
        self.root.parent.mkdir(parents=True, exist_ok=True)
        for path, entry, staged in self._writes(old, new):
            target = self.root / path
            if entry.kind == "directory":
                target.mkdir(entry.mode & 0o777 | stat.S_IRWXU, parents=True, exist_ok=True)
            elif entry.kind == "link" or not _append(staged, target, self._size_of(path, old.get(path))):
                self._discard(target)
                files.replace(staged, target)
            if entry.kind == "file":
                os.utime(target, ns=(entry.mtime_ns, entry.mtime_ns))
                with suppress(OSError):  # some file systems have no permissions
                    target.chmod(entry.mode & 0o777 | stat.S_IRUSR)
                self._known[path] = FileState.of(target.stat())._replace(size=entry.size), entry

    def _size_of(self, path: str, entry: OutputEntry | None) -> int | None:
        if entry is SHIPPED:
            return self.record.shipped[path][0]
        return entry.size if entry is not None and entry.kind == "file" else None

    def _discard(self, path: Path) -> None:
        """Leave the deletion to ``prune``. It is slow for a large file, and may fail on NFS."""
        if os.path.lexists(path):
            files.replace(path, self._staging / f"old-{secrets.token_hex(8)}")

    def remove_copies(self, paths: Collection[str]) -> set[str]:
        """Remove files, and directories that are then empty. Return the paths that are gone."""
        if not paths:
            return set()
        for marker in (self.unsynchronized, self.removal_marker):
            marker.touch()  # without them, the removals would count as the job's deletions
        pids = processes.descendants_of(os.getppid())
        written = {file for pid in pids for file in processes.written_files_of(pid)}
        for path in sorted(paths, key=listing.sort_key, reverse=True):
            target = self.root / path
            with suppress(OSError, ConfigError):
                self._refuse_link(target.parent)
                if files.is_real_directory(target):
                    target.rmdir()
                elif os.fspath(target) not in written:
                    files.remove(target)
        return {path for path in paths if not os.path.lexists(self.root / path)}


def _read_chunk(path: Path, offset: int, size: int) -> bytes:
    """Return one chunk of the first ``size`` bytes of a file."""
    with open(files.open_file(path, os.O_RDONLY), "rb") as file:
        file.seek(offset)
        return file.read(min(CUT_BYTES, size - offset))


def _begins_with(path: Path, entry: OutputEntry) -> bool:
    offsets = range(0, entry.size, CUT_BYTES)
    chunks = (ChunkRef.of(_read_chunk(path, offset, entry.size)) for offset in offsets)
    return entry.kind == "file" and all(next(chunks, None) == chunk for chunk in entry.chunks)


def _append(staged: Path, target: Path, size: int | None) -> bool:
    """Extend ``target`` if it has only grown from ``size``. A process that logs to it keeps it open."""
    if size is None or target.is_symlink() or target.stat().st_nlink > 1 or not os.access(target, os.W_OK):
        return False
    offsets = range(0, size, CUT_BYTES)
    if any(_read_chunk(staged, offset, size) != _read_chunk(target, offset, size) for offset in offsets):
        return False
    with staged.open("rb") as source, target.open("ab") as file:
        source.seek(size)
        shutil.copyfileobj(source, file)
    return True
