"""Keeps the files of queued jobs in the keeper's store, so that their launcher can go offline."""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial

from frogzmq.base.types import PeerId
from frogzmq.fleet.remote.worker.downloads import Downloader
from frogzmq.fleet.remote.worker.job import JobContext
from frogzmq.fleet.remote.worker.queue.entries import Content, Needs


@dataclass
class _Item:
    is_copied: bool = False
    cancel: threading.Event = field(default_factory=threading.Event)
    holds: ExitStack = field(default_factory=ExitStack)
    is_complete: bool = False
    done_bytes: int = 0
    total_bytes: int = 0

    def report(self, text: str, done_bytes: int, total_bytes: int) -> None:
        self.done_bytes, self.total_bytes = done_bytes, total_bytes


_Downloads = deque[tuple[str, _Item]]  # which run one after the other


class QueuedFiles:
    """Downloads and holds content. ``in`` tests whether it is complete. Hold the worker's lock to use it.

    Args:
        on_failure: Called with a digest that cannot be stored, and the reason.
    """

    def __init__(self, context: JobContext, on_failure: Callable[[str, str], None]) -> None:
        self._context = context
        self._on_failure = on_failure
        self._items: dict[str, _Item] = {}  # by digest

    def __contains__(self, content: object) -> bool:
        return isinstance(content, tuple) and next(self._incomplete(content), None) is None

    def _incomplete(self, content: Content) -> Iterator[_Item]:
        items = (self._items.get(digest) or _Item() for digest in content)
        return (item for item in items if not item.is_complete)

    def progress(self, content: Content) -> tuple[int, int]:
        item = next(self._incomplete(content), _Item())
        return item.done_bytes, item.total_bytes

    def keep(self, wanted: Mapping[str, Needs], me: PeerId) -> None:
        """Start downloading the digests that are new, and release all others."""
        for digest in self._items.keys() - wanted.keys():
            item = self._items.pop(digest)
            item.cancel.set()
            if item.is_complete:
                item.holds.close()
        launches: defaultdict[Needs, _Downloads] = defaultdict(deque)  # a sweep has content for each line
        for digest, needs in wanted.items():
            if digest not in self._items:
                self._items[digest] = _Item(is_copied=needs.launcher != me)
                launches[needs].append((digest, self._items[digest]))
        for needs, downloads in launches.items():
            self._start_next(needs, downloads)

    def _start_next(self, needs: Needs, downloads: _Downloads) -> None:
        while downloads and downloads[0][1].cancel.is_set():
            downloads.popleft()
        if downloads:
            work = partial(self._fetch, needs, *downloads[0])
            self._context.in_background(work, partial(self._finish, needs, downloads))

    def _fetch(self, needs: Needs, digest: str, item: _Item) -> None:
        resources = self._context.resources
        store = resources.store
        downloader = Downloader(
            store,
            resources.runtime_dir,
            resources.env,
            [needs.launcher, *needs.keepers],
            needs.workers,
            item.cancel,
            item.report,
            lambda text: None,
        )

        def require() -> None:
            store.check(digest)
            downloader.require(digest)

        item.holds.enter_context(store.hold(digest))
        downloader.use([digest], "the files of a queued job", require)
        if item.is_copied:  # a job here may change the files that the store refers to
            store.own_chunks(digest)

    def _finish(self, needs: Needs, downloads: _Downloads, error: str) -> None:
        with self._context.changed:
            digest, item = downloads.popleft()
            item.is_complete = not error and not item.cancel.is_set()
            if item.is_complete:
                self._context.ask_workers()
            else:
                item.holds.close()
            if error and not item.cancel.is_set():
                del self._items[digest]
                self._on_failure(digest, error)
            self._start_next(needs, downloads)
