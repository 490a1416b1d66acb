"""The handshake that forms a group.

Once all of its ranks have joined, each machine sends `GroupReady` to every other machine. A machine is
*settled* when it has received `GroupReady` from all others. Operations run only on settled machines, so a
chunk never arrives at a machine that does not know its group.

`GroupReady` is retransmitted, because the first one may be sent before the receiver knows the group or before
the link is up. A settled machine replies to an unsettled one, so the handshake survives the loss of its last
message.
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
NOTE_S = 5.0  # How often a waiting rank is notified of the missing ranks and machines.
DOUBT_S = 2.0  # How long a machine with a different member table has to report the exact difference.


def agreed(join: JoinGroup, settings: CoreSettings) -> str:
    """Serialize the options and planning parameters that must be equal on all machines.

    The text is compared between machines, so its format is part of the protocol.
    """
    sizes = f"chunk={settings.chunk_bytes} small={settings.small_bytes}"
    return f"{join.options.model_dump_json()} {sizes} rules={RULES}"


def members_digests(join: JoinGroup) -> list[str]:
    """Return a digest for each prefix of the member table: the first row, the first two rows, and so on.

    The last digest covers the whole table. The others identify a machine that was given a smaller world size.
    """
    hasher = blake3(derive_key_context="frogzmq 2026 v1 members")
    digests = []
    for member in sorted(join.members, key=lambda entry: entry.rank):
        identity = member.who
        row = (
            f"{member.rank} {identity.peer} {identity.instance} {member.pid} "
            f"{identity.uplink!r} {identity.downlink!r}\n"
        )
        hasher.update(row.encode())
        digests.append(hasher.hexdigest())
    return digests


def _sizes(local_size: int, local_name: str, remote_size: int | str, remote_name: str) -> str:
    """Describe a world size mismatch between two ranks."""
    return (
        f"the world size is {local_size} for {local_name} but {remote_size} for {remote_name}. "
        "Use the same WORLD_SIZE or world_size argument on all ranks."
    )


def _options(local_config: str, local_name: str, remote_config: str, remote_name: str) -> str:
    """Describe the difference between two results of `shared_config`."""
    local_options, local_params = _parsed(local_config)
    remote_options, remote_params = _parsed(remote_config)
    differing = [
        name
        for name in local_options
        if name in remote_options and local_options[name] != remote_options[name]
    ]
    if differing:
        local_text, remote_text = (
            ", ".join(f"{name} = {side[name]!r}" for name in differing)
            for side in (local_options, remote_options)
        )
        return (
            f"the options are {local_text} for {local_name} but {remote_text} for {remote_name}. "
            "Use the same options on all ranks."
        )
    return (
        f"the planning parameters are {local_params or local_config} for {local_name} "
        f"but {remote_params or remote_config} for {remote_name}. "
        "Install the same frogzmq release on all machines."
    )


def _parsed(config: str) -> tuple[dict[str, object], str]:
    """Split a result of `shared_config` into (options, planning parameters). Both are empty if malformed."""
    try:
        values, end = json.JSONDecoder().raw_decode(config)
    except ValueError:
        return {}, ""
    return (values, config[end:].strip()) if isinstance(values, dict) else ({}, "")


def _process(join: JoinGroup, rank: int) -> str:
    member = next((member for member in join.members if member.rank == rank), None)
    return f"process {member.pid} on {member.who.name}" if member is not None else "no process"


def _rank(join: JoinGroup, rank: int) -> str:
    return f"rank {rank} ({_process(join, rank)})"


class Forming:
    """One machine's state in the handshake that forms a group."""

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
        self.heard: dict[int, bool] = {}  # Maps each machine that sent `GroupReady` to whether it is settled.
        self.settled = False
        self.doubt = ""  # A generic member table error, used unless the other machine reports a precise one.
        self.told: set[int] = set()  # The machines that have been notified that this machine is settled.

    @property
    def deadline(self) -> float:
        if self.group.broken:
            return float("inf")
        if self.settled:
            return self.send_at
        return min(self.send_at, self.note_at, self.fail_at)

    @property
    def over(self) -> bool:
        """Whether all machines are settled and have been notified that this machine is."""
        others = len(self.group.hosts) - 1
        return self.settled and sum(self.heard.values()) == others == len(self.told)

    def add(self, rank: int, join: JoinGroup, now: float, out: list[Effect]) -> None:
        """Add a local rank to the group.

        A rank whose configuration conflicts with the first rank's is not added and gets a `Mismatch` error.
        The group fails too, unless it is already settled.
        """
        group = self.group
        conflict = self._contradiction(join)
        if conflict:
            text = f"Configuration mismatch in group {group.name!r}: {conflict}"
            out.append(Fail(group.gid, rank, 0, "Mismatch", text))
            if not self.settled:
                group.fail(0, "Mismatch", text, now, out)
        elif rank in group.local:
            text = f"Rank {rank} has already joined group {group.name!r} on this machine."
            out.append(Fail(group.gid, rank, 0, "DuplicateIdentity", text))
        else:
            group.local[rank] = True
            if group.broken and group.limit is not None:
                out.append(Fail(group.gid, rank, *group.limit))
            elif self.all_here:
                self.send_at = now
                self._settle(now, out)

    def _contradiction(self, join: JoinGroup) -> str:
        """Describe how a rank's configuration differs from the first local rank's. Empty if they match."""
        first = self.join
        config = agreed(join, self.group.settings)
        rank_names = [_rank(table, table.rank) for table in (first, join)]
        if join.size != first.size:
            return _sizes(first.size, rank_names[0], join.size, rank_names[1])
        if config != self.options:
            return _options(self.options, rank_names[0], config, rank_names[1])
        if members_digests(join) != self._digests:
            tables = [{member.rank: member for member in table.members} for table in (first, join)]
            rank = next((rank for rank in tables[0] if tables[0][rank] != tables[1].get(rank)), first.rank)
            processes = [_process(table, rank) for table in (first, join)]
            return (
                f"rank {rank} is {processes[0]} according to {rank_names[0]}, "
                f"but {processes[1]} according to {rank_names[1]}."
            )
        return ""

    @property
    def all_here(self) -> bool:
        """Whether all ranks that belong on this machine have joined."""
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
        """Handle a `GroupReady` from another machine."""
        group = self.group
        if message.options != self.options or message.members != self.members:
            self._disagree(host, message, now, out)
            return
        was_unsettled = self.heard.get(host) is not True
        self.heard[host] = message.settled or self.heard.get(host, False)
        if self.settled and not message.settled and was_unsettled:
            out.append(Send(group.hosts[host].peer, self._message()))
        self._settle(now, out)

    def _disagree(self, host: int, message: GroupReady, now: float, out: list[Effect]) -> None:
        """Handle a `GroupReady` whose options or member table differ from this machine's."""
        group = self.group
        join = self.join
        peer = group.hosts[host].peer
        local_name = _rank(join, min(group.local, default=join.rank))
        remote_name = _rank(join, group.hosts[host].ranks[0])
        if message.members in self._digests[:-1]:
            text = _sizes(join.size, local_name, self._digests.index(message.members) + 1, remote_name)
        elif message.options != self.options:
            text = _options(self.options, local_name, message.options, remote_name)
        else:
            text = f"{remote_name} and {local_name} have different member lists."
        text = f"Configuration mismatch in group {group.name!r}: {text}"
        if self.settled:  # The group formed with that machine's earlier ranks, so only the late ones fail.
            out.append(Send(peer, GroupFailed(gid=group.hex, seq=0, code="Mismatch", text=clip(text))))
        elif message.members in self._digests or message.options != self.options:
            group.fail(0, "Mismatch", text, now, out)
        elif not self.doubt:
            # The other machine probably has a larger world size. Its table then starts with this machine's
            # rows, so it can derive this machine's world size from the digest and report both.
            self.doubt = text
            self.fail_at = min(self.fail_at, now + DOUBT_S)
            out.append(Send(peer, self._message()))

    def _settle(self, now: float, out: list[Effect]) -> None:
        """Settle and notify the local ranks once all ranks have joined and all machines are reachable."""
        group = self.group
        others = [host.peer for index, host in enumerate(group.hosts) if index != group.here]
        if self.settled or group.broken or not self.all_here or len(self.heard) < len(others):
            return
        # Another machine may connect to this one shortly before the reverse link is up. Wait for that link,
        # because the first chunk could not be sent without it.
        if not all(self.peers.is_up(peer) for peer in others):
            return
        self.settled = True
        self.send_at = now
        out.extend(TellJoined(group.gid, rank) for rank in group.living)

    def tick(self, now: float, out: list[Effect]) -> None:
        """Retransmit `GroupReady`, report missing ranks periodically, and fail the group on timeout."""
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
            timeout_text = (
                f"Group {group.name!r} did not form within {now - self.started_at:.0f} s. "
                f"Still missing: {self.missing()}."
            )
            group.fail(
                0, "Mismatch" if self.doubt else "DeadlineExceeded", self.doubt or timeout_text, now, out
            )
        elif now >= self.note_at:
            self.note_at = now + NOTE_S
            for rank in group.local:
                text = f"Waiting for {self.missing()} to join."
                out.append(TellNote(group.gid, rank, text))

    def missing(self) -> str:
        """List the local ranks and the machines that have not joined yet, for use in messages."""
        group = self.group
        names = [f"rank {rank}" for rank in group.hosts[group.here].ranks if rank not in group.local]
        for index in range(len(group.hosts)):
            if index != group.here and index not in self.heard:
                suffix = "" if self.peers.is_up(group.hosts[index].peer) else " (not connected yet)"
                names.append(group.machine(index) + suffix)
        return ", ".join(names) or "no ranks"
