"""The replicated table of holdings, which lists the complete content in each machine's store.

There is one record per machine, and only that machine writes it. As with job records, versions start from the
time at which the peer started, the owner refutes a stale record, and a departed machine's record is removed.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import Effect
from frogzmq.fabric.core.gossip.anti_entropy import (
    AntiEntropy,
    ReplicatedTable,
    TableDigest,
    bucket_for,
    hash_of,
)
from frogzmq.fabric.core.gossip.members import MemberList, start_ms
from frogzmq.fabric.core.jobs.directory import MAX_VERSION, VERSIONS_PER_MS
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.membership import TableId
from frogzmq.fabric.wire.messages.store import Holding, HoldingsRecord


class HoldingsTable(ReplicatedTable[HoldingsRecord]):
    """One peer's replica of the holdings. A machine whose store has always been empty has no record."""

    TABLE = TableId.HOLDINGS

    def __init__(self, peers: PeerTable, members: MemberList, anti_entropy: AntiEntropy) -> None:
        self.digest = TableDigest()
        self.records: dict[PeerId, HoldingsRecord] = {}
        self._me = peers.me.peer
        self._peers = peers
        self._members = members
        self._anti_entropy = anti_entropy
        self._version = start_ms(peers.me) * VERSIONS_PER_MS
        anti_entropy.add(self)

    def holders(self, content: str) -> list[PeerId]:
        records = self.records.items()
        return [peer for peer, record in records if any(row.digest == content for row in record.holdings)]

    def publish(self, holdings: Sequence[Holding], now: float) -> None:
        """Replace this machine's record. Only the first ``limits.HOLDINGS`` entries are gossiped."""
        rows = sorted(holdings[: limits.HOLDINGS], key=lambda row: row.digest)
        if rows != self._own_holdings():
            self._write_own(rows, now)

    def _own_holdings(self) -> list[Holding]:
        return self.records[self._me].holdings if self._me in self.records else []

    def _write_own(self, rows: list[Holding], now: float) -> None:
        self._version = min(self._version + 1, MAX_VERSION)
        self._store(HoldingsRecord(peer=self._me, version=self._version, holdings=rows), now)

    def on_record(self, sender: PeerId, record: HoldingsRecord, now: float, out: list[Effect]) -> None:
        """Merge a record that another peer sent."""
        old = self.records.get(record.peer)
        if old is not None and record.version <= old.version:
            return
        if record.peer == self._me:
            self._version = max(self._version, record.version)
            self._write_own(self._own_holdings(), now)
        elif self._members.is_live(record.peer) and (
            old is not None or len(self.records) < limits.HOLDINGS_RECORDS
        ):
            self._store(record, now)

    def remove_if_departed(self, peer: PeerId) -> None:
        if peer != self._me and self._members.is_gone(peer):
            self._remove(peer)

    def _store(self, record: HoldingsRecord, now: float) -> None:
        self._remove(record.peer)
        self.records[record.peer] = record
        self.digest.toggle(bucket_for(record.peer), hash_of(record.peer, record.version))
        self._anti_entropy.changed(now)

    def _remove(self, peer: PeerId) -> None:
        record = self.records.pop(peer, None)
        if record is not None:
            self.digest.toggle(bucket_for(peer), hash_of(peer, record.version))

    # ------------------------------------------------------------------ anti-entropy
    def shared_with(self, peer: PeerId) -> bool:
        return self._peers.is_up(peer)

    def rows(self, buckets: Container[int], now: float) -> Iterator[tuple[int, HoldingsRecord]]:
        for peer, record in self.records.items():
            if (bucket := bucket_for(peer)) in buckets:
                yield bucket, record

    def pack(self, rows: list[HoldingsRecord]) -> list[HoldingsRecord]:
        return rows
