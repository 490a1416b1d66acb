"""Anti-entropy: the one protocol that keeps replicated tables equal on all peers (Demers et al. 1987).

Members, job records, known hosts and holdings are each a ``ReplicatedTable``. A table defines which of two
records is newer and merges the records it receives. Records are hashed into a fixed number of *buckets*. This
module finds the differences:

1. Peers exchange one digest per table. The digests are piggybacked on every SWIM probe, and are sent in a
   ``Digests`` message when a link comes up or a table changes.
2. A peer that sees a different digest sends ``Compare``, with one digest for each of the table's buckets.
3. The other peer sends its records in the buckets that differ, followed by ``Compared`` with its own digests.
4. The first peer sends its records in the buckets that still differ.

Traffic therefore grows with the difference, not with the table. Any message may be lost: the next probe shows
the difference again. A difference that an exchange cannot remove, such as a record for which one table has no
capacity, is retried with exponential backoff.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Generic, TypeVar

from blake3 import blake3

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.gossip.runtime import Runtime
from frogzmq.fabric.wire.limits import SYNC_BUCKETS, SYNC_ROWS
from frogzmq.fabric.wire.messages.base import Control
from frogzmq.fabric.wire.messages.membership import Compare, Compared, Digests, TableId

HASH_MASK = (1 << 53) - 1  # any JSON reader represents 53-bit integers exactly
ANNOUNCE_DELAY_S = 0.2  # changes within this time are announced together
# backoff while the same two digests keep differing
RETRY_MIN_S = 2.0
RETRY_MAX_S = 60.0
MAX_TRACKED_COMPARISONS = 256  # pairs of peer and table whose last comparison is remembered

RowT = TypeVar("RowT")


def hash_of(*parts: object) -> int:
    """Return a hash that is equal on all machines, for use in a ``TableDigest``."""
    return int.from_bytes(blake3("\0".join(map(str, parts)).encode()).digest(8), "big") & HASH_MASK


def bucket_for(*key: object) -> int:
    """Return the bucket of the record with this key."""
    return hash_of(*key) % SYNC_BUCKETS


class TableDigest:
    """The XOR of a table's record hashes, per bucket and in total. Each hash covers a key and its version."""

    __slots__ = ("buckets", "total")

    def __init__(self) -> None:
        self.buckets = [0] * SYNC_BUCKETS
        self.total = 0

    def toggle(self, bucket: int, record_hash: int) -> None:
        """Add a record's hash, or remove one that was added before."""
        self.buckets[bucket] ^= record_hash
        self.total ^= record_hash


class ReplicatedTable(ABC, Generic[RowT]):
    """One peer's replica of a table. A subclass also merges the messages that ``pack`` builds elsewhere."""

    TABLE: ClassVar[TableId]
    digest: TableDigest

    @abstractmethod
    def rows(self, buckets: Container[int], now: float) -> Iterable[tuple[int, RowT]]:
        """Yield ``(bucket, record)`` for the records in these buckets, in the form in which they are sent."""

    @abstractmethod
    def pack(self, rows: list[RowT]) -> Iterable[Control]:
        """Return the messages that carry these records."""

    def shared_with(self, peer: PeerId) -> bool:
        """Whether this table is synchronized with ``peer``."""
        return True

    def settle_s(self, peer: PeerId) -> float:
        """Return how long to tolerate a difference, because updates usually arrive by other means first."""
        return 0.0


@dataclass(slots=True)
class _Attempt:
    """The most recent comparison of one table with one peer."""

    digests: tuple[int, int]  # (local, remote) at the time of the comparison
    backoff_s: float
    retry_at: float


class AntiEntropy:
    """Synchronizes the tables that were added to it. ``neighbors`` returns the peers to notify of changes."""

    def __init__(self, runtime: Runtime, neighbors: Callable[[], Sequence[PeerId]]) -> None:
        self._runtime = runtime
        self._neighbors = neighbors
        self._tables: dict[TableId, ReplicatedTable[Any]] = {}
        self._differs_since: dict[TableId, float] = {}
        self._attempts: dict[tuple[PeerId, TableId], _Attempt] = {}
        self._announcing = False

    def add(self, table: ReplicatedTable[Any]) -> None:
        self._tables[table.TABLE] = table

    def digests(self, peer: PeerId) -> list[int]:
        """Return one digest per ``TableId``; 0 for a table that is empty or not shared with ``peer``."""
        digests = [0] * len(TableId)
        for number, table in self._tables.items():
            if table.shared_with(peer):
                digests[number] = table.digest.total
        return digests

    # ---------------------------------------------------------------- sending digests
    def changed(self, now: float) -> None:
        """Announce a table update that should spread faster than probes would carry it."""
        if not self._announcing and self._neighbors():
            self._announcing = True
            self._runtime.call_at(now + ANNOUNCE_DELAY_S, self._announce)

    def _announce(self, _: None, now: float) -> None:
        self._announcing = False
        for peer in self._neighbors():
            self._send_digests(peer)

    def link_up(self, peer: PeerId) -> None:
        """Send the digests on a new link, because earlier messages to ``peer`` may have been lost."""
        for table in TableId:
            self._attempts.pop((peer, table), None)
        self._send_digests(peer)

    def retry(self, table: TableId) -> None:
        """Reset the backoff for ``table``, because it may now accept records that it rejected before."""
        self._attempts = {key: attempt for key, attempt in self._attempts.items() if key[1] != table}

    def _send_digests(self, peer: PeerId) -> None:
        self._runtime.send(peer, Digests(digests=self.digests(peer)))

    # -------------------------------------------------------------- finding differences
    def on_digests(self, source: PeerId, message: Digests, now: float) -> None:
        self.check_digests(source, message.digests, now)

    def check_digests(self, source: PeerId, digests: Sequence[int], now: float) -> None:
        """Compare the digests of ``source`` with the local ones. Start an exchange if a difference lasts."""
        for number, table in self._tables.items():
            if not table.shared_with(source):
                continue
            if digests[number] == table.digest.total:
                self._differs_since.pop(number, None)
                self._attempts.pop((source, number), None)
            elif now - self._differs_since.setdefault(number, now) >= table.settle_s(source):
                self._attempt(source, number, (table.digest.total, digests[number]), now)

    def _attempt(self, peer: PeerId, table: TableId, digests: tuple[int, int], now: float) -> None:
        last = self._attempts.get((peer, table))
        backoff_s = RETRY_MIN_S
        if last is not None and last.digests == digests:
            if now < last.retry_at:
                return
            backoff_s = min(2 * last.backoff_s, RETRY_MAX_S)
        self._attempts[peer, table] = _Attempt(digests, backoff_s, now + backoff_s)
        if len(self._attempts) > MAX_TRACKED_COMPARISONS:
            del self._attempts[next(iter(self._attempts))]
        self.compare(peer, table, now)

    # ------------------------------------------------------------- exchanging records
    def compare(self, peer: PeerId, table: TableId, now: float, start: int = 0) -> None:
        """Begin an exchange with ``peer``, for the buckets from ``start`` on."""
        self._differs_since[table] = now
        buckets = list(self._tables[table].digest.buckets)
        self._runtime.send(peer, Compare(table=table, buckets=buckets, start=start))

    def on_compare(self, source: PeerId, message: Compare, now: float) -> None:
        table = self._tables.get(message.table)
        if table is None or not table.shared_with(source) or table.digest.buckets == message.buckets:
            return
        stop = self._send_rows(source, table, message.buckets, range(message.start, SYNC_BUCKETS), now)
        buckets = list(table.digest.buckets)
        self._runtime.send(
            source, Compared(table=message.table, buckets=buckets, start=message.start, stop=stop)
        )

    def on_compared(self, source: PeerId, message: Compared, now: float) -> None:
        table = self._tables.get(message.table)
        if table is None or not table.shared_with(source) or message.stop <= message.start:
            return
        stop = self._send_rows(source, table, message.buckets, range(message.start, message.stop), now)
        if stop < SYNC_BUCKETS:
            self.compare(source, message.table, now, stop)

    def _send_rows(
        self,
        peer: PeerId,
        table: ReplicatedTable[Any],
        remote_digests: Sequence[int],
        span: range,
        now: float,
    ) -> int:
        """Send the records of the differing buckets in ``span``; return the first bucket not covered."""
        local_digests = table.digest.buckets
        differing: dict[int, list[Any]] = {
            index: [] for index in span if local_digests[index] != remote_digests[index]
        }
        if differing:
            for index, row in table.rows(differing, now):
                differing[index].append(row)
        rows: list[Any] = []
        stop = span.stop
        for index, bucket_rows in differing.items():
            if rows and len(rows) + len(bucket_rows) > SYNC_ROWS:
                stop = index
                break
            rows += bucket_rows
        for message in table.pack(rows):
            self._runtime.send(peer, message)
        return stop
