"""``PeerCore``: everything that a peer decides. Events go in, effects come out; drivers know nothing else."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any, get_args

from frogzmq.core import events
from frogzmq.core.collectives.bandwidth import AboutBandwidth
from frogzmq.core.collectives.group import Group
from frogzmq.core.collectives.groups import Groups
from frogzmq.core.collectives.status import explain, group_snapshot
from frogzmq.core.connections.flow_control import FlowControl
from frogzmq.core.connections.table import PeerTable
from frogzmq.core.effects import CloseOp, Effect, Fail, Fault, ReducePiece, Send, SendChunk
from frogzmq.core.gossip.hosts import HostTable
from frogzmq.core.gossip.swim import Membership
from frogzmq.core.group_state import PAST_ALL
from frogzmq.core.jobs.rendezvous import Jobs
from frogzmq.core.messages.messages import AboutMessage
from frogzmq.core.settings import CoreSettings, Counters
from frogzmq.errors import WireError
from frogzmq.types import ConnId, GroupId, PeerId
from frogzmq.wire import messages
from frogzmq.wire.messages import ChunkHeader, Control, Identity

REST_S = 0.5
"""After a bug at a deadline that belongs to no group, the next one is met no sooner: it may be the same."""


LOCAL: dict[type, Callable[[Group, Any, float, list[Effect]], None]] = {
    events.RankPosted: Group.posted,
    events.RankReady: Group.ready,
    events.RankLeft: Group.left,
    events.PartReduced: Group.part_reduced,
    events.PieceReduced: Group.piece_reduced,
    events.RankConsumed: Group.consumed,
    events.RankGot: Group.consumed,
    events.ResultHashed: Group.result_hashed,
    **dict.fromkeys(get_args(events.MessageEvent), Group.message_event),
}
"""What local ranks and the driver say about a group."""

REMOTE: dict[type[Control], Callable[[Group, int, Any, float, list[Effect]], None]] = {
    messages.OpDone: Group.on_done,
    messages.Manifest: Group.on_manifest,
    messages.Have: Group.on_have,
    messages.Want: Group.on_want,
    messages.Coming: Group.on_coming,
    messages.Late: Group.on_late,
    messages.GroupFailed: Group.on_failed,
    messages.RankGone: Group.on_rank_gone,
    messages.OpDescriptor: Group.on_descriptor,
    **dict.fromkeys(get_args(AboutBandwidth), Group.on_bandwidth),
    **dict.fromkeys(get_args(AboutMessage), Group.on_message),
}
"""What another machine of a group (an index into its hosts) says about it."""


class PeerCore:
    """The core of one peer. ``me``: how this peer is known and reached.

    It has no sockets, clock, threads or payload bytes: a driver turns its world into events, carries effects
    out, and sends a ``Tick`` at ``deadline``. Times are seconds on any monotonic clock.
    """

    def __init__(
        self,
        me: Identity,
        settings: CoreSettings,
        rng: random.Random,
        stats: Counters | None = None,
    ) -> None:
        self.me = me
        self.id = PeerId(me.peer)
        self.settings = settings
        self.stats = stats or Counters()
        self.peers = PeerTable(me, settings, rng)
        self.transfer = FlowControl(settings.credit_bytes, self._leaves)
        self._groups = Groups(self.id, settings, self.stats, self.peers, self.transfer, self._learn)
        self.groups = self._groups.groups
        self.swarm = Membership(me, self.peers, rng, self._peers)
        self.jobs = Jobs(me, self.swarm, random.Random(f"jobs of {me.instance}"), self._learn, self.measured)
        self.swarm.on_departed = self.jobs.member_departed
        self.hosts = HostTable(me, self.swarm.anti_entropy)
        self._events: dict[type, Callable[[Any, float, list[Effect]], None]] = {
            **dict.fromkeys(LOCAL, self._local),
            **self.jobs.events,
            events.RankJoined: self._groups.joined,
            events.UplinkSample: self._groups.uplink_sample,
            events.ChunkReceived: self._chunk,
            events.ChunkRejected: self._chunk_rejected,
            events.Received: self._heard,
            events.LinkReceived: self._heard,
            events.Tick: self._tick,
            events.LinkUp: self._link,
            events.LinkDown: self._link,
        }
        self._messages: dict[type[Control], Callable[[PeerId, Any, float, list[Effect]], None]] = {
            **dict.fromkeys(REMOTE, self._remote),
            **self.jobs.messages,
            messages.Credit: self._on_credit,
            messages.GroupReady: self._groups.on_ready,
            messages.OpReceipt: self._groups.on_receipt,
            messages.HostRows: self.hosts.on_rows,
        }
        self._rest_until = float("-inf")

    # ---------------------------------------------------------------- the machine
    def handle(self, event: events.Event, now: float) -> list[Effect]:
        """Take one event and say what to do. Raises nothing: see ``fault``."""
        out: list[Effect] = []
        try:
            handler = self._events.get(type(event))
            if handler is not None:
                handler(event, now, out)
            return self.gate(out)
        except Exception as error:
            if isinstance(error, WireError) and isinstance(event, events.Received):
                self.stats.rejected_frames += 1  # not our bug: nothing was done
                self.stats.blame(event.peer)
                return self.gate(out)
            # What was let go before stays true. Chunks that did not come to the window will be asked for.
            done = [effect for effect in out if not isinstance(effect, SendChunk) or effect.header.done]
            return done + self.fault(event, error, now)

    def gate(self, out: list[Effect]) -> list[Effect]:
        """Pass chunks through the windows; count failures."""
        gated: list[Effect] = []
        for effect in out:
            if type(effect) is SendChunk:
                if effect.header.done == 0:  # else it has been through the window
                    self.transfer.send(effect, gated)
                    continue
            elif type(effect) is CloseOp:
                self.transfer.drop_op(effect.gid, effect.seq)
            elif type(effect) is Fail:
                self.stats.ops_failed += 1
            gated.append(effect)
        return gated

    def _leaves(self, effect: SendChunk) -> SendChunk:
        """A chunk leaves the window: it says how far its group is here."""
        header = effect.header
        group = self.groups.get(header.gid)
        done = 1 if group is None else group.tells(effect.peer)
        effect.header = tuple.__new__(ChunkHeader, (*header[:-1], done))
        self.stats.chunks_sent += 1
        self.stats.chunk_bytes_sent += header.size
        return effect

    @property
    def deadline(self) -> float:
        """When to send the next ``Tick``; infinity while idle."""
        deadline = min(self._groups.deadline, self.peers.deadline, self.jobs.deadline, self.swarm.deadline)
        return max(deadline, self._rest_until)

    def _tick(self, _: events.Tick, now: float, out: list[Effect]) -> None:
        parts: list[tuple[Any, Callable[[], object]]] = [
            (self.peers, lambda: self._peers(self.peers.handle(events.Tick(), now), now, out)),
            (self._groups, lambda: self._groups.tick(now, out)),
            (self.jobs, lambda: self.jobs.tick(now, out)),
            (self.swarm, lambda: self.swarm.tick(now, out, busy=self.busy)),
        ]
        for part, tick in parts:
            try:
                if now >= part.deadline:
                    tick()
            except Exception as error:  # of no group, which would have ended: it may come again at once
                self._rest_until = now + REST_S
                out.extend(self.fault(events.Tick(), error, now))

    @property
    def busy(self) -> bool:
        """Whether any group or job lives here: an ephemeral peer must not end yet."""
        return bool(self.groups) or self.jobs.busy

    # -------------------------------------------------------------- bugs of ours
    def fault(self, about: object, error: Exception, now: float) -> list[Effect]:
        """A bug of ours was met while something was done about ``about``: end what that belongs to.

        ``about`` is an event, or whatever the driver was at: an effect, a chunk. A group ends on all
        machines, with a named error for its ranks; a job's processes here are disconnected. Nobody else
        notices.
        """
        out: list[Effect] = []
        gid = group_of(about)
        if gid is not None:
            group = self.groups.get(gid)
            first = about.seq if isinstance(about, ReducePiece) else PAST_ALL
            self._groups.fault(gid, error, now, out, first)
            if isinstance(about, events.RankJoined) and (group is None or about.join.rank not in group.local):
                text = f"internal error while group {about.join.name!r} formed: {error!r}"
                out.append(Fail(gid, about.join.rank, 0, "InternalError", text))
            return self.gate(out)
        self.stats.internal_errors += 1
        conns = self._callers(about)
        if isinstance(about, events.JobClosed):
            self.jobs.participants.pop(about.conn, None)
        what = type(getattr(about, "message", about)).__name__
        return [Fault(f"{len(conns)} processes of a job" if conns else f"a {what}", error, conns)]

    def _callers(self, about: object) -> tuple[ConnId, ...]:
        """The local process, or all processes of the job, that something is about."""
        conn = getattr(about, "conn", None)
        if conn is not None:
            return (conn,)
        message = getattr(about, "message", None)
        round_ = self.jobs.rounds.get(getattr(message, "round", ""))
        job = getattr(message, "job", "") or (round_.message.job if round_ is not None else "")
        return tuple(one.conn for one in self.jobs.participants.values() if job and one.join.job == job)

    # ------------------------------------------------------- the way to each group
    def _local(self, event: Any, now: float, out: list[Effect]) -> None:
        group = self.groups.get(event.gid)
        if group is None:
            self._groups.unknown(event, out)
            return
        LOCAL[type(event)](group, event, now, out)
        if group.deserted:
            self._groups.release(group, now, out)

    def _remote(self, peer: PeerId, message: Any, now: float, out: list[Effect]) -> None:
        """A message goes to its group, where the sender is one of its machines."""
        group = self.groups.get(GroupId(bytes.fromhex(message.gid)))
        if group is not None and peer in group.host_of:
            REMOTE[type(message)](group, group.host_of[peer], message, now, out)
            if group.deserted:
                self._groups.release(group, now, out)
        elif isinstance(message, messages.OpDone) and message.ask:
            out.append(Send(peer, messages.OpDone(gid=message.gid, upto=PAST_ALL)))

    def accepts(self, peer: PeerId, header: ChunkHeader) -> bool:
        """Ask before keeping a chunk's bytes: False for duplicates and whatever was never due here."""
        group = self.groups.get(header.gid)
        if group is None:
            self.stats.drops += 1
            return False
        accepted = group.accepts(peer, header)
        self.stats.duplicates += not accepted
        return accepted

    def _chunk(self, event: events.ChunkReceived, now: float, out: list[Effect]) -> None:
        """A chunk that ``accepts`` agreed to, or one whose bytes the driver dropped because it did not."""
        self._took(event.peer, event.header, now, out)
        group = self.groups.get(event.header.gid)
        if group is not None:
            group.chunk(event, now, out)
            if group.deserted:
                self._groups.release(group, now, out)

    def _took(self, peer: PeerId, header: ChunkHeader, now: float, out: list[Effect]) -> None:
        """A chunk was taken off its link, whatever becomes of it."""
        self.stats.chunks_received += 1
        self.stats.chunk_bytes_received += header.size
        self._groups.heard[peer] = now
        self.peers.heard(peer, now, header.size)
        self.transfer.took(peer, header, out)

    def _chunk_rejected(self, event: events.ChunkRejected, now: float, out: list[Effect]) -> None:
        self._took(event.peer, event.header, now, out)
        self.stats.rejected_chunks += 1
        self.stats.blame(event.peer)
        group = self.groups.get(event.header.gid)
        if group is not None and event.peer in group.host_of:
            group.rejected(event.peer, event.header, now, out)

    def _on_credit(self, peer: PeerId, message: messages.Credit, now: float, out: list[Effect]) -> None:
        self.transfer.credited(peer, message.cost, out)

    def lost(self, peer: PeerId) -> list[Effect]:
        """A connection for chunks to ``peer`` broke: what it asks for is not thought to be under way."""
        out: list[Effect] = []
        self.transfer.reconnected(peer, out)
        return out

    def unsent(self, peer: PeerId, cost: int) -> list[Effect]:
        """Chunks for ``peer`` were dropped before they left; ``cost``: what they took of its window."""
        out: list[Effect] = []
        self.transfer.unsent(peer, cost, out)
        return out

    def swallowed(self, peers: Sequence[PeerId], now: float) -> list[Effect]:
        """Small packets reach ``peers`` and large ones do not: fail what they have waited for in vain."""
        out: list[Effect] = []
        self._groups.large_lost(peers, now, out)
        return self.gate(out)

    # ------------------------------------------------------------- other machines
    def _heard(self, event: events.Received | events.LinkReceived, now: float, out: list[Effect]) -> None:
        """Another machine says something."""
        message = event.message
        if isinstance(event, events.Received) and type(message) in self._messages:
            self.peers.heard(event.peer, now)
            if isinstance(message, (messages.Want, messages.MessageWant)):
                self.transfer.wanted(event.peer, now, out)
            self._messages[type(message)](event.peer, message, now, out)
            return
        if isinstance(event, events.Received) and isinstance(message, (messages.Bye, messages.SwarmControl)):
            self.peers.heard(event.peer, now)
        if isinstance(message, messages.SwarmControl):
            self.swarm.received(event, now, out)
            return
        if isinstance(event, events.Received) and isinstance(message, messages.Bye):
            self.swarm.said_bye(event.peer, message.reason, now, out)
        self._peers(self.peers.handle(event, now), now, out)

    def _link(self, event: events.LinkUp | events.LinkDown, now: float, out: list[Effect]) -> None:
        self._peers(self.peers.handle(event, now), now, out)

    def _learn(self, who: Identity, now: float, out: list[Effect]) -> None:
        self.swarm.held.add(who.peer)
        self._peers(self.peers.learn(who, now), now, out)

    def _peers(self, effects: list[Effect], now: float, out: list[Effect]) -> None:
        """Take the peer table's notices to everyone else; pass the rest on."""
        for effect in effects:
            out.append(effect)
            try:
                if isinstance(effect, events.PeerUp):
                    who = self.peers.who(effect.peer)
                    self.transfer.met(effect.peer, who.instance if who is not None else "")
                    self.transfer.reconnected(effect.peer, out)
                    self._groups.peer_up(effect.peer, now, out)
                    self.jobs.peer_up(effect.peer, now, out)
                    self.swarm.peer_up(effect, now, out)
                elif isinstance(effect, events.PeerDown):
                    self.transfer.forget(effect.peer)
                    self._groups.peer_down(effect, now, out)
                    self.jobs.peer_down(effect, now, out)
                    self.swarm.peer_down(effect, now, out)
            except Exception as error:  # the rest is to be told all the same: the table will not say it again
                out.extend(self.fault(effect, error, now))

    def _tell_peers(self, effects: list[Effect], now: float) -> list[Effect]:
        out: list[Effect] = []
        self._peers(effects, now, out)
        return self.gate(out)

    def seed(self, endpoint: str, now: float) -> list[Effect]:
        """Dial a configured address from now on."""
        return self._tell_peers(self.peers.seed(endpoint, now), now)

    def know(self, who: Identity, addresses: list[str], now: float) -> list[Effect]:
        """Keep a link to a machine that is known for good; ``addresses``: where it may also be."""
        return self._tell_peers(self.peers.know(who, addresses, now), now)

    def moved(self, me: Identity, now: float) -> list[Effect]:
        """This peer has other addresses or another name from now on."""
        self.me = me
        self.jobs.moved(me)
        self.swarm.moved(me)
        self.hosts.moved(me, now)
        return self.peers.moved(me, now)

    def deny(self, peer: PeerId, now: float, *, denied: bool) -> list[Effect]:
        """Drop a machine and let no job name it, or take that back."""
        changed = denied != (peer in self.peers.denied)
        out = list[Effect]()
        self._peers(self.peers.deny(peer, now, denied=denied), now, out)
        if changed:
            self.jobs.denials_changed(now, out)
        return self.gate(out)

    def mismatch(self, where: str, theirs: int, now: float) -> list[Effect]:
        """Another protocol version was met at ``where`` (an endpoint that we dialled, or a peer id)."""
        return self._tell_peers(self.peers.mismatch(where, theirs, now), now)

    # ---------------------------------------------------------------------- people
    @property
    def measured_uplink(self) -> float:
        """What this machine's uplink takes, as measured, in bits per second; 0: not known."""
        return self._groups.uplink.rate

    def measured(self) -> Identity:
        """This machine as its ranks tell the others of it: their first plans follow what its uplink took."""
        me = self.me
        rate = self.measured_uplink
        if me.uplink or me.downlink or not rate:
            return me
        return me.model_copy(update={"uplink": float(f"{rate:.2g}")})

    def groups_with_receipts(self) -> list[Group]:
        """Groups that keep receipts, those that are over first."""
        groups = [*self._groups.past, *self.groups.values()]
        return [group for group in groups if group.receipts is not None]

    def explain(self, gid: GroupId, seq: int, now: float) -> str:
        """Why an op is not done yet, for an error message."""
        group = self.groups.get(gid)
        return explain(group, seq, self.peers) if group is not None else "the group is gone"

    def past(self, gid: GroupId, seq: int) -> bool:
        """Whether nobody needs an op any more: all ranks have called the same, or have left."""
        group = self.groups.get(gid)
        op = group.ops.get(seq) if group is not None else None
        return group is None or op is None or (op.complete and not group.needed(op))

    def snapshot(self, now: float) -> dict[str, Any]:
        """State for ``frogzmq peek``; plain values only."""
        counters = {name: getattr(self.stats, name) for name in self.stats.__slots__}
        counters["ops_done"] += sum(group.ops_done for group in self.groups.values())
        return {
            "peers": self.peers.snapshot(now),
            "groups": [group_snapshot(group, now) for group in self.groups.values()],
            "past_groups": list(self._groups.over),
            "swarm": self.swarm.snapshot(now),
            "jobs": self.jobs.snapshot(now),
            "teams": self.jobs.teams.snapshot(now),
            "stores": self.jobs.stores(),
            "transfer": self.transfer.snapshot(),
            "counters": counters,
        }

    def check(self) -> None:
        """Invariants, for tests after every event."""
        for group in self.groups.values():
            assert group.done not in group.complete
            for seq, op in group.ops.items():
                assert op.seq == seq
                if op.plan is not None:
                    assert op.pieces_left >= 0
                    assert op.parts_left >= 0
                    assert op.complete == (op.pieces_left == 0 and op.parts_left == 0)


def group_of(about: object) -> GroupId | None:
    """The group that an event, an effect, a message or a chunk belongs to; of a tuple, the first one's."""
    for part in (about, *(getattr(about, name, None) for name in ("key", "header", "join", "message"))):
        gid = getattr(part, "gid", None)
        if gid:
            return GroupId(bytes.fromhex(gid) if isinstance(gid, str) else gid)
    found = map(group_of, about) if isinstance(about, tuple) else ()
    return next((gid for gid in found if gid is not None), None)
