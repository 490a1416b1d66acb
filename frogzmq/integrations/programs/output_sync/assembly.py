"""Assembles files from the store's chunks, which arrive in any order."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.content import ChunkRef, ContentManifest

PASSES = 20  # over the unwritten chunks during one download, at most


class Assembly:
    """Files that are written during their download, so that little remains to be done after it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._unwritten: dict[ChunkRef, list[tuple[Path, int]]] = {}  # the files and offsets of each chunk
        self._last_pass = 0

    def add_file(self, path: Path, chunks: Iterable[ChunkRef]) -> None:
        """Create an empty file, which is to consist of ``chunks``."""
        path.write_bytes(b"")
        offset = 0
        for chunk in chunks:
            self._unwritten.setdefault(chunk, []).append((path, offset))
            offset += chunk.size

    def on_progress(self, done_bytes: int, total_bytes: int) -> None:
        """Write the chunks that have arrived, and flush them while the link is still busy."""
        number = PASSES * done_bytes // total_bytes
        if number == self._last_pass:
            return
        self._last_pass = number
        missing = set(self._store.missing(self._unwritten, owned=True))
        arrived = [chunk for chunk in self._unwritten if chunk not in missing]
        for chunk in arrived:
            if data := self._store.read_chunk(chunk.digest):
                self._write(chunk, data)
        self._store.flush(arrived)

    def finish(self, content: ContentManifest) -> None:
        """Write the remaining chunks, which ``content`` has. Raises ``MissingChunks``."""
        for chunk in list(self._unwritten):
            self._write(chunk, self._store.require_chunk(content, chunk))

    def _write(self, chunk: ChunkRef, data: bytes) -> None:
        for path, offset in self._unwritten.pop(chunk):
            with path.open("r+b") as file:
                file.seek(offset)
                file.write(data)
