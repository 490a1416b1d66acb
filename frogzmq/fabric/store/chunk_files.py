"""The chunks that the store owns: one file each, named by its digest.

A file gets its name only after it has been written completely. It is not flushed to the disk at that point:
every read is verified, so a chunk that a power loss has damaged is simply fetched again.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from frogzmq.base.digests import Buffer
from frogzmq.base.platform import files
from frogzmq.fabric.wire.content import MAX_CHUNK_BYTES, ChunkRef

DIGEST = re.compile(r"[0-9a-f]{64}")


class ChunkFiles:
    def __init__(self, directory: Path) -> None:
        self._chunks = directory / "chunks"
        self._temporary = directory / "tmp"

    def path(self, digest: str) -> Path:
        return self._chunks / digest[:2] / digest

    def read(self, digest: str) -> bytes | None:
        """Return a chunk, or None if its file does not match the digest. Raises ``OSError``."""
        with open(files.open_file(self.path(digest), os.O_RDONLY), "rb") as file:
            data = file.read(min(os.fstat(file.fileno()).st_size, MAX_CHUNK_BYTES + 1))
        return data if ChunkRef.of(data).digest == digest else None

    @contextmanager
    def staged(self, data: Buffer) -> Iterator[Path]:
        """Write a temporary file, which is deleted afterwards unless ``publish`` has renamed it."""
        files.make_private_dir(self._temporary)
        path = self._temporary / f"{os.urandom(8).hex()}.chunk"
        try:
            fd = files.open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, private=True)
            with open(fd, "wb") as file:
                file.write(data)  # type: ignore[arg-type]  # as in digests
            yield path
        finally:
            files.remove(path)

    def publish(self, staged: Path, digest: str) -> None:
        """Give a staged file its name, unless an earlier call has done so."""
        target = self.path(digest)
        files.make_private_dir(target.parent)
        try:
            files.replace(staged, target)
        except FileNotFoundError:
            if not target.exists():
                raise

    def delete(self, digests: Iterable[str]) -> None:
        for digest in digests:
            files.remove(self.path(digest))

    def flush(self, digests: Iterable[str]) -> None:
        """Make these chunks survive a power loss, if the store owns them."""
        paths = [path for path in map(self.path, digests) if path.exists()]
        if paths:
            files.sync_many(paths, {self._chunks, *(path.parent for path in paths)})

    def scan(self) -> Iterator[ChunkRef]:
        """Yield the name and the size of every chunk file."""
        for path in self._chunks.glob("??/*"):
            if DIGEST.fullmatch(path.name) and path.parent.name == path.name[:2]:
                with suppress(FileNotFoundError):
                    yield ChunkRef(path.name, path.stat().st_size)

    def delete_temporary(self, min_age_s: float) -> int:
        """Delete the temporary files that killed processes have left. Returns their total size."""
        freed = 0
        for path in self._temporary.glob("*.chunk"):
            with suppress(FileNotFoundError):
                info = path.stat()
                if time.time() - info.st_mtime >= min_age_s:
                    files.remove(path)
                    freed += info.st_size
        return freed
