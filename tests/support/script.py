"""Text scripts that drive peer cores by hand; what happens is recorded in the script itself.

A line that begins with ``>`` is a command, ``#`` a comment; every other line is recorded output. What peers
tell each other about a group waits in a queue per direction until the script delivers, drops or damages
it; greetings, pings and membership gossip pass by themselves while a path is open.
Digests stand for bytes. Commands::

    set chunk_bytes=1024 ...        settings of peers made afterwards
    peers A B                       make them (one machine each)
    group G A:0,1 B:2 [mode=shard]  all ranks join and hear of each other
    join G A:0 B:1 / A:0            the same, but only A's rank joins, and nothing is delivered
    post 0,1 all_reduce SUM float32 [8] [root=0] [ready=16]
    post 0,1 all_gather float32 [8] splits=3,5
    ready 0 1 32                    rank 0 has written 32 bytes of op 1
    send 0->1 40 [tag=3] [dtype=int8] [withhold]   rank 0 sends 40 bytes, or gives them only when asked
    recv 1<-0 40 [tag=3]            rank 1 receives (``1<-any``: from whomever)
    deliver A->B [n] / drop A->B [n] / damage A->B / queue
    settle                          deliver everything until nothing is left
    leave 1 [clean] reason...       a rank goes
    kill B / start B                a machine goes; it is back, as a new instance
    cut A-B / heal A-B              a path swallows everything
    hole A->B                       A has found that large packets to B are lost
    stop B / continue B             a machine stands still; what it is sent waits for it
    advance 2s                      time passes
    explain A 1 / state A           what a machine says
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

from frogzmq.core import effects, events
from frogzmq.core.connections.contact import INBOUND_SCHEME, RELAY_SCHEME, address_of
from frogzmq.core.peer import PeerCore
from frogzmq.core.settings import CoreSettings
from frogzmq.types import ConnId, Descriptor, Digest, GroupId, OpKind, PeerId, ReduceOp, Role
from frogzmq.wire.frames import split_seq
from frogzmq.wire.limits import INLINE_BYTES
from frogzmq.wire.messages import (
    ChunkHeader,
    Credit,
    GossipControl,
    GroupOptions,
    Identity,
    JoinGroup,
    Member,
    Message,
)

MAX_STEPS = 100_000
SAID: dict[type, str] = {
    effects.OpenOp: "op {e.seq} opens: {what}, {e.local_plan.plan.mode}, {e.local_plan.plan.num_pieces} pieces",
    effects.ReducePart: "op {e.seq}: make part {e.part} span {e.span}",
    effects.ReducePiece: "op {e.seq}: reduce piece {e.piece}",
    effects.Deliver: "rank {e.rank}: op {e.seq} {grows}",
    effects.CloseOp: "op {e.seq} closes",
    effects.NotifyJoined: "rank {e.rank} joined",
    effects.SendNotice: "rank {e.rank} note: {e.text}",
    effects.Fail: "rank {e.rank} fails from op {e.seq}: {e.code}: {e.text}",
    effects.CloseGroup: "group closes",
    effects.RequestPayload: "rank {e.key.src}: give message {e.key.number} to {e.key.dst}",
    effects.OpenMessage: "room for message {e.key.number} from {e.key.src} to {e.key.dst}, {e.size} bytes",
    effects.DeliverMessage: "rank {e.key.dst}: receive {e.receive_number} has {e.ready_bytes} of {e.size} bytes from {e.key.src}",
    effects.CloseMessage: "message {e.key.number} from {e.key.src} to {e.key.dst} is over",
    effects.FailReceive: "rank {e.rank}: receive {e.receive_number} fails: {e.code}: {e.text}",
    effects.FailMessage: "rank {e.key.src}: message {e.key.number} to {e.key.dst} fails: {e.code}: {e.text}",
    events.PeerUp: "{peer} is up, epoch {e.epoch}",
    events.PeerDown: "{peer} is down: {e.reason}",
}
"""What is recorded of each effect ``e``."""


def hashed(*what: object) -> Digest:
    return Digest(hashlib.sha256(repr(what).encode()).digest())


class Machine:
    """One peer core and its wires."""

    def __init__(self, name: str, number: int, settings: CoreSettings, start: int = 1) -> None:
        self.number = number
        self.start = start
        self.name = name
        self.endpoint = f"tcp://{name}:1"
        self.alive = True
        self.attached: dict[str, str] = {}
        self.id = PeerId(f"{number:016x}")
        self.who = Identity(peer=self.id, instance=f"{name}{start}", name=name, endpoints=[self.endpoint])
        self.core = PeerCore(self.who, settings, Random(name))


class Script:
    """The world of one script."""

    def __init__(self) -> None:
        self.now = 0.0
        self.settings = CoreSettings()
        self.machines: dict[str, Machine] = {}
        self.queues: dict[tuple[str, str], deque[Message | ChunkHeader]] = {}
        self.cut: set[frozenset[str]] = set()
        self.swallowed: list[tuple[Machine, Machine, str]] = []
        self.join: JoinGroup | None = None
        self.home: dict[int, Machine] = {}
        self.next_seq: dict[int, int] = {}
        self.lines: list[str] = []
        self.pending: deque[tuple[Machine, events.Event]] = deque()
        self.stopped: dict[str, list[events.Event]] = {}
        self.mail_count: dict[tuple[int, int], int] = {}
        self.withheld: dict[events.MessageKey, int] = {}

    # -------------------------------------------------------------------- driving
    def run(self, text: str) -> str:
        """Carry out every command; return the script with fresh output."""
        kept: list[str] = []
        for line in text.splitlines():
            if line.startswith(">"):
                kept.append(line)
                self.lines = []
                word, *words = line[1:].split()
                command: Callable[..., None] = getattr(self, f"do_{word}")
                command(*words)
                self._drain()
                kept += [f"  {row}" for row in self.lines]
            elif not line.strip() or line.startswith("#"):
                kept.append(line)
        return "\n".join(kept) + "\n"

    def _event(self, machine: Machine, event: events.Event) -> None:
        self.pending.append((machine, event))

    def _drain(self) -> None:
        for _ in range(MAX_STEPS):
            if not self.pending:
                return
            machine, event = self.pending.popleft()
            if machine.name in self.stopped:
                self.stopped[machine.name].append(event)
            elif machine.alive:
                wanted = machine.core.handle(event, self.now)
                machine.core.check_invariants()
                machine.core.peers.check()
                for effect in wanted:
                    self._effect(machine, effect)
        raise AssertionError("the machines never come to rest")

    def _at(self, endpoint: str) -> Machine:
        return next(m for m in self.machines.values() if m.endpoint == address_of(endpoint))

    def _name(self, peer: str) -> str:
        return next(m.name for m in self.machines.values() if m.id == peer)

    def _open(self, a: Machine, b: Machine) -> bool:
        return a.alive and b.alive and frozenset((a.name, b.name)) not in self.cut

    # -------------------------------------------------------------------- effects
    def _effect(self, m: Machine, effect: effects.Effect) -> None:  # noqa: C901, PLR0912 - one case per effect
        self._say(m, effect)
        match effect:
            case effects.Fault():  # real peers outlive a bug; here it is to be found
                raise effect.error
            case effects.Dial() if effect.endpoint.startswith((RELAY_SCHEME, INBOUND_SCHEME)):
                self._event(m, events.LinkDown(effect.endpoint, "scripts have direct links only"))
            case effects.Dial():
                there = self._at(effect.endpoint)
                if self._open(m, there):
                    self._event(m, events.LinkUp(effect.endpoint))
                elif there.alive:
                    self.swallowed.append((m, there, effect.endpoint))
                else:
                    self._event(m, events.LinkDown(effect.endpoint, "connection refused"))
            case effects.Attach():
                m.attached[self._at(effect.endpoint).endpoint] = effect.endpoint
            case effects.Hangup():
                m.attached = {at: link for at, link in m.attached.items() if link != effect.endpoint}
            case effects.SendOnLink():
                there = self._at(effect.endpoint)
                if self._open(m, there):
                    route = f"{m.name} {effect.endpoint}".encode()
                    self._event(there, events.Received(m.id, m.who.instance, route, effect.message))
            case effects.ReplyOn():
                name, _, link = effect.route.decode().partition(" ")
                if self._open(m, self.machines[name]):
                    self._event(self.machines[name], events.LinkReceived(link, effect.message))
            case effects.Send():
                self._enqueue(m, effect.peer, effect.message)
            case effects.SendChunk():
                self._enqueue(m, effect.peer, effect.header)
            case effects.ReducePart():
                digest = hashed(effect.gid, effect.seq, effect.part, effect.span)
                self._event(m, events.PartReduced(effect.gid, effect.seq, effect.part, effect.span, digest))
            case effects.ReducePiece():
                digest = hashed(effect.gid, effect.seq, "result", effect.piece) if effect.will_send else None
                if not effect.synchronous:
                    self._event(m, events.PieceReduced(effect.gid, effect.seq, effect.piece, digest))
            case effects.HashMessage():
                digest = hashed(effect.key, effect.index)
                self._event(m, events.MessageHashed(effect.key, effect.index, digest))
            case effects.RequestPayload():
                self._event(m, events.MessageReady(effect.key, self.withheld[effect.key]))
            case effects.DeliverMessage():
                if effect.ready_bytes == effect.size and not effect.inline:
                    self._event(
                        m, events.MessageCopied(effect.key.gid, effect.key.dst, effect.receive_number)
                    )
            case effects.Deliver():
                if effect.final and effect.ready_bytes > INLINE_BYTES:
                    self._event(m, events.RankConsumed(effect.gid, effect.rank, effect.seq))

    def _enqueue(self, m: Machine, peer: PeerId, what: Message | ChunkHeader) -> None:
        there = self.machines[self._name(peer)]
        if isinstance(what, GossipControl):
            if self._open(m, there) and there.endpoint in m.attached:
                route = f"{m.name} {m.attached[there.endpoint]}".encode()
                self._event(there, events.Received(m.id, m.who.instance, route, what))
            return
        if not isinstance(what, Credit):
            self.lines.append(f"{m.name}->{there.name} {self._text(what)}")
        if self._open(m, there) and there.endpoint in m.attached:
            self.queues.setdefault((m.name, there.name), deque()).append(what)

    def _text(self, what: Message | ChunkHeader) -> str:
        if isinstance(what, ChunkHeader) and what.role == Role.MESSAGE:
            dst, n = split_seq(what.seq)
            return f"chunk: message {n} from {what.part} to {dst}, chunk {what.index}, {what.size} bytes"
        if isinstance(what, ChunkHeader):
            piece = f"part {what.part} span" if what.role == Role.PART else "result piece"
            return f"chunk: op {what.seq} {piece} {what.index}, {what.size} bytes, done {what.done}"
        fields = what.model_dump(exclude={"gid", "members", "options", "root", "observed"})
        if not fields.get("mail", True):
            del fields["mail"]
        return f"{type(what).__name__} " + " ".join(f"{k}={v}" for k, v in fields.items())

    def _say(self, m: Machine, e: Any) -> None:
        text = SAID.get(type(e))
        if text is not None:
            what = e.local_plan.plan.descriptor.describe() if isinstance(e, effects.OpenOp) else ""
            grows = ""
            if isinstance(e, effects.Deliver):
                size = "no data" if e.ready_bytes < 0 else f"{e.ready_bytes} bytes"
                grows = f"{'done' if e.final else 'grows'}, {size}"
            peer = self._name(e.peer) if isinstance(e, (events.PeerUp, events.PeerDown)) else ""
            self.lines.append(f"{m.name} {text.format(e=e, what=what, grows=grows, peer=peer)}")

    # ------------------------------------------------------------------- commands
    def do_set(self, *pairs: str) -> None:
        changes = {key: float(value) for key, value in (pair.split("=") for pair in pairs)}
        whole = {key: int(value) if value.is_integer() else value for key, value in changes.items()}
        self.settings = replace(self.settings, **whole)

    def do_peers(self, *names: str) -> None:
        for name in names:
            self.machines[name] = Machine(name, len(self.machines) + 1, self.settings)

    def do_join(self, name: str, *words: str) -> None:
        places = [word for word in words if ":" in word]
        if "/" in words:
            places = list(words[: words.index("/")])
        options = dict(word.split("=") for word in words if "=" in word)
        members: list[Member] = []
        for place in places:
            machine, ranks = place.split(":")
            who = self.machines[machine].who
            for rank in map(int, ranks.split(",")):
                self.home[rank] = self.machines[machine]
                members.append(Member(rank=rank, pid=1000 + rank, host=machine, who=who))
        gid = hashed(name)[:16].hex()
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
        joining = words[words.index("/") + 1 :] if "/" in words else places
        for place in joining:
            for rank in map(int, place.split(":")[1].split(",")):
                self.next_seq.setdefault(rank, 1)
                mine = self.join.model_copy(update={"rank": rank})
                self._event(self.home[rank], events.RankJoined(ConnId(rank), mine))
        self._drain()

    def do_group(self, name: str, *words: str) -> None:
        self.do_join(name, *words)
        self.do_settle()
        self.lines = [line for line in self.lines if "GroupReady" not in line]

    @property
    def gid(self) -> GroupId:
        assert self.join is not None, "no group yet"
        return GroupId(bytes.fromhex(self.join.gid))

    def do_post(self, ranks: str, kind: str, *words: str) -> None:
        options = dict(word.split("=") for word in words if "=" in word)
        plain = [word for word in words if "=" not in word]
        reduce = ReduceOp[plain.pop(0)] if plain and plain[0] in ReduceOp.__members__ else ReduceOp.NONE
        dtype = plain.pop(0) if plain else "uint8"
        shape = tuple(int(n) for n in "".join(plain).strip("[]").split(",") if n) if plain else (0,)
        splits = tuple(int(n) for n in options.get("splits", "").split(",") if n)
        called = Descriptor(OpKind[kind.upper()], reduce, dtype, shape, int(options.get("root", -1)), splits)
        for rank in map(int, ranks.split(",")):
            seq = self.next_seq[rank]
            self.next_seq[rank] += 1
            assert self.join is not None, "no group yet"
            ready = int(options.get("ready", called.input_bytes(rank, self.join.size)))
            self._event(self.home[rank], events.RankPosted(self.gid, rank, seq, called, ready))
            self._drain()

    def do_send(self, path: str, size: str, *words: str) -> None:
        options = dict(word.split("=") for word in words if "=" in word)
        src, dst = map(int, path.split("->"))
        n = self.mail_count[src, dst] = self.mail_count.get((src, dst), 0) + 1
        key = events.MessageKey(self.gid, src, dst, n)
        self.withheld[key] = int(size)
        given = "withhold" not in words
        dtype = options.get("dtype", "uint8")
        self._event(
            self.home[src], events.MessagePosted(key, int(options.get("tag", 0)), dtype, int(size), given)
        )

    def do_recv(self, path: str, size: str, *words: str) -> None:
        options = dict(word.split("=") for word in words if "=" in word)
        rank, source = path.split("<-")
        dst = int(rank)
        src = events.ANY_RANK if source == "any" else int(source)
        n = self.mail_count[dst, events.ANY_RANK] = self.mail_count.get((dst, events.ANY_RANK), 0) + 1
        tag = int(options.get("tag", 0))
        dtype = options.get("dtype", "uint8")
        self._event(self.home[dst], events.ReceivePosted(self.gid, dst, n, src, tag, dtype, int(size)))

    def do_ready(self, rank: str, seq: str, nbytes: str) -> None:
        self._event(self.home[int(rank)], events.RankReady(self.gid, int(rank), int(seq), int(nbytes)))

    def _pull(self, path: str, count: str) -> list[Message | ChunkHeader]:
        queue = self.queues.get(tuple(path.split("->")), deque())  # type: ignore[arg-type]
        return [queue.popleft() for _ in range(min(int(count), len(queue)))]

    def _hand_over(self, path: str, what: Message | ChunkHeader) -> None:
        source, target = (self.machines[name] for name in path.split("->"))
        if isinstance(what, ChunkHeader):
            self._event(target, events.ChunkReceived(source.id, what))
        else:
            self._event(target, events.Received(source.id, source.who.instance, b"", what))
        self._drain()

    def do_deliver(self, path: str, count: str = "1000") -> None:
        for what in self._pull(path, count):
            self._hand_over(path, what)

    def do_drop(self, path: str, count: str = "1000") -> None:
        for what in self._pull(path, count):
            self.lines.append(f"{path} lost: {self._text(what)}")

    def do_damage(self, path: str) -> None:
        for what in self._pull(path, "1"):
            assert isinstance(what, ChunkHeader), "only chunks can be damaged"
            target = self.machines[path.split("->")[1]]
            self._event(target, events.ChunkRejected(self.machines[path.split("->", maxsplit=1)[0]].id, what))

    def do_queue(self) -> None:
        for (a, b), queue in sorted(self.queues.items()):
            self.lines += [f"{a}->{b} waiting: {self._text(what)}" for what in queue]

    def do_settle(self) -> None:
        self._drain()
        for _ in range(MAX_STEPS):
            waiting = sorted(path for path, queue in self.queues.items() if queue)
            if not waiting:
                return
            self.do_deliver("->".join(waiting[0]), "1")
        raise AssertionError("the machines never fall silent")

    def do_leave(self, rank: str, *words: str) -> None:
        clean = bool(words) and words[0] == "clean"
        reason = " ".join(words[1:] if clean else words)
        self._event(self.home[int(rank)], events.RankLeft(self.gid, int(rank), clean, reason))

    def do_kill(self, name: str) -> None:
        dead = self.machines[name]
        dead.alive = False
        for path in [path for path in self.queues if name in path]:
            del self.queues[path]
        for machine in self.machines.values():
            self._event(machine, events.LinkDown(dead.endpoint, "connection closed"))

    def do_start(self, name: str) -> None:
        old = self.machines[name]
        self.machines[name] = Machine(name, old.number, self.settings, old.start + 1)
        for machine in self.machines.values():  # whoever still has a link: its transport reconnects
            if machine.name != name:
                self._event(machine, events.LinkUp(old.endpoint))

    def do_cut(self, pair: str) -> None:
        a, b = pair.split("-")
        self.cut.add(frozenset((a, b)))
        self.queues.pop((a, b), None)
        self.queues.pop((b, a), None)

    def do_heal(self, pair: str) -> None:
        self.cut.discard(frozenset(pair.split("-")))
        dials, self.swallowed = self.swallowed, []
        for machine, there, link in dials:
            if self._open(machine, there):
                self._event(machine, events.LinkUp(link))

    def do_hole(self, way: str) -> None:
        here, there = (self.machines[name] for name in way.split("->"))
        for effect in here.core.on_mtu_black_hole([there.id], self.now):
            self._effect(here, effect)

    def do_stop(self, name: str) -> None:
        self.stopped[name] = []

    def do_continue(self, name: str) -> None:
        waiting = self.stopped.pop(name)
        self._event(self.machines[name], events.Tick())
        for event in waiting:
            self._event(self.machines[name], event)

    def do_advance(self, duration: str) -> None:
        until = self.now + float(duration.rstrip("s"))
        for _ in range(MAX_STEPS):
            living = [m for m in self.machines.values() if m.alive and m.name not in self.stopped]
            first = min(living, key=lambda machine: machine.core.deadline)
            if first.core.deadline > until:
                self.now = until
                return
            self.now = max(self.now, first.core.deadline)
            self._event(first, events.Tick())
            self._drain()
        raise AssertionError("time does not pass")

    def do_explain(self, name: str, seq: str) -> None:
        self.lines.append(f"{name} {self.machines[name].core.explain(self.gid, int(seq), self.now)}")

    def do_state(self, name: str) -> None:
        shot = self.machines[name].core.snapshot(self.now)
        self.lines += [f"{name} peer {row['name']}: {row['state']}" for row in shot["peers"]]
        for group in shot["groups"]:
            self.lines.append(f"{name} group {group['name']}: {group['state']}, {group['ops_done']} ops done")
            for op in group["ops"]:
                done = "complete" if op["complete"] else f"missing ranks {op['missing']}"
                self.lines.append(f"{name} op {op['seq']} {op['what']}: {done}")
            for row in group["mail"]["waiting"]:
                what = f"{row['what']} of rank {row['rank']}, other rank {row['peer_rank']}, tag {row['tag']}"
                self.lines.append(f"{name} {what}, {row['bytes']} bytes, since {row['age_s']:g} s")


def check_script(path: Path, *, rewrite: bool) -> tuple[str, str]:
    """(recorded, fresh) text of a script; with ``rewrite`` the file is brought up to date first."""
    recorded = path.read_text(encoding="utf-8")
    fresh = Script().run(recorded)
    if rewrite and fresh != recorded:
        path.write_text(fresh, encoding="utf-8")
        recorded = fresh
    return recorded, fresh
