"""Replicas of any table converge, with traffic that depends on how much they differ."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterator
from random import Random

from hypothesis import given
from hypothesis import strategies as st

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.gossip.anti_entropy import (
    AntiEntropy,
    ReplicatedTable,
    TableDigest,
    bucket_for,
    hash_of,
)
from frogzmq.fabric.core.gossip.runtime import Runtime
from frogzmq.fabric.wire.limits import SYNC_ROWS
from frogzmq.fabric.wire.messages.membership import Compare, Compared, Digests, TableId

OTHER = PeerId("0" * 16)


class Replica(ReplicatedTable[tuple[int, int]]):
    """A table that maps keys to versions. It ignores the keys in ``rejects``, as a full table would."""

    TABLE = TableId.JOBS

    def __init__(self, versions: dict[int, int], rejects: Container[int] = ()) -> None:
        self.digest = TableDigest()
        self.versions = {}
        self.rejects = rejects
        self.shared = True
        self.runtime = Runtime(Random(1))
        self.sync = AntiEntropy(self.runtime, lambda: [OTHER])
        self.sync.add(self)
        self.sent: Counter[type] = Counter()
        for row in versions.items():
            self.merge(*row)

    def merge(self, key: int, version: int) -> None:
        if version > self.versions.get(key, -1) and key not in self.rejects:
            if key in self.versions:
                self.digest.toggle(bucket_for(key), hash_of(key, self.versions[key]))
            self.versions[key] = version
            self.digest.toggle(bucket_for(key), hash_of(key, version))

    def rows(self, buckets: Container[int], now: float) -> Iterator[tuple[int, tuple[int, int]]]:
        return ((bucket_for(row[0]), row) for row in self.versions.items() if bucket_for(row[0]) in buckets)

    def pack(self, rows: list) -> list:
        return rows

    def shared_with(self, peer: PeerId) -> bool:
        return self.shared

    def receive(self, message: object, now: float) -> None:
        sync = self.sync
        handlers = {Digests: sync.on_digests, Compare: sync.on_compare, Compared: sync.on_compared}
        if isinstance(message, tuple):
            self.merge(*message)
        else:
            handlers[type(message)](OTHER, message, now)


def probe(one: Replica, other: Replica, now: float = 0.0) -> None:
    """Pass the digests of ``other`` to ``one`` and deliver all messages of the resulting exchange."""
    one.sync.check_digests(OTHER, other.sync.digests(OTHER), now)
    for _ in range(200):
        for sender, receiver in ((one, other), (other, one)):
            out, sender.runtime.out = sender.runtime.out, []
            for _, message in out:
                sender.sent[type(message)] += 1
                receiver.receive(message, now)
        if not one.runtime.out and not other.runtime.out:
            return
    raise AssertionError("The exchange did not terminate.")


VERSIONS = st.dictionaries(st.integers(0, 200), st.integers(0, 5), max_size=40)


@given(VERSIONS, VERSIONS)
def test_one_exchange_makes_two_replicas_equal(mine: dict[int, int], theirs: dict[int, int]) -> None:
    one = Replica(mine)
    other = Replica(theirs)
    probe(one, other)
    newest = {key: max(mine.get(key, -1), theirs.get(key, -1)) for key in mine | theirs}
    assert one.versions == other.versions == newest
    assert one.digest.buckets == other.digest.buckets


def test_tables_larger_than_one_batch_converge_in_both_directions() -> None:
    one, other = (Replica(dict.fromkeys(range(start, 6 * SYNC_ROWS, 2), 1)) for start in (0, 1))
    probe(one, other)
    assert one.versions == other.versions == dict.fromkeys(range(6 * SYNC_ROWS), 1)


def test_one_changed_record_transfers_one_bucket_and_equal_tables_transfer_nothing() -> None:
    one, other = (Replica(dict.fromkeys(range(1000), 1)) for _ in range(2))
    probe(one, other)
    assert not one.sent + other.sent
    other.merge(7, 2)
    probe(one, other)
    assert one.versions[7] == 2
    assert other.sent[tuple] == sum(bucket_for(key) == bucket_for(7) for key in range(1000))
    assert one.sent == {Compare: 1}


def test_persistent_difference_is_retried_with_backoff_until_the_table_changes() -> None:
    one = Replica({}, rejects={1})
    other = Replica({1: 1})
    for second in range(600):
        probe(one, other, second)
    assert 10 <= one.sent[Compare] <= 16
    other.merge(2, 1)
    probe(one, other, 600)
    assert one.versions == {2: 1}


def test_table_is_not_revealed_to_a_peer_that_it_is_not_shared_with() -> None:
    one = Replica({1: 1})
    other = Replica({2: 1})
    other.shared = False
    assert other.sync.digests(OTHER) == [0] * len(TableId)
    probe(one, other)
    probe(other, one)
    assert not other.sent
    assert (one.versions, other.versions) == ({1: 1}, {2: 1})
