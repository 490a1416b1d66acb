"""The lifecycle of the process groups on one machine: joining, closing, and the records kept afterward."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from frogzmq.base.types import GroupId, PeerId
from frogzmq.fabric.core import events
from frogzmq.fabric.core.collectives.forming import GroupFormation
from frogzmq.fabric.core.collectives.group import Group
from frogzmq.fabric.core.collectives.status import summary_snapshot
from frogzmq.fabric.core.connections.contact import BandwidthEstimate
from frogzmq.fabric.core.connections.flow_control import FlowControl
from frogzmq.fabric.core.connections.sites import SiteFinder
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import CloseGroup, CloseMessage, CloseOp, Effect, Fail, Fault, Send
from frogzmq.fabric.core.group_state import FINAL_WATERMARK
from frogzmq.fabric.core.settings import CoreSettings, Counters
from frogzmq.fabric.wire.limits import clip
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.collectives import OpDone, OpReceipt
from frogzmq.fabric.wire.messages.groups import GroupFailed, GroupReady, JoinGroup

MAX_EARLY_GROUPS = 1024  # Limits the groups whose `GroupReady` is kept before any local rank has joined.
EARLY_READY_TTL_S = 300.0
"""How long a `GroupReady` is kept if it arrives before any local rank has joined the group."""
MAX_FAILED_GROUPS = 256  # Limits the errors of failed groups that are kept.
MAX_PAST_RECEIPTS = 8  # Limits the closed groups whose receipts are kept.
MAX_PAST_GROUPS = 8  # Limits the closed groups that `peek` shows.

AddPeer: TypeAlias = Callable[[Identity, float, list[Effect]], None]


class GroupRegistry:
    """All process groups of the peer `me`.

    A group without local ranks stays open (*lingers*) as long as another machine may request its chunks. The
    registry also keeps a limited number of errors of failed groups, and of `GroupReady` messages for groups
    that no local rank has joined yet.

    `add_peer` is a callback that adds one of a group's machines to the peer table.
    """

    def __init__(
        self,
        me: PeerId,
        settings: CoreSettings,
        stats: Counters,
        peers: PeerTable,
        flow_control: FlowControl,
        add_peer: AddPeer,
    ) -> None:
        self.id = me
        self.settings = settings
        self.stats = stats
        self.peers = peers
        self.flow_control = flow_control
        self.add_peer = add_peer
        self.groups: dict[GroupId, Group] = {}
        self.last_chunk_at: dict[PeerId, float] = {}
        """The arrival time of the latest chunk from each peer."""
        self.uplink = BandwidthEstimate()
        """The estimate of this machine's upload bandwidth."""
        self.site_finder = SiteFinder(peers)
        self._early_ready: dict[str, tuple[float, dict[PeerId, GroupReady]]] = {}
        """Maps the hex id of a group with no local rank yet to (first arrival time, messages by sender)."""
        self._failed: dict[str, GroupFailed] = {}
        """Errors of groups that never formed or had an internal error. Ranks that join later receive them."""
        self._undelivered_failures: dict[tuple[str, str], GroupFailed] = {}
        """Errors of closed groups, by (peer instance, hex group id), to send if a failed machine returns."""
        self.closed_with_receipts: deque[Group] = deque(maxlen=MAX_PAST_RECEIPTS)
        """Closed groups whose receipts can still be queried."""
        self.closed_snapshots: deque[dict[str, Any]] = deque(maxlen=MAX_PAST_GROUPS)
        """Snapshots of closed groups for `peek`, oldest first."""
        self._aborted: dict[GroupId, set[int]] = {}
        """Maps each group aborted by an internal error to the local ranks that may still read its buffers."""
        self._expire_at = float("inf")

    def on_unknown_group(self, event: Any, out: list[Effect]) -> None:
        """Release the resources of a local rank's event whose group has failed and no longer exists."""
        if isinstance(event, events.RankPosted):
            out.append(CloseOp(event.gid, event.seq))  # Free the posted input.
        elif isinstance(event, events.MessagePosted):
            out.append(CloseMessage(event.key))
        elif isinstance(event, events.RankLeft) and event.gid in self._aborted:
            self._aborted[event.gid].discard(event.rank)
            if not self._aborted[event.gid]:
                del self._aborted[event.gid]
                out.append(CloseGroup(event.gid))

    def on_receipt(self, peer: PeerId, message: OpReceipt, now: float, out: list[Effect]) -> None:
        """Pass a receipt to its group. A closed group only answers requests for the local receipt."""
        group = self.groups.get(GroupId(bytes.fromhex(message.gid)))
        if group is not None and peer in group.host_of and group.receipts is not None:
            group.receipts.on_receipt(group.host_of[peer], message, now, out)
            self.release(group, now, out)
        elif message.ask:
            for closed_group in self.closed_with_receipts:
                if (
                    closed_group.gid_hex == message.gid
                    and closed_group.receipts is not None
                    and peer in closed_group.host_of
                ):
                    closed_group.receipts.send_digests(closed_group.host_of[peer], message.seq, out)

    def on_uplink_sample(self, event: events.UplinkSample, now: float, out: list[Effect]) -> None:
        """Update the bandwidth estimate and pass it to every group."""
        self.uplink.sample(event.rate, now, saturated=event.saturated, paced=event.pacer_limited)
        # The estimate stays at 0 while all samples were limited by pacing to the configured bandwidth.
        if self.uplink.rate:
            self._for_each_group(
                lambda group: group.plans.on_measurement(self.uplink.rate, now, out), now, out
            )

    def on_fast_link(self, event: events.FastLinkFound, now: float, out: list[Effect]) -> None:
        self._for_each_group(lambda group: group.plans.on_fast_link(event.peer, now, out), now, out)

    def on_distance_measured(self, _: events.DistanceMeasured, now: float, out: list[Effect]) -> None:
        self._for_each_group(lambda group: group.plans.refresh_sites(now, out), now, out)

    def site_peers(self) -> set[PeerId]:
        """Return the machines that share this machine's uplink in the groups that have several sites."""
        peers: set[PeerId] = set()
        for group in self.groups.values():
            site_of = group.plans.table_for(group.watermark).site_of
            for host, site in enumerate(site_of):
                if site == site_of[group.my_host] and host != group.my_host:
                    peers.add(group.hosts[host].peer)
        return peers

    # ------------------------------------------------------------------- formation
    def on_rank_joined(self, event: events.RankJoined, now: float, out: list[Effect]) -> None:
        """Handle a local rank's request to join a group, and create the group if it is the first rank."""
        join = event.join
        gid = GroupId(bytes.fromhex(join.gid))
        group = self.groups.get(gid)
        failed = self._failed.get(join.gid)
        error_text = self._validate_join(join)
        if error_text:
            out.append(Fail(gid, join.rank, 0, "ConfigError", error_text))
            return
        if failed is not None:
            out.append(Fail(gid, join.rank, 0, failed.code, failed.text))
            return
        if group is None:
            group = self._create(gid, join, now, out)
        elif group.formation is None:
            text = f"Group {join.name!r} has already formed on this machine, so no more ranks can join it."
            out.append(Fail(gid, join.rank, 0, "DuplicateIdentity", text))
            return
        assert group.formation is not None
        group.formation.add_rank(join.rank, join, now, out)
        if now >= group.formation.deadline:
            group.formation.tick(now, out)

    def _create(self, gid: GroupId, join: JoinGroup, now: float, out: list[Effect]) -> Group:
        """Create a group for its first local rank, and replay `GroupReady` messages that arrived early."""
        group = Group(
            join, self.id, self.settings, self.flow_control, self.stats, self.last_chunk_at, self.site_finder
        )
        self.groups[gid] = group
        formation = group.formation = GroupFormation(group, group.plans, join, self.peers, now)
        for who in group.identities:
            if who.peer != self.id:
                self.add_peer(who, now, out)
        for peer, message in self._early_ready.pop(join.gid, (0.0, {}))[1].items():
            if peer in group.host_of:
                formation.on_ready(group.host_of[peer], message, now, out)
        return group

    def _validate_join(self, join: JoinGroup) -> str:
        """Return the error message for an invalid join request, or an empty string if it is valid."""
        ranks = sorted(member.rank for member in join.members)
        if ranks != list(range(join.size)):
            return f"Group {join.name!r} has size {join.size}, but its member table lists ranks {ranks}."
        entry = next((member for member in join.members if member.rank == join.rank), None)
        if entry is None:
            return f"Rank {join.rank} is not a member of group {join.name!r}, which has size {join.size}."
        if entry.who.peer != self.id:
            return f"Rank {join.rank} is listed under peer {entry.who.peer}, but connected to peer {self.id}."
        return ""

    def on_ready(self, peer: PeerId, message: GroupReady, now: float, out: list[Effect]) -> None:
        """Handle another machine's report that all of its ranks have joined a group."""
        group = self.groups.get(GroupId(bytes.fromhex(message.gid)))
        if message.gid in self._failed:
            out.append(Send(peer, self._failed[message.gid]))
        elif group is None:
            if message.gid in self._early_ready or len(self._early_ready) < MAX_EARLY_GROUPS:
                early = self._early_ready.setdefault(message.gid, (now, {}))[1]
                if len(early) < self.settings.max_peers:
                    early[peer] = message
                self._expire_at = min(self._expire_at, now + EARLY_READY_TTL_S + 1.0)
        elif peer in group.host_of:
            formation = group.formation
            if formation is None:
                if not message.settled:  # The sender missed this machine's final `GroupReady`.
                    out.append(Send(peer, message.model_copy(update={"settled": True})))
            elif group.broken and not formation.settled:
                # The sender may not have known the group yet when the failure was first sent.
                out.append(Send(peer, group.failure_message()))
            else:
                formation.on_ready(group.host_of[peer], message, now, out)
                if now >= formation.deadline:
                    formation.tick(now, out)

    # ------------------------------------------------------ peer changes and closing
    def peer_up(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        """Send the pending messages for a machine that became reachable.

        A machine that was suspended or partitioned may not know that the others declared it failed. It is
        sent the failures of its groups, because its ranks would otherwise keep waiting for those groups.
        """
        identity = self.peers.identity_of(peer)
        # Failures are matched by instance, because a restarted peer has no ranks in the old groups.
        instance = identity.instance if identity is not None else ""

        def notify(group: Group) -> None:
            hosts = [host for host in group.failed_hosts if group.broken and group.instance(host) == instance]
            if peer in group.host_of:
                group.repairs.on_reconnect(now)
                group.plans.refresh_sites(now, out, resend=peer == group.hosts[0].peer)
            out.extend(Send(peer, group.failure_message(host)) for host in hosts)
            if group.formation is not None and peer in group.host_of and group.formation.all_local_joined:
                group.formation.send_at = now
                group.formation.tick(now, out)

        out.extend(
            Send(peer, failure)
            for (recipient, _), failure in self._undelivered_failures.items()
            if recipient == instance
        )
        self._for_each_group(notify, now, out)

    def peer_down(self, event: events.PeerDown, now: float, out: list[Effect]) -> None:
        """Handle a failed or unreachable machine in every group that it belongs to."""
        self.last_chunk_at.pop(event.peer, None)
        identity = self.peers.identity_of(event.peer) if self.peers.is_up_or_connecting(event.peer) else None

        def remove_host(group: Group) -> None:
            host = group.host_of.get(event.peer)
            if host is None or (identity is not None and identity.instance == group.instance(host)):
                return  # The machine is not in this group, or the group already uses its restarted peer.
            if group.is_forming:
                text = f"Cannot reach {group.machine_text(host)} to form group {group.name!r}: {event.reason}"
                group.fail(0, "PeerUnreachable", text, now, out)
            else:
                group.on_host_failed(host, event.reason, now, out)
            self.release(group, now, out)

        self._for_each_group(remove_host, now, out)

    def on_mtu_black_hole(self, peers: Sequence[PeerId], now: float, out: list[Effect]) -> None:
        """Notify every group that small packets reach `peers` but large packets do not."""
        self._for_each_group(lambda group: group.repairs.on_mtu_black_hole(peers, now, out), now, out)

    def release(self, group: Group, now: float, out: list[Effect]) -> None:
        """Close a group whose local ranks have all left, as soon as other machines no longer need it."""
        if not group.all_ranks_left or group.gid not in self.groups:
            return
        group.left_at = min(group.left_at, now)
        if group.finished or now >= group.close_at:
            self._drop(group, out)

    def _drop(self, group: Group, out: list[Effect]) -> None:
        """Close a group, and keep the receipts, snapshot and errors that may still be requested."""
        del self.groups[group.gid]
        if group.receipts is not None:
            self.closed_with_receipts.append(group)
        snapshot = summary_snapshot(group)
        if group.stragglers.began_at is not None or snapshot["broken_by"]:
            self.closed_snapshots.append(snapshot)
        if group.broken:
            if group.is_forming:
                self._keep_failure(group.failure_message())
            for host in group.failed_hosts:
                if len(self._undelivered_failures) >= MAX_FAILED_GROUPS:
                    del self._undelivered_failures[next(iter(self._undelivered_failures))]
                self._undelivered_failures[group.instance(host), group.gid_hex] = group.failure_message(host)
        self.stats.ops_done += group.ops_done
        group.close(out)

    def _keep_failure(self, failure: GroupFailed) -> None:
        if len(self._failed) >= MAX_FAILED_GROUPS:
            del self._failed[next(iter(self._failed))]
        self._failed[failure.gid] = failure

    # ---------------------------------------------------------------------- timers
    @property
    def deadline(self) -> float:
        """The time at which `tick` must run next."""
        try:
            return min([self._expire_at, *(group.deadline for group in self.groups.values())])
        except Exception:
            return float("-inf")  # `tick` will hit the same error and abort the group that caused it.

    def tick(self, now: float, out: list[Effect]) -> None:
        """Run the timers that have expired."""

        def tick_group(group: Group) -> None:
            group.tick(now, out)
            self.release(group, now, out)

        self._for_each_group(tick_group, now, out)
        if now >= self._expire_at:
            self._expire_early_ready(now)

    def _expire_early_ready(self, now: float) -> None:
        for gid_hex in [g for g, (at, _) in self._early_ready.items() if now - at > EARLY_READY_TTL_S]:
            del self._early_ready[gid_hex]
        expiries = [at + EARLY_READY_TTL_S + 1.0 for at, _ in self._early_ready.values()]
        self._expire_at = min(expiries, default=float("inf"))

    # ---------------------------------------------------------------- internal errors
    def _for_each_group(self, action: Callable[[Group], None], now: float, out: list[Effect]) -> None:
        """Call `action` for every group. An exception aborts only the group that raised it."""
        for group in list(self.groups.values()):
            try:
                action(group)
            except Exception as error:
                self.abort_group(group.gid, error, now, out)

    def abort_group(
        self,
        gid: GroupId,
        error: Exception,
        now: float,
        out: list[Effect],
        incomplete_seq: int = FINAL_WATERMARK,
    ) -> None:
        """Abort a group on all machines because of an internal error.

        The group's state may be inconsistent, so it is not used again. Buffers that a local rank may be
        reading are kept until all local ranks have left.

        `incomplete_seq` is an operation that must fail even if it has already been marked complete.
        """
        group = self.groups.pop(gid, None)
        name = f"group {group.name!r}" if group is not None else f"a closed group ({gid.hex()[:8]})"
        out.append(Fault(name, error))
        self.stats.internal_errors += 1
        if group is None:
            return
        self.stats.ops_done += group.ops_done
        text = (
            f"Internal error on machine {self.peers.me.name}: {type(error).__name__}: {error}. Only group "
            f"{group.name!r} is affected. This is a bug in frogzmq. Please report it and include the "
            "traceback from that machine's peer.log."
        )
        seq = 0 if group.is_forming else min(group.watermark, incomplete_seq)
        failure = GroupFailed(gid=group.gid_hex, seq=seq, code="InternalError", text=clip(text))
        self._keep_failure(failure)
        alive = set(group.live_ranks)
        out.extend(Fail(gid, rank, failure.seq, failure.code, failure.text) for rank in sorted(alive))
        for index, host in enumerate(group.hosts):
            if index != group.my_host and group.host_watermarks[index] < FINAL_WATERMARK:
                # Fail all of that machine's incomplete operations with this error. Otherwise they would
                # fail with a misleading error about missing chunks.
                remote_seq = min(seq, group.host_watermarks[index])
                out.append(Send(host.peer, failure.model_copy(update={"seq": remote_seq})))
                out.append(Send(host.peer, OpDone(gid=group.gid_hex, upto=FINAL_WATERMARK)))
        try:
            out.extend(CloseOp(gid, seq) for seq, op in group.ops.items() if not op.unconsumed)
            group.messages.fail(out)
        except Exception:  # The remaining buffers are freed when the last rank leaves.
            pass
        if alive:
            self._aborted[gid] = alive
        else:
            out.append(CloseGroup(gid))
