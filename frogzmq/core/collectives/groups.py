"""The lifecycle of the process groups on one machine: joining, closing, and the records kept afterward."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from frogzmq.core.collectives.forming import Forming
from frogzmq.core.collectives.group import Group
from frogzmq.core.collectives.status import past_snapshot
from frogzmq.core.connections.contact import BandwidthEstimate
from frogzmq.core.connections.flow_control import FlowControl
from frogzmq.core.connections.table import PeerTable
from frogzmq.core.effects import CloseGroup, CloseMessage, CloseOp, Effect, Fail, Fault, Send
from frogzmq.core.events import MessagePosted, PeerDown, RankJoined, RankLeft, RankPosted, UplinkSample
from frogzmq.core.group_state import PAST_ALL
from frogzmq.core.settings import CoreSettings, Counters
from frogzmq.types import GroupId, PeerId
from frogzmq.wire.limits import clip
from frogzmq.wire.messages import (
    GroupFailed,
    GroupReady,
    Identity,
    JoinGroup,
    OpDone,
    OpReceipt,
)

MAX_EARLY_GROUPS = 1024
EARLY_GROUP_S = 300.0
"""How long a `GroupReady` is kept if it arrives before any local rank has joined the group."""
MAX_FAILED_GROUPS = 256
MAX_PAST_RECEIPTS = 8
MAX_PAST_GROUPS = 8
FINISHED_GROUP_S = 30.0
"""How often to check whether other machines still need a group that has no local ranks left."""

Learn: TypeAlias = Callable[[Identity, float, list[Effect]], None]


class Groups:
    """All process groups of the peer `me`.

    A group without local ranks stays open as long as another machine may request its chunks. The registry
    also keeps, within limits, `GroupReady` messages for groups that no local rank has joined yet, and the
    errors of groups that have failed.

    `add_peer` is a callback that adds one of a group's machines to the peer table.
    """

    def __init__(
        self,
        me: PeerId,
        settings: CoreSettings,
        stats: Counters,
        peers: PeerTable,
        flow_control: FlowControl,
        add_peer: Learn,
    ) -> None:
        self.id = me
        self.settings = settings
        self.stats = stats
        self.peers = peers
        self.transfer = flow_control
        self.learn = add_peer
        self.groups: dict[GroupId, Group] = {}
        self.heard: dict[PeerId, float] = {}
        """The arrival time of the latest chunk from each peer."""
        self.uplink = BandwidthEstimate()
        """The estimate of this machine's upload bandwidth."""
        self._early: dict[str, tuple[float, dict[PeerId, GroupReady]]] = {}
        """Maps the hex id of a group with no local rank yet to (first arrival time, messages by sender)."""
        self._finished: dict[GroupId, float] = {}
        """Maps each group that stays open only for other machines to the time of its next check."""
        self._failed: dict[str, GroupFailed] = {}
        """Errors of groups that never formed or had an internal error. Ranks that join later receive them."""
        self._untold: dict[tuple[str, str], GroupFailed] = {}
        """Errors of closed groups, by (peer instance, hex group id), to send if a failed machine returns."""
        self.past: deque[Group] = deque(maxlen=MAX_PAST_RECEIPTS)
        """Closed groups whose receipts can still be queried."""
        self.over: deque[dict[str, Any]] = deque(maxlen=MAX_PAST_GROUPS)
        """Snapshots of closed groups for `peek`, oldest first."""
        self._ended: dict[GroupId, set[int]] = {}
        """Maps each group aborted by an internal error to the local ranks that may still read its buffers."""
        self._timers = float("inf")

    def unknown(self, event: Any, out: list[Effect]) -> None:
        """Release the resources of a local rank's event whose group has failed and no longer exists."""
        if isinstance(event, RankPosted):
            out.append(CloseOp(event.gid, event.seq))  # Free the posted input.
        elif isinstance(event, MessagePosted):
            out.append(CloseMessage(event.key))
        elif isinstance(event, RankLeft) and event.gid in self._ended:
            self._ended[event.gid].discard(event.rank)
            if not self._ended[event.gid]:
                del self._ended[event.gid]
                out.append(CloseGroup(event.gid))

    def on_receipt(self, peer: PeerId, message: OpReceipt, now: float, out: list[Effect]) -> None:
        """Pass a receipt to its group. A closed group only answers requests for the local receipt."""
        group = self.groups.get(GroupId(bytes.fromhex(message.gid)))
        if group is not None and peer in group.host_of and group.receipts is not None:
            group.receipts.heard(group.host_of[peer], message, now, out)
            self.release(group, now, out)
        elif message.ask:
            for closed_group in self.past:
                if (
                    closed_group.hex == message.gid
                    and closed_group.receipts is not None
                    and peer in closed_group.host_of
                ):
                    closed_group.receipts.answer(closed_group.host_of[peer], message.seq, out)

    def uplink_sample(self, event: UplinkSample, now: float, out: list[Effect]) -> None:
        """Update the bandwidth estimate and pass it to every group."""
        self.uplink.sample(event.rate, now, full=event.full, own=event.own)
        # The estimate stays at 0 while all samples were limited by pacing to the configured bandwidth.
        if self.uplink.rate:
            self._each(lambda group: group.plans.measured(self.uplink.rate, now, out), now, out)

    # ------------------------------------------------------------------- formation
    def joined(self, event: RankJoined, now: float, out: list[Effect]) -> None:
        """Handle a local rank's request to join a group, and create the group if it is the first rank."""
        join = event.join
        gid = GroupId(bytes.fromhex(join.gid))
        group = self.groups.get(gid)
        failed = self._failed.get(join.gid)
        error_text = self._join_refusal(join)
        if error_text:
            out.append(Fail(gid, join.rank, 0, "ConfigError", error_text))
            return
        if failed is not None:
            out.append(Fail(gid, join.rank, 0, failed.code, failed.text))
            return
        if group is None:
            group = self._begin(gid, join, now, out)
        elif group.forming is None:
            text = f"Group {join.name!r} has already formed on this machine, so no more ranks can join it."
            out.append(Fail(gid, join.rank, 0, "DuplicateIdentity", text))
            return
        assert group.forming is not None
        group.forming.add(join.rank, join, now, out)
        if now >= group.forming.deadline:
            group.forming.tick(now, out)

    def _begin(self, gid: GroupId, join: JoinGroup, now: float, out: list[Effect]) -> Group:
        """Create a group for its first local rank, and replay `GroupReady` messages that arrived early."""
        group = Group(join, self.id, self.settings, self.transfer, self.stats, self.heard)
        self.groups[gid] = group
        formation = group.forming = Forming(group, join, self.peers, now)
        for host in group.hosts:
            if host.peer != self.id:
                self.learn(group.members[host.ranks[0]].who, now, out)
        for peer, message in self._early.pop(join.gid, (0.0, {}))[1].items():
            if peer in group.host_of:
                formation.ready(group.host_of[peer], message, now, out)
        return group

    def _join_refusal(self, join: JoinGroup) -> str:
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
            if message.gid in self._early or len(self._early) < MAX_EARLY_GROUPS:
                early = self._early.setdefault(message.gid, (now, {}))[1]
                if len(early) < self.settings.max_peers:
                    early[peer] = message
                self._timers = min(self._timers, now + EARLY_GROUP_S + 1.0)
        elif peer in group.host_of:
            formation = group.forming
            if formation is None:
                if not message.settled:  # The sender missed this machine's final `GroupReady`.
                    ranks = list(group.hosts[group.here].ranks)
                    out.append(Send(peer, message.model_copy(update={"ranks": ranks, "settled": True})))
            elif group.broken and not formation.settled:
                # The sender may not have known the group yet when the failure was first sent.
                out.append(Send(peer, group.failure()))
            else:
                formation.ready(group.host_of[peer], message, now, out)
                if now >= formation.deadline:
                    formation.tick(now, out)

    # ------------------------------------------------------ peer changes and closing
    def peer_up(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        """Send the pending messages for a machine that became reachable.

        A machine that was suspended or partitioned may not know that the others declared it failed. It is
        sent the failures of its groups, because its ranks would otherwise keep waiting for them.
        """
        identity = self.peers.who(peer)
        # A restarted peer has no ranks in the old groups.
        instance = identity.instance if identity is not None else ""

        def notify(group: Group) -> None:
            hosts = [host for host in group.given_up if group.broken and group.instance(host) == instance]
            if peer in group.host_of:
                group.reconnected(now)
            out.extend(Send(peer, group.failure(host)) for host in hosts)
            if group.forming is not None and peer in group.host_of and group.forming.all_here:
                group.forming.send_at = now
                group.forming.tick(now, out)

        out.extend(
            Send(peer, failure) for (recipient, _), failure in self._untold.items() if recipient == instance
        )
        self._each(notify, now, out)

    def peer_down(self, event: PeerDown, now: float, out: list[Effect]) -> None:
        """Handle a failed or unreachable machine in every group that it belongs to."""
        self.heard.pop(event.peer, None)
        identity = self.peers.who(event.peer) if self.peers.is_tried(event.peer) else None

        def remove_host(group: Group) -> None:
            host = group.host_of.get(event.peer)
            if host is None or (identity is not None and identity.instance == group.instance(host)):
                return  # Either it is not in this group, or the group uses the instance that replaced it.
            if group.forming is not None and not group.forming.settled:
                text = f"Cannot reach {group.machine(host)} to form group {group.name!r}: {event.reason}"
                group.fail(0, "PeerUnreachable", text, now, out)
            else:
                group.peer_gone(host, event.reason, now, out)
            self.release(group, now, out)

        self._each(remove_host, now, out)

    def large_lost(self, peers: Sequence[PeerId], now: float, out: list[Effect]) -> None:
        """Notify every group that small packets reach `peers` but large packets do not."""
        self._each(lambda group: group.large_lost(peers, now, out), now, out)

    def release(self, group: Group, now: float, out: list[Effect]) -> None:
        """Close a group whose local ranks have all left, as soon as other machines no longer need it."""
        if not group.deserted or group.gid not in self.groups:
            return
        if group.finished:
            self._drop(group.gid, out)
        elif group.gid not in self._finished:
            group.left_at = now
            self._finished[group.gid] = now + FINISHED_GROUP_S
            self._timers = min(self._timers, now + FINISHED_GROUP_S)

    def _drop(self, gid: GroupId, out: list[Effect]) -> None:
        """Close a group, and keep the receipts, snapshot and errors that may still be requested."""
        self._finished.pop(gid, None)
        group = self.groups.pop(gid, None)
        if group is None:
            return
        if group.receipts is not None:
            self.past.append(group)
        if group.stragglers.began is not None:
            self.over.append(past_snapshot(group))
        if group.broken and group.forming is not None and not group.forming.settled:
            self._keep_failure(group.failure())
        for host in group.given_up if group.broken else ():
            if len(self._untold) >= MAX_FAILED_GROUPS:
                del self._untold[next(iter(self._untold))]
            self._untold[group.instance(host), group.hex] = group.failure(host)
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
            return min([self._timers, *(group.deadline for group in self.groups.values())])
        except Exception:
            return float("-inf")  # `tick` will hit the same error and abort the group that caused it.

    def tick(self, now: float, out: list[Effect]) -> None:
        """Run the timers that have expired."""

        def tick_group(group: Group) -> None:
            group.tick(now, out)
            self.release(group, now, out)

        self._each(tick_group, now, out)
        if now >= self._timers:
            self._expire(now, out)

    def _expire(self, now: float, out: list[Effect]) -> None:
        """Close lingering groups that are unneeded or timed out, and drop old `GroupReady` messages."""
        for gid in [gid for gid, at in self._finished.items() if now >= at]:
            group = self.groups.get(gid)
            needed = group is not None and (
                group.messages.sender.owes or (group.ops and len(group.gone) < group.size)
            )
            if group is not None and needed and now < group.left_at + group.timeout_s:
                self._finished[gid] = now + FINISHED_GROUP_S  # On a slow link, the rest can take minutes.
            else:
                self._drop(gid, out)
        for gid_hex in [g for g, (at, _) in self._early.items() if now - at > EARLY_GROUP_S]:
            del self._early[gid_hex]
        deadlines = list(self._finished.values()) + [
            at + EARLY_GROUP_S + 1.0 for at, _ in self._early.values()
        ]
        self._timers = min(deadlines, default=float("inf"))

    # ---------------------------------------------------------------- internal errors
    def _each(self, action: Callable[[Group], None], now: float, out: list[Effect]) -> None:
        """Call `action` for every group. An exception aborts only the group that raised it."""
        for group in list(self.groups.values()):
            try:
                action(group)
            except Exception as error:
                self.fault(group.gid, error, now, out)

    def fault(
        self, gid: GroupId, error: Exception, now: float, out: list[Effect], incomplete_seq: int = PAST_ALL
    ) -> None:
        """Abort a group on all machines because of an internal error.

        The group's state may be inconsistent, so it is not used again. Buffers that a local rank may be
        reading are kept until all local ranks have left.

        `incomplete_seq` is an operation that must fail even if it has already been marked complete.
        """
        self._finished.pop(gid, None)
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
        seq = (
            0 if group.forming is not None and not group.forming.settled else min(group.done, incomplete_seq)
        )
        failure = GroupFailed(gid=group.hex, seq=seq, code="InternalError", text=clip(text))
        self._keep_failure(failure)
        alive = set(group.living)
        out.extend(Fail(gid, rank, failure.seq, failure.code, failure.text) for rank in sorted(alive))
        for index, host in enumerate(group.hosts):
            if index != group.here and group.done_there[index] < PAST_ALL:
                # Fail all of that machine's incomplete operations with this error. Otherwise they would
                # fail with a misleading error about missing chunks.
                remote_failure = failure.model_copy(update={"seq": min(failure.seq, group.done_there[index])})
                out += [
                    Send(host.peer, remote_failure),
                    Send(host.peer, OpDone(gid=group.hex, upto=PAST_ALL)),
                ]
        try:
            out.extend(CloseOp(gid, seq) for seq, op in group.ops.items() if not op.unconsumed)
            group.messages.fail(out)
        except Exception:  # The remaining buffers are freed when the last rank leaves.
            pass
        if alive:
            self._ended[gid] = alive
        else:
            out.append(CloseGroup(gid))
