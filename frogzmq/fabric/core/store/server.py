"""Answers requests for chunks, from the disk store or from the memory of a process that offers them."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field

from frogzmq.base.types import ConnId, PeerId
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.core.effects import Effect, Send
from frogzmq.fabric.core.store.links import Links
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.store import CancelChunks, ChunksUnavailable, RequestChunks

MAX_READS = 16  # concurrent reads from the disk, and from each process
MAX_IGNORED_REPEATS = 2  # the data that is still leaving may be other traffic, and the chunk lost
MAX_WAITING = 8 * limits.REQUESTED_CHUNKS  # unanswered requests per machine; further ones are dropped


@dataclass(slots=True)
class _Provider:
    """The disk store, or a process's offer."""

    content: str = ""
    digests: set[str] = field(default_factory=set)
    pid: int = 0
    queue: dict[str, None] = field(default_factory=dict)  # chunks to read, oldest first
    reading: set[str] = field(default_factory=set)


class ChunkServer:
    """Reads requested chunks in order and sends them. A stuck process delays only its own chunks."""

    def __init__(self, links: Links) -> None:
        self.last_request_at = -math.inf
        self._links = links
        self._providers: dict[ConnId | None, _Provider] = {None: _Provider()}  # None is the disk store
        self._waiting: dict[str, dict[PeerId, bool]] = {}  # chunk -> requester -> whether it is urgent
        self._waiting_counts: Counter[PeerId] = Counter()
        # The last chunks sent on each current link, and how often each has been requested again.
        self._sent: dict[PeerId, dict[str, int]] = {}
        self._early: dict[PeerId, RequestChunks] = {}  # requests that arrived before the link was up

    def is_offered(self, content: str) -> bool:
        return any(provider.content == content for provider in self._providers.values())

    def may_read(self, peer: PeerId, digest: str) -> bool:
        """Return whether ``peer`` may have a chunk. A partner gets only what its job shares or offers."""
        return self._links.may_see(peer, digest) or any(
            self._links.may_see_process(peer, offer.pid)
            for offer in self._providers.values()
            if digest == offer.content or digest in offer.digests
        )

    def on_offered(self, event: events.ContentOffered, now: float, out: list[Effect]) -> None:
        self._providers[event.conn] = _Provider(event.content, event.digests, event.pid)

    def on_closed(self, conn: ConnId, out: list[Effect]) -> None:
        provider = self._providers.pop(conn, None)
        if provider is not None:
            for digest in (*provider.reading, *provider.queue):
                if digest in self._waiting:
                    self._assign(digest)
            self._start_reads(out)

    def on_request(self, peer: PeerId, request: RequestChunks, now: float, out: list[Effect]) -> None:
        links = self._links
        self.last_request_at = now
        links.connect(peer, now, out)
        if not links.is_up(peer):
            if links.is_connecting(peer):
                self._early[peer] = request
            return
        # On a slow link, a request can time out while its chunk is still in flight.
        in_flight = self._sent.get(peer, {}) if request.repeated and links.is_sending(peer, now) else {}
        for digest in request.digests:
            if not self.may_read(peer, digest):
                out.append(Send(peer, ChunksUnavailable(digests=[digest])))
            elif digest in in_flight and in_flight[digest] < MAX_IGNORED_REPEATS:
                in_flight[digest] += 1
            elif self._waiting_counts[peer] < MAX_WAITING:
                requesters = self._waiting.setdefault(digest, {})
                if peer not in requesters:
                    self._waiting_counts[peer] += 1
                requesters[peer] = request.urgent or requesters.get(peer, False)
                self._assign(digest)
        self._start_reads(out)

    def on_cancel(self, peer: PeerId, message: CancelChunks, now: float, out: list[Effect]) -> None:
        for digest in message.digests:
            self._remove_request(peer, digest)
        sent = [digest for digest in message.digests if digest in self._sent.get(peer, ())]
        if sent:
            out.append(effects.DropStoreChunks(peer, sent))
            for digest in sent:
                self._sent[peer].pop(digest, None)

    def on_link_change(self, peer: PeerId, now: float, out: list[Effect], *, up: bool) -> None:
        self._sent.pop(peer, None)
        early = self._early.pop(peer, None)
        if not up:
            for digest in list(self._waiting):
                self._remove_request(peer, digest)
        elif early is not None:
            self.on_request(peer, early, now, out)

    def _remove_request(self, peer: PeerId, digest: str) -> None:
        requesters = self._waiting.get(digest, {})
        if requesters.pop(peer, None) is None:
            return
        self._waiting_counts[peer] -= 1
        if not self._waiting_counts[peer]:
            del self._waiting_counts[peer]
        if not requesters:
            del self._waiting[digest]
            for provider in self._providers.values():
                provider.queue.pop(digest, None)

    def _assign(self, digest: str) -> None:
        """Queue a read at the least busy offer that has the chunk, or else at the disk store."""
        offers = [provider for provider in self._providers.values() if digest in provider.digests]
        provider = min(
            offers,
            key=lambda offer: (digest in offer.reading, len(offer.queue) + len(offer.reading)),
            default=self._providers[None],
        )
        if digest not in provider.reading:
            provider.queue[digest] = None

    def _start_reads(self, out: list[Effect]) -> None:
        for conn, provider in self._providers.items():
            while provider.queue and len(provider.reading) < MAX_READS:
                digest = next(iter(provider.queue))
                del provider.queue[digest]
                provider.reading.add(digest)
                out.append(effects.ReadStoreChunk(conn, digest))

    def on_read(self, event: events.StoreChunkRead, now: float, out: list[Effect]) -> None:
        digest = event.digest
        provider = self._providers.get(event.conn)
        if provider is None or digest not in provider.reading:
            return
        provider.reading.remove(digest)
        if event.payload is None and event.conn is not None:
            provider.digests.discard(digest)
            if digest in self._waiting:
                self._assign(digest)
        else:
            for peer, urgent in list(self._waiting.get(digest, {}).items()):
                self._remove_request(peer, digest)
                if event.payload is None:
                    out.append(Send(peer, ChunksUnavailable(digests=[digest])))
                else:
                    self._send(peer, event, now, out, urgent=urgent)
        self._start_reads(out)

    def _send(
        self, peer: PeerId, event: events.StoreChunkRead, now: float, out: list[Effect], *, urgent: bool
    ) -> None:
        links = self._links
        if peer != links.me:
            sent = self._sent.setdefault(peer, {})
            sent[event.digest] = 0
            if len(sent) > limits.REQUESTED_CHUNKS:
                del sent[next(iter(sent))]
            if urgent:
                links.last_training_at = now
        is_training = links.is_training(now)
        # A receiver that yields limits its own share, so its chunks must not starve in the send queue too.
        background = not urgent and not is_training
        out.append(
            effects.SendStoreChunk(peer, event.digest, event.payload, event.dtype, background, is_training)
        )
