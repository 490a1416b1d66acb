"""Caches shared models between jobs."""

from __future__ import annotations

import os
import secrets
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.fabric.store.checkout import checkout, is_intact
from frogzmq.fabric.store.disk import Store
from frogzmq.fleet.remote.concurrency import KeyLocks
from frogzmq.fleet.remote.worker.cache import KEY_CHARS, Cache
from frogzmq.fleet.remote.worker.downloads import Downloader

CONTENT = "content"


class CheckoutCache(Cache):
    """Read-only checkouts, which jobs share.

    An entry is a directory ``KEY-RANDOM``, where ``KEY`` begins with the start of the digest. A modified
    checkout is replaced by a new entry, because the store still reads the unchanged files from the old one.
    """

    def __init__(self, directory: Path, store: Store) -> None:
        super().__init__(directory, store)
        self._key_locks = KeyLocks()
        self._users: Counter[str] = Counter()  # by key

    @contextmanager
    def reserve(self, digests: list[str]) -> Iterator[None]:
        """Protect the entries of ``digests`` from eviction."""
        keys = Counter(digest[:KEY_CHARS] for digest in digests)
        with self._lock:
            self._users += keys
        try:
            yield
        finally:
            with self._lock:
                self._users -= keys

    def get(self, digest: str, name: str, downloader: Downloader) -> Path:
        """Return an intact checkout, fetching it if necessary. Call this inside ``reserve``."""
        key, outdated = digest[:KEY_CHARS], []
        with self._key_locks.hold(key, partial(downloader.wait_for_other_job, name)):
            for entry in self.directory.glob(f"{key}*"):
                if is_intact(self._store, digest, entry / CONTENT):
                    break
                outdated.append(entry)
            else:
                entry = downloader.use([digest], name, partial(self._create, digest, name, downloader))
            os.utime(entry)
            with self._lock:
                if self._users[key] <= 1:  # other jobs read a model where it is
                    for stale in outdated:
                        files.remove_tree(stale)
        return entry / CONTENT

    def _create(self, digest: str, name: str, downloader: Downloader) -> Path:
        self._store.check(digest)
        self.make_space(downloader.require(digest).size)
        entry = self.directory / f"{digest[:KEY_CHARS]}-{secrets.token_hex(3)}"
        try:
            progress = partial(downloader.report_writing, name)
            checkout(self._store, digest, entry / CONTENT, read_only=True, progress=progress)
        except BaseException:
            with self._lock:
                files.remove_tree(entry)
            raise
        self.make_space(0)
        return entry

    def _unused(self) -> list[Path]:
        return [entry for entry in self.directory.glob("*") if entry.name[:KEY_CHARS] not in self._users]

    def _keys(self, entry: Path) -> Collection[str]:
        return [entry.name[:KEY_CHARS]]
