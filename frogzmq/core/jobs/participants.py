"""Who takes part in which job: this machine's processes, and what other machines say of theirs."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from random import Random

from frogzmq.core.connections.table import PeerTable
from frogzmq.core.gossip.record_set import RecordSet
from frogzmq.types import ConnId, PeerId
from frogzmq.wire import limits
from frogzmq.wire.local import JobJoin
from frogzmq.wire.messages import Identity, JobDigest, JobRow, Participant, ParticipantState

REFRESH_S = 15.0  # a machine's own row gets a new version at least this often while somebody takes part
FORGET_S = 60.0  # a row that was not renewed for this long is dropped
COMPARE_S, FORMING_COMPARE_S = 5.0, 1.0  # how often rows are compared, at rest and while somebody waits
FANOUT = 3  # with how many neighbours at a time
LIVE = (ParticipantState.WAITING, ParticipantState.RUNNING, ParticipantState.MEMBER)


@dataclass(slots=True)
class DirectoryRow:
    message: JobRow
    at: float  # when this version of it came


class JobDirectory(RecordSet[tuple[str, PeerId], DirectoryRow]):
    """One row for each job and machine that takes part in it, this machine's (``me``) among them.

    That is how machines that all know one of them come to know each other.
    """

    def __init__(self, me: Identity, rng: Random) -> None:
        super().__init__(limits.JOB_ROWS, lambda row: row.message.version)
        self.me = me
        self._rng = rng
        started = re.match(r"\d+", me.instance)
        self._first = min(int(started[0]) // 10**6, 1 << 62) if started else 1
        """An instance begins with the time of its start (ns): its rows are newer than those of the last."""
        self.compare_at = math.inf

    def of(self, job: str) -> dict[PeerId, JobRow]:
        return {peer: row.message for (name, peer), row in self.records.items() if name == job}

    def listed(self, job: str) -> list[tuple[Identity, Participant]]:
        return [(row.who, one) for row in self.of(job).values() for one in row.parties]

    def publish(self, job: str, participants: list[Participant], now: float) -> JobRow | None:
        key = (job, self.me.peer)
        old = self.records.get(key)
        if old is None and not participants:
            return None
        version = max(self._first, int(now * 1000), old.message.version + 1 if old else 1)
        row = JobRow(job=job, who=self.me, version=version, parties=participants)
        self.records[key] = DirectoryRow(row, now)
        self.compare_at = min(self.compare_at, now + FORMING_COMPARE_S)
        return row

    def take(self, row: JobRow, now: float) -> bool:
        key = (row.job, row.who.peer)
        if row.who.peer == self.me.peer or not self.is_news(key, row.version):
            return False
        self.records[key] = DirectoryRow(row, now)
        self.compare_at = min(self.compare_at, now + COMPARE_S)
        return True

    def digest(self, *, ask: bool) -> JobDigest:
        rows = [(job, peer, row.message.version) for (job, peer), row in self.records.items()]
        return JobDigest(rows=rows[: limits.JOB_ROWS], ask=ask)

    def machine_died(self, peer: PeerId) -> None:
        """Its rows count no longer, whoever still passes them on."""
        for key in [key for key in self.records if key[1] == peer]:
            self.withdraw(key)

    def expire(self, now: float) -> list[str]:
        """Drop what nobody renews; return jobs of this machine whose row needs a new version."""
        self.records = {key: row for key, row in self.records.items() if now - row.at <= FORGET_S}
        old = [row.message for row in self.records.values() if now - row.at >= REFRESH_S]
        mine = [row for row in old if row.who.peer == self.me.peer]
        return [row.job for row in mine if any(one.state in LIVE for one in row.parties)]

    def compared(self, neighbours: list[PeerId], now: float) -> list[PeerId]:
        """A few neighbours to compare rows with now; the next time is set."""
        listed = [one for row in self.records.values() for one in row.message.parties]
        waiting = any(one.state == ParticipantState.WAITING for one in listed)
        self.compare_at = now + (FORMING_COMPARE_S if waiting else COMPARE_S) if self.records else math.inf
        return self._rng.sample(neighbours, min(FANOUT, len(neighbours)))


@dataclass(slots=True)
class LocalParticipant:
    conn: ConnId
    pid: int
    id: int
    join: JobJoin
    since: float
    note_at: float
    state: ParticipantState = ParticipantState.WAITING
    bound: str = ""  # the proposed round that this machine has promised it to
    round: str = ""
    closed: bool = False  # the job was closed: this process begins no further round
    apart_until: float = 0.0  # it came to a closed job: until then, that one's end is not its own
    spare: bool = False  # the job is full, and this process waits for a free place as long as that takes
    until: float = math.inf  # when it has waited long enough
    most: tuple[int, str] = (0, "")  # how many were here at once when most were, and what it was told then

    def same_size(self, other: Participant) -> bool:
        return (self.join.low, self.join.high) == (other.low, other.high)

    def rival(self, me: PeerId, listed: list[tuple[Identity, Participant]]) -> str:
        """Who else claims this place and keeps it, as the lowest machine and number does; empty: nobody."""
        for who, one in listed:
            if one.place == self.join.place >= 0 and (who.peer, one.id) < (me, self.id) and one.state in LIVE:
                return f"process {one.pid} on {who.name}"
        return ""

    def record(self, now: float) -> Participant:
        asked = self.join.model_dump(include={"slots", "place", "low", "high"})
        asked |= {"state": self.state, "round": self.round, "closed": self.closed, "text": ""}
        waited_s = max(0.0, now - self.since)
        return Participant(id=self.id, pid=self.pid, waited_s=waited_s, **asked)

    def gone(self, clean: bool, reason: str, now: float) -> Participant:
        """What others hear after it has left."""
        state = ParticipantState.LEFT if clean else ParticipantState.FAILED
        text = limits.clip(reason.partition("\n")[0], limits.PARTICIPANT_CHARS)
        update = {"state": state, "round": self.round or self.bound, "text": text}
        return self.record(now).model_copy(update=update)


def closed_in(row: JobRow) -> set[int]:
    """Numbers of a machine's processes for which the job was closed."""
    return {one.id for one in row.parties if one.closed}


def missing_text(
    local: LocalParticipant, me: PeerId, rows: Mapping[PeerId, JobRow], peers: PeerTable, *, late: bool
) -> str:
    """Who is there, who is not, and what to do about it; ``late``: who was there when most were."""
    join, count, neighbours = local.join, 0, peers.reachable()
    here: list[str] = []
    others: list[str] = []
    for peer, row in rows.items():
        waiting = [one for one in row.parties if one.state == ParticipantState.WAITING]
        if waiting and peer != me and not peers.is_up(peer):
            others.append(f"{row.who.name} takes part, and is not reached from here yet")
            continue
        odd = [_size(one.low, one.high) for one in waiting if not local.same_size(one)]
        if odd:
            others.append(f"{row.who.name} was started for {odd[0]}, here for {_size(join.low, join.high)}")
        same = len(waiting) - len(odd)
        if same:
            count += same
            here.append(row.who.name + (f" ({same})" if same > 1 else ""))
    others += _elsewhere(rows, peers, neighbours)
    if not neighbours and join.low > count:
        others.append("this machine is connected to no other: frogzmq invite there, frogzmq join TOKEN here")
    text = f"job {join.job!r}: {count} of {_size(join.low, join.high)} here: {_some(here)}"
    text = "; ".join([text + _free_places(join, rows), *others])
    if count >= local.most[0]:
        local.most = count, text
    elif late:  # whoever waits longest would else be told that all the others never came
        return f"{local.most[1]}; since then {local.most[0] - count} gave up"
    return text


def _elsewhere(rows: Mapping[PeerId, JobRow], peers: PeerTable, neighbours: Sequence[PeerId]) -> list[str]:
    """Where the job runs already; if nowhere, on which neighbours it was not started."""
    states = {peer: {one.state for one in row.parties} for peer, row in rows.items()}
    running = [rows[peer].who.name for peer, found in states.items() if ParticipantState.RUNNING in found]
    if running:
        return [f"it runs already on {_some(running)}; whoever comes now waits until it starts anew"]
    idle = [peer for peer in neighbours if states.get(peer, set()).isdisjoint(LIVE)]
    absent = [who.name for who in map(peers.who, idle) if who is not None]
    return [f"not started on {_some(absent)}"] if absent else []


def _free_places(join: JobJoin, rows: Mapping[PeerId, JobRow]) -> str:
    taken = {one.place for row in rows.values() for one in row.parties}
    free = [str(place) for place in range(join.high) if place not in taken]
    return f"; missing {_some(free)}" if free and join.place >= 0 else ""


def _size(low: int, high: int) -> str:
    return str(high) if low == high else f"{low} to {high}"


def _some(names: Sequence[str]) -> str:
    return ", ".join(names[:20]) + (f" and {len(names) - 20} more" if len(names) > 20 else "")
