"""The peer's access to the disk store. All I/O runs on threads, and callbacks run on the event loop."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from frogzmq.errors import ContentNotFound, FrogError, InternalError
from frogzmq.fabric.core import events
from frogzmq.fabric.daemon.driver import Driver
from frogzmq.fabric.daemon.workers import WorkerThreads
from frogzmq.fabric.store.settings import StoreSettings
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.content import ChunkRef
from frogzmq.fabric.wire.frames import Buffer
from frogzmq.fabric.wire.messages.store import Holding

if TYPE_CHECKING:
    from concurrent.futures import ThreadPoolExecutor

    from frogzmq.fabric.store.disk import Store, StoreEntry

log = logging.getLogger(__name__)

T = TypeVar("T")

POLL_INTERVAL_S = 5.0
THREADS = {"read": 2, "write": 2, "index": 2}  # separate pools, so that slow writes do not delay serving


class StoreDisk:
    """Reads and writes chunks, and keeps the core informed of the store's entries.

    The store is opened, and threads are started, on first use. They are separate from the driver's workers,
    which a slow disk must not block. The core's windows bound the queues. As a periodic task, this polls the
    entries while another machine is connected.
    """

    def __init__(self, driver: Driver, workers: WorkerThreads, settings: StoreSettings) -> None:
        self.deadline = math.inf
        self._driver = driver
        self._workers = workers
        self._settings = settings
        self._store: Store | None = None
        self._lock = threading.Lock()  # guards ``_store`` and ``_is_closed``
        self._is_closed = False
        self._pools: dict[str, ThreadPoolExecutor] = {}
        self._version: int | None = None
        self._last_error = ""
        self._is_refreshing = False
        self._refresh_again: list[Callable[[], None]] = []  # requests that the running refresh may miss
        self._written_since: dict[object, set[str]] = {}  # one set for each running ``list_chunks``

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
        for pool in self._pools.values():
            pool.shutdown(wait=False, cancel_futures=True)

    def _open(self) -> Store:
        from frogzmq.fabric.store.disk import Store  # imports SQLite, which an idle peer does not need

        with self._lock:
            if self._store is None:
                self._store = Store.of_settings(self._settings)
            return self._store

    def _submit(
        self,
        pool: str,
        task: Callable[[Store], T],
        on_result: Callable[[T], None],
        on_error: Callable[[FrogError], None],
    ) -> None:
        def run() -> None:
            outcome: tuple[Callable[[Any], None], object]
            try:
                outcome = on_result, task(self._open())
            except FrogError as error:
                outcome = on_error, error
            except Exception as error:
                log.exception("An operation on the store in %s failed.", self._settings.directory)
                failure = InternalError(f"Cannot use the store in {self._settings.directory}: {error}")
                outcome = on_error, failure
            with self._lock:
                if not self._is_closed:
                    self._workers.call_soon(*outcome)

        if pool not in self._pools:
            from concurrent.futures import ThreadPoolExecutor

            self._pools[pool] = ThreadPoolExecutor(THREADS[pool], f"frogzmq-store-{pool}")
        self._pools[pool].submit(run)

    def _warn(self, error: FrogError) -> None:
        if str(error) != self._last_error:
            self._last_error = str(error)
            log.warning("Cannot read the store: %s", error)

    # ----------------------------------------------------------------------- chunks
    def read(self, digest: str) -> None:
        def report(data: bytes | None) -> None:
            self._driver.feed(events.StoreChunkRead(None, digest, data))
            if data is None:
                self.refresh_soon()  # the store may have found that an entry is no longer complete

        def fail(error: FrogError) -> None:
            self._warn(error)
            report(None)

        self._submit("read", lambda store: store.read_chunk(digest), report, fail)

    def write(self, digest: str, data: Buffer) -> None:
        def report(_: None) -> None:
            for written in self._written_since.values():
                written.add(digest)
            self._driver.feed(events.StoreChunkWritten(digest))

        def fail(error: FrogError) -> None:
            self._driver.feed(events.StoreChunkWritten(digest, type(error).__name__, str(error)))

        self._submit("write", lambda store: store.write_chunk(digest, data), report, fail)

    def list_chunks(
        self,
        content: str,
        on_result: Callable[[tuple[ChunkRef, ...], set[str]], None],
        on_error: Callable[[FrogError], None],
    ) -> None:
        """Call ``on_result`` with the chunks of a manifest, and the digests of those that are stored."""
        token = object()
        self._written_since[token] = set()

        def load(store: Store) -> tuple[tuple[ChunkRef, ...], set[str]]:
            manifest = store.manifest(content)
            if manifest is None:
                raise ContentNotFound(f"The manifest of {content[:12]} is not in {store.directory}.")
            return manifest.chunks, {
                ref.digest for ref in {*manifest.chunks} - {*store.missing(manifest.chunks)}
            }

        def report(result: tuple[tuple[ChunkRef, ...], set[str]]) -> None:
            on_result(result[0], result[1] | self._written_since.pop(token))

        def fail(error: FrogError) -> None:
            del self._written_since[token]
            on_error(error)

        self._submit("index", load, report, fail)

    # ---------------------------------------------------------------------- entries
    def run(self, now: float) -> None:
        self.deadline = now + POLL_INTERVAL_S if self._driver.core.peers.reachable() else math.inf
        self.refresh_soon()

    def on_link_change(self, event: events.PeerUp | events.PeerDown) -> None:
        if self.deadline == math.inf:
            self.run(self._driver.clock())

    def refresh_soon(self) -> None:
        if not self._is_refreshing:
            self.refresh(lambda: None)

    def refresh(self, callback: Callable[[], None]) -> None:
        """Read the entries, gossip them if they have changed, and then call ``callback``."""
        self._refresh_again.append(callback)
        self._start_refresh()

    def _start_refresh(self) -> None:
        if self._is_refreshing or not self._refresh_again:
            return
        callbacks, self._refresh_again = self._refresh_again, []
        self._is_refreshing = True

        def finish(result: tuple[int, list[StoreEntry]] | None) -> None:
            self._is_refreshing = False
            if result is not None:
                self._version, entries = result
                core = self._driver.core
                core.exchange.stored = frozenset(entry.digest for entry in entries)
                holdings = [_holding(entry) for entry in entries if entry.announced]
                core.holdings.publish(holdings, self._driver.clock())
            for callback in callbacks:
                callback()
            self._start_refresh()

        def fail(error: FrogError) -> None:
            self._warn(error)
            finish(None)

        if self._store is None and not self._settings.directory.exists():
            finish(None)
        else:
            self._submit("index", self._read_entries, finish, fail)

    def _read_entries(self, store: Store) -> tuple[int, list[StoreEntry]] | None:
        """Return the version and the complete entries, labeled ones first, or None if nothing changed."""
        version = store.version()
        if version == self._version:
            return None
        complete = (entry for entry in store.entries() if entry.complete)
        return version, sorted(complete, key=lambda entry: not entry.label)


def _holding(entry: StoreEntry) -> Holding:
    label = entry.label[: limits.LABEL_CHARS]
    return Holding(digest=entry.digest, kind=entry.kind, size=entry.size, label=label)
