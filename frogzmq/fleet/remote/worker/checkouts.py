"""Caches shared data and models between jobs."""

from __future__ import annotations

import os
import secrets
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from frogzmq.base.files import disk_of
from frogzmq.base.platform import files
from frogzmq.errors import FrogError
from frogzmq.fabric.store.checkout import is_intact, restamp
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.listing import FileEntry
from frogzmq.fleet.remote.concurrency import KeyLocks
from frogzmq.fleet.remote.snapshots import Snapshot, Tree
from frogzmq.fleet.remote.worker.downloads import Downloader
from frogzmq.fleet.remote.worker.usage import size_on_disk

MAX_CACHED = 32
MAX_DISK_FRACTION = 0.25  # of the space that is free or already used by the cache
KEY_CHARS = 12  # of a digest. Names are short, because Windows limits the length of paths.
CONTENT = "content"
_ATTRIBUTES = "attributes"  # a file with the digest of those that the checkout has


def remove_if_incomplete(store: Store, digest: str) -> None:
    """Remove content whose files were deleted from the store, so that the peer stops offering it."""
    with suppress(FrogError):
        entry = store.entry(digest)
        if entry is not None and not entry.pinned and not store.check(digest):
            store.remove(digest)


class CheckoutCache:
    """Checkouts that are kept for later jobs. The least recently used ones are evicted.

    An entry is a directory ``KEY-RANDOM``, whose modification time is its last use. ``KEY`` is the start of
    the digest, or all of it if an earlier release has created the entry. A modified checkout is replaced by a
    new entry, because the store still reads the unchanged files from the old one. While a job is using a
    checkout (see ``shared_data``), the entry has a link to it instead, and another job gets its own entry.
    """

    def __init__(self, directory: Path, store: Store) -> None:
        self.directory = directory
        self._store = store
        self._lock = threading.Lock()  # for reserving, and for listing and removing entries
        self._key_locks = KeyLocks()
        self._users: Counter[str] = Counter()  # by key

    @contextmanager
    def reserve(self, digests: list[str]) -> Iterator[None]:
        """Protect the entries of ``digests`` from eviction."""
        keys = Counter(map(_key, digests))
        with self._lock:
            self._users += keys
        try:
            yield
        finally:
            with self._lock:
                self._users -= keys

    @contextmanager
    def lock(self, digest: str, on_wait: Callable[[], None] = lambda: None) -> Iterator[None]:
        """Keep other jobs from creating, copying or moving the checkouts of ``digest``.

        Do not download ``--share`` data in this block, because an ended job needs the lock to return it.
        """
        with self._key_locks.hold(_key(digest), on_wait):
            yield

    def get(self, digest: str, name: str, downloader: Downloader) -> Path:
        """Return a read-only checkout for jobs to share, fetching it if necessary. Call it in ``reserve``."""

        def write(dest: Path, make_space: Callable[[int], None]) -> None:
            checkout = partial(downloader.checkout, digest, name, dest, writable=False, make_space=make_space)
            downloader.use([digest], name, checkout)

        with self.lock(digest, lambda: downloader.wait_for_other_job(name)):
            return self.find_or_create(digest, write, read_only=True)

    def find_or_create(
        self, digest: str, write: Callable[..., None], *, read_only: bool, entries: Sequence[FileEntry] = ()
    ) -> Path:
        """Return an intact checkout that no job is using. Call this inside ``reserve`` and ``lock``.

        If there is none, ``write(path, make_space=...)`` creates it.
        """
        outdated = []
        for entry in self.directory.glob(f"{_key(digest)}*"):
            if (entry / CONTENT).exists() and not (entry / CONTENT).is_symlink():
                if is_intact(self._store, digest, entry / CONTENT, entries):
                    break
                outdated.append(entry)
        else:
            entry = self._create(digest, write)
        os.utime(entry)
        with self._lock:
            if not read_only or self._users[_key(digest)] <= 1:  # other jobs read a model where it is
                for stale in outdated:
                    files.remove_tree(stale)
        return entry / CONTENT

    def _create(self, digest: str, write: Callable[..., None]) -> Path:
        entry = self.directory / f"{_key(digest)}-{secrets.token_hex(3)}"
        entry.mkdir(parents=True)
        try:
            write(entry / CONTENT, make_space=self._evict)
        except BaseException:
            with self._lock:
                files.remove_tree(entry)
            raise
        return entry

    def restore(self, content: Path, snapshot: Snapshot, tree: Tree) -> list[str]:
        """Give an intact checkout the attributes of ``snapshot``. Returns the links that it cannot have."""
        marker = content.with_name(_ATTRIBUTES)
        is_current = marker.exists() and marker.read_bytes() == snapshot.attributes.encode()
        if is_current and content.is_dir():
            return tree.apply(content, files=False)
        files.remove(marker)
        for parent, directories, names in os.walk(content):  # the links of other attributes
            for path in (os.path.join(parent, name) for name in (*directories, *names)):
                if os.path.islink(path):
                    files.remove(Path(path))
        failed = tree.apply(content)
        restamp(self._store, snapshot.content, content, tree.entries)
        marker.write_bytes(snapshot.attributes.encode())
        return failed

    def size(self) -> int:
        """Return the size of the cached content that the store knows."""
        keys = set(self._keys().values())
        return sum(entry.size for entry in self._store.entries() if _key(entry.digest) in keys)

    def clear(self) -> None:
        """Evict everything that is not reserved."""
        with self._lock:
            for entry, key in self._keys().items():
                if key not in self._users:
                    self._remove(entry)

    def shrink(self) -> bool:
        """Evict the older half of the entries that are not reserved. Return whether any is gone."""
        with self._lock:
            unused = [entry for entry, key in self._keys().items() if key not in self._users]
            victims = sorted(unused, key=lambda entry: entry.stat().st_mtime_ns)[: max(len(unused) // 2, 1)]
            for entry in victims:
                self._remove(entry)
            return any(not entry.exists() for entry in victims)

    def _keys(self) -> dict[Path, str]:
        return {entry: _key(entry.name) for entry in self.directory.glob("*")}

    def _evict(self, needed_bytes: int) -> None:
        with self._lock:
            keys = self._keys()
            stored = {_key(entry.digest): entry.size for entry in self._store.entries()}
            sizes = {
                entry: size_on_disk(entry) if key not in stored else stored[key]
                for entry, key in keys.items()
                if (entry / CONTENT).exists()
            }
            used = sum(sizes.values())
            limit = (disk_of(self.directory).free + used) * MAX_DISK_FRACTION
            count = len(keys)
            for entry in sorted(keys, key=lambda entry: entry.stat().st_mtime_ns):
                if (count > MAX_CACHED or used + needed_bytes > limit) and keys[entry] not in self._users:
                    self._remove(entry)
                    count -= 1
                    used -= sizes.get(entry, 0)

    def _remove(self, entry: Path) -> None:
        files.remove_tree(entry)
        with suppress(FrogError):
            for stored in self._store.entries():
                if _key(stored.digest) == _key(entry.name):
                    remove_if_incomplete(self._store, stored.digest)


def _key(name: str) -> str:
    """Return the key of a digest, or of the name of an entry."""
    return name[:KEY_CHARS]
