"""How groups come and go on one machine: who may join one, what is kept of it, when it is dropped."""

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
"""How long a machine's word that its ranks have joined is kept for ranks of ours that have not yet."""
MAX_FAILED_GROUPS = 256
MAX_PAST_RECEIPTS = 8
MAX_PAST_GROUPS = 8
FINISHED_GROUP_S = 30.0
"""A group without local ranks is looked at so often: it stays while other machines need bytes of it."""

Learn: TypeAlias = Callable[[Identity, float, list[Effect]], None]


class Groups:
    """The groups of peer ``me``. ``learn`` makes a machine of a group known to the peer table.

    A group without local ranks stays as long as another machine may still ask for its bytes; a machine's word
    that its ranks have joined is kept for a while where none of ours has, and so is how a group failed.
    """

    def __init__(
        self,
        me: PeerId,
        settings: CoreSettings,
        stats: Counters,
        peers: PeerTable,
        transfer: FlowControl,
        learn: Learn,
    ) -> None:
        self.id = me
        self.settings = settings
        self.stats = stats
        self.peers = peers
        self.transfer = transfer
        self.learn = learn
        self.groups: dict[GroupId, Group] = {}
        self.heard: dict[PeerId, float] = {}
        """When each peer's last chunk came."""
        self.uplink = BandwidthEstimate()
        """What this machine's uplink takes."""
        self._early: dict[str, tuple[float, dict[PeerId, GroupReady]]] = {}
        self._finished: dict[GroupId, float] = {}
        """Groups without local ranks that are kept for others, and when they are looked at."""
        self._failed: dict[str, GroupFailed] = {}
        """How groups failed that never formed: machines whose ranks come later are told."""
        self._untold: dict[tuple[str, str], GroupFailed] = {}
        """The same of groups that are over, for machines (instances) that were taken for dead: they may
        come back."""
        self.past: deque[Group] = deque(maxlen=MAX_PAST_RECEIPTS)
        """Groups that are over and whose receipts can still be asked for."""
        self.over: deque[dict[str, Any]] = deque(maxlen=MAX_PAST_GROUPS)
        """What ``peek`` tells of groups that are over, oldest first."""
        self._ended: dict[GroupId, set[int]] = {}
        """Groups that a bug of ours has ended, with the local ranks that may still read bytes of them."""
        self._timers = float("inf")

    def unknown(self, event: Any, out: list[Effect]) -> None:
        """A local rank says something about a group that has failed and is gone."""
        if isinstance(event, RankPosted):
            out.append(CloseOp(event.gid, event.seq))  # drop the bytes
        elif isinstance(event, MessagePosted):
            out.append(CloseMessage(event.key))
        elif isinstance(event, RankLeft) and event.gid in self._ended:
            self._ended[event.gid].discard(event.rank)
            if not self._ended[event.gid]:
                del self._ended[event.gid]
                out.append(CloseGroup(event.gid))

    def on_receipt(self, peer: PeerId, message: OpReceipt, now: float, out: list[Effect]) -> None:
        group = self.groups.get(GroupId(bytes.fromhex(message.gid)))
        if group is not None and peer in group.host_of and group.receipts is not None:
            group.receipts.heard(group.host_of[peer], message, now, out)
            self.release(group, now, out)
        elif message.ask:
            for past in self.past:
                if past.hex == message.gid and past.receipts is not None and peer in past.host_of:
                    past.receipts.answer(past.host_of[peer], message.seq, out)

    def uplink_sample(self, event: UplinkSample, now: float, out: list[Effect]) -> None:
        self.uplink.sample(event.rate, now, full=event.full, own=event.own)
        # Where no more was let go than its owner says that the line takes, that is still all that is known.
        if self.uplink.rate:
            self._each(lambda group: group.plans.measured(self.uplink.rate, now, out), now, out)

    # --------------------------------------------------------------------- forming
    def joined(self, event: RankJoined, now: float, out: list[Effect]) -> None:
        join = event.join
        gid = GroupId(bytes.fromhex(join.gid))
        group = self.groups.get(gid)
        failed = self._failed.get(join.gid)
        refusal = self._join_refusal(join)
        if refusal:
            out.append(Fail(gid, join.rank, 0, "ConfigError", refusal))
            return
        if failed is not None:
            out.append(Fail(gid, join.rank, 0, failed.code, failed.text))
            return
        if group is None:
            group = self._begin(gid, join, now, out)
        elif group.forming is None:
            text = f"group {join.name!r} exists already on this machine and is complete"
            out.append(Fail(gid, join.rank, 0, "DuplicateIdentity", text))
            return
        assert group.forming is not None
        group.forming.add(join.rank, join, now, out)
        if now >= group.forming.deadline:
            group.forming.tick(now, out)

    def _begin(self, gid: GroupId, join: JoinGroup, now: float, out: list[Effect]) -> Group:
        """The first local rank of a group joins."""
        group = Group(join, self.id, self.settings, self.transfer, self.stats, self.heard)
        self.groups[gid] = group
        forming = group.forming = Forming(group, join, self.peers, now)
        for host in group.hosts:
            if host.peer != self.id:
                self.learn(group.members[host.ranks[0]].who, now, out)
        for peer, message in self._early.pop(join.gid, (0.0, {}))[1].items():
            if peer in group.host_of:
                forming.ready(group.host_of[peer], message, now, out)
        return group

    def _join_refusal(self, join: JoinGroup) -> str:
        ranks = sorted(member.rank for member in join.members)
        if ranks != list(range(join.size)):
            return f"group {join.name!r} of size {join.size} has members {ranks}"
        mine = next((member for member in join.members if member.rank == join.rank), None)
        if mine is None:
            return f"rank {join.rank} is not in group {join.name!r} of size {join.size}"
        if mine.who.peer != self.id:
            return f"rank {join.rank} is listed under peer {mine.who.peer}, this one is {self.id}"
        return ""

    def on_ready(self, peer: PeerId, message: GroupReady, now: float, out: list[Effect]) -> None:
        """The ranks of another machine have all joined."""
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
            forming = group.forming
            if forming is None:
                if not message.settled:  # it lost our last word, which everyone else has heard
                    ranks = list(group.hosts[group.here].ranks)
                    out.append(Send(peer, message.model_copy(update={"ranks": ranks, "settled": True})))
            elif group.broken and not forming.settled:
                out.append(Send(peer, group.failure()))  # it may not have known the group when that was told
            else:
                forming.ready(group.host_of[peer], message, now, out)
                if now >= forming.deadline:
                    forming.tick(now, out)

    # ----------------------------------------------------------------- coming and going
    def peer_up(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        """A machine can be sent to: what was waiting for it is said now.

        One that was stopped, or cut off, for too long for the others may not have noticed: its ranks would
        wait for groups that have failed without it.
        """
        who = self.peers.who(peer)
        instance = who.instance if who is not None else ""  # a new one has no ranks in old groups

        def tell(group: Group) -> None:
            hosts = [host for host in group.given_up if group.broken and group.instance(host) == instance]
            if peer in group.host_of:
                group.reconnected(now)
            out.extend(Send(peer, group.failure(host)) for host in hosts)
            if group.forming is not None and peer in group.host_of and group.forming.all_here:
                group.forming.send_at = now
                group.forming.tick(now, out)

        out.extend(Send(peer, failure) for (whom, _), failure in self._untold.items() if whom == instance)
        self._each(tell, now, out)

    def peer_down(self, down: PeerDown, now: float, out: list[Effect]) -> None:
        """A machine is gone, with everything that its groups still wait for."""
        self.heard.pop(down.peer, None)
        who = self.peers.who(down.peer) if self.peers.is_tried(down.peer) else None

        def lose(group: Group) -> None:
            host = group.host_of.get(down.peer)
            if host is None or (who is not None and who.instance == group.instance(host)):
                return  # that was a former instance: the group began with the one that has taken its place
            if group.forming is not None and not group.forming.settled:
                text = f"cannot reach {group.machine(host)} for group {group.name!r}: {down.reason}"
                group.fail(0, "PeerUnreachable", text, now, out)
            else:
                group.peer_gone(host, down.reason, now, out)
            self.release(group, now, out)

        self._each(lose, now, out)

    def large_lost(self, peers: Sequence[PeerId], now: float, out: list[Effect]) -> None:
        """Small packets reach ``peers`` and large ones do not."""
        self._each(lambda group: group.large_lost(peers, now, out), now, out)

    def release(self, group: Group, now: float, out: list[Effect]) -> None:
        """Drop a group that no local rank uses, at once or when others no longer need its bytes."""
        if not group.deserted or group.gid not in self.groups:
            return
        if group.finished:
            self._drop(group.gid, out)
        elif group.gid not in self._finished:
            group.left_at = now
            self._finished[group.gid] = now + FINISHED_GROUP_S
            self._timers = min(self._timers, now + FINISHED_GROUP_S)

    def _drop(self, gid: GroupId, out: list[Effect]) -> None:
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

    # ------------------------------------------------------------------------ time
    @property
    def deadline(self) -> float:
        """When ``tick`` wants to run."""
        try:
            return min([self._timers, *(group.deadline for group in self.groups.values())])
        except Exception:
            return float("-inf")  # ``tick`` meets it again, and ends the group that it comes from

    def tick(self, now: float, out: list[Effect]) -> None:
        """Do what is due."""

        def look(group: Group) -> None:
            group.tick(now, out)
            self.release(group, now, out)

        self._each(look, now, out)
        if now >= self._timers:
            self._expire(now, out)

    def _expire(self, now: float, out: list[Effect]) -> None:
        """Drop groups that were kept for others long enough, and early words nobody came for."""
        for gid in [gid for gid, at in self._finished.items() if now >= at]:
            group = self.groups.get(gid)
            needed = group is not None and (
                group.messages.sender.owes or (group.ops and len(group.gone) < group.size)
            )
            if group is not None and needed and now < group.left_at + group.timeout_s:
                self._finished[gid] = now + FINISHED_GROUP_S  # on a thin line the rest takes minutes
            else:
                self._drop(gid, out)
        for gid_hex in [g for g, (at, _) in self._early.items() if now - at > EARLY_GROUP_S]:
            del self._early[gid_hex]
        ends = list(self._finished.values()) + [at + EARLY_GROUP_S + 1.0 for at, _ in self._early.values()]
        self._timers = min(ends, default=float("inf"))

    # ------------------------------------------------------------------- bugs of ours
    def _each(self, work: Callable[[Group], None], now: float, out: list[Effect]) -> None:
        """Do something for every group. One where it goes wrong ends; the others do not notice."""
        for group in list(self.groups.values()):
            try:
                work(group)
            except Exception as error:
                self.fault(group.gid, error, now, out)

    def fault(
        self, gid: GroupId, error: Exception, now: float, out: list[Effect], first: int = PAST_ALL
    ) -> None:
        """A bug of ours was met while something was done about a group: it ends, on all machines.

        ``first``: an op that counts as complete and is not.

        It may be half changed, so nothing of it is used again. What a local rank may be reading stays until
        all of them have left.
        """
        self._finished.pop(gid, None)
        group = self.groups.pop(gid, None)
        name = f"group {group.name!r}" if group is not None else f"a group that is over ({gid.hex()[:8]})"
        out.append(Fault(name, error))
        self.stats.internal_errors += 1
        if group is None:
            return
        self.stats.ops_done += group.ops_done
        text = (
            f"internal error on machine {self.peers.me.name}, which ends group {group.name!r} and nothing "
            f"else: {type(error).__name__}: {error}. That is a bug of frogzmq's: please report it, with what "
            "that machine's peer.log says about it"
        )
        seq = 0 if group.forming is not None and not group.forming.settled else min(group.done, first)
        failure = GroupFailed(gid=group.hex, seq=seq, code="InternalError", text=clip(text))
        self._keep_failure(failure)
        alive = set(group.living)
        out.extend(Fail(gid, rank, failure.seq, failure.code, failure.text) for rank in sorted(alive))
        for index, host in enumerate(group.hosts):
            if index != group.here and group.done_there[index] < PAST_ALL:
                # All that is not complete there fails for this reason, and not for what we still owe.
                there = failure.model_copy(update={"seq": min(failure.seq, group.done_there[index])})
                out += [Send(host.peer, there), Send(host.peer, OpDone(gid=group.hex, upto=PAST_ALL))]
        try:
            out.extend(CloseOp(gid, seq) for seq, op in group.ops.items() if not op.unconsumed)
            group.messages.fail(out)
        except Exception:  # then that goes with the last rank, too
            pass
        if alive:
            self._ended[gid] = alive
        else:
            out.append(CloseGroup(gid))
