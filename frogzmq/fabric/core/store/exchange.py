"""The entry point of the store's protocol, which dispatches events and messages to its components."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from frogzmq.base.types import PeerId
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.core.effects import Effect, Send
from frogzmq.fabric.core.settings import Counters
from frogzmq.fabric.core.store.availability import AvailabilityReporter
from frogzmq.fabric.core.store.fetcher import ChunkFetcher
from frogzmq.fabric.core.store.links import Links
from frogzmq.fabric.core.store.server import ChunkServer
from frogzmq.fabric.wire.messages import store
from frogzmq.fabric.wire.messages.base import Control

SERVING_LINGER_S = 3.0  # the peer counts as busy for this long after a request for chunks

EventHandler = Callable[[Any, float, list[Effect]], None]
MessageHandler = Callable[[PeerId, Any, float, list[Effect]], None]


class ChunkExchange:
    """Fetches and serves chunks by digest. Payloads pass through it as opaque objects.

    This machine can be its own source, for example if one process offers what another one fetches. Messages
    that it addresses to itself are handled here and never reach the driver.
    """

    def __init__(
        self, links: Links, holders: Callable[[str], list[PeerId]], stats: Counters, rng: Random
    ) -> None:
        self.links = links
        self.stored: frozenset[str] = frozenset()  # the complete content in the disk store
        self.fetcher = fetcher = ChunkFetcher(links, holders, rng)
        self._stats = stats
        self._server = server = ChunkServer(links)
        self._reporter = AvailabilityReporter(
            links.me, fetcher, lambda content: content in self.stored or server.is_offered(content)
        )
        self._link_changes: deque[tuple[PeerId, bool]] = deque()
        self._is_running = False
        event_handlers: dict[type, EventHandler] = {
            events.FetchStarted: fetcher.on_started,
            events.FetchAcknowledged: fetcher.on_acknowledged,
            events.ContentOffered: server.on_offered,
            events.TransferClosed: self._on_closed,
            events.StoreChunkRead: server.on_read,
            events.StoreChunkReceived: self._on_chunk,
            events.StoreChunkWritten: fetcher.on_written,
        }
        self._message_handlers: dict[type[Control], MessageHandler] = {
            store.ContentQuery: self._on_query,
            store.ContentStatus: fetcher.on_status,
            store.RequestChunks: server.on_request,
            store.CancelChunks: server.on_cancel,
            store.ChunksUnavailable: fetcher.on_unavailable,
        }
        self.events: dict[type, EventHandler] = {
            kind: partial(self._on_event, handler) for kind, handler in event_handlers.items()
        }
        self.messages: dict[type[Control], MessageHandler] = dict.fromkeys(
            self._message_handlers, self._on_message
        )
        self.busy = False  # whether a transfer needs this peer and its links

    @property
    def deadline(self) -> float:
        deadline = min(self.fetcher.deadline, self._reporter.deadline)
        if self.busy and not self.fetcher.fetches:
            return min(deadline, self._server.last_request_at + SERVING_LINGER_S)
        return deadline

    def tick(self, now: float, out: list[Effect]) -> None:
        if now >= self._reporter.deadline:
            self._reporter.tick(now, out)
        if now >= self.fetcher.deadline:
            self._run(partial(self.fetcher.tick, now), now, out)
        self._update_busy(now)

    def on_link_change(self, peer: PeerId, now: float, out: list[Effect], *, up: bool) -> None:
        """Handle ``PeerUp`` or ``PeerDown``. Opening a link can cause one in the middle of another event."""
        self._link_changes.append((peer, up))
        if not self._is_running:
            self._run(lambda _: None, now, out)

    def _on_event(self, handler: EventHandler, event: Any, now: float, out: list[Effect]) -> None:
        self._run(partial(handler, event, now), now, out)

    def _on_message(self, peer: PeerId, message: Control, now: float, out: list[Effect]) -> None:
        self._run(partial(self._message_handlers[type(message)], peer, message, now), now, out)

    def _run(self, action: Callable[[list[Effect]], None], now: float, out: list[Effect]) -> None:
        """Run ``action`` and everything that follows from it on this machine."""
        me = self.links.me
        produced: list[Effect] = []
        self._is_running = True
        try:
            action(produced)
            while True:
                while self._link_changes:
                    peer, up = self._link_changes.popleft()
                    self.fetcher.on_link_change(peer, now, up=up)
                    self._server.on_link_change(peer, now, produced, up=up)
                self.fetcher.advance(now, produced)
                if not produced:
                    break
                batch, produced = produced, []
                for effect in batch:
                    if isinstance(effect, Send) and effect.peer == me:
                        self._message_handlers[type(effect.message)](me, effect.message, now, produced)
                    else:
                        out.append(effect)
        finally:
            self._is_running = False
        self._reporter.on_change(now)
        self._update_busy(now)

    def _update_busy(self, now: float) -> None:
        self.busy = bool(self.fetcher.fetches) or now < self._server.last_request_at + SERVING_LINGER_S

    def _on_closed(self, event: events.TransferClosed, now: float, out: list[Effect]) -> None:
        self.fetcher.on_closed(event.conn, out)
        self._server.on_closed(event.conn, out)

    def _on_query(self, peer: PeerId, query: store.ContentQuery, now: float, out: list[Effect]) -> None:
        if not self._server.may_read(peer, query.content):
            status = store.ContentStatus(content=query.content, availability=store.Availability.NONE)
            out.append(Send(peer, status))
            return
        if not self._reporter.on_query(peer, query, now, out):
            out.append(effects.RefreshStore())  # a process may have added the content since the last poll
        if query.fetching:
            self.fetcher.on_other_receiver(peer, query.content, now, out)

    def _on_chunk(self, event: events.StoreChunkReceived, now: float, out: list[Effect]) -> None:
        if event.peer != self.links.me:
            self._stats.store_bytes_received += event.size
            if any(fetch.urgent and event.digest in fetch.wanted for fetch in self.fetcher.active()):
                self.links.last_training_at = now
        if event.is_corrupt:
            self._stats.rejected_chunks += 1
            self._stats.count_rejection(event.peer)
            self.fetcher.on_corrupt(event.peer, event.digest)
        elif event.payload is not None and self.fetcher.wants(event.digest):
            self.fetcher.on_chunk(event, now, out)
        else:
            self._stats.duplicates += 1
