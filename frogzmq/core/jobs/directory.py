"""The replicated table of job records: which processes of which machine take part in which job.

There is one record per job and machine, and only that machine (the *owner*) writes it. The design is that of
link-state records in IS-IS and OSPF:

* **Versions** come from one counter per machine, so they keep growing when a record expires. The counter
  starts from the time at which the peer started.
* **The owner refutes stale records.** If it receives a record of its own that it would not replace by
  anti-entropy (from before a restart or a clock change, or one that it has already dropped), it raises its
  counter above that version and publishes its current state.
* **The remaining lifetime travels with the record** and shrinks at every hop, so passing a record on never
  extends it. The owner refreshes records that are in use; its own never expire while they are.
* **A record is removed when the failure detector declares its owner dead**, and rejected until it is back.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass
from enum import Enum, auto

from frogzmq.core.connections.table import PeerTable
from frogzmq.core.gossip.anti_entropy import AntiEntropy, ReplicatedTable, TableDigest, bucket_for, hash_of
from frogzmq.core.gossip.members import MemberList, start_ms
from frogzmq.types import PeerId
from frogzmq.wire import limits
from frogzmq.wire.messages import Identity, JobRow, Participant, ParticipantState, TableId

ACTIVE_LIFETIME_S = float(limits.JOB_LIFETIME_S)
FINISHED_LIFETIME_S = 60.0  # long enough to replace every copy of the job's earlier records
REFRESHES = 3  # times per lifetime that the owner republishes a record that is in use
HOP_S = 1.0  # subtracted from the lifetime at each hop, as an upper estimate of the transit time
EXPIRY_INTERVAL_S = 1.0  # records that expire within this time are removed together
VERSIONS_PER_MS = 1000  # far more than a peer can publish, so a restarted peer begins above its old versions
LAST_VERSION = (1 << 63) - 1
LIVE = (ParticipantState.WAITING, ParticipantState.RUNNING, ParticipantState.MEMBER)

RecordKey = tuple[str, PeerId]


def is_active(row: JobRow) -> bool:
    """Whether a process of the record's machine still takes part in the job."""
    return any(one.state in LIVE for one in row.parties)


@dataclass(slots=True)
class JobRecord:
    row: JobRow
    bucket: int
    mark: int
    received_at: float
    expires_at: float
    refresh_at: float = math.inf  # finite only for this machine's own records that are in use
    link_lost: bool = False  # this machine lost its link to the owner after this version arrived

    @property
    def due_at(self) -> float:
        return min(self.expires_at, self.refresh_at)

    def aged(self, now: float) -> JobRow:
        """The record with its lifetime and waiting times as of ``now``."""
        age_s = now - self.received_at
        lifetime_s = min(self.expires_at - now, ACTIVE_LIFETIME_S)
        parties = [one.model_copy(update={"waited_s": one.waited_s + age_s}) for one in self.row.parties]
        return self.row.model_copy(update={"lifetime_s": lifetime_s, "parties": parties})


class Merge(Enum):
    """What a received record means for this machine."""

    IGNORED = auto()
    STORED = auto()
    REFUTE = auto()  # it is a stale record of this machine: publish the job's current state


class JobDirectory(ReplicatedTable[JobRow]):
    """This peer's replica. ``awaited(job, peer)``: whether a round here still waits for that machine."""

    TABLE = TableId.JOBS

    def __init__(
        self,
        me: Identity,
        peers: PeerTable,
        members: MemberList,
        anti_entropy: AntiEntropy,
        awaited: Callable[[str, PeerId], bool],
    ) -> None:
        self.me = me
        self.records: dict[RecordKey, JobRecord] = {}
        self.digest = TableDigest()
        self.capacity = limits.JOB_ROWS
        self.evicted = 0  # records of finished jobs that were removed early because the table was full
        self.dropped = 0  # records of active jobs that did not fit
        self.deadline = math.inf
        self._peers = peers
        self._members = members
        self._anti_entropy = anti_entropy
        self._awaited = awaited
        self._by_job: dict[str, dict[PeerId, JobRecord]] = {}
        self._version = start_ms(me) * VERSIONS_PER_MS
        anti_entropy.add(self)

    # ------------------------------------------------------------------------ reading
    def known(self, job: str) -> dict[PeerId, JobRow]:
        """All records of a job, including those of machines that cannot take part with this one."""
        return {peer: record.row for peer, record in self._by_job.get(job, {}).items()}

    def get(self, job: str, peer: PeerId) -> JobRow | None:
        """One machine's record; None if there is none, or if the link to that machine was lost."""
        record = self.records.get((job, peer))
        return record.row if record is not None and not record.link_lost else None

    def of(self, job: str) -> dict[PeerId, JobRow]:
        """The records that count: this machine's, and those of others that are neither lost nor excluded."""
        excluded = self.excluded(job).keys() - {self.me.peer}
        records = self._by_job.get(job, {}).items()
        return {peer: record.row for peer, record in records if not record.link_lost and peer not in excluded}

    def listed(self, job: str) -> list[tuple[Identity, Participant]]:
        return [(row.who, one) for row in self.of(job).values() for one in row.parties]

    def excluded(self, job: str) -> dict[PeerId, Identity]:
        """Machines that are kept out of a job, each with the machine that has denied it.

        A denial counts while the machine that made it takes part. If two machines deny each other, third
        machines side with the lower peer id, so that all of them decide alike.
        """
        records = self._by_job.get(job, {})
        excluded = {peer: self.me for peer in records if peer in self._peers.denied}
        for peer in sorted(peer for peer, record in records.items() if record.row.denies):
            row = records[peer].row
            if peer not in excluded and is_active(row):
                excluded = {denied: row.who for denied in row.denies if denied in records} | excluded
        return excluded

    def age_s(self, job: str, peer: PeerId, now: float) -> float:
        """How long ago a record's waiting times were current."""
        return now - self.records[job, peer].received_at

    # ------------------------------------------------------------------------ writing
    def publish(self, job: str, parties: list[Participant], now: float, *, in_use: bool) -> JobRow:
        """Replace this machine's record of a job. ``in_use``: keep refreshing it."""
        self._version = min(self._version + 1, LAST_VERSION)
        active = any(one.state in LIVE for one in parties)
        lifetime_s = ACTIVE_LIFETIME_S if active else FINISHED_LIFETIME_S
        row = JobRow(
            job=job,
            who=self.me,
            version=self._version,
            lifetime_s=lifetime_s,
            parties=parties,
            denies=self._denied() if active else [],
        )
        self._make_room(row, now)  # this machine's records are stored in any case
        self._store(row, now, refresh_at=now + lifetime_s / REFRESHES if in_use else math.inf)
        return row

    def _denied(self) -> list[PeerId]:
        """Denied machines, the running ones first if there are more than a record can list."""
        ordered = sorted(self._peers.denied, key=lambda peer: (not self._is_alive(peer), peer))
        return ordered[: limits.JOB_DENIALS]

    def merge(self, row: JobRow, now: float) -> Merge:
        """Take a record from another peer."""
        row = row.model_copy(update={"lifetime_s": row.lifetime_s - HOP_S})
        old = self.records.get((row.job, row.who.peer))
        if old is not None and row.version < old.row.version:
            return Merge.IGNORED
        if row.who.peer == self.me.peer:
            self._version = max(self._version, row.version)
            if old is not None and (row.version, row.who.instance) == (old.row.version, old.row.who.instance):
                return Merge.IGNORED
            if old is not None or row.parties:
                return Merge.REFUTE
        elif (old is not None and row.version == old.row.version) or not self._is_alive(row.who.peer):
            return Merge.IGNORED
        if row.lifetime_s <= 0 or not self._make_room(row, now):
            return Merge.IGNORED
        self._store(row, now)
        return Merge.STORED

    def _store(self, row: JobRow, now: float, refresh_at: float = math.inf) -> None:
        key = (row.job, row.who.peer)
        old = self.records.get(key)
        if old is not None:
            self.digest.toggle(old.bucket, old.mark)
        mark = hash_of(*key, row.version, row.who.instance)
        record = JobRecord(row, bucket_for(*key), mark, now, now + row.lifetime_s, refresh_at)
        self.records[key] = self._by_job.setdefault(row.job, {})[row.who.peer] = record
        self.digest.toggle(record.bucket, record.mark)
        self.deadline = min(self.deadline, record.due_at)
        if old is None or _content(old.row) != _content(row):  # probes spread a mere refresh soon enough
            self._anti_entropy.changed(now)

    def _remove(self, key: RecordKey) -> None:
        record = self.records.pop(key)
        self.digest.toggle(record.bucket, record.mark)
        del self._by_job[key[0]][key[1]]
        if not self._by_job[key[0]]:
            del self._by_job[key[0]]

    def _make_room(self, row: JobRow, now: float) -> bool:
        """Whether ``row`` fits, after evicting a record that matters less if the table is full."""
        if len(self.records) < self.capacity or (row.job, row.who.peer) in self.records:
            return True
        candidates = [
            (self._priority(record.row, record.expires_at), key)
            for key, record in self.records.items()
            if record.refresh_at == math.inf
        ]
        incoming = self._priority(row, now + row.lifetime_s)
        lowest, victim = min(candidates, default=(incoming, None))
        if victim is None or lowest >= incoming:
            victim = None
            lost = row
        else:
            lost = self.records[victim].row
            self._remove(victim)
        self.dropped += is_active(lost)
        self.evicted += not is_active(lost)
        return victim is not None

    def full_text(self) -> str:
        text = (
            f"The job table of {self.me.name} is full ({self.capacity} records, one per job and machine). "
            f"So far, {self.evicted} records of finished jobs were evicted early"
        )
        if not self.dropped:
            return f"{text}. Running jobs are not affected."
        return (
            f"{text} and {self.dropped} records of running jobs were dropped. Jobs may be slow to start; "
            "run fewer of them at a time."
        )

    def _priority(self, row: JobRow, expires_at: float) -> tuple[int, float]:
        """Lowest: finished records, oldest first. Highest: the jobs in which this machine takes part."""
        own = self.records.get((row.job, self.me.peer))
        if row.who.peer == self.me.peer and is_active(row):
            return 2, 0.0
        if own is not None and own.refresh_at < math.inf:
            return 2, 0.0
        return (1, 0.0) if is_active(row) else (0, expires_at)

    # ------------------------------------------------------------- owners, and time
    def _is_alive(self, peer: PeerId) -> bool:
        return self._peers.is_up(peer) or (peer in self._members.records and not self._members.is_gone(peer))

    def link_down(self, peer: PeerId) -> None:
        """Stop counting a machine's records. They are still replicated, because others may reach it."""
        for (_, owner), record in self.records.items():
            record.link_lost |= owner == peer

    def link_up(self, who: Identity) -> None:
        """Count a machine's records again, except those from before a restart, which it will refute."""
        for (_, owner), record in self.records.items():
            if owner == who.peer:
                record.link_lost = record.row.who.instance != who.instance

    def remove_if_dead(self, peer: PeerId) -> None:
        if peer != self.me.peer and not self._is_alive(peer):
            for key in [key for key in self.records if key[1] == peer and not self._awaited(*key)]:
                self._remove(key)

    def expire(self, now: float) -> list[str]:
        """Remove expired records; return the jobs whose own record has to be published again."""
        refresh = []
        for key, record in list(self.records.items()):
            if now >= record.refresh_at:
                refresh.append(key[0])
            elif now >= record.expires_at and self._awaited(*key):
                # This process was paused. Keeping the record makes its owner confirm or refute it.
                record.expires_at = now + FINISHED_LIFETIME_S
            elif now >= record.expires_at:
                self._remove(key)
        due_at = min((record.due_at for record in self.records.values()), default=math.inf)
        self.deadline = max(due_at, now + EXPIRY_INTERVAL_S)
        return refresh

    # ------------------------------------------------------------------- anti-entropy
    def shared_with(self, peer: PeerId) -> bool:
        return self._peers.is_up(peer)

    def rows(self, buckets: Container[int], now: float) -> Iterator[tuple[int, JobRow]]:
        for record in self.records.values():
            if record.bucket in buckets and record.expires_at - now > HOP_S:
                yield record.bucket, record.aged(now)

    def pack(self, rows: list[JobRow]) -> list[JobRow]:
        return rows


def _content(row: JobRow) -> object:
    return row.who, row.denies, [(one.id, one.state, one.round, one.closed) for one in row.parties]
