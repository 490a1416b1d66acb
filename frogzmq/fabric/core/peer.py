"""`PeerCore`, the top-level state machine of a peer and the entry point for drivers."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, get_args

from frogzmq.base.types import ConnId, GroupId, PeerId
from frogzmq.errors import WireError
from frogzmq.fabric.core import events
from frogzmq.fabric.core.collectives.bandwidth import BandwidthMessage
from frogzmq.fabric.core.collectives.group import Group
from frogzmq.fabric.core.collectives.groups import GroupRegistry
from frogzmq.fabric.core.collectives.repair import RepairMessage
from frogzmq.fabric.core.collectives.status import explain, group_snapshot
from frogzmq.fabric.core.connections.authorization import JOB_SOURCES, Authorization, Grantor
from frogzmq.fabric.core.connections.contact import BandwidthEstimate
from frogzmq.fabric.core.connections.flow_control import FlowControl
from frogzmq.fabric.core.connections.partners import GroupGrants
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import CloseOp, Effect, Fail, Fault, ReducePiece, Send, SendChunk
from frogzmq.fabric.core.gossip.hosts import HostTable
from frogzmq.fabric.core.gossip.swim import Membership
from frogzmq.fabric.core.group_state import FINAL_WATERMARK
from frogzmq.fabric.core.jobs.rendezvous import Jobs
from frogzmq.fabric.core.messages.messages import PointToPointControl
from frogzmq.fabric.core.settings import CoreSettings, Counters
from frogzmq.fabric.core.store.exchange import ChunkExchange
from frogzmq.fabric.core.store.holdings import HoldingsTable
from frogzmq.fabric.core.store.links import PeerLinks
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.messages import collectives
from frogzmq.fabric.wire.messages.base import Control, Identity
from frogzmq.fabric.wire.messages.connections import Bye, Credit
from frogzmq.fabric.wire.messages.groups import GroupFailed, GroupReady, RankGone
from frogzmq.fabric.wire.messages.membership import GossipControl
from frogzmq.fabric.wire.messages.pairing import HostRecords
from frogzmq.fabric.wire.messages.point_to_point import MessageWant
from frogzmq.fabric.wire.messages.store import HoldingsRecord

ERROR_BACKOFF_S = 0.5
"""Minimum delay of the next tick after an internal error outside any group, since the error may recur."""


LOCAL_EVENT_HANDLERS: dict[type, Callable[[Group, Any, float, list[Effect]], None]] = {
    events.RankPosted: Group.on_rank_posted,
    events.RankReady: Group.on_rank_ready,
    events.RankLeft: Group.on_rank_left,
    events.PartReduced: Group.on_part_reduced,
    events.PieceReduced: Group.on_piece_reduced,
    events.RankConsumed: Group.on_rank_consumed,
    events.ResultHashed: Group.on_result_hashed,
    **dict.fromkeys(get_args(events.MessageEvent), Group.on_message_event),
}
"""The `Group` method that handles each event from a local rank or from the driver."""

REMOTE_MESSAGE_HANDLERS: dict[type[Control], Callable[[Group, int, Any, float, list[Effect]], None]] = {
    collectives.OpDone: Group.on_done,
    collectives.ContributionHash: Group.on_hash,
    GroupFailed: Group.on_failed,
    RankGone: Group.on_rank_gone,
    collectives.OpDescriptor: Group.on_descriptor,
    **dict.fromkeys(get_args(RepairMessage), Group.on_repair),
    **dict.fromkeys(get_args(BandwidthMessage), Group.on_bandwidth),
    **dict.fromkeys(get_args(PointToPointControl), Group.on_message),
}
"""The `Group` method that handles each message from another machine, given the sender's host index."""


class PeerCore:
    """The state machine that makes all decisions for one peer.

    The core has no sockets, clock or threads, and never sees payload bytes. A driver translates I/O into
    events, executes the effects that `handle` returns, and sends a `Tick` at `deadline`. Times are in seconds
    on any monotonic clock. `me` holds this peer's identity and addresses.
    """

    def __init__(
        self,
        me: Identity,
        settings: CoreSettings,
        rng: random.Random,
        stats: Counters | None = None,
        authorization: Authorization | None = None,
    ) -> None:
        self.me = me
        self.id = PeerId(me.peer)
        self.settings = settings
        self.stats = stats or Counters()
        self.peers = PeerTable(me, settings, rng, authorization)
        self.authorization = self.peers.authorization
        self.flow_control = FlowControl(settings.credit_bytes, self._stamp_outgoing_chunk)
        self._groups = GroupRegistry(
            self.id, settings, self.stats, self.peers, self.flow_control, self._add_peer
        )
        self.groups = self._groups.groups
        self._group_grants = GroupGrants(self.authorization, self.groups)
        self.site_finder = self._groups.site_finder
        self.site_peers = self._groups.site_peers
        self.membership = Membership(me, self.peers, rng, self._dispatch_peer_effects)
        self.jobs = Jobs(
            self.membership, random.Random(f"jobs of {me.instance}"), self._add_peer, self.measured_identity
        )
        self.membership.on_departed = self._on_member_departed
        self.hosts = HostTable(me, self.membership.anti_entropy)
        self.holdings = HoldingsTable(self.peers, self.membership.members, self.membership.anti_entropy)
        self.store_links = PeerLinks(self.peers, self.membership, self.flow_control, self._add_peer)
        self.exchange = ChunkExchange(
            self.store_links, self.holdings.holders, self.stats, random.Random(f"store of {me.instance}")
        )
        self._backoff_until = float("-inf")
        self._register_handlers()

    def _register_handlers(self) -> None:
        self._event_handlers: dict[type, Callable[[Any, float, list[Effect]], None]] = {
            **dict.fromkeys(LOCAL_EVENT_HANDLERS, self._on_local_event),
            **self.jobs.events,
            **self.exchange.events,
            events.RankJoined: self._on_rank_joined,
            events.UplinkSample: self._groups.on_uplink_sample,
            events.FastLinkFound: self._groups.on_fast_link,
            events.DistanceMeasured: self._groups.on_distance_measured,
            events.ChunkReceived: self._on_chunk,
            events.ChunkRejected: self._on_chunk_rejected,
            events.ReferencesReceived: self._on_references,
            events.ChunkRebuilt: self._on_chunk_rebuilt,
            events.BlocksMissing: self._on_blocks_missing,
            events.Received: self._on_message,
            events.LinkReceived: self._on_message,
            events.Tick: self._tick,
            events.LinkUp: self._on_link_change,
            events.LinkDown: self._on_link_change,
        }
        self._message_handlers: dict[type[Control], Callable[[PeerId, Any, float, list[Effect]], None]] = {
            **dict.fromkeys(REMOTE_MESSAGE_HANDLERS, self._on_group_message),
            **self.jobs.messages,
            **self.exchange.messages,
            Credit: self._on_credit,
            GroupReady: self._groups.on_ready,
            collectives.OpReceipt: self._groups.on_receipt,
            HostRecords: self.hosts.on_rows,
            HoldingsRecord: self.holdings.on_record,
        }

    # -------------------------------------------------------------- state machine
    def handle(self, event: events.Event, now: float) -> list[Effect]:
        """Process one event and return the resulting effects.

        This method does not raise. Internal errors are contained by `handle_internal_error`.
        """
        out: list[Effect] = []
        try:
            handler = self._event_handlers.get(type(event))
            if handler is not None:
                handler(event, now, out)
            return self.apply_flow_control(out)
        except Exception as error:
            if isinstance(error, WireError) and isinstance(event, events.Received):
                self.stats.rejected_frames += 1  # The sender is at fault, and no state was changed.
                self.stats.count_rejection(event.peer)
                return self.apply_flow_control(out)
            # Effects emitted before the error remain valid. Chunks that have not passed flow control are
            # dropped, and their receivers will request them again.
            valid_effects = [
                effect for effect in out if not isinstance(effect, SendChunk) or effect.header.done
            ]
            return valid_effects + self.handle_internal_error(event, error, now)

    def apply_flow_control(self, out: list[Effect]) -> list[Effect]:
        """Pass outgoing chunks through flow control and return the effects that can run now.

        This also discards the queued chunks of closed operations and counts failures.
        """
        runnable: list[Effect] = []
        for effect in out:
            if type(effect) is SendChunk:
                if effect.header.done == 0:  # `done`, the watermark, is 0 until flow control sends the chunk.
                    self.flow_control.send(effect, runnable)
                    continue
            elif type(effect) is CloseOp:
                self.flow_control.drop_op(effect.gid, effect.seq)
            elif type(effect) is Fail:
                self.stats.ops_failed += 1
            runnable.append(effect)
        return runnable

    def _stamp_outgoing_chunk(self, effect: SendChunk) -> SendChunk:
        """Stamp a chunk that flow control has released with the group's watermark, and count it as sent."""
        header = effect.header
        group = self.groups.get(header.gid)
        watermark = 1 if group is None else group.piggyback_watermark(effect.peer)
        # Replace the last field, `done`. This is faster than `_replace`.
        effect.header = tuple.__new__(ChunkHeader, (*header[:-1], watermark))
        self.stats.chunks_sent += 1
        return effect

    @property
    def deadline(self) -> float:
        """The time at which the driver must send the next `Tick`, or infinity if the core is idle."""
        deadline = min(
            self._groups.deadline,
            self._group_grants.deadline,
            self.peers.deadline,
            self.jobs.deadline,
            self.membership.deadline,
            self.exchange.deadline,
        )
        return max(deadline, self._backoff_until)

    def _tick(self, _: events.Tick, now: float, out: list[Effect]) -> None:
        """Run the timers of each component whose deadline has passed."""
        components: list[tuple[Any, Callable[[], object]]] = [
            (
                self.peers,
                lambda: self._dispatch_peer_effects(self.peers.handle(events.Tick(), now), now, out),
            ),
            (self._groups, lambda: self._groups.tick(now, out)),
            (self._group_grants, lambda: self._end_group_grants(now, out)),
            (self.jobs, lambda: self.jobs.tick(now, out)),
            (self.exchange, lambda: self.exchange.tick(now, out)),
            (self.membership, lambda: self.membership.tick(now, out, busy=self.busy)),
        ]
        for component, tick in components:
            try:
                if now >= component.deadline:
                    tick()
            except Exception as error:  # No group was terminated, so the error may recur immediately.
                self._backoff_until = now + ERROR_BACKOFF_S
                out.extend(self.handle_internal_error(events.Tick(), error, now))

    @property
    def busy(self) -> bool:
        """Whether a group, job or transfer is active here. An automatically started peer then stays up."""
        return bool(self.groups) or self.jobs.busy or self.exchange.busy

    # ------------------------------------------------------------ internal errors
    def handle_internal_error(self, context: object, error: Exception, now: float) -> list[Effect]:
        """Contain an internal error by terminating the group or job that `context` belongs to.

        `context` is the event, effect or chunk that was being processed. An affected group fails on all
        machines, and its ranks get an `InternalError`. The local processes of an affected job are
        disconnected. Other groups and jobs are not affected.
        """
        out: list[Effect] = []
        gid = group_of(context)
        if gid is not None:
            group = self.groups.get(gid)
            incomplete_seq = context.seq if isinstance(context, ReducePiece) else FINAL_WATERMARK
            self._groups.abort_group(gid, error, now, out, incomplete_seq)
            if isinstance(context, events.RankJoined) and (
                group is None or context.join.rank not in group.local_ranks
            ):
                text = f"Internal error while forming group {context.join.name!r}: {error!r}."
                out.append(Fail(gid, context.join.rank, 0, "InternalError", text))
            return self.apply_flow_control(out)
        self.stats.internal_errors += 1
        conns = self._affected_connections(context)
        if isinstance(context, events.JobClosed):
            self.jobs.participants.pop(context.conn, None)
        type_name = type(getattr(context, "message", context)).__name__
        return [Fault(f"{len(conns)} processes of a job" if conns else f"a {type_name}", error, conns)]

    def _affected_connections(self, context: object) -> tuple[ConnId, ...]:
        """Return the connection that `context` refers to, or else all local connections of its job."""
        conn = getattr(context, "conn", None)
        if conn is not None:
            return (conn,)
        message = getattr(context, "message", None)
        round_ = self.jobs.rounds.get(getattr(message, "round", ""))
        job = getattr(message, "job", "") or (round_.message.job if round_ is not None else "")
        return tuple(
            participant.conn
            for participant in self.jobs.participants.values()
            if job and participant.join.job == job
        )

    # ---------------------------------------------------------- dispatch to groups
    def _on_rank_joined(self, event: events.RankJoined, now: float, out: list[Effect]) -> None:
        join = event.join
        if join.authorizes:
            keys = {member.who.peer: member.who.key for member in join.members if member.who.peer != self.id}
            self._group_grants.add(event.pid, GroupId(bytes.fromhex(join.gid)), keys, now)
        self._groups.on_rank_joined(event, now, out)

    def _end_group_grants(self, now: float, out: list[Effect]) -> None:
        self._dispatch_peer_effects(self.peers.dismiss(self._group_grants.expire(now), now), now, out)

    def _on_local_event(self, event: Any, now: float, out: list[Effect]) -> None:
        """Dispatch an event from a local rank or the driver to its group."""
        group = self.groups.get(event.gid)
        if group is None:
            self._groups.on_unknown_group(event, out)
            return
        LOCAL_EVENT_HANDLERS[type(event)](group, event, now, out)
        if group.all_ranks_left:
            self._groups.release(group, now, out)

    def _on_group_message(self, peer: PeerId, message: Any, now: float, out: list[Effect]) -> None:
        """Dispatch a message to its group, provided that the sender is one of the group's machines."""
        group = self.groups.get(GroupId(bytes.fromhex(message.gid)))
        if group is not None and peer in group.host_of:
            REMOTE_MESSAGE_HANDLERS[type(message)](group, group.host_of[peer], message, now, out)
            if group.all_ranks_left:
                self._groups.release(group, now, out)
        elif isinstance(message, collectives.OpDone) and message.ask:
            out.append(Send(peer, collectives.OpDone(gid=message.gid, upto=FINAL_WATERMARK)))

    def accepts(self, peer: PeerId, header: ChunkHeader) -> bool:
        """Return whether the driver should store a chunk. Duplicates and unexpected chunks are declined."""
        group = self.groups.get(header.gid)
        if group is None:
            self.stats.drops += 1
            return False
        accepted = group.accepts(peer, header)
        if not accepted:
            self.stats.duplicates += 1
        return accepted

    def needs_chunk(self, header: ChunkHeader) -> bool:
        """Return whether an operation that is known here is missing a chunk."""
        group = self.groups.get(header.gid)
        op = None if group is None else group.ops.get(header.seq)
        return op is not None and op.needs_chunk(header)

    def _on_chunk(self, event: events.ChunkReceived, now: float, out: list[Effect]) -> None:
        """Handle a received chunk, including one whose payload was dropped because `accepts` declined it."""
        self._count_received_chunk(event.peer, event.header, event.header.size, now, out)
        self._dispatch_chunk(event, now, out)

    def _on_references(self, event: events.ReferencesReceived, now: float, out: list[Effect]) -> None:
        self._count_received_chunk(event.peer, event.header, event.included_bytes, now, out)
        self._dispatch_chunk(event, now, out)

    def _on_chunk_rebuilt(self, event: events.ChunkRebuilt, now: float, out: list[Effect]) -> None:
        self._groups.last_chunk_at[event.peer] = now
        if event.is_intact:
            self._dispatch_chunk(events.ChunkReceived(event.peer, event.header), now, out)
        else:
            self._reject_chunk(event.peer, event.header, now, out)

    def _on_blocks_missing(self, event: events.BlocksMissing, now: float, out: list[Effect]) -> None:
        group = self.groups.get(event.header.gid)
        if group is not None:
            group.repairs.request_blocks(event, now, out)

    def _dispatch_chunk(
        self, event: events.ChunkReceived | events.ReferencesReceived, now: float, out: list[Effect]
    ) -> None:
        group = self.groups.get(event.header.gid)
        if group is not None:
            group.on_chunk(event, now, out)
            if group.all_ranks_left:
                self._groups.release(group, now, out)

    def _count_received_chunk(
        self, peer: PeerId, header: ChunkHeader, nbytes: int, now: float, out: list[Effect]
    ) -> None:
        """Update counters, liveness and flow control for a received chunk, whether or not it is used."""
        self.stats.chunks_received += 1
        self.stats.chunk_bytes_received += nbytes
        self._groups.last_chunk_at[peer] = self.store_links.last_training_at = now
        self.peers.on_traffic(peer, now, nbytes)
        self.flow_control.on_chunk_received(peer, header, out)

    def count_sent_bytes(self, peer: PeerId, header: ChunkHeader, included_bytes: int) -> None:
        """Record how much of a chunk that may omit blocks the driver has really sent."""
        self.stats.chunk_bytes_sent += included_bytes
        self.flow_control.on_omitted(peer, header.size - included_bytes)

    def _on_chunk_rejected(self, event: events.ChunkRejected, now: float, out: list[Effect]) -> None:
        self._count_received_chunk(event.peer, event.header, event.header.size, now, out)
        self._reject_chunk(event.peer, event.header, now, out)

    def _reject_chunk(self, peer: PeerId, header: ChunkHeader, now: float, out: list[Effect]) -> None:
        self.stats.rejected_chunks += 1
        self.stats.count_rejection(peer)
        group = self.groups.get(header.gid)
        if group is not None and peer in group.host_of:
            group.on_chunk_rejected(peer, header, now, out)

    def _on_credit(self, peer: PeerId, message: Credit, now: float, out: list[Effect]) -> None:
        self.store_links.last_training_at = now
        self.flow_control.on_credit(peer, message.cost, out)

    def on_chunk_connection_lost(self, peer: PeerId) -> list[Effect]:
        """Handle a broken chunk connection: chunks sent to `peer` no longer count as in flight."""
        out: list[Effect] = []
        self.flow_control.on_reconnected(peer, out)
        return out

    def refund_credit(self, peer: PeerId, cost: int) -> list[Effect]:
        """Return `cost` units of credit to `peer`'s window for chunks that were dropped before sending."""
        out: list[Effect] = []
        self.flow_control.on_unsent(peer, cost, out)
        return out

    def on_mtu_black_hole(self, peers: Sequence[PeerId], now: float) -> list[Effect]:
        """Handle a path MTU black hole by failing the operations whose chunks cannot reach `peers`."""
        out: list[Effect] = []
        self._groups.on_mtu_black_hole(peers, now, out)
        return self.apply_flow_control(out)

    # ------------------------------------------------------------- other machines
    def _on_message(
        self, event: events.Received | events.LinkReceived, now: float, out: list[Effect]
    ) -> None:
        """Dispatch a control message from another machine."""
        message = event.message
        if isinstance(event, events.Received) and type(message) in self._message_handlers:
            self.peers.on_traffic(event.peer, now)
            if isinstance(message, (collectives.Want, MessageWant)):
                self.flow_control.on_want(event.peer, now, out)
            self._message_handlers[type(message)](event.peer, message, now, out)
            return
        if isinstance(event, events.Received) and isinstance(message, (Bye, GossipControl)):
            self.peers.on_traffic(event.peer, now)
        if isinstance(message, GossipControl):
            self.membership.received(event, now, out)
            return
        if isinstance(event, events.Received) and isinstance(message, Bye):
            self.membership.on_bye(event.peer, message.reason, now, out)
        self._dispatch_peer_effects(self.peers.handle(event, now), now, out)

    def _on_link_change(self, event: events.LinkUp | events.LinkDown, now: float, out: list[Effect]) -> None:
        self._dispatch_peer_effects(self.peers.handle(event, now), now, out)

    def _on_member_departed(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        self.jobs.member_departed(peer, now, out)
        self.holdings.remove_if_departed(peer)

    def _add_peer(self, identity: Identity, now: float, out: list[Effect]) -> None:
        """Add a machine of a group or job to the peer table, and keep a link to it."""
        self.membership.job_peers.add(identity.peer)
        self._dispatch_peer_effects(self.peers.connect_for_job(identity, now), now, out)

    def _dispatch_peer_effects(self, effects: list[Effect], now: float, out: list[Effect]) -> None:
        """Append the peer table's effects to `out`, and notify all components of `PeerUp` and `PeerDown`."""
        for effect in effects:
            out.append(effect)
            try:
                if isinstance(effect, events.PeerUp):
                    identity = self.peers.identity_of(effect.peer)
                    self.flow_control.on_peer_up(
                        effect.peer, identity.instance if identity is not None else ""
                    )
                    self.flow_control.on_reconnected(effect.peer, out)
                    self._groups.peer_up(effect.peer, now, out)
                    self.jobs.peer_up(effect.peer, now, out)
                    self.membership.peer_up(effect, now, out)
                    self.exchange.on_link_change(effect.peer, now, out, up=True)
                elif isinstance(effect, events.PeerDown):
                    self.flow_control.on_peer_down(effect.peer)
                    self._groups.peer_down(effect, now, out)
                    self.jobs.peer_down(effect, now, out)
                    self.membership.peer_down(effect, now, out)
                    self.exchange.on_link_change(effect.peer, now, out, up=False)
            except Exception as error:  # Continue with the other effects. The table will not repeat them.
                out.extend(self.handle_internal_error(effect, error, now))

    def _process_peer_effects(self, effects: list[Effect], now: float) -> list[Effect]:
        """Dispatch the peer table's effects and return everything that the driver must execute."""
        out: list[Effect] = []
        self._dispatch_peer_effects(effects, now, out)
        return self.apply_flow_control(out)

    def add_seed(self, endpoint: str, now: float) -> list[Effect]:
        """Start dialing a seed: a configured address whose peer is not known until it responds."""
        return self._process_peer_effects(self.peers.add_seed(endpoint, now), now)

    def add_known_host(self, identity: Identity, addresses: list[str], now: float) -> list[Effect]:
        """Keep a link to a known host. `addresses` lists additional addresses to try."""
        return self._process_peer_effects(self.peers.add_known_host(identity, addresses, now), now)

    def update_identity(self, me: Identity, now: float) -> list[Effect]:
        """Apply a change to this peer's addresses or name."""
        self.me = me
        self.membership.on_identity_changed(me)
        self.hosts.on_identity_changed(me, now)
        return self.peers.on_identity_changed(me, now)

    def authorize(
        self, grantor: Grantor, keys: Mapping[PeerId, str], now: float, revoked: Iterable[PeerId] = ()
    ) -> list[Effect]:
        """Apply ``Authorization.replace``, and disconnect the machines that are no longer authorized."""
        out = list[Effect]()
        lost = self.authorization.replace(grantor, keys, revoked)
        disconnect = self.peers.dismiss if grantor.source in JOB_SOURCES else self.peers.withdraw
        self._dispatch_peer_effects(disconnect(lost, now), now, out)
        self.membership.authorization_changed(now, out)
        self.jobs.authorization_changed(now, out)
        return self.apply_flow_control(out)

    def connect(self, who: Identity, now: float, *, for_job: bool = False) -> list[Effect]:
        """Dial a newly authorized machine once, or with ``for_job`` as persistently as a job would."""
        out = list[Effect]()
        if for_job:
            self._add_peer(who, now, out)
        else:
            self._dispatch_peer_effects(self.peers.connect_for_gossip(who, now), now, out)
        return self.apply_flow_control(out)

    def deny(self, peer: PeerId, now: float, *, denied: bool) -> list[Effect]:
        """Disconnect a machine and refuse jobs that include it, or lift the ban if `denied` is False."""
        changed = denied != (peer in self.peers.denied)
        out = list[Effect]()
        self._dispatch_peer_effects(self.peers.deny(peer, now, denied=denied), now, out)
        if changed:
            self.jobs.denials_changed(now, out)
        return self.apply_flow_control(out)

    def on_version_mismatch(self, remote: str, remote_version: int, now: float) -> list[Effect]:
        """Record that the peer at `remote` (a dialed endpoint or a peer id) uses another protocol version."""
        return self._process_peer_effects(self.peers.on_version_mismatch(remote, remote_version, now), now)

    # ---------------------------------------------------------------------- status
    @property
    def measured_uplink(self) -> float:
        """The measured upload bandwidth in bits per second, or 0 if it is unknown."""
        return self._groups.uplink.rate

    def forget_uplink(self) -> None:
        """Discard the measured bandwidth, because the next measurements will cover other connections."""
        self._groups.uplink = BandwidthEstimate()

    def measured_identity(self) -> Identity:
        """Return this peer's identity with the measured uplink filled in, unless bandwidth is configured.

        Ranks share this identity with the other machines, so a group's first plans use the measurement.
        """
        me = self.me
        rate = self.measured_uplink
        if me.uplink or me.downlink or not rate:
            return me
        return me.model_copy(update={"uplink": float(f"{rate:.2g}")})

    def groups_with_receipts(self) -> list[Group]:
        """Return the groups that keep receipts, with closed groups first."""
        groups = [*self._groups.closed_with_receipts, *self.groups.values()]
        return [group for group in groups if group.receipts is not None]

    def explain(self, gid: GroupId, seq: int, now: float) -> str:
        """Explain why an operation has not finished, as a fragment for an error message."""
        group = self.groups.get(gid)
        return explain(group, seq, self.peers) if group is not None else "the group no longer exists"

    def is_op_finished(self, gid: GroupId, seq: int) -> bool:
        """Return whether an operation is no longer needed because all ranks have completed it or left."""
        group = self.groups.get(gid)
        op = group.ops.get(seq) if group is not None else None
        return group is None or op is None or (op.complete and not group.is_needed(op))

    def snapshot(self, now: float) -> dict[str, Any]:
        """Return the state shown by `frogzmq peek`, as JSON-compatible values.

        The key `swarm` holds the cluster membership, and `transfer` holds the flow control state.
        """
        counters = {name: getattr(self.stats, name) for name in self.stats.__slots__}
        counters["ops_done"] += sum(group.ops_done for group in self.groups.values())
        return {
            "peers": self.peers.snapshot(now),
            "groups": [group_snapshot(group, now) for group in self.groups.values()],
            "past_groups": list(self._groups.closed_snapshots),
            "swarm": self.membership.snapshot(),
            "jobs": self.jobs.snapshot(now),
            "teams": self.jobs.teams.snapshot(now),
            "stores": list(self.jobs.rounds),  # Each running round has a key-value store.
            "transfer": self.flow_control.snapshot(),
            "counters": counters,
        }


def group_of(context: object) -> GroupId | None:
    """Return the id of the group that an event, effect, message or chunk belongs to, if any.

    For a tuple, this is the group of the first element that has one.
    """
    for candidate in (
        context,
        *(getattr(context, name, None) for name in ("key", "header", "join", "message")),
    ):
        gid = getattr(candidate, "gid", None)
        if gid:
            return GroupId(bytes.fromhex(gid) if isinstance(gid, str) else gid)
    gids = map(group_of, context) if isinstance(context, tuple) else ()
    return next((gid for gid in gids if gid is not None), None)
