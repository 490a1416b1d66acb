"""Brings a job's content from other machines to the disk, and caches shared data between jobs."""

from __future__ import annotations

import os
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from frogzmq.client.store import StoreClient
from frogzmq.errors import ContentNotFound, DeadlineExceeded, FrogError, PeerUnreachable
from frogzmq.files import disk_of
from frogzmq.remote.environments import Canceled
from frogzmq.remote.worker.records import remove_tree
from frogzmq.runtime.directories import is_listening
from frogzmq.store.checkout import MissingChunks, checkout, is_intact
from frogzmq.store.disk import Store
from frogzmq.types import PeerId

FETCH_TIMEOUT_S = 3600.0  # without any progress
STALL_TIMEOUT_S = 15.0
RETRY_INTERVAL_S = 1.0
MAX_CACHED = 32
MAX_DISK_FRACTION = 0.25  # of the space that is free or already used by the cache
_CONTENT = "content"


@dataclass
class Downloader:
    """Fetches content for one job.

    ``report(text, done_bytes, total_bytes)`` receives the progress, and ``note`` writes to the job's log.
    """

    store: Store
    runtime_dir: Path
    env: Mapping[str, str]
    launcher: PeerId
    cancel: threading.Event
    report: Callable[[str, int, int], None]
    note: Callable[[str], None]

    def fetch_and_checkout(
        self,
        digest: str,
        name: str,
        dest: Path,
        *,
        writable: bool,
        make_space: Callable[[int], None] = lambda size: None,
    ) -> None:
        """Write content to ``dest``. Keep trying while no machine that has it can be reached."""
        deadline = time.monotonic() + FETCH_TIMEOUT_S
        received = 0
        logged_errors: set[type[FrogError]] = set()

        def on_received(done: int, total: int) -> None:
            nonlocal deadline, received
            if done > received:
                received = done
                deadline = time.monotonic() + FETCH_TIMEOUT_S
            self.report(f"Downloading {name}.", done, total)

        def on_written(done: int, total: int) -> None:
            self.check_canceled()
            self.report(f"Writing {name}.", done, total)

        self.report(f"Downloading {name}.", 0, 0)
        with self.store.hold(digest):
            entry = self.store.entry(digest)
            while True:
                try:
                    if not is_listening(self.runtime_dir):  # a StoreClient would start one
                        raise PeerUnreachable("This machine's peer is not running.")
                    with StoreClient(self.runtime_dir, self.env, persistent=True) as client:
                        manifest = client.fetch(
                            digest,
                            sources=[self.launcher],
                            name=entry.name if entry and entry.name else f"{name} (for a job)",
                            progress=on_received,
                            stall_timeout_s=STALL_TIMEOUT_S,
                            cancel=self.cancel,
                        )
                    make_space(manifest.size)
                    checkout(
                        self.store,
                        digest,
                        dest,
                        keep_chunks=writable,
                        read_only=not writable,
                        progress=on_written,
                    )
                    return
                except (ContentNotFound, DeadlineExceeded, PeerUnreachable, MissingChunks) as error:
                    if time.monotonic() >= deadline:
                        raise DeadlineExceeded(
                            f"Gave up on {name} after {FETCH_TIMEOUT_S:g} s without progress. {error}"
                        ) from None
                    if type(error) not in logged_errors:
                        logged_errors.add(type(error))
                        self.note(_explain_wait(name, error))
                    self.report(f"Waiting for a machine that has {name}.", 0, 0)
                self.cancel.wait(RETRY_INTERVAL_S)
                self.check_canceled()

    def check_canceled(self) -> None:
        if self.cancel.is_set():
            raise Canceled("The job was stopped.")


def _explain_wait(name: str, error: FrogError) -> str:
    text = f"Cannot download {name} yet. The worker keeps trying for {FETCH_TIMEOUT_S / 60:g} minutes."
    if isinstance(error, ContentNotFound):
        text += " If shared files have changed since the launch, stop the job and launch it again."
    return f"{text} Cause: {error}"


def remove_if_incomplete(store: Store, digest: str) -> None:
    """Call this after deleting files that the store refers to, so that the peer stops offering them."""
    with suppress(FrogError):
        entry = store.entry(digest)
        if entry is not None and not entry.pinned and not store.check(digest):
            store.remove(digest)


class CheckoutCache:
    """Read-only checkouts, which jobs use in place. The least recently used ones are evicted.

    An entry is a directory ``DIGEST-RANDOM``, whose modification time is its last use. A modified checkout is
    replaced by a new entry, because the store still reads the unchanged files from the old one.
    """

    def __init__(self, directory: Path, store: Store) -> None:
        self._directory = directory
        self._store = store
        self._lock = threading.Lock()
        self._users: Counter[str] = Counter()  # by digest

    @contextmanager
    def reserve(self, digests: list[str]) -> Iterator[None]:
        """Protect the entries of ``digests`` from eviction."""
        with self._lock:
            self._users.update(digests)
        try:
            yield
        finally:
            with self._lock:
                self._users -= Counter(digests)

    def get(self, digest: str, name: str, downloader: Downloader) -> Path:
        """Return the path of an intact checkout. Call this inside ``reserve``."""
        entries = list(self._directory.glob(f"{digest}-*"))
        entry = next((each for each in entries if is_intact(self._store, digest, each / _CONTENT)), None)
        if entry is None:
            entry = self._directory / f"{digest}-{secrets.token_hex(4)}"
            entry.mkdir(parents=True)
            try:
                downloader.fetch_and_checkout(
                    digest, name, entry / _CONTENT, writable=False, make_space=self._evict
                )
            except BaseException:
                remove_tree(entry)
                raise
        os.utime(entry)
        for outdated in set(entries) - {entry}:
            remove_tree(outdated)
        return entry / _CONTENT

    def _evict(self, needed_bytes: int) -> None:
        with self._lock:
            entries = sorted(self._directory.iterdir(), key=lambda entry: entry.stat().st_mtime_ns)
            stored = {entry.digest: entry.size for entry in self._store.entries()}
            digests = {entry: entry.name.partition("-")[0] for entry in entries}
            sizes = {
                entry: _size_on_disk(entry) if digest not in stored else stored[digest]
                for entry, digest in digests.items()
                if (entry / _CONTENT).exists()
            }
            used = sum(sizes.values())
            limit = (disk_of(self._directory).free + used) * MAX_DISK_FRACTION
            count = len(entries)
            for entry, digest in digests.items():
                if (count > MAX_CACHED or used + needed_bytes > limit) and digest not in self._users:
                    remove_tree(entry)
                    remove_if_incomplete(self._store, digest)
                    count -= 1
                    used -= sizes.get(entry, 0)


def _size_on_disk(root: Path) -> int:
    return sum(os.lstat(Path(parent, name)).st_size for parent, _, names in os.walk(root) for name in names)
