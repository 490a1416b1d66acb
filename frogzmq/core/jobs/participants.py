"""This machine's processes in a job, and the text that tells a waiting one which machines are missing."""

from __future__ import annotations

import math
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass

from frogzmq.core.connections.contact import Contact
from frogzmq.core.connections.table import PeerTable
from frogzmq.core.jobs.directory import LIVE, JobDirectory, is_active
from frogzmq.types import ConnId, PeerId
from frogzmq.wire import limits
from frogzmq.wire.local import JobJoin
from frogzmq.wire.messages import Identity, JobRow, Participant, ParticipantState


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


def denial_text(denied: Identity, by: Identity) -> str:
    return (
        f"{denied.name} is kept out of the job because {by.name} has denied it "
        f"(`frogzmq allow {denied.name}` on {by.name} undoes that; add --everywhere if it was denied "
        "everywhere)"
    )


def missing_text(local: LocalParticipant, directory: JobDirectory, peers: PeerTable, *, late: bool) -> str:
    """Who is there, who is not, and what to do about it; ``late``: who was there when most were."""
    join = local.join
    count = 0
    neighbours = peers.reachable()
    me = directory.me.peer
    known = directory.known(join.job)
    excluded = directory.excluded(join.job)
    here: list[str] = []
    others = [denial_text(known[peer].who, by) for peer, by in excluded.items() if is_active(known[peer])]
    for peer, row in known.items():
        if peer in excluded:
            continue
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
    rows = directory.of(join.job)
    others += _elsewhere(rows, peers, [peer for peer in neighbours if peer not in excluded])
    if join.low > count:
        others += _not_connected(peers, known.keys())
    text = f"job {join.job!r}: {count} of {_size(join.low, join.high)} here: {_some(here) or 'none'}"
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


def _not_connected(peers: PeerTable, mentioned: Container[PeerId]) -> list[str]:
    """The known machines that cannot be reached, or how to pair one if there are none."""
    if not peers.reachable() and not any(one.wanted for one in peers.contacts.values()):
        denied = " that is not denied (see `frogzmq peers`)" if peers.denied else ""
        return [
            f"this machine is connected to no other{denied}: frogzmq invite there, frogzmq join TOKEN here"
        ]
    contacts = [one for peer, one in peers.contacts.items() if peer not in mentioned]
    down = [one for one in contacts if one.wanted and not peers.is_up(one.peer)]
    outdated = [one.who.name for one in down if _has_other_protocol(one)]
    rest = [one.who.name for one in down if one.who.name not in outdated]
    texts = [f"another frogzmq release runs on {_some(outdated)}: install the same one"] if outdated else []
    if rest:
        texts.append(f"not connected to {_some(rest)} (`frogzmq doctor {rest[0]}` shows why)")
    return texts


def _has_other_protocol(contact: Contact) -> bool:
    return any("protocol version mismatch" in why for why in (contact.reason, *contact.tried.values()))


def _free_places(join: JobJoin, rows: Mapping[PeerId, JobRow]) -> str:
    taken = {one.place for row in rows.values() for one in row.parties}
    free = [str(place) for place in range(join.high) if place not in taken]
    return f"; missing {_some(free)}" if free and join.place >= 0 else ""


def _size(low: int, high: int) -> str:
    return str(high) if low == high else f"{low} to {high}"


def _some(names: Sequence[str]) -> str:
    return ", ".join(names[:20]) + (f" and {len(names) - 20} more" if len(names) > 20 else "")
