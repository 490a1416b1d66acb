"""The handshake that forms a group.

Once all of its ranks have joined, each machine sends `GroupReady` to every other machine. A machine is
*settled* when it has received `GroupReady` from all others. Operations run only on settled machines, so a
chunk never arrives at a machine that does not know its group.

`GroupReady` is retransmitted, because the first one may be sent before the receiver knows the group or before
the link is up. A settled machine replies to an unsettled one, so the handshake survives the loss of its last
message.
"""

from __future__ import annotations

from blake3 import blake3

from frogzmq.fabric.core.collectives.bandwidth import GroupPlans
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import Effect, Fail, NotifyJoined, Send, SendNotice
from frogzmq.fabric.core.group_state import GroupState
from frogzmq.fabric.core.plan.build import PLAN_VERSION
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.limits import clip
from frogzmq.fabric.wire.messages.groups import GroupFailed, GroupReady, GroupTerms, JoinGroup

RETRANSMIT_INTERVAL_S = 1.0
NOTICE_INTERVAL_S = 5.0  # How often a waiting rank is notified of the missing ranks and machines.
# New peers get this long to find their sites, because a job's first operation often broadcasts its model.
SITES_TIMEOUT_S = 2.0
SITES_POLL_INTERVAL_S = 0.02


def terms_of(join: JoinGroup, settings: CoreSettings) -> GroupTerms:
    """Return the terms with which a rank joins. The member table names each rank's process and peer."""
    hasher = blake3(derive_key_context="frogzmq 2026 v1 members")
    for member in sorted(join.members, key=lambda entry: entry.rank):
        identity = member.who
        row = (
            f"{member.rank} {identity.peer} {identity.instance} {member.pid} "
            f"{identity.uplink!r} {identity.downlink!r}\n"
        )
        hasher.update(row.encode())
    planning = f"chunk={settings.chunk_bytes} small={settings.small_bytes} rules={PLAN_VERSION}"
    return GroupTerms(size=join.size, options=join.options, planning=planning, members=hasher.hexdigest())


def _describe_difference(local: GroupTerms, local_name: str, remote: GroupTerms, remote_name: str) -> str:
    """Describe the first difference between the terms of two ranks, and how to remove it."""
    if local.size != remote.size:
        return (
            f"the world size is {local.size} for {local_name} but {remote.size} for {remote_name}. "
            "Use the same WORLD_SIZE or world_size argument on all ranks."
        )
    if local.options != remote.options:
        local_options = local.options.model_dump(mode="json")
        remote_options = remote.options.model_dump(mode="json")
        differing = [name for name in local_options if local_options[name] != remote_options[name]]
        local_text = ", ".join(f"{name} = {local_options[name]!r}" for name in differing)
        remote_text = ", ".join(f"{name} = {remote_options[name]!r}" for name in differing)
        return (
            f"the options are {local_text} for {local_name} but {remote_text} for {remote_name}. "
            "Use the same options on all ranks."
        )
    if local.planning != remote.planning:
        return (
            f"the planning parameters are {local.planning} for {local_name} but {remote.planning} for "
            f"{remote_name}. Install the same frogzmq release on all machines."
        )
    return f"{local_name} and {remote_name} have different member lists. Start each rank only once."


def _rank_text(join: JoinGroup, rank: int) -> str:
    member = next(member for member in join.members if member.rank == rank)
    return f"rank {rank} (process {member.pid} on {member.who.name})"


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
        self.terms = terms_of(join, group.settings)
        self.started_at = now
        self.fail_at = now + join.timeout_s
        self.send_at = float("inf")
        self.notice_at = now + NOTICE_INTERVAL_S
        # Maps each machine that sent `GroupReady` to whether it is settled.
        self.ready_hosts: dict[int, bool] = {}
        self.settled = False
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
        terms = terms_of(join, group.settings)
        if terms != self.terms:
            text = self._mismatch_text(terms, _rank_text(join, rank))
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

    def _mismatch_text(self, terms: GroupTerms, rank_name: str) -> str:
        """Return the error for a rank whose terms differ from those of the first local rank."""
        first_name = _rank_text(self.join, self.join.rank)
        difference = _describe_difference(self.terms, first_name, terms, rank_name)
        return f"Configuration mismatch in group {self.group.name!r}: {difference}"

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
        neighbors = self.neighbors.get(group.my_host)
        return GroupReady(gid=group.gid_hex, terms=self.terms, settled=self.settled, neighbors=neighbors)

    def on_ready(self, host: int, message: GroupReady, now: float, out: list[Effect]) -> None:
        """Handle a `GroupReady` from another machine."""
        group = self.group
        if message.terms != self.terms:
            self._on_mismatch(host, message, now, out)
            return
        self.neighbors.setdefault(host, message.neighbors)
        was_unsettled = self.ready_hosts.get(host) is not True
        self.ready_hosts[host] = message.settled or self.ready_hosts.get(host, False)
        if self.settled and not message.settled and was_unsettled:
            out.append(Send(group.hosts[host].peer, self._ready_message()))
        self._try_settle(now, out)

    def _on_mismatch(self, host: int, message: GroupReady, now: float, out: list[Effect]) -> None:
        """Handle a `GroupReady` whose terms differ from this machine's."""
        group = self.group
        peer = group.hosts[host].peer
        text = self._mismatch_text(message.terms, _rank_text(self.join, group.hosts[host].ranks[0]))
        if self.settled:  # The group formed with that machine's earlier ranks, so only the late ones fail.
            out.append(Send(peer, GroupFailed(gid=group.gid_hex, seq=0, code="Mismatch", text=clip(text))))
        else:
            group.fail(0, "Mismatch", text, now, out)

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
            group.fail(0, "DeadlineExceeded", timeout_text, now, out)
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
