"""Copies the files of a running job into the store, although they may change meanwhile."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path

from frogzmq.base.files import disk_of
from frogzmq.base.platform import files
from frogzmq.base.text import format_bytes
from frogzmq.errors import StoreFull
from frogzmq.fabric.store import holds
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import PACK_BYTES, absolute_path, add_chunks
from frogzmq.fabric.store.scanning import Scan
from frogzmq.fabric.store.spans import FileState
from frogzmq.fabric.wire.content import CUT_BYTES, ChunkRef
from frogzmq.fleet.remote.snapshots import Snapshot, add_attributes


def add_live_snapshot(
    store: Store, found: Scan, name: str, open_files: Collection[str], progress: Callable[[int, int], None]
) -> tuple[Snapshot, list[str]]:
    """Add each file as far as it went during the scan, and return also those that are being written.

    This replaces the earlier content of the same ``name``.
    """
    earlier = [entry for entry in store.entries() if entry.name == name]
    needed = found.size - max((entry.size for entry in earlier), default=0)
    if needed > disk_of(store.directory).free / 2:
        raise StoreFull(f"A copy of {format_bytes(needed)} could leave the running job without disk space.")
    chunks: list[ChunkRef] = []
    pack = bytearray()

    def add_pack() -> None:
        if pack:
            chunks.append(ChunkRef.of(pack))
            store.ensure_owned(chunks[-1], pack)
            pack.clear()

    entries, unfinished, done = [], [], 0
    rows = [(found.info.st_mtime_ns, found.info.st_mode)] if os.path.isdir(found.scope.root) else []
    with store.hold(holds.IMPORT):
        for entry, state, mode in found.sources:
            path, size = absolute_path(found.scope.root, entry.path), 0
            if entry.size >= PACK_BYTES:  # so that its chunks are those of the final results
                add_pack()
            for data in _read(path, entry.size):
                pack += data
                size += len(data)
                progress(done + size, found.size)
                if len(pack) >= PACK_BYTES or entry.size >= PACK_BYTES:
                    add_pack()
            done += size
            entries.append(entry._replace(size=size))
            rows.append((state.mtime_ns, mode))
            if not entry.is_directory and (path in open_files or _state_of(path) != state):
                unfinished.append(entry.path)
        add_pack()
        content = add_chunks(store, entries, chunks, name).digest
    for stored in earlier:
        if stored.digest != content and not stored.pinned:
            store.remove(stored.digest)
    return add_attributes(store, content, rows, found.links, name), unfinished


def _read(path: str, size: int) -> Iterator[bytes]:
    """Yield up to ``size`` bytes of a file, which may have shrunk or be gone."""
    if size:
        with suppress(FileNotFoundError), open(files.open_file(Path(path), os.O_RDONLY), "rb") as file:
            while data := file.read(min(CUT_BYTES, size - file.tell())):
                yield data


def _state_of(path: str) -> FileState | None:
    with suppress(OSError):
        return FileState.of(os.stat(path))
    return None
