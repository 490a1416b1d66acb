"""Runs the fetches of this machine's processes.

Each source has a window of requests that follows its speed. A chunk is requested from one source at a time,
even if several fetches need it. The exception is the end of a fetch: an idle source also gets the requests
that it would answer much sooner, and the slower request is canceled.

A background fetch *yields* while training traffic uses this machine's links or the source's. It then requests
one chunk at a time, and pauses in between so that it uses the link for ``BACKGROUND_SHARE`` of the time.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from random import Random

from frogzmq.base.types import ConnId, PeerId
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.core.connections.table import SUSPEND_THRESHOLD_S
from frogzmq.fabric.core.effects import Effect, Send
from frogzmq.fabric.core.store.fetch import Fetch
from frogzmq.fabric.core.store.links import Links
from frogzmq.fabric.core.store.source import MAX_CORRUPT_COPIES, Source
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.content import CUT_BYTES
from frogzmq.fabric.wire.messages import store

TICK_S = 0.1
QUERY_INTERVAL_S = 2.0
BACKGROUND_SHARE = 0.25
MAX_PAUSE_S = 5.0
MAX_UNWRITTEN_BYTES = 32 << 20  # no further chunks are requested while this much waits for the disk
MAX_UNDELIVERED_BYTES = 24 << 20  # requested for a process, or sent to it and not yet acknowledged
MAX_COPIES = 3  # concurrent requests for one chunk
DUPLICATE_SPEEDUP = 2.0  # a request is duplicated if that would deliver the chunk this many times as fast
MIN_DUPLICATE_GAIN_S = 0.1
MAX_ASKED_NEIGHBORS = 32
CORRUPT_SOURCE_CHUNKS = 32  # a source is abandoned if its corrupt chunks outnumber its intact ones by this


class ChunkFetcher:
    """All fetches of one peer. ``holders`` returns the machines that gossip lists for a content digest."""

    def __init__(self, links: Links, holders: Callable[[str], list[PeerId]], rng: Random) -> None:
        self.fetches: dict[ConnId, Fetch] = {}
        self.deadline = math.inf
        self._links = links
        self._holders = holders
        self._rng = rng
        self._pending: Counter[str] = Counter()  # requests and disk writes in flight, by chunk
        self._writing: dict[str, int] = {}  # chunk -> size
        self._unwritten_bytes = 0

    def active(self) -> list[Fetch]:
        return [fetch for fetch in self.fetches.values() if not fetch.is_over]

    def wants(self, digest: str) -> bool:
        return any(digest in fetch.wanted for fetch in self.active())

    def _sources(self, peer: PeerId) -> Iterator[tuple[Fetch, Source]]:
        return ((fetch, fetch.sources[peer]) for fetch in self.active() if peer in fetch.sources)

    # -------------------------------------------------------------------- processes
    def on_started(self, event: events.FetchStarted, now: float, out: list[Effect]) -> None:
        fetch = self.fetches[event.conn] = Fetch(event, self._rng, now)
        for peer in event.sources:
            if peer != self._links.me:
                fetch.add_source(peer, named=True)
        if fetch.content:
            fetch.add_source(self._links.me, named=False)
        self.deadline = min(self.deadline, now + TICK_S)
        if fetch.wanted:
            self._query(fetch, now, out)

    def on_acknowledged(self, event: events.FetchAcknowledged, now: float, out: list[Effect]) -> None:
        fetch = self.fetches.get(event.conn)
        if fetch is not None:
            fetch.undelivered_bytes = max(0, fetch.undelivered_bytes - event.size)

    def on_closed(self, conn: ConnId, out: list[Effect]) -> None:
        fetch = self.fetches.pop(conn, None)
        if fetch is not None:
            self._stop(fetch, out)

    def _stop(self, fetch: Fetch, out: list[Effect]) -> None:
        fetch.is_over = True
        for source in fetch.sources.values():
            if source.requests:
                out.append(Send(source.peer, store.CancelChunks(digests=list(source.requests))))
                self._abandon(source, list(source.requests))

    def _finish(self, fetch: Fetch, code: str, text: str, out: list[Effect]) -> None:
        """Report the outcome. A fetch into the store keeps serving others until its process disconnects."""
        self._stop(fetch, out)
        received = {peer: source.received_bytes for peer, source in fetch.sources.items()}
        senders = [(peer, size) for peer, size in received.items() if size]
        corrupt = [peer for peer, source in fetch.sources.items() if source.corrupt]
        message = store.FetchDone(code=code, text=limits.clip(text), senders=senders, corrupt=corrupt)
        out.append(effects.NotifyFetch(fetch.conn, message))

    # ------------------------------------------------------------- finding sources
    def _query(self, fetch: Fetch, now: float, out: list[Effect]) -> None:
        """Look for further sources, and connect to and query those that are due."""
        links = self._links
        if fetch.content:
            for peer in self._holders(fetch.content):
                fetch.add_source(peer, named=peer != links.me)
            # Gossip may be late, and lists neither offers nor all entries of a large store.
            if not any(
                source.queue or source.requests or source.deferred for source in fetch.sources.values()
            ):
                audience = fetch.audience
                neighbors = [peer for peer in links.neighbors() if audience is None or peer in audience]
                neighbors = [peer for peer in neighbors if links.may_see_process(peer, fetch.pid)]
                for peer in neighbors[:MAX_ASKED_NEIGHBORS]:
                    fetch.add_source(peer, named=False)
        for source in list(fetch.sources.values()):
            if now < source.query_at:
                continue
            source.query_at = now + source.query_interval_s
            source.query_interval_s = min(2 * source.query_interval_s, QUERY_INTERVAL_S)
            if source.named or source.availability:
                links.connect(source.peer, now, out)
            if fetch.content and links.is_up(source.peer):
                query = store.ContentQuery(
                    content=fetch.content,
                    fetching=fetch.to_disk,
                    session=source.session,
                    cursor=source.cursor,
                )
                out.append(Send(source.peer, query))

    def on_other_receiver(self, peer: PeerId, content: str, now: float, out: list[Effect]) -> None:
        """Use a machine that is fetching the same content as a source."""
        for fetch in self.active():
            if fetch.content == content and peer != self._links.me:
                source = fetch.sources.get(peer)
                if source is None:
                    fetch.add_source(peer, named=False)
                    self._links.connect(peer, now, out)
                    self._query(fetch, now, out)
                elif source.availability == store.Availability.NONE:
                    source.query_at = now

    def on_status(self, peer: PeerId, status: store.ContentStatus, now: float, out: list[Effect]) -> None:
        for fetch, source in self._sources(peer):
            if fetch.content == status.content:
                if status.availability and not source.availability:
                    self._links.connect(peer, now, out)
                fetch.on_status(source, status)
        for other in status.receivers:
            self.on_other_receiver(other, status.content, now, out)

    def on_link_change(self, peer: PeerId, now: float, *, up: bool) -> None:
        """Forget the requests to ``peer``, because messages in flight may have been lost."""
        for _, source in self._sources(peer):
            self._abandon(source, list(source.requests))
            source.is_lost = True
            if up:
                source.on_reconnected()
                self.deadline = min(self.deadline, now)

    # ------------------------------------------------------------------- requesting
    def advance(self, now: float, out: list[Effect]) -> None:
        """Finish the fetches that are complete, and fill the windows of the others."""
        for fetch in self.active():
            if fetch.wanted:
                self._fill_windows(fetch, now, out)
            else:
                self._finish(fetch, "", "", out)

    def _is_yielding(self, fetch: Fetch, source: Source, now: float) -> bool:
        if fetch.urgent or source.peer == self._links.me:
            return False
        return source.is_training or self._links.is_training(now)

    def _fill_windows(self, fetch: Fetch, now: float, out: list[Effect]) -> None:
        """Give each source one request in turn, until all are full or have nothing more to offer."""
        batches: defaultdict[Source, list[str]] = defaultdict(list)
        limit: dict[Source, float] = {}
        for source in fetch.sources.values():
            if (source.queue or source.deferred) and self._links.is_up(source.peer):
                if not self._is_yielding(fetch, source, now):
                    limit[source] = math.inf
                elif not source.requests and now >= source.paused_until:
                    limit[source] = CUT_BYTES
        while limit:
            for source in list(limit):
                digest = None
                if source.requested_bytes < limit[source] and self._can_request(fetch, source):
                    digest = fetch.next_chunk(source, self._pending, now)
                if digest is None:
                    del limit[source]
                else:
                    self._add_request(fetch, source, digest, now)
                    batches[source].append(digest)
        for source, digests in batches.items():
            self._send_requests(fetch, source, digests, out)

    def _can_request(self, fetch: Fetch, source: Source) -> bool:
        if not source.has_capacity(fetch.window):
            return False
        if fetch.to_disk:
            return self._unwritten_bytes < MAX_UNWRITTEN_BYTES
        requested = sum(other.requested_bytes for other in fetch.sources.values())
        return requested + fetch.undelivered_bytes < MAX_UNDELIVERED_BYTES

    def _add_request(self, fetch: Fetch, source: Source, digest: str, now: float) -> None:
        source.add_request(digest, fetch.wanted[digest], now)
        self._pending[digest] += 1

    def _send_requests(self, fetch: Fetch, source: Source, digests: list[str], out: list[Effect]) -> None:
        for repeated in (False, True):
            batch = [digest for digest in digests if (digest in source.timed_out) == repeated]
            if batch:
                request = store.RequestChunks(digests=batch, urgent=fetch.urgent, repeated=repeated)
                out.append(Send(source.peer, request))

    def _release(self, digest: str) -> None:
        """End a request or write. A chunk that is still needed and no longer in flight is queued again."""
        self._pending[digest] -= 1
        if not self._pending[digest]:
            del self._pending[digest]
            for fetch in self.active():
                fetch.requeue(digest)

    def _abandon(self, source: Source, digests: list[str]) -> None:
        for digest in digests:
            source.remove_request(digest)
            self._release(digest)

    def _duplicate_slow_requests(self, fetch: Fetch, now: float, out: list[Effect]) -> None:
        idle = [
            source
            for source in fetch.sources.values()
            if source.availability and not source.queue and self._links.is_up(source.peer)
        ]
        if not idle or not all(digest in self._pending for digest in fetch.wanted):
            return
        remaining: dict[str, float] = {}
        for other in self.active():
            for source in other.sources.values():
                for digest, time_s in source.remaining_times(now).items():
                    if digest in fetch.wanted and self._pending[digest] < MAX_COPIES:
                        remaining[digest] = min(time_s, remaining.get(digest, math.inf))
        for source in sorted(idle, key=lambda source: -source.rate):
            batch: list[str] = []
            is_yielding = self._is_yielding(fetch, source, now)
            requested = {digest for _, same in self._sources(source.peer) for digest in same.requests}
            for digest in sorted(remaining, key=remaining.__getitem__, reverse=True):
                if not self._can_request(fetch, source) or (is_yielding and source.requests):
                    break
                time_s = DUPLICATE_SPEEDUP * source.delivery_time(fetch.wanted[digest], now)
                is_faster = time_s + MIN_DUPLICATE_GAIN_S < remaining[digest]
                if is_faster and source.can_supply(digest) and digest not in requested:
                    self._add_request(fetch, source, digest, now)
                    batch.append(digest)
                    del remaining[digest]
            self._send_requests(fetch, source, batch, out)

    # -------------------------------------------------------------------- receiving
    def on_unavailable(
        self, peer: PeerId, message: store.ChunksUnavailable, now: float, out: list[Effect]
    ) -> None:
        for fetch, source in self._sources(peer):
            source.refused.update(digest for digest in message.digests if digest in fetch.wanted)
            self._abandon(source, [digest for digest in set(message.digests) if digest in source.requests])

    def on_corrupt(self, peer: PeerId, digest: str) -> None:
        for fetch, source in self._sources(peer):
            if digest in source.requests:
                source.corrupt[digest] += 1
                source.timed_out.discard(digest)
                if source.corrupt[digest] >= MAX_CORRUPT_COPIES:
                    source.refused.add(digest)
                if source.corrupt.total() > CORRUPT_SOURCE_CHUNKS + source.received_bytes // CUT_BYTES:
                    source.refused.update(fetch.wanted)
                self._abandon(source, [digest])

    def on_chunk(self, event: events.StoreChunkReceived, now: float, out: list[Effect]) -> None:
        """Hand a verified chunk to every fetch that needs it, and end all requests for it."""
        digest = event.digest
        for fetch in self.active():
            if digest not in fetch.wanted or (fetch.to_disk and digest in self._writing):
                continue
            if not fetch.to_disk and fetch.undelivered_bytes >= MAX_UNDELIVERED_BYTES:
                continue  # another fetch requested it, and this process is not reading
            if event.peer in fetch.sources:
                fetch.sources[event.peer].received_bytes += event.size
            if fetch.to_disk:
                self._writing[digest] = event.size
                self._unwritten_bytes += event.size
                self._pending[digest] += 1
                out.append(effects.WriteStoreChunk(digest, event.payload))
            else:
                fetch.undelivered_bytes += event.size
                fetch.mark_done(digest, now)
                out.append(effects.DeliverStoreChunk(fetch.conn, digest, event.payload))
        for fetch in self.active():
            for source in fetch.sources.values():
                if digest in source.requests or digest in source.timed_out:
                    self._end_request(fetch, source, event, now, out)

    def _end_request(
        self, fetch: Fetch, source: Source, event: events.StoreChunkReceived, now: float, out: list[Effect]
    ) -> None:
        digest = event.digest
        source.timed_out.discard(digest)
        if source.peer != event.peer:
            out.append(Send(source.peer, store.CancelChunks(digests=[digest])))
        else:
            source.on_delivery(digest, event.size, now)
            source.is_training = event.sender_is_training
            if digest in source.requests and self._is_yielding(fetch, source, now):
                self._pause(source, now - source.requests[digest].sent_at, now)
        if digest in source.requests:
            self._abandon(source, [digest])

    def _pause(self, source: Source, busy_s: float, now: float) -> None:
        """Pause a source after it used the link for ``busy_s``. All sources share this machine's downlink."""
        sharing = 1
        if self._links.is_training(now):
            sources = (other for fetch in self.active() for other in fetch.sources.values())
            sharing = max(1, sum(bool(other.queue or other.requests) for other in sources))
        source.paused_until = now + min(busy_s * (sharing / BACKGROUND_SHARE - 1), MAX_PAUSE_S)

    def on_written(self, event: events.StoreChunkWritten, now: float, out: list[Effect]) -> None:
        self._unwritten_bytes -= self._writing.pop(event.digest)
        for fetch in self.active():
            if fetch.to_disk and event.digest in fetch.wanted:
                if event.code:
                    self._finish(fetch, event.code, event.text, out)
                else:
                    fetch.mark_done(event.digest, now)
        self._release(event.digest)

    # ----------------------------------------------------------------------- timers
    def tick(self, now: float, out: list[Effect]) -> None:
        late_s = now - self.deadline
        for fetch in self.active():
            if late_s > SUSPEND_THRESHOLD_S:  # the time during which this machine slept is not a stall
                fetch.progress_at = min(fetch.progress_at + late_s, now)
            for source in fetch.sources.values():
                self._abandon(source, source.expire_requests(now))
            self._query(fetch, now, out)
            self._fill_windows(fetch, now, out)
            self._duplicate_slow_requests(fetch, now, out)
            in_flight = any(digest in fetch.wanted for digest in self._pending)
            if fetch.wanted and (failure := fetch.failure(self._links, now, in_flight=in_flight)):
                self._finish(fetch, *failure, out)
            elif fetch.to_disk and fetch.done_bytes != fetch.reported_bytes:
                fetch.reported_bytes = fetch.done_bytes
                progress = store.FetchProgress(done_bytes=fetch.done_bytes, total_bytes=fetch.total_bytes)
                out.append(effects.NotifyFetch(fetch.conn, progress))
        self.deadline = now + TICK_S if self.active() else math.inf
