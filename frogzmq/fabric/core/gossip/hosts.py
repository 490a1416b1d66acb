"""The replicated table of known hosts, which are the machines that have been paired with this one.

Every field of a record merges by taking a maximum, so replicas converge in any order and no clock is needed:

- The name has a version that only the machine itself increases. If the machine sees a stale name for itself,
  it supersedes that name with a higher version.
- "Revoked" and "forgotten" each have a counter that is odd while the flag is set. Setting and clearing both
  increment it, so only a machine that has seen a revocation can undo it.

The daemon owns the known-hosts file. It calls ``load`` with the file's records, and saves the records that a
``SaveKnownHosts`` effect reports as changed.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Iterator, Mapping

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.effects import Effect, SaveKnownHosts
from frogzmq.fabric.core.gossip.anti_entropy import (
    AntiEntropy,
    ReplicatedTable,
    TableDigest,
    bucket_for,
    hash_of,
)
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.membership import TableId
from frogzmq.fabric.wire.messages.pairing import HostRecord, HostRecords

MAX_VERSION = (1 << 63) - 1


def is_set(counter: int) -> bool:
    """Whether the flag that ``counter`` represents is set."""
    return counter % 2 == 1


def with_flag(counter: int, value: bool) -> int:
    """Return the counter after its flag was set to ``value``."""
    return counter if is_set(counter) == value else _next_version(counter)


def _next_version(version: int) -> int:
    return min(version + 1, MAX_VERSION)


def merge_records(local: HostRecord, remote: HostRecord) -> HostRecord:
    """Combine two records of one machine."""
    if remote.name_version:
        newer = (remote.name_version, remote.name) > (local.name_version, local.name)
    else:
        newer = not local.name and not local.name_version
    name_source = remote if newer else local
    return local.model_copy(
        update={
            "name": name_source.name,
            "name_version": name_source.name_version,
            "revocations": max(local.revocations, remote.revocations),
            "removals": max(local.removals, remote.removals),
            "other_names": _other_names(name_source.name, local, remote),
            "endpoints": local.endpoints or remote.endpoints,
        }
    )


def _other_names(current: str, local: HostRecord, remote: HostRecord) -> list[str]:
    names = dict.fromkeys([local.name, *local.other_names, remote.name, *remote.other_names])
    return [name for name in names if name not in ("", current)][: limits.HOST_NAMES]


def _record_hash(record: HostRecord) -> int:
    """Hash the fields that converge. Addresses and names without a version are only hints."""
    name = record.name if record.name_version else ""
    return hash_of(record.key, record.name_version, name, record.revocations, record.removals)


def _is_tombstone(record: HostRecord) -> bool:
    return is_set(record.removals) and not is_set(record.revocations)


class HostTable(ReplicatedTable[HostRecord]):
    """One peer's replica of the known hosts. It is shared only with trusted known hosts."""

    TABLE = TableId.HOSTS

    def __init__(self, me: Identity, sync: AntiEntropy) -> None:
        self._sync = sync
        self.digest = TableDigest()
        self.records: dict[str, HostRecord] = {}  # the other machines' records, by public key
        # Skip validation, because a peer with encryption off has no key. Such a peer does not share this
        # table.
        self.own = HostRecord.model_construct(key=me.key, name="", endpoints=[])
        self._denied: Collection[str] = ()
        self._trusted: Mapping[PeerId, str] = {}
        self._update_own(me)
        sync.add(self)

    def load(
        self,
        records: Iterable[HostRecord],
        denied: Collection[str],
        trusted: Mapping[PeerId, str],
        now: float,
    ) -> None:
        """Replace the other machines' records.

        Args:
            records: All known hosts, including revoked and forgotten ones.
            denied: Keys that are denied on this machine. They are not introduced to other machines.
            trusted: The peers to share the table with, and their keys.
            now: The current time.
        """
        self.records = {record.key: record for record in records if record.key != self.own.key}
        if trusted != self._trusted:
            self._sync.retry(self.TABLE)
            self._sync.changed(now)
        self._denied = denied
        self._trusted = trusted
        self._rehash(now)

    def on_identity_changed(self, me: Identity, now: float) -> None:
        """Update this peer's own record after its name or addresses have changed."""
        self._update_own(me)
        self._rehash(now)

    def _update_own(self, me: Identity) -> None:
        own = self.own
        name = me.name[: limits.HOST_NAME_CHARS]
        self.own = own.model_copy(
            update={
                "name": name,
                "name_version": own.name_version if name == own.name else _next_version(own.name_version),
                "other_names": _other_names(name, own, own),
                "endpoints": me.endpoints[: limits.HOST_ENDPOINTS],
            }
        )

    def _shared(self) -> Iterator[HostRecord]:
        """Yield the records that are sent to other machines."""
        yield self.own
        for key, record in self.records.items():
            if key not in self._denied or is_set(record.revocations) or is_set(record.removals):
                yield record

    def _rehash(self, now: float) -> None:
        """Recompute the digest from scratch, which is affordable because the table rarely changes."""
        before = self.digest
        self.digest = TableDigest()
        for record in self._shared():
            self.digest.toggle(bucket_for(record.key), _record_hash(record))
        if self._trusted and self.digest.total != before.total:
            self._sync.changed(now)

    # ------------------------------------------------------------------ anti-entropy
    def shared_with(self, peer: PeerId) -> bool:
        return bool(self.own.key) and peer in self._trusted

    def rows(self, buckets: Container[int], now: float) -> Iterator[tuple[int, HostRecord]]:
        for record in self._shared():
            if (bucket := bucket_for(record.key)) in buckets:
                yield bucket, record

    def pack(self, rows: list[HostRecord]) -> Iterator[HostRecords]:
        for start in range(0, len(rows), limits.HOST_ROWS):
            yield HostRecords(rows=rows[start : start + limits.HOST_ROWS])

    def on_rows(self, peer: PeerId, message: HostRecords, now: float, out: list[Effect]) -> None:
        """Merge the records that ``peer`` sent."""
        if not self.shared_with(peer):
            return
        changed = []
        for received in message.rows:
            record = received
            if record.key == self._trusted[peer]:  # a peer may not set these flags for itself
                record = record.model_copy(update={"revocations": 0, "removals": 0})
            if record.key == self.own.key:
                self._refute(record)
            elif self._merge(record):
                changed.append(self.records[record.key])
        self._rehash(now)
        if changed:
            out.append(SaveKnownHosts(peer, changed))

    def _refute(self, remote: HostRecord) -> None:
        """Adopt the counters of a record about this machine, and supersede its name if that is stale."""
        own = self.own
        min_version = remote.name_version if remote.name == own.name else _next_version(remote.name_version)
        refuted = own.model_copy(update={"name_version": max(own.name_version, min_version)})
        self.own = merge_records(refuted, remote.model_copy(update={"name_version": 0}))

    def _merge(self, remote: HostRecord) -> bool:
        """Merge one record, and return whether the table changed."""
        local = self.records.get(remote.key)
        if local is None and len(self.records) >= limits.HOSTS:
            tombstone = next((key for key, record in self.records.items() if _is_tombstone(record)), None)
            if tombstone is None or _is_tombstone(remote):
                return False
            del self.records[tombstone]
        merged = remote if local is None else merge_records(local, remote)
        if local is not None and _record_hash(merged) == _record_hash(local):
            return False
        self.records[merged.key] = merged
        return True
