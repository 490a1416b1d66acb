"""Keeps the files of queued jobs in the keeper's store, so that their launcher can go offline."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial

from frogzmq.base.types import PeerId
from frogzmq.errors import StoreFull
from frogzmq.fabric.store.disk import Store
from frogzmq.fleet.remote.worker.downloads import Downloader
from frogzmq.fleet.remote.worker.job import JobContext
from frogzmq.fleet.remote.worker.queue.entries import Content, Needs


@dataclass
class _Item:
    cancel: threading.Event = field(default_factory=threading.Event)
    holds: ExitStack = field(default_factory=ExitStack)
    is_complete: bool = False
    done_bytes: int = 0
    total_bytes: int = 0

    def report(self, text: str, done_bytes: int, total_bytes: int) -> None:
        self.done_bytes, self.total_bytes = done_bytes, total_bytes


class QueuedFiles:
    """Downloads and holds content. ``in`` tests whether it is complete. Hold the worker's lock to use it.

    Args:
        on_failure: Called with content that cannot be stored, and the reason.
    """

    def __init__(self, context: JobContext, on_failure: Callable[[Content, str], None]) -> None:
        self._context = context
        self._on_failure = on_failure
        self._items: dict[Content, _Item] = {}

    def __contains__(self, content: object) -> bool:
        return content in self._items and self._items[content].is_complete

    def progress(self, content: Content) -> tuple[int, int]:
        item = self._items.get(content, _Item())
        return item.done_bytes, item.total_bytes

    def keep(self, wanted: Mapping[Content, Needs], me: PeerId) -> None:
        """Start downloading what is new, and release all other content."""
        for content in self._items.keys() - wanted.keys():
            item = self._items.pop(content)
            item.cancel.set()
            if item.is_complete:
                item.holds.close()
        for content, needs in wanted.items():
            if content not in self._items:
                item = self._items[content] = _Item()
                work = partial(self._fetch, needs, item, copy=needs.launcher != me)
                self._context.in_background(work, partial(self._finish, content, item))

    def _fetch(self, needs: Needs, item: _Item, *, copy: bool) -> None:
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

        def require(digest: str) -> None:
            store.check(digest)
            downloader.require(digest)

        for digest in needs.content:
            item.holds.enter_context(store.hold(digest))
        for digest in needs.content:
            downloader.use([digest], "the files of a queued job", partial(require, digest))
            if copy:
                _own_chunks(store, digest)

    def _finish(self, content: Content, item: _Item, error: str) -> None:
        with self._context.changed:
            item.is_complete = not error and not item.cancel.is_set()
            if item.is_complete:
                self._context.ask_workers()
                return
            item.holds.close()
            if not item.cancel.is_set():
                del self._items[content]
                self._on_failure(content, error)


def _own_chunks(store: Store, digest: str) -> None:
    """Copy the chunks for which the store refers to a checkout, because a job here may change it."""
    manifest = store.require_manifest(digest)
    with suppress(StoreFull), store.writing(manifest, copy=True):
        for chunk in store.missing(manifest.chunks, owned=True):
            store.ensure_owned(chunk, store.require_chunk(manifest, chunk))
        store.commit(manifest, announce=False)
