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

from frogzmq.fabric.core.collectives.bandwidth import GroupPlans
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import Effect, Fail, NotifyJoined, Send, SendNotice
from frogzmq.fabric.core.group_state import GroupState
from frogzmq.fabric.core.plan.build import PLAN_VERSION
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.limits import clip
from frogzmq.fabric.wire.messages.groups import GroupFailed, GroupReady, JoinGroup

RETRANSMIT_INTERVAL_S = 1.0
NOTICE_INTERVAL_S = 5.0  # How often a waiting rank is notified of the missing ranks and machines.
# How long a machine with a different member table has to report the exact difference.
MISMATCH_DETAIL_TIMEOUT_S = 2.0
# New peers get this long to find their sites, because a job's first operation often broadcasts its model.
SITES_TIMEOUT_S = 2.0
SITES_POLL_INTERVAL_S = 0.02


def shared_config(join: JoinGroup, settings: CoreSettings) -> str:
    """Serialize the options and planning parameters that must be equal on all machines.

    The text is compared between machines, so its format is part of the protocol.
    """
    sizes = f"chunk={settings.chunk_bytes} small={settings.small_bytes}"
    return f"{join.options.model_dump_json()} {sizes} rules={PLAN_VERSION}"


def member_prefix_digests(join: JoinGroup) -> list[str]:
    """Return a digest for each prefix of the member table: the first row, the first two rows, and so on.

    The member table has one row per rank, which names the rank's process and peer.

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


def _describe_size_mismatch(
    local_size: int, local_name: str, remote_size: int | str, remote_name: str
) -> str:
    """Describe a world size mismatch between two ranks."""
    return (
        f"the world size is {local_size} for {local_name} but {remote_size} for {remote_name}. "
        "Use the same WORLD_SIZE or world_size argument on all ranks."
    )


def _describe_config_mismatch(
    local_config: str, local_name: str, remote_config: str, remote_name: str
) -> str:
    """Describe the difference between two results of `shared_config`."""
    local_options, local_params = _parse_config(local_config)
    remote_options, remote_params = _parse_config(remote_config)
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


def _parse_config(config: str) -> tuple[dict[str, object], str]:
    """Split a result of `shared_config` into (options, planning parameters). Both are empty if malformed."""
    try:
        values, end = json.JSONDecoder().raw_decode(config)
    except ValueError:
        return {}, ""
    return (values, config[end:].strip()) if isinstance(values, dict) else ({}, "")


def _process_text(join: JoinGroup, rank: int) -> str:
    member = next((member for member in join.members if member.rank == rank), None)
    return f"process {member.pid} on {member.who.name}" if member is not None else "no process"


def _rank_text(join: JoinGroup, rank: int) -> str:
    return f"rank {rank} ({_process_text(join, rank)})"


class GroupFormation:
    """One machine's state in the handshake that forms a group."""

    def __init__(
        self, group: GroupState, plans: GroupPlans, join: JoinGroup, peers: PeerTable, now: float
    ) -> None:
        self.group = group
        self.plans = plans
        self.neighbors: dict[int, list[int] | None] = {}  # What each machine's `GroupReady` says.
        self.peers = peers
        self.join = join
        self._digests = member_prefix_digests(join)
        self.members_digest = self._digests[-1]
        self.config = shared_config(join, group.settings)
        self.started_at = now
        self.fail_at = now + join.timeout_s
        self.send_at = float("inf")
        self.notice_at = now + NOTICE_INTERVAL_S
        # Maps each machine that sent `GroupReady` to whether it is settled.
        self.ready_hosts: dict[int, bool] = {}
        self.settled = False
        # A generic error about differing member tables. It is used unless the other machine sends a precise
        # one.
        self.pending_mismatch = ""
        # The machines that have been notified that this machine is settled.
        self.notified_hosts: set[int] = set()

    @property
    def deadline(self) -> float:
        if self.group.broken:
            return float("inf")
        if self.settled:
            return self.send_at
        return min(self.send_at, self.notice_at, self.fail_at)

    @property
    def finished(self) -> bool:
        """Whether all machines are settled and have been notified that this machine is."""
        others = len(self.group.hosts) - 1
        return self.settled and sum(self.ready_hosts.values()) == others == len(self.notified_hosts)

    def add_rank(self, rank: int, join: JoinGroup, now: float, out: list[Effect]) -> None:
        """Add a local rank to the group.

        A rank whose configuration conflicts with the first rank's is not added and gets a `Mismatch` error.
        The group fails too, unless it is already settled.
        """
        group = self.group
        conflict = self._describe_conflict(join)
        if conflict:
            text = f"Configuration mismatch in group {group.name!r}: {conflict}"
            out.append(Fail(group.gid, rank, 0, "Mismatch", text))
            if not self.settled:
                group.fail(0, "Mismatch", text, now, out)
        elif rank in group.local_ranks:
            text = f"Rank {rank} has already joined group {group.name!r} on this machine."
            out.append(Fail(group.gid, rank, 0, "DuplicateIdentity", text))
        else:
            group.local_ranks[rank] = True
            if group.broken and group.first_failure is not None:
                out.append(Fail(group.gid, rank, *group.first_failure[:3]))
            elif self.all_local_joined:
                self.send_at = now
                self._try_settle(now, out)

    def _describe_conflict(self, join: JoinGroup) -> str:
        """Describe how a rank's configuration differs from the first local rank's. Empty if they match."""
        first = self.join
        config = shared_config(join, self.group.settings)
        rank_names = [_rank_text(table, table.rank) for table in (first, join)]
        if join.size != first.size:
            return _describe_size_mismatch(first.size, rank_names[0], join.size, rank_names[1])
        if config != self.config:
            return _describe_config_mismatch(self.config, rank_names[0], config, rank_names[1])
        if member_prefix_digests(join) != self._digests:
            tables = [{member.rank: member for member in table.members} for table in (first, join)]
            rank = next((rank for rank in tables[0] if tables[0][rank] != tables[1].get(rank)), first.rank)
            processes = [_process_text(table, rank) for table in (first, join)]
            return (
                f"rank {rank} is {processes[0]} according to {rank_names[0]}, "
                f"but {processes[1]} according to {rank_names[1]}."
            )
        return ""

    @property
    def all_local_joined(self) -> bool:
        """Whether all ranks that belong on this machine have joined."""
        return len(self.group.local_ranks) == len(self.group.hosts[self.group.my_host].ranks)

    def _decide_neighbors(self, now: float) -> bool:
        """Fix the neighbors that this machine announces. Returns False while it waits for measurements."""
        if self.group.my_host not in self.neighbors:
            timeout_s = min(SITES_TIMEOUT_S, self.join.timeout_s / 4)
            if self.plans.sites.is_measuring and now < self.started_at + timeout_s:
                return False
            self.neighbors[self.group.my_host] = self.plans.sites.own_neighbors()
        return True

    def _ready_message(self) -> GroupReady:
        group = self.group
        return GroupReady(
            gid=group.gid_hex,
            ranks=list(group.hosts[group.my_host].ranks),
            members=self.members_digest,
            options=self.config,
            settled=self.settled,
            neighbors=self.neighbors.get(group.my_host),
        )

    def on_ready(self, host: int, message: GroupReady, now: float, out: list[Effect]) -> None:
        """Handle a `GroupReady` from another machine."""
        group = self.group
        if message.options != self.config or message.members != self.members_digest:
            self._on_mismatch(host, message, now, out)
            return
        self.neighbors.setdefault(host, message.neighbors)
        was_unsettled = self.ready_hosts.get(host) is not True
        self.ready_hosts[host] = message.settled or self.ready_hosts.get(host, False)
        if self.settled and not message.settled and was_unsettled:
            out.append(Send(group.hosts[host].peer, self._ready_message()))
        self._try_settle(now, out)

    def _on_mismatch(self, host: int, message: GroupReady, now: float, out: list[Effect]) -> None:
        """Handle a `GroupReady` whose options or member table differ from this machine's."""
        group = self.group
        join = self.join
        peer = group.hosts[host].peer
        local_name = _rank_text(join, min(group.local_ranks, default=join.rank))
        remote_name = _rank_text(join, group.hosts[host].ranks[0])
        if message.members in self._digests[:-1]:
            text = _describe_size_mismatch(
                join.size, local_name, self._digests.index(message.members) + 1, remote_name
            )
        elif message.options != self.config:
            text = _describe_config_mismatch(self.config, local_name, message.options, remote_name)
        else:
            text = f"{remote_name} and {local_name} have different member lists."
        text = f"Configuration mismatch in group {group.name!r}: {text}"
        if self.settled:  # The group formed with that machine's earlier ranks, so only the late ones fail.
            out.append(Send(peer, GroupFailed(gid=group.gid_hex, seq=0, code="Mismatch", text=clip(text))))
        elif message.members in self._digests or message.options != self.config:
            group.fail(0, "Mismatch", text, now, out)
        elif not self.pending_mismatch:
            # The other machine probably has a larger world size. Its table then starts with this machine's
            # rows, so it can derive this machine's world size from the digest and report both sizes.
            self.pending_mismatch = text
            self.fail_at = min(self.fail_at, now + MISMATCH_DETAIL_TIMEOUT_S)
            out.append(Send(peer, self._ready_message()))

    def _try_settle(self, now: float, out: list[Effect]) -> None:
        """Settle and notify the local ranks once all ranks have joined and all machines are reachable."""
        group = self.group
        others = [host.peer for index, host in enumerate(group.hosts) if index != group.my_host]
        if self.settled or group.broken or not self.all_local_joined or len(self.ready_hosts) < len(others):
            return
        # Another machine may connect to this one shortly before the reverse link is up. Wait for that link,
        # because the first chunk could not be sent without it.
        if not all(self.peers.is_up(peer) for peer in others) or not self._decide_neighbors(now):
            return
        self.settled = True
        self.send_at = now
        self.plans.on_formed(self.neighbors, now, out)
        out.extend(NotifyJoined(group.gid, rank) for rank in group.live_ranks)

    def _send_ready(self, now: float, out: list[Effect]) -> None:
        if not self._decide_neighbors(now):
            self.send_at = now + SITES_POLL_INTERVAL_S
            return
        for index, host in enumerate(self.group.hosts):
            done = self.ready_hosts.get(index, False) and index in self.notified_hosts
            if index != self.group.my_host and not done and self.peers.is_up(host.peer):
                out.append(Send(host.peer, self._ready_message()))
                if self.settled:
                    self.notified_hosts.add(index)
        self.send_at = float("inf") if self.finished else now + RETRANSMIT_INTERVAL_S

    def tick(self, now: float, out: list[Effect]) -> None:
        """Retransmit `GroupReady`, report missing ranks periodically, and fail the group on timeout."""
        group = self.group
        if group.broken:
            return
        self._try_settle(now, out)
        if now >= self.send_at:
            self._send_ready(now, out)
        if self.settled:
            return
        if now >= self.fail_at:
            timeout_text = (
                f"Group {group.name!r} did not form within {now - self.started_at:.0f} s. "
                f"Still missing: {self.describe_missing()}."
            )
            group.fail(
                0,
                "Mismatch" if self.pending_mismatch else "DeadlineExceeded",
                self.pending_mismatch or timeout_text,
                now,
                out,
            )
        elif now >= self.notice_at:
            self.notice_at = now + NOTICE_INTERVAL_S
            for rank in group.local_ranks:
                text = f"Waiting for {self.describe_missing()} to join."
                out.append(SendNotice(group.gid, rank, text))

    def describe_missing(self) -> str:
        """List the local ranks and the machines that have not joined yet, for use in messages."""
        group = self.group
        names = [f"rank {rank}" for rank in group.hosts[group.my_host].ranks if rank not in group.local_ranks]
        for index in range(len(group.hosts)):
            if index != group.my_host and index not in self.ready_hosts:
                suffix = "" if self.peers.is_up(group.hosts[index].peer) else " (not connected yet)"
                names.append(group.machine_text(index) + suffix)
        return ", ".join(names) or "no ranks"
