"""Receipts: digests of what an op took and gave, kept by each machine and compared between them.

::

    op complete here -----HashResult----> driver hashes the result ---ResultHashed---+
    rank has copied its result out and hashed it ---RankGot--------------------------+--> our digests, sent
    another machine's digests (OpReceipt) -------------------------------------------+--> all are compared

With ``verify`` an op's ranks go on only after that (``TellVerified``), or the group fails with
``IntegrityError`` from that op on, everywhere with the same words. Without, nobody waits: a difference is
noted to the ranks, and stands in the log. ``compare`` is a pure function of what all machines say, so every
machine comes to the same verdict, and so does who asks them later (``first_difference``).

The op's bytes stay until its digests are taken (``Op.watched``), off the critical path and of what stands in
memory *then*, so they also cover what happened to the bytes after they were reduced. What this proves is
bits, not honesty: a machine that lies about its digests is believed.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from blake3 import blake3

from frogzmq.core.collectives.op import Op
from frogzmq.core.effects import Effect, HashResult, Send, TellNote, TellVerified
from frogzmq.core.group_state import GroupState, machine_text
from frogzmq.core.plan import Plan
from frogzmq.types import Digest, OpKind
from frogzmq.wire.limits import RECEIPT_ROWS
from frogzmq.wire.messages import OpReceipt

_RECEIPT = blake3(derive_key_context="frogzmq 2026 v1 receipt")
_PARTS = blake3(derive_key_context="frogzmq 2026 v1 parts")


def receipt_digest(seq: int, descriptor: Digest, parts: Sequence[Digest], result: Digest) -> Digest:
    """One digest over an op: its number, descriptor, roots of parts in the order of reducing, and result."""
    hasher = _RECEIPT.copy()
    hasher.update(seq.to_bytes(8, "little") + len(parts).to_bytes(8, "little"))
    hasher.update(b"".join((descriptor, *parts, result)))
    return Digest(hasher.digest())


def digest_parts(roots: Iterable[Digest]) -> Digest:
    hasher = _PARTS.copy()
    hasher.update(b"".join(roots))
    return Digest(hasher.digest())


@dataclass(frozen=True, slots=True)
class OpDigests:
    """What one machine says of one op. Short, whatever the size of the group."""

    descriptor: Digest
    given: tuple[tuple[int, Digest], ...] = ()  # Part index and root of each part that the machine gave.
    held: Digest | None = None  # ``digest_parts`` of all as it saw them; None where it did not see all.
    result: Digest | None = None  # Root of its result; None where it has none that others compare with.
    odd: tuple[tuple[int, Digest], ...] = ()  # its ranks that got other bytes than it had, and their roots

    def plain(self) -> dict[str, Any]:
        return {
            "op": self.descriptor.hex(),
            "given": [(part, root.hex()) for part, root in self.given],
            "held": (self.held or b"").hex(),
            "result": (self.result or b"").hex(),
            "odd": [(rank, root.hex()) for rank, root in self.odd],
        }

    @classmethod
    def read(cls, said: Mapping[str, Any]) -> OpDigests:
        return cls(
            _digest(said["op"]),
            tuple((int(part), _digest(root)) for part, root in said["given"]),
            _digest(said["held"]) if said["held"] else None,
            _digest(said["result"]) if said["result"] else None,
            tuple((int(rank), _digest(root)) for rank, root in said["odd"]),
        )


def _digest(text: str) -> Digest:
    return Digest(bytes.fromhex(text))


@dataclass(frozen=True, slots=True)
class Divergence:
    """The first thing in which an op differs, and whose it is."""

    what: str  # ``descriptor``, ``parts``, ``result`` or ``rank``.
    hosts: tuple[int, ...]  # Machines that are odd; every one that has a say where nobody can tell.
    ranks: tuple[int, ...]  # Ranks that are odd: those that got other bytes, or live on an odd machine.
    certain: bool = True  # Whether there is a majority, or a source, that says who is right.


def compare(
    ranks: Sequence[Sequence[int]], parts: int, said: Mapping[int, OpDigests], source: int = -1
) -> Divergence | None:
    """Compare what machines say of an op of so many parts; None where all agree.

    ``ranks``: of each machine. ``source``: the rank that all results come from (broadcast): what its machine
    has is right by definition. A part is what the machine that gave it says.
    """

    def machines(what: str, hosts: Iterable[int], *, certain: bool = True) -> Divergence:
        odd = tuple(sorted(hosts))
        return Divergence(what, odd, tuple(sorted(rank for host in odd for rank in ranks[host])), certain)

    odd, certain = _odd({host: each.descriptor for host, each in said.items()})
    if odd:
        return machines("descriptor", odd, certain=certain)
    given = {part: root for each in said.values() for part, root in each.given}
    if len(given) == parts:
        truth = digest_parts(given[part] for part in sorted(given))
        odd = [host for host, each in said.items() if each.held not in (None, truth)]
        if odd:
            return machines("parts", odd)
    home = next((host for host, mine in enumerate(ranks) if source in mine), -1)
    odd, certain = _odd({host: each.result for host, each in said.items() if each.result is not None}, home)
    readers = [sum(rank != source for rank in mine) for mine in ranks]
    outvoted = [host for host, each in said.items() if _is_outvoted(each, readers[host])]
    if outvoted and (certain or not odd):
        return machines("result", {*odd, *outvoted})
    if odd:
        return machines("result", odd, certain=certain)
    alone = tuple(sorted(rank for each in said.values() for rank, _ in each.odd))
    return Divergence("rank", (), alone) if alone else None


def _is_outvoted(said: OpDigests, readers: int) -> bool:
    """Whether several ranks of a machine got the same, and the machine itself holds something else."""
    got = {root for _, root in said.odd}
    return said.result is not None and readers > 1 and len(said.odd) == readers and len(got) == 1


def _odd(values: Mapping[int, Digest], source: int = -1) -> tuple[list[int], bool]:
    """Hosts that differ from what counts as right, and whether anything does; all of them if not."""
    if len(set(values.values())) < 2:
        return [], True
    if source in values:
        return [host for host, value in values.items() if value != values[source]], True
    (first, most), (_, next_most) = Counter(values.values()).most_common(2)
    if most == next_most:
        return list(values), False
    return [host for host, value in values.items() if value != first], True


def describe(found: Divergence, machines: Sequence[str]) -> str:
    """Say for people what differs; ``machines`` are their names with their ranks."""
    names = " and ".join(machines[host] for host in found.hosts)
    several = len(found.ranks if found.what == "rank" else found.hosts) > 1
    if found.what == "rank":
        which = ", ".join(map(str, found.ranks))
        whose = "their" if several else "its"
        return f"rank{'s' * several} {which} got other bytes than {whose} machine holds"
    things, other = _WORDS[found.what]
    if not found.certain:
        return f"{names} have different {things}, and no majority tells who is right"
    return f"{names} {'have' if several else 'has'} {other}"


_WORDS = {
    "descriptor": ("operations", "another operation than most"),
    "parts": ("contributions", "reduced other contributions than were given"),
    "result": ("results", "another result than it should"),
}

Row: TypeAlias = Mapping[str, Any]  # One op as one machine saw it: see ``core.collectives.status``.


@dataclass(frozen=True, slots=True)
class Difference:
    """The first op of a group at which machines or ranks differ."""

    group: str
    seq: int
    what: str  # The operation, for people.
    machines: tuple[str, ...]  # Names of the odd machines; of all where no majority tells who is right.
    ranks: tuple[int, ...]  # The odd ranks: they got other bytes, or live on an odd machine.
    text: str

    def __str__(self) -> str:
        return self.text


def first_difference(logs: Iterable[Sequence[Row]]) -> Difference | None:
    """Compare the logs of several machines; None where every op that can be compared agrees.

    With several groups, the one whose name comes first. Only ops of which every machine still keeps a receipt
    can be compared: logs are bounded. One machine's row is enough to see what its ranks got.
    """
    ops: dict[tuple[str, str, int], dict[int, Row]] = {}
    for row in (row for log in logs for row in log):
        if row.get("said"):
            ops.setdefault((str(row["group"]), str(row["gid"]), int(row["seq"])), {})[int(row["host"])] = row
    for group, gid, seq in sorted(ops):
        rows = ops[group, gid, seq]
        row = next(iter(rows.values()))
        machines = row["machines"]
        what = str(row["what"])
        said = {host: OpDigests.read(each["said"]) for host, each in rows.items()}
        source = int(row["root"]) if row["kind"] == "broadcast" else -1
        found = compare([machine["ranks"] for machine in machines], len(row["parts"]), said, source)
        if found is not None:
            words = describe(found, [machine_text(machine["name"], machine["ranks"]) for machine in machines])
            odd = tuple(str(machines[host]["name"]) for host in found.hosts)
            text = f"op {seq} {what} of group {group!r}: {words}"
            return Difference(group, seq, what, odd, found.ranks, text)
    return None


KEPT = 1024  # Ops of a group whose receipts are kept.
KEPT_DIGESTS = 1 << 15  # Digests in them, all together: what bounds the log of a group of thousands.
SHARED = (OpKind.ALL_REDUCE, OpKind.BROADCAST, OpKind.ALL_GATHER)  # All machines have the same result.


@dataclass(slots=True, eq=False)
class OpRecord:
    """What is known of one op."""

    seq: int
    plan: Plan | None = None  # None until a local rank has called it
    parts: dict[int, Digest] = field(default_factory=dict)  # roots, as seen here or as their machine says
    result: Digest | None = None
    got: dict[int, Digest] = field(default_factory=dict)  # local ranks, with the root of what they got
    heard: dict[int, OpDigests] = field(default_factory=dict)  # by machine
    weight: int = 0  # digests held, about, when last counted
    state: str = "open"  # ``open``, ``kept`` (our digests are taken), ``agreed`` or ``differs``
    text: str = ""


@dataclass(slots=True, eq=False)
class Watch:
    """A complete op whose digests, or verdict, are due."""

    op: Op
    intervals: dict[int, tuple[int, int]]  # where in the machine's result each reading rank finds its own
    waits: set[int]  # local ranks that have not said what they got
    roots: dict[tuple[int, int], Digest] | None = None


class ReceiptLog:
    """Receipts of ``group``. It has none where the options do not ask for them."""

    def __init__(self, group: GroupState) -> None:
        self.group = group
        self.verify = group.options.verify
        self.records: OrderedDict[int, OpRecord] = OrderedDict()
        self.watches: dict[int, Watch] = {}
        self.noted = False
        self._digests = 0
        self._completing = 0  # The op being completed: its group closes it afterwards, not we.

    def completed(self, op: Op, now: float, out: list[Effect]) -> None:
        local = op.local
        plan = op.local.plan
        group = self.group
        record = self._record(op.seq)
        if record is None:
            return
        record.plan = plan
        if plan.descriptor.kind == OpKind.BARRIER:
            record.state = "agreed"
            self._bound(record)
            return
        op.watched = True
        readers = [rank for rank in sorted(local.reads) if group.local.get(rank)]
        intervals = {rank: (local.reads[rank].start, local.reads[rank].stop) for rank in readers}
        if not intervals and plan.descriptor.kind in SHARED:
            intervals[-1] = (0, plan.result_nbytes(group.here))  # the source of a broadcast
        waits = {rank for rank in readers if rank not in record.got}
        watch = self.watches[op.seq] = Watch(op, intervals, waits)
        if intervals:
            wanted = tuple(sorted(set(intervals.values())))
            out.append(HashResult(op.gid, op.seq, wanted, self.verify))
        else:
            watch.roots = {}
        self._completing = op.seq
        self._look(op.seq, now, out)
        self._completing = 0

    def got(self, rank: int, seq: int, root: Digest, now: float, out: list[Effect]) -> None:
        record = self._record(seq)
        if record is not None:
            record.got[rank] = root
        if seq in self.watches:
            self.watches[seq].waits.discard(rank)
            self._look(seq, now, out)

    def hashed(self, seq: int, roots: list[Digest], now: float, out: list[Effect]) -> None:
        watch = self.watches.get(seq)
        if watch is not None:
            watch.roots = dict(zip(sorted(set(watch.intervals.values())), roots, strict=True))
            self._look(seq, now, out)

    def ranks_left(self, now: float, out: list[Effect]) -> None:
        for seq in list(self.watches):
            self._look(seq, now, out)

    def machine_left(self, host: int, reason: str, now: float, out: list[Effect]) -> None:
        owed = [seq for seq in sorted(self.watches) if host in self.awaited(seq)]
        if owed:
            text = f"{self.group.machine(host)} is gone before its receipt of op {owed[0]} came: {reason}"
            self.group.fail(owed[0], "RankLost", text, now, out)

    def _look(self, seq: int, now: float, out: list[Effect]) -> None:
        watch = self.watches[seq]
        if seq not in self.group.ops:
            del self.watches[seq]  # it failed
            return
        watch.waits = {rank for rank in watch.waits if self.group.local.get(rank)}
        if watch.roots is not None and not watch.waits:
            self._say(watch, now, out)

    def _say(self, watch: Watch, now: float, out: list[Effect]) -> None:
        op = watch.op
        plan = watch.op.local.plan
        here = self.group.here
        record = self.records.get(op.seq)
        assert watch.roots is not None
        if record is not None and here not in record.heard:
            roots = {part.index: root for part in plan.parts if (root := op.root(part.index))}
            record.parts |= roots
            record.result = watch.roots.get((0, plan.result_nbytes(here)))
            odd = [
                (rank, record.got[rank])
                for rank, interval in sorted(watch.intervals.items())
                if rank in record.got and record.got[rank] != watch.roots[interval]
            ]
            mine = [part.index for part in plan.parts if part.host == here and part.index in roots]
            whole = len(roots) == len(plan.parts)
            record.heard[here] = OpDigests(
                plan.descriptor.digest(op.seq),
                tuple((part, roots[part]) for part in mine[:RECEIPT_ROWS]),
                digest_parts(roots[part] for part in sorted(roots)) if whole else None,
                record.result if plan.descriptor.kind in SHARED else None,
                tuple(odd[:RECEIPT_ROWS]),
            )
            record.state = "kept"
            self._bound(record)
            for host in range(len(self.group.hosts)):
                if host != here:
                    self.answer(host, op.seq, out)
        if not self.verify or not self.group.living:
            self._release(op.seq, now, out)
        if record is not None:
            self._judge(record, now, out)

    def _release(self, seq: int, now: float, out: list[Effect]) -> None:
        watch = self.watches.pop(seq, None)
        if watch is not None:
            watch.op.watched = False
            if seq != self._completing:
                self.group.settle(watch.op, now, out)

    def heard(self, host: int, message: OpReceipt, now: float, out: list[Effect]) -> None:
        record = self._record(message.seq)
        if record is None:
            return
        if message.ask:
            self.answer(host, message.seq, out)
        if host in record.heard:
            return
        said = record.heard[host] = OpDigests.read(vars(message))
        for part, root in said.given:
            record.parts.setdefault(part, root)
        self._bound(record)
        self._judge(record, now, out)

    def _judge(self, record: OpRecord, now: float, out: list[Effect]) -> None:
        """When every machine has spoken: agreed, or not."""
        plan = record.plan
        group = self.group
        if plan is None or record.state != "kept" or len(record.heard) < len(group.hosts):
            return
        source = plan.descriptor.root if plan.descriptor.kind == OpKind.BROADCAST else -1
        found = compare([host.ranks for host in group.hosts], len(plan.parts), record.heard, source)
        if found is None:
            record.state = "agreed"
            if self.verify and record.seq in self.watches:
                out.extend(TellVerified(group.gid, record.seq, rank) for rank in group.living)
                self._release(record.seq, now, out)
            return
        words = describe(found, [group.machine(host) for host in range(len(group.hosts))])
        record.state = "differs"
        record.text = f"op {record.seq} {plan.descriptor.describe()} of group {group.name!r}: {words}"
        if self.verify:
            group.fail(record.seq, "IntegrityError", record.text, now, out)
        elif not self.noted:
            self.noted = True
            text = f"receipts differ: {record.text}"[:4000]
            out.extend(TellNote(group.gid, rank, text) for rank in group.living)

    def answer(self, host: int, seq: int, out: list[Effect], *, ask: bool = False) -> None:
        """Say our digests (again), if they are taken; ``ask`` for that machine's."""
        record = self.records.get(seq)
        group = self.group
        if record is not None and group.here in record.heard:
            message = OpReceipt(gid=group.hex, seq=seq, ask=ask, **record.heard[group.here].plain())
            out.append(Send(group.hosts[host].peer, message))

    def ask(self, seq: int, out: list[Effect]) -> None:
        """Somebody's digests of a complete op have not come."""
        record = self.records.get(seq)
        for host in range(len(self.group.hosts)):
            if record is not None and host not in record.heard:
                self.answer(host, seq, out, ask=True)

    def awaited(self, seq: int) -> list[int]:
        record = self.records.get(seq)
        if record is None or not self.verify or seq not in self.watches:
            return []
        return [host for host in range(len(self.group.hosts)) if host not in record.heard]

    def _record(self, seq: int) -> OpRecord | None:
        """The op's record, begun if need be; None where it is too old to be kept, or absurdly far ahead."""
        record = self.records.get(seq)
        if record is None:
            if not self.group.done - KEPT <= seq < self.group.done + KEPT:
                return None
            record = self.records[seq] = OpRecord(seq)
        return record

    def _bound(self, record: OpRecord) -> None:
        """Drop the oldest receipts beyond the bounds; never one that is still in use."""
        self._digests -= record.weight
        said = sum(3 + len(each.given) + len(each.odd) for each in record.heard.values())
        record.weight = 2 + len(record.parts) + len(record.got) + said
        self._digests += record.weight
        while len(self.records) > KEPT or (self._digests > KEPT_DIGESTS and len(self.records) > 64):
            seq, oldest = next(iter(self.records.items()))
            if seq in self.watches or seq in self.group.ops:
                return
            self._digests -= oldest.weight
            del self.records[seq]
