"""The replicated table of job records, which lists each machine's processes in each job.

There is one record per job and machine, and only that machine (the *owner*) writes it. In the code, a ``row``
is a record in its wire form (``JobRecordMessage``). The owner's processes are its *participants*.

The design follows the link-state records of the routing protocols IS-IS and OSPF:

* **Versions** come from one counter per machine, so they keep growing when a record expires. The counter
  starts from the time at which the peer started.
* **The owner refutes stale records.** Other peers may still hold a record from before the owner's restart or
  a clock change, or a record that the owner has already dropped. Anti-entropy alone would not replace such a
  record. When the owner receives one, it raises its counter above that version and publishes its current
  state.
* **The remaining lifetime is sent with the record** and decreases at every hop, so forwarding a record never
  extends it. The owner refreshes a record while it lists any process, so that it does not expire.
* **A record is removed when the failure detector declares its owner dead**, and is rejected until the owner
  is alive again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass
from enum import Enum, auto

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import Effect, Warn
from frogzmq.fabric.core.gossip.anti_entropy import (
    AntiEntropy,
    ReplicatedTable,
    TableDigest,
    bucket_for,
    hash_of,
)
from frogzmq.fabric.core.gossip.members import MemberList, start_ms
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.jobs import JobRecordMessage, Participant, ParticipantState
from frogzmq.fabric.wire.messages.membership import TableId

ACTIVE_LIFETIME_S = float(limits.JOB_LIFETIME_S)
FINISHED_LIFETIME_S = 60.0  # long enough for a finished job's last record to replace all older copies
REFRESHES_PER_LIFETIME = 3  # how many times per lifetime the owner republishes a record that is in use
HOP_COST_S = 1.0  # subtracted from the lifetime at each hop, as an upper estimate of the transit time
EXPIRY_INTERVAL_S = 1.0  # records that expire within this time are removed together
FULL_WARNING_INTERVAL_S = 600.0  # a job table that stays full is reported again after this time
VERSIONS_PER_MS = 1000  # exceeds any real publishing rate, so a restarted peer begins above its old versions
MAX_VERSION = (1 << 63) - 1
ACTIVE_STATES = (ParticipantState.WAITING, ParticipantState.RUNNING, ParticipantState.MEMBER)

RecordKey = tuple[str, PeerId]  # (job name, owner)


def is_active(row: JobRecordMessage) -> bool:
    """Return whether any process on the record's machine is still in the job."""
    return any(participant.state in ACTIVE_STATES for participant in row.participants)


@dataclass(slots=True)
class JobRecord:
    """A stored job record, with its anti-entropy hash and its local timers."""

    row: JobRecordMessage
    bucket: int  # the anti-entropy bucket
    record_hash: int  # this version's contribution to the bucket's digest
    received_at: float
    expires_at: float
    refresh_at: float = math.inf  # finite only for this machine's own records that are in use
    link_lost: bool = False  # this machine lost its link to the owner after this version arrived

    @property
    def due_at(self) -> float:
        return min(self.expires_at, self.refresh_at)

    def aged(self, now: float) -> JobRecordMessage:
        """Return the record with its lifetime and waiting times adjusted to ``now``."""
        age_s = now - self.received_at
        lifetime_s = min(self.expires_at - now, ACTIVE_LIFETIME_S)
        participants = [
            participant.model_copy(update={"waited_s": participant.waited_s + age_s})
            for participant in self.row.participants
        ]
        return self.row.model_copy(update={"lifetime_s": lifetime_s, "participants": participants})


class MergeResult(Enum):
    """The outcome of merging a received record."""

    IGNORED = auto()
    STORED = auto()
    REFUTE = auto()  # a stale record of this machine, so the caller must publish the job's current state


class JobDirectory(ReplicatedTable[JobRecordMessage]):
    """This peer's replica of the job table.

    ``is_awaited(job, peer)`` returns whether a rendezvous round that is running here still has a participant
    on the machine ``peer``. If so, that machine's record is kept even if it has expired or the machine is
    declared dead.
    """

    TABLE = TableId.JOBS

    def __init__(
        self,
        peers: PeerTable,
        members: MemberList,
        anti_entropy: AntiEntropy,
        is_awaited: Callable[[str, PeerId], bool],
    ) -> None:
        self.records: dict[RecordKey, JobRecord] = {}
        self.digest = TableDigest()
        self.capacity = limits.JOB_ROWS
        self.evicted = 0  # records of finished jobs that were removed early because the table was full
        self.dropped = 0  # records of active jobs that did not fit
        self._overflow_reported = 0
        self._warn_at = -math.inf
        self.deadline = math.inf
        self._peers = peers
        self._members = members
        self._anti_entropy = anti_entropy
        self._is_awaited = is_awaited
        self._by_job: dict[str, dict[PeerId, JobRecord]] = {}
        self._version = start_ms(peers.me) * VERSIONS_PER_MS
        anti_entropy.add(self)

    # ------------------------------------------------------------------------ reading
    def all_records(self, job: str) -> dict[PeerId, JobRecordMessage]:
        """Return all records of a job, including those of unreachable and excluded machines."""
        return {peer: record.row for peer, record in self._by_job.get(job, {}).items()}

    def get(self, job: str, peer: PeerId) -> JobRecordMessage | None:
        """Return one machine's record, or None if there is none or the link to that machine was lost."""
        record = self.records.get((job, peer))
        return record.row if record is not None and not record.link_lost else None

    def eligible_records(self, job: str) -> dict[PeerId, JobRecordMessage]:
        """Return this machine's record of a job, and those of machines that are neither lost nor excluded."""
        excluded = self.excluded(job).keys() - {self._peers.me.peer}
        records = self._by_job.get(job, {}).items()
        return {peer: record.row for peer, record in records if not record.link_lost and peer not in excluded}

    def participants(self, job: str) -> list[tuple[Identity, Participant]]:
        """Return ``(machine, participant)`` for every participant in the job's eligible records."""
        return [
            (row.who, participant)
            for row in self.eligible_records(job).values()
            for participant in row.participants
        ]

    def excluded(self, job: str) -> dict[PeerId, Identity]:
        """Map each machine that is excluded from a job to the machine that has denied (blocked) it.

        A denial applies while the machine that issued it is in the job. If two machines deny each other, the
        other machines side with the lower peer id, so that they all reach the same decision.
        """
        records = self._by_job.get(job, {})
        excluded = {peer: self._peers.me for peer in records if peer in self._peers.denied}
        for peer in sorted(peer for peer, record in records.items() if record.row.denies):
            row = records[peer].row
            if peer not in excluded and is_active(row):
                excluded = {denied: row.who for denied in row.denies if denied in records} | excluded
        return excluded

    def denied_by(self, job: str, peer: PeerId) -> Identity | None:
        """Return the machine whose denial bars ``peer`` from a job, whether or not ``peer`` is in the job."""
        if peer in self._peers.denied:
            return self._peers.me
        excluded = self.excluded(job)
        rows = (row for owner, row in self.all_records(job).items() if owner not in excluded)
        return next((row.who for row in rows if peer in row.denies and is_active(row)), None)

    def age_s(self, job: str, peer: PeerId, now: float) -> float:
        """Return the seconds since a record was received. Add this to ``waited_s`` for the current wait."""
        return now - self.records[job, peer].received_at

    # ------------------------------------------------------------------------ writing
    def publish(
        self, job: str, participants: list[Participant], now: float, *, in_use: bool
    ) -> JobRecordMessage:
        """Replace this machine's record of a job. If ``in_use`` is set, it is refreshed periodically."""
        self._version = min(self._version + 1, MAX_VERSION)
        active = any(participant.state in ACTIVE_STATES for participant in participants)
        lifetime_s = ACTIVE_LIFETIME_S if active else FINISHED_LIFETIME_S
        row = JobRecordMessage(
            job=job,
            who=self._peers.me,
            version=self._version,
            lifetime_s=lifetime_s,
            participants=participants,
            denies=self._denied() if active else [],
        )
        self._ensure_capacity(row, now)  # this machine's records are stored even if the table stays full
        self._store(row, now, refresh_at=now + lifetime_s / REFRESHES_PER_LIFETIME if in_use else math.inf)
        return row

    def _denied(self) -> list[PeerId]:
        """Return the denied machines. If a record cannot list them all, live ones take priority."""
        ordered = sorted(self._peers.denied, key=lambda peer: (not self._is_alive(peer), peer))
        return ordered[: limits.JOB_DENIALS]

    def merge(self, row: JobRecordMessage, now: float) -> MergeResult:
        """Merge a record received from another peer."""
        row = row.model_copy(update={"lifetime_s": row.lifetime_s - HOP_COST_S})
        old = self.records.get((row.job, row.who.peer))
        if old is not None and row.version < old.row.version:
            return MergeResult.IGNORED
        if row.who.peer == self._peers.me.peer:
            self._version = max(self._version, row.version)
            if old is not None and (row.version, row.who.instance) == (old.row.version, old.row.who.instance):
                return MergeResult.IGNORED
            if old is not None or row.participants:
                return MergeResult.REFUTE
        elif (old is not None and row.version == old.row.version) or not self._is_alive(row.who.peer):
            return MergeResult.IGNORED
        if row.lifetime_s <= 0 or not self._ensure_capacity(row, now):
            return MergeResult.IGNORED
        self._store(row, now)
        return MergeResult.STORED

    def _store(self, row: JobRecordMessage, now: float, refresh_at: float = math.inf) -> None:
        key = (row.job, row.who.peer)
        old = self.records.get(key)
        if old is not None:
            self.digest.toggle(old.bucket, old.record_hash)
        record_hash = hash_of(*key, row.version, row.who.instance)
        record = JobRecord(row, bucket_for(*key), record_hash, now, now + row.lifetime_s, refresh_at)
        self.records[key] = self._by_job.setdefault(row.job, {})[row.who.peer] = record
        self.digest.toggle(record.bucket, record.record_hash)
        self.deadline = min(self.deadline, record.due_at)
        # A refresh with unchanged content triggers no gossip. The periodic SWIM probes spread it soon enough.
        if old is None or _content(old.row) != _content(row):
            self._anti_entropy.changed(now)

    def _remove(self, key: RecordKey) -> None:
        record = self.records.pop(key)
        self.digest.toggle(record.bucket, record.record_hash)
        del self._by_job[key[0]][key[1]]
        if not self._by_job[key[0]]:
            del self._by_job[key[0]]

    def _ensure_capacity(self, row: JobRecordMessage, now: float) -> bool:
        """Return whether ``row`` fits, after evicting a lower-priority record if the table is full."""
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
            discarded = row
        else:
            discarded = self.records[victim].row
            self._remove(victim)
        if is_active(discarded):
            self.dropped += 1
        else:
            self.evicted += 1
        return victim is not None

    def report_overflow(self, now: float, out: list[Effect]) -> None:
        """Log a warning if the table has overflowed since the last one."""
        if self.evicted + self.dropped == self._overflow_reported or now < self._warn_at:
            return
        self._overflow_reported = self.evicted + self.dropped
        self._warn_at = now + FULL_WARNING_INTERVAL_S
        text = (
            f"The job table of {self._peers.me.name} is full ({self.capacity} records, one per job and "
            f"machine). So far, {self.evicted} records of finished jobs were evicted early"
        )
        if self.dropped:
            text += f" and {self.dropped} records of running jobs were dropped. "
            text += "Jobs may be slow to start; run fewer of them at a time."
        else:
            text += ". Running jobs are not affected."
        out.append(Warn(text))

    def _priority(self, row: JobRecordMessage, expires_at: float) -> tuple[int, float]:
        """Return the eviction sort key of a record. The lowest key is evicted first.

        The key is (class, expiry time). Records of finished jobs (class 0) are evicted first, in order of
        expiry, followed by those of other machines' active jobs (1) and of this machine's jobs (2).
        """
        local_record = self.records.get((row.job, self._peers.me.peer))
        if row.who.peer == self._peers.me.peer and is_active(row):
            return 2, 0.0
        if local_record is not None and local_record.refresh_at < math.inf:
            return 2, 0.0
        return (1, 0.0) if is_active(row) else (0, expires_at)

    # ------------------------------------------------------------- owner liveness and expiry
    def _is_alive(self, peer: PeerId) -> bool:
        return self._peers.is_up(peer) or self._members.is_live(peer)

    def link_down(self, peer: PeerId) -> None:
        """Stop using a machine's records. They are still replicated, because other peers may reach it."""
        for (_, owner), record in self.records.items():
            record.link_lost |= owner == peer

    def link_up(self, who: Identity) -> None:
        """Use a machine's records again. Records from before a restart stay unused until replaced."""
        for (_, owner), record in self.records.items():
            if owner == who.peer:
                record.link_lost = record.row.who.instance != who.instance

    def remove_if_dead(self, peer: PeerId) -> None:
        if peer != self._peers.me.peer and not self._is_alive(peer):
            for key in [key for key in self.records if key[1] == peer and not self._is_awaited(*key)]:
                self._remove(key)

    def expire(self, now: float) -> list[str]:
        """Remove expired records, and return the jobs whose local record is due for a refresh."""
        refresh = []
        for key, record in list(self.records.items()):
            if now >= record.refresh_at:
                refresh.append(key[0])
            elif now >= record.expires_at and self._is_awaited(*key):
                # A running round still needs the record, so this peer has missed its refreshes, as happens
                # when it is suspended. Keep replicating the record, so that its owner confirms or refutes it.
                record.expires_at = now + FINISHED_LIFETIME_S
            elif now >= record.expires_at:
                self._remove(key)
        due_at = min((record.due_at for record in self.records.values()), default=math.inf)
        self.deadline = max(due_at, now + EXPIRY_INTERVAL_S)
        return refresh

    # ------------------------------------------------------------------- anti-entropy
    def shared_with(self, peer: PeerId) -> bool:
        return self._peers.is_up(peer)

    def rows(self, buckets: Container[int], now: float) -> Iterator[tuple[int, JobRecordMessage]]:
        for record in self.records.values():
            if record.bucket in buckets and record.expires_at - now > HOP_COST_S:
                yield record.bucket, record.aged(now)

    def pack(self, rows: list[JobRecordMessage]) -> list[JobRecordMessage]:
        return rows


def _content(row: JobRecordMessage) -> object:
    """Return the parts of a record that a plain refresh does not change."""
    return (
        row.who,
        row.denies,
        [
            (participant.id, participant.state, participant.round, participant.closed)
            for participant in row.participants
        ],
    )
