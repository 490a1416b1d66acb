"""One fetch: the chunks that it still needs, its sources, and which chunk to request from which source."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Container, Iterable
from random import Random

from frogzmq.base.text import list_some, plural
from frogzmq.base.types import PeerId
from frogzmq.fabric.core.events import FetchStarted
from frogzmq.fabric.core.store.links import Links
from frogzmq.fabric.core.store.source import BACKGROUND_WINDOW, URGENT_WINDOW, Source
from frogzmq.fabric.wire.content import CUT_BYTES
from frogzmq.fabric.wire.messages.store import Availability, ContentStatus

MAX_SOURCES = 64
MIN_DEFERRAL_S = 1.0
"""An origin with nothing else to send is asked for chunks that other receivers can supply only after this
long, or after twice its latency. Most of them arrive from those receivers in the meantime."""
SEARCH_S = 5.0  # time to find a holder, which includes connecting after this peer has just started
MAX_NAMES_SHOWN = 8


class Fetch:
    """The state of one fetch.

    A fetch with a ``content`` digest asks machines what they have. Otherwise the process has listed that.
    A fetch into the disk store is also a source for other machines, which follow its ``log``.
    """

    def __init__(self, event: FetchStarted, rng: Random, now: float) -> None:
        self.conn = event.conn
        self.pid = event.pid
        self.content = event.content
        self.audience = event.audience
        self.to_disk = event.to_disk
        self.urgent = event.urgent
        self.window = URGENT_WINDOW if event.urgent else BACKGROUND_WINDOW
        self.stall_timeout_s = event.stall_timeout_s
        missing = [ref for ref in event.chunks if ref.digest not in event.present]
        if event.to_disk:
            rng.shuffle(missing)  # receivers then request different chunks, and can exchange them
        self.wanted = {ref.digest: ref.size or CUT_BYTES for ref in missing}  # a root's size is unknown
        self.total_bytes = sum(ref.size for ref in event.chunks)
        self.done_bytes = self.total_bytes - sum(ref.size for ref in missing)
        self.reported_bytes = -1
        self.undelivered_bytes = 0  # sent to the process, and not yet acknowledged
        self.progress_at = now
        self.is_over = False
        self.sources: dict[PeerId, Source] = {}
        self.spread: set[str] = set()  # chunks that other receivers have or have requested
        self.digests = [ref.digest for ref in event.chunks] if event.to_disk else []
        self.numbers = {digest: number for number, digest in enumerate(self.digests)}
        self.session = rng.getrandbits(52) + 1
        self.log = [number for digest, number in self.numbers.items() if digest not in self.wanted]
        self._add_listed_holders(event.holders)

    # ---------------------------------------------------------------------- sources
    def _add_listed_holders(self, holders: dict[PeerId, set[str]]) -> None:
        copies = Counter(digest for digests in holders.values() for digest in digests)
        rarest_first = sorted(self.wanted, key=copies.__getitem__)
        for peer, digests in holders.items():
            source = self.sources[peer] = Source(peer, named=True)
            source.availability = Availability.PARTIAL
            source.has = digests
            source.queue.extend(digest for digest in rarest_first if digest in digests)

    def add_source(self, peer: PeerId, *, named: bool) -> None:
        if peer in self.sources:
            self.sources[peer].named |= named
            return
        if len(self.sources) >= MAX_SOURCES and named:
            useless = (other for other in self.sources.values() if other.availability == Availability.NONE)
            if (victim := next(useless, None)) is not None and not victim.requests:
                del self.sources[victim.peer]
        if len(self.sources) < MAX_SOURCES:
            self.sources[peer] = Source(peer, named=named)

    def on_status(self, source: Source, status: ContentStatus) -> None:
        """Record what a source has."""
        availability = status.availability
        if availability == Availability.PARTIAL and not self.to_disk:
            availability = Availability.COMPLETE  # every receiver has the manifest, and may have the rest
        if availability == Availability.NONE and source.availability == Availability.COMPLETE:
            return  # it has lost at least one chunk, but may still have the others
        if availability != source.availability:
            source.is_origin = (
                availability == Availability.COMPLETE and source.availability != Availability.PARTIAL
            )
            source.availability = availability
            source.refused.clear()
            if availability == Availability.COMPLETE:
                source.queue.extend(self.wanted)
            else:
                source.has.clear()
                source.cursor = 0
        if availability != Availability.PARTIAL:
            return
        if status.session != source.session:
            source.session = status.session
            source.cursor = 0
            source.has.clear()
        if status.start <= source.cursor:  # otherwise a message was lost, and the next query repairs the gap
            source.cursor = max(source.cursor, status.start + len(status.have))
        added = [digest for digest in self._wanted_among(status.have) if digest not in source.has]
        source.has.update(added)
        source.queue.extend(added)
        self.spread.update(added, self._wanted_among(status.requested))

    def _wanted_among(self, numbers: Iterable[int]) -> list[str]:
        digests = (self.digests[number] for number in numbers if number < len(self.digests))
        return [digest for digest in digests if digest in self.wanted]

    # ----------------------------------------------------------------------- chunks
    def next_chunk(self, source: Source, pending: Container[str], now: float) -> str | None:
        """Return the next chunk to request from ``source``. Chunks in ``pending`` are already in flight."""
        while source.queue:
            digest = source.queue.popleft()
            if digest in self.wanted and digest not in pending and source.can_supply(digest):
                if not (source.is_origin and digest in self.spread):
                    return digest
                source.deferred.append(digest)
        source.queue_empty_since = min(source.queue_empty_since, now)
        if now - source.queue_empty_since >= max(MIN_DEFERRAL_S, 2 * source.latency_s):
            while source.deferred:
                digest = source.deferred.popleft()
                if digest in self.wanted and digest not in pending and source.can_supply(digest):
                    return digest
        return None

    def requeue(self, digest: str) -> None:
        """Make a chunk whose request has failed available to all sources again."""
        if digest in self.wanted:
            for source in self.sources.values():
                if source.can_supply(digest):
                    source.queue.append(digest)

    def mark_done(self, digest: str, now: float) -> None:
        self.done_bytes += self.wanted.pop(digest)
        self.progress_at = now
        self.spread.discard(digest)
        if self.to_disk:
            self.log.append(self.numbers[digest])

    def requested_numbers(self) -> list[int]:
        """Return the numbers of the chunks that were requested from origins."""
        origins = (source for source in self.sources.values() if source.is_origin)
        return [self.numbers[digest] for source in origins for digest in source.requests]

    # ---------------------------------------------------------------------- failure
    def failure(self, links: Links, now: float, *, in_flight: bool) -> tuple[str, str] | None:
        """Return ``(error code, text)`` if the fetch must give up."""
        if self.undelivered_bytes:  # the process is slow, not the sources
            self.progress_at = now
        idle_s = now - self.progress_at
        if idle_s >= self.stall_timeout_s:
            text = f"No data of {self._subject} has arrived for {idle_s:.0f} s. {self._describe(links)}"
            advice = "Check the machines with `frogzmq peek`, then try again. Finished chunks are kept."
            return "DeadlineExceeded", f"{text} {advice}"
        if in_flight or not self._is_exhausted(links, idle_s):
            return None
        if any(source.refused for source in self.sources.values()):
            chunks = plural(len(self.wanted), "chunk")
            text = f"No machine can supply the remaining {chunks} of {self._subject}."
            advice = (
                "If the files were changed or deleted after they were added to the store, add them again."
            )
        else:
            text = f"No reachable machine has {self._subject}."
            advice = "Check the digest with `frogzmq store list`, and the machines with `frogzmq peek`."
        return "ContentNotFound", f"{text} {self._describe(links)} {advice}"

    def _is_exhausted(self, links: Links, idle_s: float) -> bool:
        """Whether waiting is pointless, because no source is likely to supply a further chunk."""
        sources = self.sources.values()
        if not self.content:
            return not any(
                source.queue
                and not source.is_lost
                and (idle_s < SEARCH_S or links.is_up(source.peer) or links.is_connecting(source.peer))
                for source in sources
            )
        if idle_s < SEARCH_S or any(source.queue or source.deferred for source in sources):
            return False
        if any(source.named and source.availability is None for source in sources):
            return False
        # An interrupted fetch into the store waits for its source to return.
        return not self.to_disk or any(source.refused for source in sources)

    @property
    def _subject(self) -> str:
        return f"content {self.content}" if self.content else "the requested content"

    def _describe(self, links: Links) -> str:
        others = [source for source in self.sources.values() if source.peer != links.me or not self.content]
        if not others:
            return "No paired machine is connected."
        others.sort(key=lambda source: source.availability or (math.inf if source.named else 0), reverse=True)
        parts = [f"{links.name(source.peer)} ({_condition(source, links)})" for source in others]
        return f"Asked: {list_some(parts, MAX_NAMES_SHOWN)}."


def _condition(source: Source, links: Links) -> str:
    if not links.is_up(source.peer):
        return "not reachable"
    if source.availability == Availability.NONE:
        is_partner = not links.may_see(source.peer, "")  # a trusted machine may see any digest
        return "is not paired, and has not put it during this job" if is_partner else "does not have it"
    if source.availability is None or source.requests or source.timed_out:
        return "does not respond"
    if source.corrupt:
        return f"sent {plural(source.corrupt.total(), 'corrupt chunk')}"
    return f"could not read {plural(len(source.refused), 'chunk')}" if source.refused else "has only a part"
