"""One machine that a fetch downloads from: what it has, what was requested from it, and how fast it is."""

from __future__ import annotations

import math
from collections import Counter, deque
from dataclasses import dataclass

from frogzmq.base.types import PeerId
from frogzmq.fabric.wire.content import CUT_BYTES
from frogzmq.fabric.wire.limits import REQUESTED_CHUNKS
from frogzmq.fabric.wire.messages.store import Availability

MAX_CORRUPT_COPIES = 3  # of one chunk from one source; the source is then not asked for it again
RATE_HORIZON_S = 2.0  # time constant of the throughput estimate
FIRST_TIMEOUT_S = 8.0  # before the first chunk has arrived, the link may be very slow
MIN_TIMEOUT_S = 2.0
MAX_TIMEOUT_S = 30.0
TIMEOUT_LATENCIES = 4
UNMEASURED_DELIVERY_S = 1.0  # assumed time for an idle source to deliver its first chunk
MAX_WINDOW_BYTES = 16 << 20
FIRST_QUERY_INTERVAL_S = 0.25


@dataclass(frozen=True, slots=True)
class WindowPolicy:
    """A window covers two round trips plus ``queue_s`` at the source's rate, and at least ``min_bytes``."""

    min_bytes: int
    queue_s: float


URGENT_WINDOW = WindowPolicy(4 << 20, 0.6)  # keeps every lane busy, as the uplink measurement requires
BACKGROUND_WINDOW = WindowPolicy(3 * CUT_BYTES, 0.1)  # a short queue, which training may have to wait for


@dataclass(slots=True)
class Request:
    size: int
    sent_at: float


class Source:
    """The state of one source in one fetch. A ``named`` source was named by the process or by gossip."""

    def __init__(self, peer: PeerId, *, named: bool) -> None:
        self.peer = peer
        self.named = named
        self.availability: Availability | None = None  # None until the machine has replied
        self.is_origin = False  # it had all chunks when it first replied
        self.is_lost = False  # its link has failed and not returned
        self.has: set[str] = set()  # the chunks that it has, unless it has all
        self.refused: set[str] = set()
        self.corrupt: Counter[str] = Counter()
        # Chunks to request. Entries that are no longer needed are skipped when they are reached.
        self.queue: deque[str] = deque()
        self.deferred: deque[str] = deque()  # chunks that other receivers can supply instead of this origin
        self.queue_empty_since = math.inf
        # The position in its log of acquired chunks (see ``ContentStatus``).
        self.session = self.cursor = 0
        self.query_at = -math.inf
        self.query_interval_s = FIRST_QUERY_INTERVAL_S
        self.requests: dict[str, Request] = {}  # oldest first
        self.requested_bytes = 0
        self.timed_out: set[str] = set()  # chunks that may still arrive
        self.received_bytes = 0
        self.is_training = False  # its last chunk reported training traffic on its links
        self.paused_until = -math.inf
        self.latency_s = 0.0  # smoothed time from a request to its chunk
        self._min_latency_s = math.inf
        self._active_at = 0.0  # the last delivery, or the first request after an idle period
        self._newest_answered_at = -math.inf  # when the newest request that was answered had been sent
        self._timeouts = 0  # consecutive periods of silence
        self._decayed_bytes = self._decayed_s = 0.0

    def can_supply(self, digest: str) -> bool:
        has_chunk = self.availability == Availability.COMPLETE or digest in self.has
        return has_chunk and digest not in self.refused

    @property
    def rate(self) -> float:
        """The throughput in bytes per second while requests were pending; 0 if unknown."""
        return self._decayed_bytes / self._decayed_s if self._decayed_s else 0.0

    def has_capacity(self, policy: WindowPolicy) -> bool:
        if self._timeouts:
            return not self.requests
        window = self.rate * (2 * self._min_latency_s + policy.queue_s) if self.latency_s else 0.0
        limit = min(max(window, policy.min_bytes), MAX_WINDOW_BYTES)
        return self.requested_bytes < limit and len(self.requests) < REQUESTED_CHUNKS

    def add_request(self, digest: str, size: int, now: float) -> None:
        if not self.requests:
            self._active_at = now
        self.requests[digest] = Request(size, now)
        self.requested_bytes += size

    def remove_request(self, digest: str) -> None:
        self.requested_bytes -= self.requests.pop(digest).size

    def on_delivery(self, digest: str, size: int, now: float) -> None:
        """Update the estimates with a verified chunk, before its request is removed."""
        elapsed_s = max(now - self._active_at, 1e-6)
        decay = math.exp(-elapsed_s / RATE_HORIZON_S)
        self._decayed_bytes = self._decayed_bytes * decay + size
        self._decayed_s = self._decayed_s * decay + elapsed_s
        self._active_at = now
        request = self.requests.get(digest)
        if request is not None:
            latency_s = max(now - request.sent_at, 1e-6)
            self.latency_s = 0.75 * self.latency_s + 0.25 * latency_s if self.latency_s else latency_s
            self._min_latency_s = min(self._min_latency_s, latency_s)
            self._newest_answered_at = max(self._newest_answered_at, request.sent_at)
            self._timeouts = 0

    def on_reconnected(self) -> None:
        self.is_lost = False
        self.refused.clear()
        self.timed_out.clear()
        self.query_at = -math.inf
        self.query_interval_s = FIRST_QUERY_INTERVAL_S
        self._timeouts = 0

    def expire_requests(self, now: float) -> list[str]:
        """Return the requests that have timed out: all if the source is silent, else those it skipped."""
        base_s = max(MIN_TIMEOUT_S, TIMEOUT_LATENCIES * self.latency_s) if self.latency_s else FIRST_TIMEOUT_S
        timeout_s = min(base_s * 2 ** min(self._timeouts, 4), MAX_TIMEOUT_S)
        if self.requests and now - self._active_at >= timeout_s:
            self._timeouts += 1
            expired = list(self.requests)
        else:
            cutoff = min(now - timeout_s, self._newest_answered_at)
            expired = [digest for digest, request in self.requests.items() if request.sent_at < cutoff]
        self.timed_out.update(expired)
        return expired

    def remaining_times(self, now: float) -> dict[str, float]:
        """Estimate when each requested chunk will arrive. A silent source is expected to stay silent."""
        rate = self.rate or math.inf
        times = {}
        ahead = 0
        for digest, request in self.requests.items():
            ahead += request.size
            is_overtaken = request.sent_at < self._newest_answered_at
            overdue_s = now - request.sent_at - self.latency_s if is_overtaken else 0.0
            times[digest] = max(ahead / rate, now - self._active_at, overdue_s)
        return times

    def delivery_time(self, size: int, now: float) -> float:
        """Estimate how long a new request would take."""
        if self._timeouts or (self.requests and not self.latency_s):
            return math.inf
        if not self.latency_s:
            return UNMEASURED_DELIVERY_S
        silent_s = now - self._active_at if self.requests else 0.0
        return max(self._min_latency_s, (self.requested_bytes + size) / self.rate, silent_s)
