"""One process group on one machine: it runs, asks again for what is lost, fails, and closes."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable

from frogzmq.core.collectives.bandwidth import AboutBandwidth, GroupPlans
from frogzmq.core.collectives.forming import Forming
from frogzmq.core.collectives.op import Key, Op
from frogzmq.core.collectives.receipts import ReceiptLog
from frogzmq.core.collectives.stragglers import Stragglers
from frogzmq.core.connections.flow_control import FlowControl
from frogzmq.core.effects import CloseGroup, CloseOp, Effect, Fail, Publish, Send
from frogzmq.core.events import (
    ChunkReceived,
    MessageEvent,
    PartReduced,
    PieceReduced,
    RankConsumed,
    RankGot,
    RankLeft,
    RankPosted,
    RankReady,
    ResultHashed,
)
from frogzmq.core.group_state import PAST_ALL, GroupState
from frogzmq.core.messages.messages import AboutMessage, GroupMessages
from frogzmq.core.plan import Plan
from frogzmq.core.settings import CoreSettings, Counters
from frogzmq.errors import Mismatch
from frogzmq.types import REDUCING, Descriptor, PeerId, Role
from frogzmq.wire.limits import clip
from frogzmq.wire.messages import (
    ChunkHeader,
    Coming,
    GroupFailed,
    Have,
    JoinGroup,
    Late,
    Manifest,
    MessageWant,
    OpDescriptor,
    OpDone,
    RankGone,
    Want,
    decode_descriptor,
)

FAR_AHEAD = 4
"""A chunk may be this many windows ahead of this machine's watermark; further is a protocol error."""
LEAD = 2
"""Windows of ops that may be open at once; ranks that need nothing back are held from opening more."""
EAGER_DONE_BYTES = 1 << 20
"""Completion of ops at least this large is told at once, so that their memory is free early."""
DONE_DELAY_S = 0.02
"""Completion of smaller ops usually rides on the next chunk; after this long it is told anyway."""
LINGERING = 8
"""Brief ops are closed once more of them are open, or when the group looks for what it lacks: all in one go,
which costs a fraction."""
RECENT_OPS = 8
"""Closed ops whose order of observation is kept for ``peek``."""

RESULTS = -1
"""Stands for the pieces of the result where holders are kept by part."""
REJECTS = 3
"""Damaged copies of one chunk before the op fails and names who sent them."""
AGAIN = 2
"""Times the usual patience for a machine that said that it is sending."""
AT_ONCE = 64
"""Chunks that are asked for in one go."""
LAST_CHANCE_S = 3.0
"""How long a machine that holds what a dead one made has to hand it on, before the op fails after all."""

HELP_S = 12.0
"""In larger groups others may hold a chunk that cannot reach a machine: they have had their turn by then."""
LATELY_S = 12.0
"""Who has not asked for so long has got it: the longest pause between two questions is shorter."""
REMEMBERED = 1024
"""Questions that are kept; beyond it the oldest are forgotten, and their op fails by its timeout."""
MESSAGES = 0
"""Stands for messages between ranks where asked ops are kept by number."""
FIX = (
    "a VPN, tunnel or router on the way has a smaller MTU and does not say so. Set segment = 1180 in the "
    "peer configuration of both machines, or lower the MTU of the interface that leads there"
)


def due(plan: Plan, key: Key) -> tuple[int, ...]:
    """Machines that come to hold a chunk by the plan; whoever pushes it to the others is first."""
    role, part, index = key
    if role == Role.PART:
        return (plan.parts[part].host, *plan.part_targets(part, index))
    reducers = () if plan.descriptor.kind in REDUCING else plan.reducers(index)
    return tuple(dict.fromkeys((plan.sender(index), *reducers, *plan.receivers(index))))


class Group(GroupState):
    """A group while it lives. ``heard``: when each peer's last chunk came, for all groups.

    Ops are numbered by each rank alike. ``done`` is this machine's watermark: every op below it is complete
    here. It rides on every chunk, and in ``OpDone`` when nothing else is sent; an op is closed (its bytes
    dropped) when all machines are past it.

    Chunks are pushed along the plan. Each machine knows exactly what it lacks, so nothing waits for a message
    that says so; ``Want`` is sent only when nothing has come for a while, to any machine that holds what it
    names. Two things tell who does: ``Have``, which a machine publishes about an op that is late there, and
    its watermark, for whoever is past an op has all of it.

    A group fails from the first op on that cannot complete, on every machine and with the same words; ops
    before it complete. A rank that only gives (a broadcast's source) may have been told that it is done by
    then: its call is over, so it hears of it at its next one, and the error names the op.
    """

    def __init__(
        self,
        join: JoinGroup,
        me: PeerId,
        settings: CoreSettings,
        transfer: FlowControl,
        stats: Counters,
        heard: dict[PeerId, float],
    ) -> None:
        super().__init__(join, me, settings)
        self.transfer = transfer
        self.stats = stats
        self.heard = heard
        self.forming: Forming | None = None
        """Until every machine has heard every other."""
        self.messages = GroupMessages(self, transfer, self._fail_from_here)
        self.receipts = ReceiptLog(self) if join.options.keeps_receipts else None
        self.plans = GroupPlans(self)
        self.stragglers = Stragglers()
        self.left_at = 0.0
        """When the last local rank left, if others still needed bytes of the group then."""
        self.ops_done = 0
        self.recent: deque[tuple[int, Op]] = deque(maxlen=RECENT_OPS)
        self.complete: set[int] = set()
        """Complete ops above ``done``."""
        self.told = [PAST_ALL if host == self.here else 1 for host in range(len(self.hosts))]
        """The watermark that each other machine has been told."""
        self.closes_late = False
        """Whether only brief ops are open (``LocalPlan.brief``) and all is well, so that they may linger."""
        self.tell_at = self.next_repair = math.inf
        self.waiting: list[RankPosted | RankLeft] = []
        """What local ranks called before it is known by which plan, and their leave after that."""
        self.held_back: deque[tuple[Op, int]] = deque()
        """Ranks that only give, and have run ahead of who receives: told later that they are done."""
        self.disputed = 1 << 62
        """First op that another machine calls something else; it is about to fail."""
        self.gone: dict[int, int] = {}
        """Ranks that take no further part, with the last op that has their contribution."""
        self.given_up: dict[int, int] = {}
        """Machines that were taken for dead, with the watermark that each had told by then."""
        self.orphans: dict[int, tuple[float, int, str]] = {}
        """Ops that lack what a dead machine made and others hold: until when, which machine, its text."""
        self.asking: dict[tuple[int, int], tuple[float, float]] = {}
        """(machine, op) of chunks that were sent and are asked for again: since when, and when last."""

    # --------------------------------------------------------------- what local ranks say
    def posted(self, event: RankPosted, now: float, out: list[Effect]) -> None:
        """A local rank called an op."""
        rank = event.rank
        seq = event.seq
        descriptor = event.descriptor
        if self.limit is not None and seq >= self.limit[0]:
            self._posted_in_vain(event, out)
            return
        if seq >= self.plans.hold_from and self.plans.holds(seq, descriptor):
            self.waiting.append(event)
            return
        self.called_upto(rank, seq)
        op = self._op_at(seq, now)
        if op.descriptor is None:
            if seq > self.disputed:
                op.early.clear()
            try:
                local = self.plans.local_plan(seq, descriptor)
            except Mismatch as error:
                text = f"op {seq} of group {self.name!r}, called by {self.rank_text(rank)}: {error}"
                self.fail(seq, "Mismatch", text, now, out)
                return
            op.open(descriptor, local, out)
            self.closes_late = self.closes_late and local.brief and self.receipts is None
        elif op.descriptor is not descriptor and op.descriptor != descriptor:
            self._mismatch(seq, next(iter(op.posted)), op.descriptor, rank, descriptor, now, out)
            return
        op.hold = len(self.ops) > LEAD * self.settings.window
        op.post(rank, event.ready, now, out, event.digest)
        if op.early_tags:
            early_tags, op.early_tags = op.early_tags, {}
            for host, tag in early_tags.items():
                if tag != op.tag:
                    self._disagree(op, host, out)
        self.settle(op, now, out)

    def _posted_in_vain(self, event: RankPosted, out: list[Effect]) -> None:
        """The group has failed before that op."""
        assert self.limit is not None
        self.called_upto(event.rank, event.seq)
        out.append(Fail(self.gid, event.rank, *self.limit))
        known = self.ops.get(event.seq)
        if known is None or known.plan is None:
            self.ops.pop(event.seq, None)
            out.append(CloseOp(self.gid, event.seq))

    def _op_at(self, seq: int, now: float) -> Op:
        """Op ``seq``, new if nothing was heard of it yet."""
        op = self.ops.get(seq)
        if op is None:
            op = self.ops[seq] = Op(self.gid, seq, self.here, now, self.settings.repair_after_s)
            op.receipt = self.receipts is not None
            if len(self.hosts) > 1 and op.repair_at < self.next_repair:
                self.next_repair = op.repair_at
        return op

    def called_upto(self, rank: int, seq: int) -> None:
        """A local rank has called every op up to ``seq``; where it lives alone, not all are told."""
        if seq >= self.next_post.get(rank, 1):
            self.next_post[rank] = seq + 1

    def ready(self, event: RankReady, now: float, out: list[Effect]) -> None:
        """More of a local rank's contribution can be read."""
        for held in self.waiting:
            if isinstance(held, RankPosted) and (held.rank, held.seq) == (event.rank, event.seq):
                held.ready = max(held.ready, event.ready)
                return
        op = self.ops.get(event.seq)
        if op is not None and event.rank in op.posted:
            op.more(event.rank, event.ready, now, out)
            self.settle(op, now, out)

    def part_reduced(self, event: PartReduced, now: float, out: list[Effect]) -> None:
        """A chunk of what local ranks give is made."""
        op = self.ops.get(event.seq)
        if op is not None:
            op.part_reduced(event.part, event.span, event.digest, now, out)
            self.settle(op, now, out)

    def piece_reduced(self, event: PieceReduced, now: float, out: list[Effect]) -> None:
        """A piece of the result stands here."""
        op = self.ops.get(event.seq)
        if op is not None:
            op.piece_reduced(event.piece, event.digest, out)
            self.settle(op, now, out)

    def consumed(self, event: RankConsumed | RankGot, now: float, out: list[Effect]) -> None:
        """A local rank has copied its result out."""
        if isinstance(event, RankGot) and self.receipts is not None:
            self.receipts.got(event.rank, event.seq, event.root, now, out)
        op = self.ops.get(event.seq)
        if op is not None:
            op.unconsumed.discard(event.rank)
            self.settle(op, now, out)

    def result_hashed(self, event: ResultHashed, now: float, out: list[Effect]) -> None:
        """What an op's receipt needs is hashed."""
        if self.receipts is not None:
            self.receipts.hashed(event.seq, event.roots, now, out)

    def message_event(self, event: MessageEvent, now: float, out: list[Effect]) -> None:
        self.messages.handle(event, now, out)

    def on_message(self, host: int, message: AboutMessage, now: float, out: list[Effect]) -> None:
        """Another machine says something about a message between two ranks."""
        if isinstance(message, MessageWant) and message.chunks and not message.arrived:
            self.asked_again(host, MESSAGES, now)
        self.messages.heard(self.hosts[host].peer, message, now, out)

    def on_bandwidth(self, host: int, message: AboutBandwidth, now: float, out: list[Effect]) -> None:
        """Another machine's word about bandwidths, by which ops that are held may go on."""
        if self.plans.handle(host, message, now, out):
            self._resume(now, out)

    def _resume(self, now: float, out: list[Effect]) -> None:
        """Go on with what was held, as far as it is not held still."""
        waiting, self.waiting = self.waiting, []
        for event in waiting:
            if isinstance(event, RankPosted):
                self.posted(event, now, out)
            else:
                self._leave(event, now, out)

    # ------------------------------------------------------------------------- chunks
    def accepts(self, peer: PeerId, header: ChunkHeader) -> bool:
        """Whether a chunk's bytes should be kept; False for duplicates and for what was never due."""
        host = self.host_of.get(peer)
        seq = header.seq
        if host is None or host == self.here or seq < 1:
            return False
        if header.role == Role.MESSAGE:
            return not self.messages.over and self.messages.receiver.accepts(peer, header)
        if seq >= self.done + FAR_AHEAD * self.settings.window:
            return False
        if seq > self.disputed or (self.limit is not None and seq >= self.limit[0]):
            return False
        op = self.ops.get(seq)
        if op is None:
            # Without ranks here it would stay: what they had called is closed, and nobody calls more.
            return seq >= self.done and seq not in self.complete and any(self.local.values())
        if op.plan is not None and header.descriptor != op.tag:
            return True  # not to be used, but to be heard of: see ``chunk``
        return op.wanted(header)

    def chunk(self, event: ChunkReceived, now: float, out: list[Effect]) -> None:
        """A verified chunk, or one whose bytes the driver dropped because ``accepts`` had said no."""
        peer = event.peer
        header = event.header
        host = self.host_of.get(peer)
        if host is None:
            return
        if not event.accepted and not self.accepts(peer, header):
            self.other_done(host, header.done, out)
            return
        if header.role == Role.MESSAGE:
            message = self.messages.receiver.chunk(header, now, out)
            if message is not None:
                self.messages.grown(message, now, out)
            self.other_done(host, header.done, out)
            return
        op = self.ops.get(header.seq)
        if op is not None and op.plan is not None and header.descriptor != op.tag:
            self._disagree(op, host, out)
            return
        if self.closes_late and len(self.ops) <= LINGERING and header.done < PAST_ALL:
            self.done_there[host] = max(self.done_there[host], header.done)
        else:
            self.other_done(host, header.done, out)
        if op is None:
            op = self._op_at(header.seq, now)
        elif op.seq not in self.ops:
            return  # that was the last thing it waited for
        if op.plan is None:
            op.early_tags[host] = header.descriptor
        op.arrived(header, now, out)
        self.settle(op, now, out)

    def rejected(self, peer: PeerId, header: ChunkHeader, now: float, out: list[Effect]) -> None:
        """A damaged chunk: ask another holder, or the same one again; after three, give up by name."""
        if header.role == Role.MESSAGE:
            text = "" if self.messages.over else self.messages.receiver.rejected(peer, header, now, out)
            if text:
                self._fail_from_here("IntegrityError", text, now, out)
            return
        op = self.ops.get(header.seq)
        if op is None or op.plan is None or not op.wanted(header):
            return
        key: Key = (int(header.role), header.part, header.index)
        tried = op.rejects.setdefault(key, [])
        tried.append(self.host_of[peer])
        if len(tried) >= REJECTS:
            names = ", ".join(sorted({self.machine(host) for host in tried}))
            text = (
                f"op {op.seq} {op.plan.descriptor.describe()}: a chunk arrived damaged {len(tried)} times "
                f"from {names}; check that machine's memory, disk and network"
            )
            self.fail(op.seq, "IntegrityError", text, now, out)
            return
        known = [*self._others_with(op, key), *due(op.plan, key)]
        others = [h for h in known if h not in (self.here, *tried) and self.done_there[h] < PAST_ALL]
        self._want(op, others[0] if others else self.host_of[peer], [key], out, arrived=True)

    def on_manifest(self, host: int, message: Manifest, now: float, out: list[Effect]) -> None:
        """The root of a contribution, from the machine that made it: must be what was received."""
        op = self.ops.get(message.seq)
        if op is None or op.plan is None or message.part >= len(op.plan.parts):
            return
        if op.plan.parts[message.part].host != host:
            return  # it has called another op by that number: the chunks' tags tell
        root = op.root(message.part)
        if root is not None and root.hex() != message.root:
            text = (
                f"op {op.seq} {op.plan.descriptor.describe()}: the contribution of {self.machine(host)} is "
                "not the one its manifest names"
            )
            self.fail(op.seq, "IntegrityError", text, now, out)

    # --------------------------------------------------------------- completion, closing
    def settle(self, op: Op, now: float, out: list[Effect]) -> None:
        """After anything happened to an op: note completion, close it if nobody needs it."""
        if op.held:
            self.held_back.extend((op, rank) for rank in op.held)
            op.held.clear()
        if op.complete:
            if op.seq >= self.done and op.seq not in self.complete:
                self._completed(op, now, out)
            if not self.closes_late or len(self.ops) > LINGERING:
                self._close(op, out)

    def _completed(self, op: Op, now: float, out: list[Effect]) -> None:
        self.ops_done += 1
        op.done_at = now
        self.stragglers.completed(op, now)
        if op.seq == self.done:
            self.done += 1
        else:
            self.complete.add(op.seq)
        if len(self.hosts) == 1:
            self._pass_over(op.seq)
        while self.done in self.complete:
            self.complete.discard(self.done)
            self.done += 1
        if len(self.hosts) > 1:
            self.next_repair = min(self.next_repair, now + self.settings.repair_after_s)
            tell_at = now + DONE_DELAY_S
            if not op.local.brief:
                self._tell_manifests(op, out)
                if op.local.plan.result_nbytes(self.here) >= EAGER_DONE_BYTES:
                    tell_at = now
            self.tell_at = min(self.tell_at, tell_at)
        if self.receipts is not None:
            self.receipts.completed(op, now, out)

    def _pass_over(self, seq: int) -> None:
        """Ranks that are alone do ops without telling: up to ``seq``, what is not open here has been done."""
        still = [other for other, op in self.ops.items() if other <= seq and not op.complete]
        self.ops_done = max(self.ops_done, seq - len(still))
        first = min(still, default=seq + 1)
        if first > self.done:
            self.done = first
            self.complete = {other for other in self.complete if other >= first}

    def _tell_manifests(self, op: Op, out: list[Effect]) -> None:
        """Say the roots of what went to others in several chunks; the digest of a single one has said it."""
        for part in dict.fromkeys(op.local.part_of.values()) if op.local.plan.pieces > 1 else ():
            root = op.root(part.index) if len(op.local.plan.cuts[part.index]) > 1 else None
            if root is not None:  # else some of it never left this machine
                times = [(r, at) for ranks, host, at in op.observed if host == self.here for r in ranks]
                manifest = Manifest(
                    gid=self.hex, seq=op.seq, part=part.index, root=root.hex(), observed=times
                )
                self._to_all(manifest, out)

    def _close(self, op: Op, out: list[Effect]) -> None:
        if op.unconsumed:
            return
        over = self.broken and self.limit is not None and op.seq >= self.limit[0]
        if not over and (op.watched or self.needed(op)):
            return
        if self.ops.pop(op.seq, None) is None:
            return  # it failed while it was settled
        while self.held_back and len(self.ops) <= LEAD * self.settings.window:
            # Ranks that only give may go on as far as everybody else has followed.
            held, rank = self.held_back.popleft()
            if held.seq in self.ops:
                held.finish(rank, out)
                if held.complete:
                    self._close(held, out)
        self.recent.append((op.seq, op))
        out.append(CloseOp(self.gid, op.seq))

    def needed(self, op: Op) -> bool:
        """Whether a local rank or another machine has not come to the end of a complete op."""
        if op.seq >= self.disputed:
            return True
        for rank, alive in self.local.items():
            if alive and rank not in op.final:
                return True
        return self._others_done() <= op.seq

    def _others_done(self) -> int:
        there = self.done_there
        here = self.here
        return min(there[:here] + there[here + 1 :], default=PAST_ALL)

    def close_ready(self, out: list[Effect]) -> None:
        """Close what can be closed: another machine went on, or a rank is gone.

        That is complete ops, and any op that nobody here or elsewhere waits for any more.
        """
        deserted = self.deserted
        upto = PAST_ALL if self.broken else self._others_done()
        for op in list(self.ops.values()):
            owes = self.receipts is not None and op.plan is not None  # its receipt, once it is complete
            if (op.complete and op.seq < upto) or (deserted and not owes):
                self._close(op, out)
        self.closes_late = (
            self.limit is None
            and self.receipts is None
            and all(self.local.values())
            and all(op.plan is None or op.local.brief for op in self.ops.values())
        )

    def other_done(self, host: int, upto: int, out: list[Effect]) -> None:
        """Another machine has completed every op below ``upto``; all: it has dropped the group."""
        before = self.done_there[host]
        if upto <= before:
            return
        self.done_there[host] = upto
        if self._others_done() > before:  # else somebody needs as much as before
            self.close_ready(out)
        if upto >= PAST_ALL:
            text = f"{self.machine(host)} has ended the group"
            self.messages.host_gone(self.hosts[host].ranks, text, out)

    def on_done(self, host: int, message: OpDone, now: float, out: list[Effect]) -> None:
        """Another machine says how far it is. One that drops the group waits for who needs its bytes, but not
        for ever."""
        self.other_done(host, message.upto, out)
        for seq in sorted(self.ops) if message.upto >= PAST_ALL else ():
            op = self.ops[seq]
            if op.plan is not None and host in op.lacking() and not self._obtainable(op, host):
                text = f"{self.machine(host)} ended before all that it had given to op {seq} had arrived"
                self.fail(seq, "RankLost", text, now, out)
                break
        if message.ask:
            out.append(Send(self.hosts[host].peer, OpDone(gid=self.hex, upto=self.done)))

    def _tell_done(self, out: list[Effect]) -> None:
        """Say how far this machine is to those that have not been told with a chunk."""
        self.tell_at = math.inf
        for host, there in enumerate(self.hosts):
            if self.told[host] < self.done and self.done_there[host] < PAST_ALL:
                self.told[host] = self.done
                out.append(Send(there.peer, OpDone(gid=self.hex, upto=self.done)))

    def tells(self, peer: PeerId) -> int:
        """A chunk leaves for another machine, and says how far this one is: this watermark."""
        done = self.done
        told = self.told
        host = self.host_of.get(peer, self.here)
        if told[host] < done:
            told[host] = done
            if min(told) == done:
                self.tell_at = math.inf  # else it is said again, just when the next op's chunks come
        return done

    # ----------------------------------------------------------------- asking again
    def _others_with(self, op: Op, key: Key) -> list[int]:
        """Machines that are known to hold a chunk which they did not make."""
        assert op.plan is not None
        said = op.holders.get(key[1] if key[0] == Role.PART else RESULTS, set())
        there = self.done_there
        return [
            host
            for host in due(op.plan, key)[1:]
            if host != self.here and there[host] < PAST_ALL and (host in said or op.seq < there[host])
        ]

    def _obtainable(self, op: Op, maker: int) -> bool:
        """Whether all that is still to come from ``maker`` is known to be held elsewhere, too."""
        return all(self._others_with(op, key) for key in op.lacking().get(maker, ()))

    def _want(self, op: Op, host: int, keys: list[Key], out: list[Effect], *, arrived: bool = False) -> None:
        self.stats.repairs_asked += len(keys)
        peer = self.hosts[host].peer
        self.transfer.tell(peer, out)
        out.append(Send(peer, Want(gid=self.hex, seq=op.seq, items=keys[:256], arrived=arrived)))

    def on_want(self, host: int, message: Want, now: float, out: list[Effect]) -> None:
        """Another machine asks for chunks of an op: send what is here, and say whom we wait for ourselves."""
        op = self.ops.get(message.seq)
        peer = self.hosts[host].peer
        if op is not None:
            if not message.arrived and any(op.holds(item) for item in message.items):
                self.asked_again(host, op.seq, now)
            plan = op.plan
            coming = False
            if plan is not None and any(not plan.due(host, *item) for item in message.items):
                # Our plan owes it none of that kind: it has called another op. Where each waits for the other
                # (two machines that gather to different roots), no chunk would ever tell them.
                self._disagree(op, host, out)
            for key in message.items:
                if key[0] not in (Role.PART, Role.RESULT):
                    continue
                arrived = message.arrived
                if op.owes(key) or self.transfer.coming(peer, op.gid, op.seq, key, now, arrived=arrived):
                    coming = True
                else:
                    self.stats.repairs_answered += op.resend(key, peer, out)
            if coming:
                out.append(Send(peer, Coming(gid=self.hex, seq=op.seq)))
        late = self.late(message.seq)
        if late:  # last: ``Coming`` says that nobody is
            out.append(Send(peer, Late(gid=self.hex, seq=message.seq, ranks=late)))

    def late(self, seq: int) -> list[int]:
        """Local ranks that live and have not given what an op needs of them."""
        op = self.ops.get(seq)
        if op is None:
            return [] if seq < self.done else sorted(self.living)
        return sorted(op.absent(tuple(self.living)))

    def on_late(self, host: int, message: Late, now: float, out: list[Effect]) -> None:
        """A machine that was asked waits for ranks of its own."""
        op = self.ops.get(message.seq)
        if op is not None:
            op.awaited[host] = [rank for rank in message.ranks if rank in self.hosts[host].ranks]

    def on_coming(self, host: int, message: Coming, now: float, out: list[Effect]) -> None:
        """A machine that was asked says that it is sending: it is the one to wait for.

        It is asked again soon, as it may find out that nothing arrives; then others have their turn.
        """
        self.heard[self.hosts[host].peer] = now
        op = self.ops.get(message.seq)
        if op is not None:
            op.asked.pop(host, None)
            op.awaited.pop(host, None)
            op.repair_wait = min(op.repair_wait, AGAIN * self.settings.repair_after_s)
            self._ask_by(op, now + op.repair_wait)

    def on_have(self, host: int, message: Have, now: float, out: list[Effect]) -> None:
        """Another machine announces what it holds; if that is what is waited for, it is asked soon.

        Not at once: who makes it was asked perhaps a moment ago, and may say that it is coming.
        """
        op = self.ops.get(message.seq)
        if op is None or op.plan is None or op.complete:
            return
        rows = [part for part in message.parts if part < len(op.plan.parts)]
        news = False
        for row in [*rows, RESULTS] if message.results else rows:
            holders = op.holders.setdefault(row, set())
            news = news or host not in holders
            holders.add(host)
        if news and op.asked:
            self._ask_by(op, now + self.settings.repair_after_s)

    def reconnected(self, now: float) -> None:
        """There is a new link to a machine: what was lost with the old one is asked for soon, on both sides.

        During an outage the pauses between two questions had grown.
        """
        for op in self.ops.values():
            op.repair_wait = self.settings.repair_after_s
            self._ask_by(op, now + op.repair_wait)

    def _ask_by(self, op: Op, at: float) -> None:
        op.repair_at = min(op.repair_at, at)
        self.next_repair = min(self.next_repair, op.repair_at)

    def _repair(self, now: float, out: list[Effect]) -> None:
        self.next_repair = math.inf
        self.close_ready(out)  # brief ones may have been left open
        for seq in sorted(self.ops):
            op = self.ops[seq]
            if now >= op.repair_at:
                if op.complete:
                    for host, there in enumerate(self.hosts):
                        if host != self.here and self.done_there[host] <= seq:  # its word or ours was lost
                            out.append(Send(there.peer, OpDone(gid=self.hex, upto=self.done, ask=True)))
                    if seq >= self.done:  # else the watermark says so
                        self._announce(op, out)
                    if op.watched and self.receipts is not None:
                        self.receipts.ask(seq, out)
                else:
                    self._ask(op, now, out)
                op.repair_wait = min(op.repair_wait * 2, 8 * self.settings.repair_after_s)
                op.repair_at = now + op.repair_wait
            self.next_repair = min(self.next_repair, op.repair_at)

    def _ask(self, op: Op, now: float, out: list[Effect]) -> None:
        """Ask for what has not come: who makes it and whoever announced that it holds it, in turn.

        A machine that sends us chunks is not asked, nor is anyone in its place: the rest is on the way, and a
        second copy of it would only take its room. On a thin line the next chunk may take longer than our
        patience; then the maker says so (``Coming``), and its turn comes again.
        """
        for maker, keys in sorted(op.lacking().items()):
            alive = self.done_there[maker] < PAST_ALL
            last = self.heard.get(self.hosts[maker].peer)
            if alive and last is not None and now - last < self.settings.repair_after_s:
                continue
            turn = op.asked[maker] = op.asked.get(maker, -1) + 1
            wants: dict[int, list[Key]] = {}
            for key in keys[:AT_ONCE]:
                whom = [maker] * alive + self._others_with(op, key)
                if whom:
                    wants.setdefault(whom[turn % len(whom)], []).append(key)
            for host, wanted in sorted(wants.items()):
                self._want(op, host, wanted, out)
        self._announce(op, out)

    def _announce(self, op: Op, out: list[Effect]) -> None:
        """Say what is held here of an op that is late: another may lack just that."""
        if op.plan is None:
            return
        whole = [part for part, left in op.part_left.items() if left == 0]
        receives = op.local.receives
        results = any(receives) and all(map(int.__le__, receives, op.piece_done))
        out.append(Publish(Have(peer=self.me, gid=self.hex, seq=op.seq, parts=whole, results=results)))

    def asked_again(self, host: int, seq: int, now: float) -> None:
        """A machine asks for chunks of an op, or of ``MESSAGES``, that were sent.

        That is normal on a thin line, and where one way is broken, a third machine may help. So it says
        nothing by itself: see ``large_lost``.
        """
        since, last = self.asking.pop((host, seq), (now, now))
        self.asking[host, seq] = (since if now - last < LATELY_S else now, now)
        if len(self.asking) > REMEMBERED:
            del self.asking[next(iter(self.asking))]

    def large_lost(self, peers: Iterable[PeerId], now: float, out: list[Effect]) -> None:
        """The driver knows from the kernel that nothing large reaches ``peers``: fail what they wait for."""
        self.asking = {key: at for key, at in self.asking.items() if now - at[1] < LATELY_S}
        patience = HELP_S if len(self.hosts) > 2 else 0.0
        hosts = {self.host_of[peer] for peer in peers if peer in self.host_of}
        for (host, seq), (since, _) in sorted(self.asking.items(), key=lambda row: row[0][1]):
            if self.broken or host not in hosts or now - since < patience:
                continue
            if seq != MESSAGES and (seq not in self.ops or self.done_there[host] > seq):
                continue
            what = "messages" if seq == MESSAGES else f"op {seq}"
            text = (
                f"{what} of group {self.name!r}: small packets from {self.machine(self.here)} reach "
                f"{self.machine(host)}, but large packets are lost: {FIX}"
            )
            self.given_up.setdefault(host, self.done_there[host])  # is told once more if it comes anew
            self.fail(seq or self.next_op, "PeerUnreachable", text, now, out)

    # ------------------------------------------------------------------------- failure
    @property
    def next_op(self) -> int:
        """The first op that nobody here has called."""
        return max(self.done, *self.next_post.values(), 1)

    def _fail_from_here(self, code: str, text: str, now: float, out: list[Effect]) -> None:
        """What goes wrong with a message ends the group, too."""
        self.fail(self.next_op, code, text, now, out)

    def fail(
        self, seq: int, code: str, text: str, now: float, out: list[Effect], *, tell: bool = True
    ) -> None:
        """Every op from ``seq`` on fails, and every message, here and (``tell``) on the other machines."""
        if self.limit is not None:
            if self.broken and self.limit[0] <= seq:
                return
            seq = min(seq, self.limit[0])  # what a clean leave has ended does not begin again
        self.limit = (seq, code, text)
        self.broken = True
        self.closes_late = False
        out.extend(Fail(self.gid, rank, seq, code, text) for rank in self.living)
        for op in [op for op in self.ops.values() if op.seq >= seq]:
            # A rank that was told of its complete result may not have read it yet: its bytes stay till then.
            if not (op.complete and op.unconsumed):
                del self.ops[op.seq]
                out.append(CloseOp(self.gid, op.seq))
        if tell:
            self._to_all(self.failure(), out)
        self.messages.fail(out)
        self._resume(now, out)

    def failure(self, host: int = -1) -> GroupFailed:
        """How a broken group failed, for another machine.

        ``host``: one that was taken for dead and lives after all. What it lacked then it will never get.
        """
        assert self.limit is not None
        seq, code, text = self.limit
        seq = min(seq, self.given_up.get(host, seq))
        return GroupFailed(gid=self.hex, seq=seq, code=code, text=clip(text))

    def on_failed(self, host: int, message: GroupFailed, now: float, out: list[Effect]) -> None:
        """The group failed elsewhere. Whoever slept is not to read that it is gone itself."""
        here = self.machine(self.here)
        text = message.text
        gone = f"{here} is gone: "
        if text.startswith(gone):
            text = f"{self.machine(host)} went on without {here}, of which it says: {text.removeprefix(gone)}"
        self.fail(message.seq, message.code, text, now, out, tell=False)

    def _disagree(self, op: Op, host: int, out: list[Effect]) -> None:
        """A machine's chunk belongs to another op than ours of this number: tell it what we called.

        It may think that it is done (a broadcast's source), and so may we. The op stays until it has failed,
        and no chunks of later ones are taken.
        """
        if op.descriptor is None or not op.posted:
            return
        self.disputed = min(self.disputed, op.seq)
        rank = next(iter(op.posted))
        text = op.descriptor.encoded.decode()
        message = OpDescriptor(gid=self.hex, seq=op.seq, rank=rank, descriptor=text)
        out.append(Send(self.hosts[host].peer, message))

    def on_descriptor(self, host: int, message: OpDescriptor, now: float, out: list[Effect]) -> None:
        """Another machine says what one of its ranks called as this op."""
        if message.rank not in self.hosts[host].ranks:
            return
        theirs = decode_descriptor(message.descriptor.encode())
        op = self.ops.get(message.seq)
        if op is not None and op.descriptor is not None and op.descriptor != theirs and op.posted:
            rank = next(iter(op.posted))
            self._mismatch(message.seq, rank, op.descriptor, message.rank, theirs, now, out)

    def _mismatch(
        self, seq: int, a: int, ours: Descriptor, b: int, theirs: Descriptor, now: float, out: list[Effect]
    ) -> None:
        """Two ranks called different operations as op ``seq``."""
        if b < a:
            a, ours, b, theirs = b, theirs, a, ours
        text = (
            f"ranks disagree on op {seq} of group {self.name!r}: rank {a} called {ours.describe()}, "
            f"rank {b} called {theirs.describe()}; all ranks must call the same operation with the same "
            "dtype and shape, in the same order"
        )
        self.fail(seq, "Mismatch", text, now, out)

    def left(self, event: RankLeft, now: float, out: list[Effect]) -> None:
        """A local rank is gone."""
        if event.rank not in self.hosts[self.here].ranks:
            return  # another table than this group's has it here; it was told so
        if self.forming is not None and not self.forming.settled:
            text = f"{self.rank_text(event.rank)} left while group {self.name!r} formed: {event.reason}"
            self.local[event.rank] = False
            self.fail(0, "RankLost", text, now, out)
            return
        self.called_upto(event.rank, event.called)
        if event.clean:
            self._pass_over(event.called)
        self._leave(event, now, out)

    def _leave(self, event: RankLeft, now: float, out: list[Effect]) -> None:
        """A local rank takes no further part; its peers on other machines are told."""
        rank = event.rank
        clean = event.clean
        reason = event.reason
        if any(held.rank == rank for held in self.waiting):
            self.waiting.append(event)  # what it called before is called first
            return
        if not self.local.get(rank):
            return
        self.local[rank] = self.closes_late = False
        last = self._last_handed_over(rank)
        sent = self.messages.sender.sent_by(rank)
        if self.broken and self.limit is not None and self.limit[1] != "RankLost":
            # Who has not heard why would take the leave for the reason. What somebody's absence broke is each
            # machine's own affair: one that called fewer ops may have nothing to fail.
            self._to_all(self.failure(), out)
        self._to_all(
            RankGone(gid=self.hex, rank=rank, last_seq=last, clean=clean, reason=reason[:4000], mail=sent),
            out,
        )
        for op in self.ops.values():
            op.forget(rank)
        self._rank_gone(rank, last, clean, reason, [], now, out)
        if self.receipts is not None:
            self.receipts.ranks_left(now, out)
        self.close_ready(out)
        self.messages.rank_left(rank, now, out)

    def _last_handed_over(self, rank: int) -> int:
        """The last op up to which this machine holds everything that a local rank owes."""
        last = self.next_post.get(rank, 1) - 1
        for seq in sorted(self.ops):
            op = self.ops[seq]
            if seq <= last and op.plan is not None and not op.handed_over(rank):
                return seq - 1
        return last

    def on_rank_gone(self, host: int, message: RankGone, now: float, out: list[Effect]) -> None:
        """A rank of another machine takes no further part."""
        if message.rank in self.hosts[host].ranks:
            last = message.last_seq
            clean = message.clean
            reason = message.reason
            self._rank_gone(message.rank, last, clean, reason, message.mail, now, out)

    def _rank_gone(
        self,
        rank: int,
        last: int,
        clean: bool,
        reason: str,
        sent: list[tuple[int, int]],
        now: float,
        out: list[Effect],
    ) -> None:
        """A rank takes no part in ops after ``last``; ``sent``: how many messages each rank got from it."""
        self.gone[rank] = last
        verb = "has left the group" if clean else "failed"
        text = f"{self.rank_text(rank)} {verb} after op {last}: {reason}"
        if not clean or any(seq > last and op.posted and not op.complete for seq, op in self.ops.items()):
            self.fail(last + 1, "RankLost", text, now, out, tell=False)
        elif self.limit is None or self.limit[0] > last + 1:
            self.limit = (last + 1, "RankLost", text)
        self.messages.rank_gone(rank, f"{self.rank_text(rank)} has left the group: {reason}", sent, out)

    def peer_gone(self, host: int, reason: str, now: float, out: list[Effect]) -> None:
        """A machine is gone: what it still owes never comes; what it gave stays."""
        text = f"{self.machine(host)} is gone: {reason}"
        ranks = self.hosts[host].ranks
        if self.done_there[host] < PAST_ALL:
            self.given_up[host], self.done_there[host] = self.done_there[host], PAST_ALL
            owed = self._owed(host, text, now)
            if owed or any(rank not in self.gone for rank in ranks):
                self.fail(owed or self.next_op, "RankLost", text, now, out)
            if self.receipts is not None:
                self.receipts.machine_left(host, reason, now, out)
            self.close_ready(out)
        self.messages.host_gone(ranks, text, out)

    def _owed(self, host: int, text: str, now: float) -> int:
        """The first op that lacks what only a dead machine had, or 0; earlier ones get a last chance."""
        for seq in sorted(self.ops):
            op = self.ops[seq]
            if op.complete or (op.plan is not None and host not in op.lacking()):
                continue
            if op.plan is None or not self._obtainable(op, host):
                return seq
            self.orphans[seq] = (now + LAST_CHANCE_S, host, text)
            op.repair_at = self.next_repair = now
        return 0

    def _give_up_orphans(self, now: float, out: list[Effect]) -> None:
        """Fail ops that still lack what a dead machine made, though others announced that they hold it."""
        for seq, (at, host, text) in sorted(self.orphans.items()):
            op = self.ops.get(seq)
            if op is None or host not in op.lacking():
                del self.orphans[seq]
            elif now >= at:
                self.orphans.clear()
                self.fail(seq, "RankLost", text, now, out)
                return

    # ------------------------------------------------------------------- time, the end
    @property
    def deadline(self) -> float:
        """When ``tick`` wants to run."""
        at = min(self.tell_at, self.next_repair, self.messages.deadline, self.plans.deadline)
        return at if self.forming is None else min(at, self.forming.deadline)

    def tick(self, now: float, out: list[Effect]) -> None:
        """Do what is due."""
        if self.forming is not None:
            if now >= self.forming.deadline:
                self.forming.tick(now, out)
            if self.forming.over:
                self.forming = None
        if now < self.deadline:
            return
        if now >= self.tell_at:
            self._tell_done(out)
        if self.orphans:
            self._give_up_orphans(now, out)
        if now >= self.next_repair:
            self._repair(now, out)
        self.messages.tick(now, out)
        if self.plans.tick(now, out):
            self._resume(now, out)

    def _to_all(self, message: GroupFailed | Manifest | RankGone, out: list[Effect]) -> None:
        """Send to every other machine."""
        out.extend(Send(host.peer, message) for index, host in enumerate(self.hosts) if index != self.here)

    @property
    def finished(self) -> bool:
        """Whether nothing is left to do for the group on this machine."""
        return self.deserted and not self.ops and not self.messages.sender.owes

    def close(self, out: list[Effect]) -> None:
        """Drop the group and what is left of its ops; tell the others that it needs nothing any more."""
        for index, host in enumerate(self.hosts):
            if index != self.here and self.done_there[index] < PAST_ALL:
                out.append(Send(host.peer, OpDone(gid=self.hex, upto=PAST_ALL)))
        out.extend(CloseOp(self.gid, seq) for seq in self.ops)
        self.ops.clear()
        self.messages.close(out)
        out.append(CloseGroup(self.gid))
