"""Makes a file or directory equal to a snapshot, by writing only the chunks that differ.

Nothing that is already there is trusted: a chunk counts only if the store has hashed it in files whose
metadata has not changed since. An update that was interrupted is therefore completed by the next one.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.fabric.store import checkout
from frogzmq.fabric.store.disk import MissingChunks, Store
from frogzmq.fabric.store.importing import absolute_path
from frogzmq.fabric.store.spans import FileState, Location, Span, read_spans, stamp_of
from frogzmq.fabric.wire.content import ChunkRef
from frogzmq.fleet.remote.snapshots import Tree

Piece = tuple[ChunkRef, list[Span]]  # a chunk, and where it belongs


class Update:
    """Compares ``root`` with the content ``digest``, without changing it. Raises ``MissingChunks``.

    Args:
        spared: Relative paths that are left alone, because they have other content.

    Attributes:
        growth: How many more bytes it needs on the disk.
    """

    def __init__(self, store: Store, digest: str, tree: Tree, root: Path, spared: Collection[str]) -> None:
        self._store = store
        self._manifest = store.require_manifest(digest)
        self._tree = tree
        self._root = os.fspath(root)
        self._spared = spared
        self._found: dict[str, os.stat_result] = {}  # what stays, by relative path
        self._states: dict[str, FileState] = {}  # the files among that, by absolute path
        self._obsolete: list[str] = []
        if os.path.lexists(root):
            self._survey("", self._root)
        self._pieces = list(checkout.lay_out(self._manifest, tree.entries, self._root))
        self._unrecorded: set[str] = set()  # files that the store does not know as they are now
        self._stale = [piece for piece in self._pieces if not self._is_in_place(*piece)]
        self.growth = max(self._manifest.size - sum(state.size for state in self._states.values()), 0)

    def _survey(self, path: str, absolute: str) -> None:
        info, entry = os.lstat(absolute), self._tree.items.get(path)
        if path in self._spared or (stat.S_ISLNK(info.st_mode) and self._tree.is_unchanged(path, absolute)):
            return
        if entry is not None and not entry.is_directory:
            # Writing to a file that has another hard link could change an earlier job's results.
            if stat.S_ISREG(info.st_mode) and info.st_nlink == 1:
                self._found[path], self._states[absolute] = info, FileState.of(info)
                return
        elif files.is_real_directory(Path(absolute)) and (entry or leads_to(path, self._spared)):
            self._found[path] = info
            _allow(absolute, info, stat.S_IRWXU)
            for name in os.listdir(absolute):
                self._survey(f"{path}/{name}" if path else name, absolute + os.sep + name)
            return
        self._obsolete.append(absolute)

    def _is_in_place(self, ref: ChunkRef, spans: list[Span]) -> bool:
        if any(span.path not in self._states for span in spans):
            return False
        if known := self._store.known_chunk(spans, self._stamp(spans)):
            return known == ref
        self._unrecorded.update(span.path for span in spans)
        with suppress(PermissionError):
            return ChunkRef.of(read_spans(spans)[0]) == ref
        return False

    def _stamp(self, spans: list[Span]) -> bytes:
        return stamp_of(self._states[span.path] for span in spans)

    def require_chunks(self) -> None:
        """Raise ``MissingChunks`` unless the store has everything that has to be written."""
        self._record()  # so that these chunks are not downloaded
        if self._stale:
            self._store.check(self._manifest.digest)
            if self._store.missing(ref for ref, _ in self._stale):
                raise MissingChunks(f"{self._manifest.digest[:12]} is not in this machine's store.")

    def apply(self, progress: Callable[[int, int], None]) -> None:
        """Write the files, with their times and modes. Links and the times of directories are left out."""
        store, root = self._store, Path(self._root)
        if self._states or self._obsolete:  # the store may refer to the very files that are replaced
            for ref in store.missing((ref for ref, _ in self._stale), owned=True):
                store.write_chunk(ref.digest, store.require_chunk(self._manifest, ref))
        with checkout.explain_errors(root):
            for path in self._obsolete:
                files.remove_tree(Path(path), check=True)
            checkout.check_destination(root, self.growth, merge=True)
            written = self._create_files() | self._write_chunks(progress)
            if written:
                files.sync_many(map(Path, written), [root.parent])
            self._restore_attributes(written)
        self._stale = []
        self._record()

    def _create_files(self) -> set[str]:
        """Create what is missing, and cut what is too long. Returns the paths of those files."""
        root, changed = Path(self._root), set()
        new = [entry for entry in self._tree.entries if entry.path not in self._found]
        is_directory = self._tree.items[""].is_directory
        checkout.check_targets(root, new, is_directory)
        (root if is_directory else root.parent).mkdir(parents=True, exist_ok=True)
        for entry in new:
            if entry.path not in self._spared and (fd := checkout.create(root, entry)) is not None:
                os.close(fd)
                changed.add(absolute_path(self._root, entry.path))
        for path, info in self._found.items():
            if stat.S_ISREG(info.st_mode) and info.st_size > self._tree.items[path].size:
                absolute = absolute_path(self._root, path)
                _allow(absolute, info, stat.S_IWUSR)
                os.truncate(absolute, self._tree.items[path].size)
                changed.add(absolute)
        return changed

    def _write_chunks(self, progress: Callable[[int, int], None]) -> set[str]:
        done, total = 0, sum(ref.size for ref, _ in self._stale)
        for ref, spans in self._stale:
            progress(done, total)
            data = memoryview(self._store.require_chunk(self._manifest, ref))
            for path, offset, length in spans:
                if path in self._states:
                    _allow(path, os.stat(path), stat.S_IWUSR)
                fd = files.open_file(Path(path), os.O_WRONLY)
                try:
                    files.write_at(fd, data[:length], offset)
                finally:
                    os.close(fd)
                data = data[length:]
            done += ref.size
        return {span.path for _, spans in self._stale for span in spans}

    def _restore_attributes(self, written: set[str]) -> None:
        touched = set(written)
        for path, entry in self._tree.items.items():
            absolute = absolute_path(self._root, path)
            if not entry.is_directory and (absolute in written or not self._has_attributes(path)):
                self._tree.set_attributes(path, absolute)
                touched.add(absolute)
        states = {path: FileState.of(os.stat(path)) for path in touched}
        checkout.let_timestamps_settle(states.values())
        self._states |= states
        self._unrecorded |= touched

    def _has_attributes(self, path: str) -> bool:
        info = self._found[path]
        return self._tree.attributes.get(path) in (None, (info.st_mtime_ns, stat.S_IMODE(info.st_mode)))

    def _record(self) -> None:
        """Let the store refer to the chunks that are in place."""
        stale = {spans[0] for _, spans in self._stale}
        self._store.add_locations(
            Location(ref, spans, self._stamp(spans))
            for ref, spans in self._pieces
            if spans[0] not in stale and any(span.path in self._unrecorded for span in spans)
        )
        self._unrecorded.clear()


def leads_to(directory: str, paths: Collection[str]) -> bool:
    """Return whether one of the relative ``paths`` is inside ``directory``."""
    return any(path.startswith(f"{directory}/") for path in paths)


def _allow(path: str, info: os.stat_result, permissions: int) -> None:
    if info.st_mode & permissions != permissions:
        os.chmod(path, stat.S_IMODE(info.st_mode) | permissions)
