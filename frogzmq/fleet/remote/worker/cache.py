"""Evicts the least recently used entries of a directory that a worker keeps for later jobs."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from frogzmq.base.files import disk_of
from frogzmq.base.platform import files
from frogzmq.errors import FrogError
from frogzmq.fabric.store.disk import Store

MAX_CACHED = 32
MAX_DISK_FRACTION = 0.25  # of the space that is free or already used by the cache
KEY_CHARS = 12  # of a digest. Names are short, because Windows limits the length of paths.


def remove_if_incomplete(store: Store, digest: str) -> None:
    """Remove content whose files were deleted from the store, so that the peer stops offering it."""
    with suppress(FrogError):
        entry = store.entry(digest)
        if entry is not None and not entry.pinned and not store.check(digest):
            store.remove(digest)


class Cache(ABC):
    """The entries in ``directory``. Each is a directory whose modification time is its last use."""

    def __init__(self, directory: Path, store: Store) -> None:
        self.directory = directory
        self._store = store
        self._lock = threading.Lock()  # for choosing, moving and removing entries

    @abstractmethod
    def _unused(self) -> list[Path]:
        """Return the entries that no job needs. Hold the lock to call this."""

    @abstractmethod
    def _keys(self, entry: Path) -> Collection[str]:
        """Return the first ``KEY_CHARS`` of the digests of an entry's content."""

    def size(self) -> int:
        """Return the size of the cached content that the store knows."""
        return sum(self._sizes().values())

    def _sizes(self) -> dict[Path, int]:
        stored = {entry.digest[:KEY_CHARS]: entry.size for entry in self._store.entries()}
        return {
            path: sum(stored.get(key, 0) for key in self._keys(path)) for path in self.directory.glob("*")
        }

    def clear(self) -> None:
        """Evict everything that is unused."""
        with self._lock:
            for entry in self._unused():
                self._remove(entry)

    def shrink(self) -> bool:
        """Evict the older half of the unused entries. Return whether any is gone."""
        with self._lock:
            unused = self._oldest_first()
            victims = unused[: max(len(unused) // 2, 1)]
            for entry in victims:
                self._remove(entry)
            return any(not entry.exists() for entry in victims)

    def make_space(self, needed_bytes: int) -> None:
        """Evict until the cache would be within its limits after growing by ``needed_bytes``."""
        with self._lock:
            sizes = self._sizes()
            limit = (disk_of(self.directory).free + sum(sizes.values())) * MAX_DISK_FRACTION
            for entry in self._oldest_first():
                if len(sizes) > MAX_CACHED or (needed_bytes and sum(sizes.values()) + needed_bytes > limit):
                    self._remove(entry)
                    del sizes[entry]

    def _oldest_first(self) -> list[Path]:
        return sorted(self._unused(), key=lambda entry: entry.stat().st_mtime_ns)

    def _remove(self, entry: Path) -> None:
        keys = self._keys(entry)
        files.remove_tree(entry)
        with suppress(FrogError):
            for stored in self._store.entries():
                if stored.digest[:KEY_CHARS] in keys:
                    remove_if_incomplete(self._store, stored.digest)
