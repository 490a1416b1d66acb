"""How a group forms: every machine tells every other that its ranks are here, until all have heard all.

``GroupReady`` is repeated because the first may be sent before the other machine has heard of the group, or
before the link is up. A machine that is settled answers an unsettled one, so the last word is never lost.
Only in a settled group do ops run, so no chunk ever meets a machine that has not heard of its group.
"""

from __future__ import annotations

import json

from blake3 import blake3

from frogzmq.core.connections.table import PeerTable
from frogzmq.core.effects import Effect, Fail, Send, TellJoined, TellNote
from frogzmq.core.group_state import GroupState
from frogzmq.core.plan import RULES
from frogzmq.core.settings import CoreSettings
from frogzmq.wire.limits import clip
from frogzmq.wire.messages import GroupFailed, GroupReady, JoinGroup

RESEND_S = 1.0
NOTE_S = 5.0  # While it waits, a rank is told every so often who is missing.
DOUBT_S = 2.0  # How long a machine whose member table differs has to say in what.


def agreed(join: JoinGroup, settings: CoreSettings) -> str:
    """What must be equal on all machines, as text: the options, and how plans are cut."""
    sizes = f"chunk={settings.chunk_bytes} small={settings.small_bytes}"
    return f"{join.options.model_dump_json()} {sizes} rules={RULES}"


def members_digests(join: JoinGroup) -> list[str]:
    """Digests of the member table's first row, its first two, and so on: of the tables of smaller worlds."""
    hasher = blake3(derive_key_context="frogzmq 2026 v1 members")
    digests = []
    for member in sorted(join.members, key=lambda m: m.rank):
        who = member.who
        line = f"{member.rank} {who.peer} {who.instance} {member.pid} {who.uplink!r} {who.downlink!r}\n"
        hasher.update(line.encode())
        digests.append(hasher.hexdigest())
    return digests


def _sizes(ours: int, our_side: str, theirs: int | str, their_side: str) -> str:
    return (
        f"the world size is {ours} for {our_side} and {theirs} for {their_side}; give all ranks the same one "
        "(WORLD_SIZE, or the world_size argument)"
    )


def _options(ours: str, our_side: str, theirs: str, their_side: str) -> str:
    (mine, my_rest), (other, other_rest) = _parsed(ours), _parsed(theirs)
    names = [name for name in mine if name in other and mine[name] != other[name]]
    if names:
        a, b = (", ".join(f"{name} = {side[name]!r}" for name in names) for side in (mine, other))
        return f"the options are {a} for {our_side} and {b} for {their_side}; give all ranks the same ones"
    return (
        f"plans are made by {my_rest or ours} for {our_side} and by {other_rest or theirs} for {their_side}; "
        "give all machines the same release"
    )


def _parsed(options: str) -> tuple[dict[str, object], str]:
    try:
        values, end = json.JSONDecoder().raw_decode(options)
    except ValueError:
        return {}, ""
    return (values, options[end:].strip()) if isinstance(values, dict) else ({}, "")


def _process(join: JoinGroup, rank: int) -> str:
    member = next((member for member in join.members if member.rank == rank), None)
    return f"process {member.pid} on {member.who.name}" if member is not None else "nobody"


def _rank(join: JoinGroup, rank: int) -> str:
    return f"rank {rank} ({_process(join, rank)})"


class Forming:
    """The forming of one group, seen from one machine."""

    def __init__(self, group: GroupState, join: JoinGroup, peers: PeerTable, now: float) -> None:
        self.group = group
        self.peers = peers
        self.join = join
        self._digests = members_digests(join)
        self.members = self._digests[-1]
        self.options = agreed(join, group.settings)
        self.started_at = now
        self.fail_at = now + join.timeout_s
        self.send_at = float("inf")
        self.note_at = now + NOTE_S
        self.heard: dict[int, bool] = {}  # Hosts whose ranks have all joined, and whether each is settled.
        self.settled = False
        self.doubt = ""  # How another machine's table differs, until it says so more exactly.
        self.told: set[int] = set()  # Hosts that were sent our word that we are settled.

    @property
    def deadline(self) -> float:
        if self.group.broken:
            return float("inf")
        if self.settled:
            return self.send_at
        return min(self.send_at, self.note_at, self.fail_at)

    @property
    def over(self) -> bool:
        others = len(self.group.hosts) - 1
        return self.settled and sum(self.heard.values()) == others == len(self.told)

    def add(self, rank: int, join: JoinGroup, now: float, out: list[Effect]) -> None:
        """A local rank joins. One that contradicts the others is none of them: it only hears of it."""
        group = self.group
        contradiction = self._contradiction(join)
        if contradiction:
            text = f"group {group.name!r}: {contradiction}"
            out.append(Fail(group.gid, rank, 0, "Mismatch", text))
            if not self.settled:
                group.fail(0, "Mismatch", text, now, out)
        elif rank in group.local:
            text = f"rank {rank} of group {group.name!r} has joined already on this machine"
            out.append(Fail(group.gid, rank, 0, "DuplicateIdentity", text))
        else:
            group.local[rank] = True
            if group.broken and group.limit is not None:
                out.append(Fail(group.gid, rank, *group.limit))
            elif self.all_here:
                self.send_at = now
                self._settle(now, out)

    def _contradiction(self, join: JoinGroup) -> str:
        """How what a rank was given differs from what the first one here was given; empty: not at all."""
        first = self.join
        mine = agreed(join, self.group.settings)
        sides = [_rank(table, table.rank) for table in (first, join)]
        if join.size != first.size:
            return _sizes(first.size, sides[0], join.size, sides[1])
        if mine != self.options:
            return _options(self.options, sides[0], mine, sides[1])
        if members_digests(join) != self._digests:
            tables = [{member.rank: member for member in table.members} for table in (first, join)]
            rank = next((rank for rank in tables[0] if tables[0][rank] != tables[1].get(rank)), first.rank)
            names = [_process(table, rank) for table in (first, join)]
            return f"rank {rank} is {names[0]} to {sides[0]} and {names[1]} to {sides[1]}"
        return ""

    @property
    def all_here(self) -> bool:
        return len(self.group.local) == len(self.group.hosts[self.group.here].ranks)

    def _message(self) -> GroupReady:
        group = self.group
        return GroupReady(
            gid=group.hex,
            ranks=list(group.hosts[group.here].ranks),
            members=self.members,
            options=self.options,
            settled=self.settled,
        )

    def ready(self, host: int, message: GroupReady, now: float, out: list[Effect]) -> None:
        group = self.group
        if message.options != self.options or message.members != self.members:
            self._disagree(host, message, now, out)
            return
        news = self.heard.get(host) is not True
        self.heard[host] = message.settled or self.heard.get(host, False)
        if self.settled and not message.settled and news:
            out.append(Send(group.hosts[host].peer, self._message()))
        self._settle(now, out)

    def _disagree(self, host: int, message: GroupReady, now: float, out: list[Effect]) -> None:
        group = self.group
        join = self.join
        peer = group.hosts[host].peer
        ours = _rank(join, min(group.local, default=join.rank))
        theirs = _rank(join, group.hosts[host].ranks[0])
        if message.members in self._digests[:-1]:
            text = _sizes(join.size, ours, self._digests.index(message.members) + 1, theirs)
        elif message.options != self.options:
            text = _options(self.options, ours, message.options, theirs)
        else:
            text = f"other ranks are in the group for {theirs} than for {ours}"
        text = f"group {group.name!r}: {text}"
        if self.settled:  # with what that machine said before: those ranks come too late
            out.append(Send(peer, GroupFailed(gid=group.hex, seq=0, code="Mismatch", text=clip(text))))
        elif message.members in self._digests or message.options != self.options:
            group.fail(0, "Mismatch", text, now, out)
        elif not self.doubt:
            # Likely a larger world. It knows our rows, so it finds out which size we have, if we tell it.
            self.doubt = text
            self.fail_at = min(self.fail_at, now + DOUBT_S)
            out.append(Send(peer, self._message()))

    def _settle(self, now: float, out: list[Effect]) -> None:
        group = self.group
        others = [host.peer for index, host in enumerate(group.hosts) if index != group.here]
        if self.settled or group.broken or not self.all_here or len(self.heard) < len(others):
            return
        # A machine may reach this one a moment before it is reached: its first chunk would find no link.
        if not all(self.peers.is_up(peer) for peer in others):
            return
        self.settled = True
        self.send_at = now
        out.extend(TellJoined(group.gid, rank) for rank in group.living)

    def tick(self, now: float, out: list[Effect]) -> None:
        group = self.group
        if group.broken:
            return
        self._settle(now, out)
        if now >= self.send_at:
            for index, host in enumerate(group.hosts):
                done = self.heard.get(index, False) and index in self.told
                if index != group.here and not done and self.peers.is_up(host.peer):
                    out.append(Send(host.peer, self._message()))
                    if self.settled:
                        self.told.add(index)
            self.send_at = float("inf") if self.over else now + RESEND_S
        if self.settled:
            return
        if now >= self.fail_at:
            late = (
                f"group {group.name!r} was not complete after {now - self.started_at:.0f} s; "
                f"still missing: {self.missing()}"
            )
            group.fail(0, "Mismatch" if self.doubt else "DeadlineExceeded", self.doubt or late, now, out)
        elif now >= self.note_at:
            self.note_at = now + NOTE_S
            for rank in group.local:
                text = f"group {group.name!r} waits for {self.missing()}"
                out.append(TellNote(group.gid, rank, text))

    def missing(self) -> str:
        group = self.group
        names = [f"rank {r}" for r in group.hosts[group.here].ranks if r not in group.local]
        for index in range(len(group.hosts)):
            if index != group.here and index not in self.heard:
                reached = "" if self.peers.is_up(group.hosts[index].peer) else ", not reached yet"
                names.append(group.machine(index) + reached)
        return ", ".join(names) or "nobody"
