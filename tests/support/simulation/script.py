"""Text scripts that drive peer cores step by step and record the resulting effects in the script itself.

A line that starts with ``>`` is a command, and one that starts with ``#`` is a comment. Every other line is
recorded output. Messages about a group wait in one queue per direction until the script delivers, drops or
corrupts them. Handshakes, pings and membership gossip are delivered automatically unless the machines are
partitioned. There are no payloads: a chunk is represented by its digest.

Commands::

    set chunk_bytes=1024 ...        change the settings of peers that are created later
    peers A B                       create peers, one per machine
    group G A:0,1 B:2 [mode=shard]  join all ranks and deliver messages until the group has formed
    join G A:0 B:1 / A:0            join only the ranks after the slash, and deliver nothing
    post 0,1 all_reduce SUM float32 [8] [root=0] [ready=16]
    post 0,1 all_gather float32 [8] splits=3,5
                                    ranks 0 and 1 call a collective
    ready 0 1 32                    rank 0 has written 32 bytes of its contribution to op 1
    send 0->1 40 [tag=3] [dtype=int8] [withhold]
                                    rank 0 sends 40 bytes; `withhold` supplies them only on request
    recv 1<-0 40 [tag=3]            rank 1 receives from rank 0, or from any rank with `1<-any`
    deliver A->B [n]                deliver the first n queued messages (default: all)
    drop A->B [n]                   drop the first n queued messages (default: all)
    corrupt A->B                    deliver the first queued chunk with a corrupted payload
    queue                           print the queued messages
    settle                          deliver messages until all queues are empty
    leave 1 [clean] reason...       rank 1 leaves the group, or fails if `clean` is omitted
    kill B / start B                kill B's peer / restart it as a new instance
    partition A-B / heal A-B        drop all traffic between A and B / stop dropping it
    mtu_black_hole A->B             A detects that its large packets to B are being lost
    suspend B / resume B            suspend B, buffering its events / resume it
    advance 2s                      advance the clock
    explain A 1                     print what op 1 is waiting for on A
    state A                         print A's peers, groups, operations and unmatched messages
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

from support.simulation.invariants import check_core, check_table

from frogzmq.base.types import ConnId, Descriptor, Digest, GroupId, OpKind, PeerId, ReduceOp, Role
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.core.connections.contact import INBOUND_SCHEME, RELAY_SCHEME, address_of
from frogzmq.fabric.core.peer import PeerCore
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.frames import ChunkHeader, split_seq
from frogzmq.fabric.wire.limits import INLINE_BYTES
from frogzmq.fabric.wire.messages.base import Identity, Message
from frogzmq.fabric.wire.messages.connections import Credit
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member
from frogzmq.fabric.wire.messages.membership import GossipControl

MAX_STEPS = 100_000
EFFECT_TEMPLATES: dict[type, str] = {
    effects.OpenOp: (
        "op {e.seq} opens: {call}, {e.local_plan.plan.mode}, {e.local_plan.plan.num_pieces} pieces"
    ),
    effects.ReducePart: "op {e.seq}: reduce part {e.part} span {e.span}",
    effects.ReducePiece: "op {e.seq}: reduce piece {e.piece}",
    effects.Deliver: "rank {e.rank}: op {e.seq} {progress}",
    effects.CloseOp: "op {e.seq} closes",
    effects.NotifyJoined: "rank {e.rank} joined",
    effects.SendNotice: "rank {e.rank} notice: {e.text}",
    effects.Fail: "rank {e.rank} fails from op {e.seq}: {e.code}: {e.text}",
    effects.CloseGroup: "group closes",
    effects.RequestPayload: "rank {e.key.src}: request payload of message {e.key.number} to {e.key.dst}",
    effects.OpenMessage: "message {e.key.number} from {e.key.src} to {e.key.dst} opens, {e.size} bytes",
    effects.DeliverMessage: (
        "rank {e.key.dst}: receive {e.receive_number} has {e.ready_bytes} of {e.size} bytes from {e.key.src}"
    ),
    effects.CloseMessage: "message {e.key.number} from {e.key.src} to {e.key.dst} closes",
    effects.FailReceive: "rank {e.rank}: receive {e.receive_number} fails: {e.code}: {e.text}",
    effects.FailMessage: "rank {e.key.src}: message {e.key.number} to {e.key.dst} fails: {e.code}: {e.text}",
    events.PeerUp: "sees {peer} up, epoch {e.epoch}",
    events.PeerDown: "sees {peer} down: {e.reason}",
}
"""The output line for each type of effect ``e``. Other effects are not recorded, except for group
messages."""


def fake_digest(*values: object) -> Digest:
    return Digest(hashlib.sha256(repr(values).encode()).digest())


class Machine:
    """One peer core and the links that it has attached."""

    def __init__(self, name: str, number: int, settings: CoreSettings, start: int = 1) -> None:
        self.number = number
        self.start = start
        self.name = name
        self.endpoint = f"tcp://{name}:1"
        self.alive = True
        self.attached: dict[str, str] = {}
        self.id = PeerId(f"{number:016x}")
        self.me = Identity(peer=self.id, instance=f"{name}{start}", name=name, endpoints=[self.endpoint])
        self.core = PeerCore(self.me, settings, Random(name))


class Script:
    """The machines, message queues and clock of one running script."""

    def __init__(self) -> None:
        self.now = 0.0
        self.settings = CoreSettings()
        self.machines: dict[str, Machine] = {}
        self.queues: dict[tuple[str, str], deque[Message | ChunkHeader]] = {}
        self.partitions: set[frozenset[str]] = set()
        self.blocked_dials: list[tuple[Machine, Machine, str]] = []
        self.join: JoinGroup | None = None
        self.machine_of_rank: dict[int, Machine] = {}
        self.next_seq: dict[int, int] = {}
        self.lines: list[str] = []
        self.pending: deque[tuple[Machine, events.Event]] = deque()
        self.suspended: dict[str, list[events.Event]] = {}
        self.message_counts: dict[tuple[int, int], int] = {}
        self.withheld: dict[events.MessageKey, int] = {}

    # -------------------------------------------------------------------- driving
    def run(self, text: str) -> str:
        """Execute every command and return the script with newly recorded output."""
        output: list[str] = []
        for line in text.splitlines():
            if line.startswith(">"):
                output.append(line)
                self.lines = []
                command_name, *args = line[1:].split()
                command: Callable[..., None] = getattr(self, f"do_{command_name}")
                command(*args)
                self._drain()
                output += [f"  {row}" for row in self.lines]
            elif not line.strip() or line.startswith("#"):
                output.append(line)
        return "\n".join(output) + "\n"

    def _post_event(self, machine: Machine, event: events.Event) -> None:
        self.pending.append((machine, event))

    def _drain(self) -> None:
        for _ in range(MAX_STEPS):
            if not self.pending:
                return
            machine, event = self.pending.popleft()
            if machine.name in self.suspended:
                self.suspended[machine.name].append(event)
            elif machine.alive:
                new_effects = machine.core.handle(event, self.now)
                check_core(machine.core)
                check_table(machine.core.peers)
                for effect in new_effects:
                    self._apply_effect(machine, effect)
        raise AssertionError("The machines keep producing events.")

    def _machine_at(self, endpoint: str) -> Machine:
        return next(m for m in self.machines.values() if m.endpoint == address_of(endpoint))

    def _name_of(self, peer: str) -> str:
        return next(m.name for m in self.machines.values() if m.id == peer)

    def _can_reach(self, a: Machine, b: Machine) -> bool:
        return a.alive and b.alive and frozenset((a.name, b.name)) not in self.partitions

    # -------------------------------------------------------------------- effects
    def _apply_effect(self, machine: Machine, effect: effects.Effect) -> None:  # noqa: C901, PLR0912 - one case per effect
        self._record(machine, effect)
        match effect:
            case effects.Fault():  # A real peer survives an internal error, but a test must fail on it.
                raise effect.error
            case effects.Dial() if effect.endpoint.startswith((RELAY_SCHEME, INBOUND_SCHEME)):
                self._post_event(
                    machine, events.LinkDown(effect.endpoint, "scripts support only direct links")
                )
            case effects.Dial():
                remote = self._machine_at(effect.endpoint)
                if self._can_reach(machine, remote):
                    self._post_event(machine, events.LinkUp(effect.endpoint))
                elif remote.alive:
                    self.blocked_dials.append((machine, remote, effect.endpoint))
                else:
                    self._post_event(
                        machine,
                        events.LinkDown(effect.endpoint, "connection refused", events.LinkFault.REFUSED),
                    )
            case effects.Attach():
                machine.attached[self._machine_at(effect.endpoint).endpoint] = effect.endpoint
            case effects.Hangup():
                machine.attached = {
                    at: link for at, link in machine.attached.items() if link != effect.endpoint
                }
            case effects.SendOnLink():
                remote = self._machine_at(effect.endpoint)
                if self._can_reach(machine, remote):
                    route = f"{machine.name} {effect.endpoint}".encode()
                    self._post_event(
                        remote, events.Received(machine.id, machine.me.instance, route, effect.message)
                    )
            case effects.ReplyOn():
                name, _, link = effect.route.decode().partition(" ")
                if self._can_reach(machine, self.machines[name]):
                    self._post_event(self.machines[name], events.LinkReceived(link, effect.message))
            case effects.Send():
                self._enqueue(machine, effect.peer, effect.message)
            case effects.SendChunk():
                self._enqueue(machine, effect.peer, effect.header)
            case effects.ReducePart():
                digest = fake_digest(effect.gid, effect.seq, effect.part, effect.span)
                self._post_event(
                    machine, events.PartReduced(effect.gid, effect.seq, effect.part, effect.span, digest)
                )
            case effects.ReducePiece():
                digest = (
                    fake_digest(effect.gid, effect.seq, "result", effect.piece) if effect.will_send else None
                )
                if not effect.synchronous:
                    self._post_event(
                        machine, events.PieceReduced(effect.gid, effect.seq, effect.piece, digest)
                    )
            case effects.HashMessage():
                digest = fake_digest(effect.key, effect.index)
                self._post_event(machine, events.MessageHashed(effect.key, effect.index, digest))
            case effects.RequestPayload():
                self._post_event(machine, events.MessageReady(effect.key, self.withheld[effect.key]))
            case effects.DeliverMessage():
                if effect.ready_bytes == effect.size and not effect.inline:
                    self._post_event(
                        machine, events.MessageCopied(effect.key.gid, effect.key.dst, effect.receive_number)
                    )
            case effects.Deliver():
                if effect.final and effect.ready_bytes > INLINE_BYTES:
                    self._post_event(machine, events.RankConsumed(effect.gid, effect.rank, effect.seq))

    def _enqueue(self, machine: Machine, peer: PeerId, packet: Message | ChunkHeader) -> None:
        remote = self.machines[self._name_of(peer)]
        if isinstance(packet, GossipControl):
            if self._can_reach(machine, remote) and remote.endpoint in machine.attached:
                route = f"{machine.name} {machine.attached[remote.endpoint]}".encode()
                self._post_event(remote, events.Received(machine.id, machine.me.instance, route, packet))
            return
        if not isinstance(packet, Credit):
            self.lines.append(f"{machine.name}->{remote.name} {self._describe(packet)}")
        if self._can_reach(machine, remote) and remote.endpoint in machine.attached:
            self.queues.setdefault((machine.name, remote.name), deque()).append(packet)

    def _describe(self, packet: Message | ChunkHeader) -> str:
        if isinstance(packet, ChunkHeader) and packet.role == Role.MESSAGE:
            dst, n = split_seq(packet.seq)
            return (
                f"chunk: message {n} from {packet.part} to {dst}, chunk {packet.index}, {packet.size} bytes"
            )
        if isinstance(packet, ChunkHeader):
            piece = f"part {packet.part} span" if packet.role == Role.PART else "result piece"
            return f"chunk: op {packet.seq} {piece} {packet.index}, {packet.size} bytes, done {packet.done}"
        fields = packet.model_dump(exclude={"gid", "terms", "hash", "loss"})
        for name in ("mail", "digests", "hashes"):
            if not fields.get(name, True):
                del fields[name]
        if "digests" in fields:
            fields["digests"] = len(fields["digests"])
        return f"{type(packet).__name__} " + " ".join(f"{k}={v}" for k, v in fields.items())

    def _record(self, machine: Machine, e: Any) -> None:
        text = EFFECT_TEMPLATES.get(type(e))
        if text is not None:
            call = e.local_plan.plan.descriptor.describe() if isinstance(e, effects.OpenOp) else ""
            progress = ""
            if isinstance(e, effects.Deliver):
                size = "no data" if e.ready_bytes < 0 else f"{e.ready_bytes} bytes"
                progress = f"{'done' if e.final else 'partial result'}, {size}"
            peer = self._name_of(e.peer) if isinstance(e, (events.PeerUp, events.PeerDown)) else ""
            self.lines.append(f"{machine.name} {text.format(e=e, call=call, progress=progress, peer=peer)}")

    # ------------------------------------------------------------------- commands
    def do_set(self, *pairs: str) -> None:
        changes = {key: float(value) for key, value in (pair.split("=") for pair in pairs)}
        values = {key: int(value) if value.is_integer() else value for key, value in changes.items()}
        self.settings = replace(self.settings, **values)

    def do_peers(self, *names: str) -> None:
        for name in names:
            self.machines[name] = Machine(name, len(self.machines) + 1, self.settings)

    def do_join(self, name: str, *args: str) -> None:
        placements = [arg for arg in args if ":" in arg]
        if "/" in args:
            placements = list(args[: args.index("/")])
        options = dict(arg.split("=") for arg in args if "=" in arg)
        members: list[Member] = []
        for placement in placements:
            machine, ranks = placement.split(":")
            identity = self.machines[machine].me
            for rank in map(int, ranks.split(",")):
                self.machine_of_rank[rank] = self.machines[machine]
                members.append(Member(rank=rank, pid=1000 + rank, host=machine, who=identity))
        gid = fake_digest(name)[:16].hex()
        if self.join is None or self.join.gid != gid:
            self.next_seq = {}
        self.join = JoinGroup(
            gid=gid,
            job="script",
            name=name,
            rank=0,
            size=len(members),
            timeout_s=60.0,
            options=GroupOptions(**options),
            members=members,
        )
        joining = args[args.index("/") + 1 :] if "/" in args else placements
        for placement in joining:
            for rank in map(int, placement.split(":")[1].split(",")):
                self.next_seq.setdefault(rank, 1)
                request = self.join.model_copy(update={"rank": rank})
                self._post_event(self.machine_of_rank[rank], events.RankJoined(ConnId(rank), request))
        self._drain()

    def do_group(self, name: str, *args: str) -> None:
        self.do_join(name, *args)
        self.do_settle()
        self.lines = [line for line in self.lines if "GroupReady" not in line]

    @property
    def gid(self) -> GroupId:
        assert self.join is not None, "the script has not created a group yet"
        return GroupId(bytes.fromhex(self.join.gid))

    def do_post(self, ranks: str, kind: str, *args: str) -> None:
        options = dict(arg.split("=") for arg in args if "=" in arg)
        positional = [arg for arg in args if "=" not in arg]
        reduce = (
            ReduceOp[positional.pop(0)]
            if positional and positional[0] in ReduceOp.__members__
            else ReduceOp.NONE
        )
        dtype = positional.pop(0) if positional else "uint8"
        shape = tuple(int(n) for n in "".join(positional).strip("[]").split(",") if n) if positional else (0,)
        splits = tuple(int(n) for n in options.get("splits", "").split(",") if n)
        descriptor = Descriptor(
            OpKind[kind.upper()], reduce, dtype, shape, int(options.get("root", -1)), splits
        )
        for rank in map(int, ranks.split(",")):
            seq = self.next_seq[rank]
            self.next_seq[rank] += 1
            assert self.join is not None, "the script has not created a group yet"
            ready = int(options.get("ready", descriptor.input_bytes(rank, self.join.size)))
            self._post_event(
                self.machine_of_rank[rank], events.RankPosted(self.gid, rank, seq, descriptor, ready)
            )
            self._drain()

    def do_send(self, path: str, size: str, *args: str) -> None:
        options = dict(arg.split("=") for arg in args if "=" in arg)
        src, dst = map(int, path.split("->"))
        n = self.message_counts[src, dst] = self.message_counts.get((src, dst), 0) + 1
        key = events.MessageKey(self.gid, src, dst, n)
        self.withheld[key] = int(size)
        has_payload = "withhold" not in args
        dtype = options.get("dtype", "uint8")
        self._post_event(
            self.machine_of_rank[src],
            events.MessagePosted(key, int(options.get("tag", 0)), dtype, int(size), has_payload),
        )

    def do_recv(self, path: str, size: str, *args: str) -> None:
        options = dict(arg.split("=") for arg in args if "=" in arg)
        rank, source = path.split("<-")
        dst = int(rank)
        src = events.ANY_RANK if source == "any" else int(source)
        n = self.message_counts[dst, events.ANY_RANK] = self.message_counts.get((dst, events.ANY_RANK), 0) + 1
        tag = int(options.get("tag", 0))
        dtype = options.get("dtype", "uint8")
        self._post_event(
            self.machine_of_rank[dst], events.ReceivePosted(self.gid, dst, n, src, tag, dtype, int(size))
        )

    def do_ready(self, rank: str, seq: str, nbytes: str) -> None:
        self._post_event(
            self.machine_of_rank[int(rank)], events.RankReady(self.gid, int(rank), int(seq), int(nbytes))
        )

    def _dequeue(self, path: str, count: str) -> list[Message | ChunkHeader]:
        queue = self.queues.get(tuple(path.split("->")), deque())  # type: ignore[arg-type]
        return [queue.popleft() for _ in range(min(int(count), len(queue)))]

    def _deliver(self, path: str, packet: Message | ChunkHeader) -> None:
        source, target = (self.machines[name] for name in path.split("->"))
        if isinstance(packet, ChunkHeader):
            self._post_event(target, events.ChunkReceived(source.id, packet))
        else:
            self._post_event(target, events.Received(source.id, source.me.instance, b"", packet))
        self._drain()

    def do_deliver(self, path: str, count: str = "1000") -> None:
        for packet in self._dequeue(path, count):
            self._deliver(path, packet)

    def do_drop(self, path: str, count: str = "1000") -> None:
        for packet in self._dequeue(path, count):
            self.lines.append(f"{path} dropped: {self._describe(packet)}")

    def do_corrupt(self, path: str) -> None:
        for packet in self._dequeue(path, "1"):
            assert isinstance(packet, ChunkHeader), "only chunks can be corrupted"
            target = self.machines[path.split("->")[1]]
            self._post_event(
                target, events.ChunkRejected(self.machines[path.split("->", maxsplit=1)[0]].id, packet)
            )

    def do_queue(self) -> None:
        for (a, b), queue in sorted(self.queues.items()):
            self.lines += [f"{a}->{b} queued: {self._describe(packet)}" for packet in queue]

    def do_settle(self) -> None:
        self._drain()
        for _ in range(MAX_STEPS):
            waiting = sorted(path for path, queue in self.queues.items() if queue)
            if not waiting:
                return
            self.do_deliver("->".join(waiting[0]), "1")
        raise AssertionError("The machines keep sending messages.")

    def do_leave(self, rank: str, *args: str) -> None:
        clean = bool(args) and args[0] == "clean"
        reason = " ".join(args[1:] if clean else args)
        self._post_event(self.machine_of_rank[int(rank)], events.RankLeft(self.gid, int(rank), clean, reason))

    def do_kill(self, name: str) -> None:
        dead = self.machines[name]
        dead.alive = False
        for path in [path for path in self.queues if name in path]:
            del self.queues[path]
        for machine in self.machines.values():
            self._post_event(machine, events.LinkDown(dead.endpoint, "connection closed"))

    def do_start(self, name: str) -> None:
        old = self.machines[name]
        self.machines[name] = Machine(name, old.number, self.settings, old.start + 1)
        for machine in self.machines.values():  # The transport reconnects any link that is still open.
            if machine.name != name:
                self._post_event(machine, events.LinkUp(old.endpoint))

    def do_partition(self, pair: str) -> None:
        a, b = pair.split("-")
        self.partitions.add(frozenset((a, b)))
        self.queues.pop((a, b), None)
        self.queues.pop((b, a), None)

    def do_heal(self, pair: str) -> None:
        self.partitions.discard(frozenset(pair.split("-")))
        dials, self.blocked_dials = self.blocked_dials, []
        for machine, remote, link in dials:
            if self._can_reach(machine, remote):
                self._post_event(machine, events.LinkUp(link))

    def do_mtu_black_hole(self, path: str) -> None:
        source, target = (self.machines[name] for name in path.split("->"))
        for effect in source.core.on_mtu_black_hole([target.id], self.now):
            self._apply_effect(source, effect)

    def do_suspend(self, name: str) -> None:
        self.suspended[name] = []

    def do_resume(self, name: str) -> None:
        waiting = self.suspended.pop(name)
        self._post_event(self.machines[name], events.Tick())
        for event in waiting:
            self._post_event(self.machines[name], event)

    def do_advance(self, duration: str) -> None:
        until = self.now + float(duration.rstrip("s"))
        for _ in range(MAX_STEPS):
            running = [m for m in self.machines.values() if m.alive and m.name not in self.suspended]
            first = min(running, key=lambda machine: machine.core.deadline)
            if first.core.deadline > until:
                self.now = until
                return
            self.now = max(self.now, first.core.deadline)
            self._post_event(first, events.Tick())
            self._drain()
        raise AssertionError("The clock does not advance, because timers keep firing.")

    def do_explain(self, name: str, seq: str) -> None:
        self.lines.append(f"{name} {self.machines[name].core.explain(self.gid, int(seq), self.now)}")

    def do_state(self, name: str) -> None:
        snapshot = self.machines[name].core.snapshot(self.now)
        self.lines += [f"{name} peer {row['name']}: {row['state']}" for row in snapshot["peers"]]
        for group in snapshot["groups"]:
            self.lines.append(f"{name} group {group['name']}: {group['state']}, {group['ops_done']} ops done")
            for op in group["ops"]:
                done = "complete" if op["complete"] else f"missing ranks {op['missing']}"
                self.lines.append(f"{name} op {op['seq']} {op['what']}: {done}")
            for row in group["mail"]["waiting"]:
                call = f"{row['what']} of rank {row['rank']}, other rank {row['peer_rank']}, tag {row['tag']}"
                self.lines.append(f"{name} {call}, {row['bytes']} bytes, waiting for {row['age_s']:g} s")


def check_script(path: Path, *, rewrite: bool) -> tuple[str, str]:
    """Return a script's recorded text and the text from running it. ``rewrite`` updates the file first."""
    recorded = path.read_text(encoding="utf-8")
    actual = Script().run(recorded)
    if rewrite and actual != recorded:
        path.write_text(actual, encoding="utf-8")
        recorded = actual
    return recorded, actual
