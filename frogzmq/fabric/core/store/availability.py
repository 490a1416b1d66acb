"""Tells other machines which chunks of some content this machine has, and who else is fetching it."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.effects import Effect, Send
from frogzmq.fabric.core.store.fetch import Fetch
from frogzmq.fabric.core.store.fetcher import QUERY_INTERVAL_S, ChunkFetcher
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.store import Availability, ContentQuery, ContentStatus

SUBSCRIPTION_S = 3 * QUERY_INTERVAL_S
UPDATE_DELAY_S = 0.02  # changes within this time are sent together
MAX_SUBSCRIPTIONS = 1024


@dataclass(slots=True)
class _Subscription:
    """A machine that is fetching some content, and what it was last told."""

    expires_at: float
    session: int
    cursor: int
    requested: list[int] = field(default_factory=list)


class AvailabilityReporter:
    """Answers ``ContentQuery``, and pushes updates while this machine is fetching the same content."""

    def __init__(self, me: PeerId, fetcher: ChunkFetcher, is_complete: Callable[[str], bool]) -> None:
        self.deadline = math.inf
        self._me = me
        self._fetcher = fetcher
        self._is_complete = is_complete
        self._subscriptions: dict[tuple[str, PeerId], _Subscription] = {}

    def _fetch_of(self, content: str) -> Fetch | None:
        fetches = self._fetcher.fetches.values()
        return next((fetch for fetch in fetches if fetch.to_disk and fetch.content == content), None)

    def on_query(self, peer: PeerId, query: ContentQuery, now: float, out: list[Effect]) -> bool:
        """Reply to a query. Return whether this machine has any of the content."""
        content = query.content
        self._subscriptions = {key: sub for key, sub in self._subscriptions.items() if sub.expires_at > now}
        receivers = [other for digest, other in self._subscriptions if digest == content and other != peer]
        subscription = _Subscription(now + SUBSCRIPTION_S, query.session, query.cursor)
        is_remote = peer != self._me
        fits = (content, peer) in self._subscriptions or len(self._subscriptions) < MAX_SUBSCRIPTIONS
        if query.fetching and is_remote and fits:
            self._subscriptions[content, peer] = subscription
        fetch = self._fetch_of(content) if is_remote else None
        status = ContentStatus(content=content, availability=Availability.NONE)
        if self._is_complete(content) and (fetch is None or not fetch.wanted):
            status = ContentStatus(content=content, availability=Availability.COMPLETE)
        elif fetch is not None and query.fetching:
            status = self._update(fetch, subscription, now)
        elif fetch is not None:
            status = ContentStatus(content=content, availability=Availability.PARTIAL)
        if query.fetching:
            status = status.model_copy(update={"receivers": receivers[-limits.OTHER_RECEIVERS :]})
        out.append(Send(peer, status))
        return status.availability != Availability.NONE

    def _update(self, fetch: Fetch, subscription: _Subscription, now: float) -> ContentStatus:
        start = min(subscription.cursor, len(fetch.log)) if subscription.session == fetch.session else 0
        have = fetch.log[start : start + limits.CHUNK_NUMBERS]
        subscription.session = fetch.session
        subscription.cursor = start + len(have)
        subscription.requested = fetch.requested_numbers()[: limits.CHUNK_NUMBERS]
        if subscription.cursor < len(fetch.log):
            self.on_change(now)
        return ContentStatus(
            content=fetch.content,
            availability=Availability.PARTIAL,
            session=fetch.session,
            start=start,
            have=have,
            requested=subscription.requested,
        )

    def on_change(self, now: float) -> None:
        """Schedule updates, because a fetch may have received or requested chunks."""
        if self._subscriptions and self._fetcher.fetches:
            self.deadline = min(self.deadline, now + UPDATE_DELAY_S)

    def tick(self, now: float, out: list[Effect]) -> None:
        self.deadline = math.inf
        for (content, peer), subscription in self._subscriptions.items():
            fetch = self._fetch_of(content)
            if fetch is None or subscription.expires_at <= now:
                continue
            is_current = (subscription.session, subscription.cursor) == (fetch.session, len(fetch.log))
            if not is_current or not set(subscription.requested).issuperset(fetch.requested_numbers()):
                out.append(Send(peer, self._update(fetch, subscription, now)))
