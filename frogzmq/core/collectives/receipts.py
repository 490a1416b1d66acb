"""Receipts: digests of an operation's inputs and outputs, which each machine keeps and compares with others.

```text
operation completes -> HashResult -> driver hashes the result -> ResultHashed --+
rank copies out and hashes its result -> RankResultHashed ----------------------+--> local digests are sent
another machine's digests arrive -> OpReceipt ----------------------------------+--> all digests are compared
```

With the `verify` option, ranks wait for the comparison. They either continue (`NotifyVerified`), or the group
fails with `IntegrityError` from that operation onward, with the same message on every machine. Without
`verify`, ranks do not wait. A difference is reported to them as a notice and recorded in the receipt log.

`compare` is a pure function of the machines' digests. Every machine therefore reaches the same verdict, and
so does a later audit of their logs (`first_difference`).

An operation's buffers are kept until they have been hashed (`Op.receipt_pending`). Hashing happens off the
critical path and covers the memory contents at that time, so it also detects corruption after the reduction.
Receipts do not protect against a dishonest machine, because the digests that it reports are trusted.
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
    """Hash an operation's sequence number, descriptor, part roots (in reduction order) and result root."""
    hasher = _RECEIPT.copy()
    hasher.update(seq.to_bytes(8, "little") + len(parts).to_bytes(8, "little"))
    hasher.update(b"".join((descriptor, *parts, result)))
    return Digest(hasher.digest())


def digest_parts(roots: Iterable[Digest]) -> Digest:
    """Combine the root digests of an operation's parts into one digest."""
    hasher = _PARTS.copy()
    hasher.update(b"".join(roots))
    return Digest(hasher.digest())


@dataclass(frozen=True, slots=True)
class OpDigests:
    """The digests that one machine reports for one operation. They stay small for any group size."""

    descriptor: Digest
    given: tuple[tuple[int, Digest], ...] = ()  # (part index, root) of each part that it contributed.
    held: Digest | None = None  # `digest_parts` of all parts as it saw them, or None if it did not see all.
    result: Digest | None = None  # The root of its result, or None if it has no result that others share.
    odd: tuple[tuple[int, Digest], ...] = ()  # (rank, root) of its ranks whose bytes differ from its own.

    def plain(self) -> dict[str, Any]:
        """Convert to JSON-compatible values. The keys are the field names of the `OpReceipt` message."""
        return {
            "op": self.descriptor.hex(),
            "given": [(part, root.hex()) for part, root in self.given],
            "held": (self.held or b"").hex(),
            "result": (self.result or b"").hex(),
            "odd": [(rank, root.hex()) for rank, root in self.odd],
        }

    @classmethod
    def read(cls, fields: Mapping[str, Any]) -> OpDigests:
        """Parse the output of `to_dict`, or the fields of an `OpReceipt`."""
        return cls(
            _digest(fields["op"]),
            tuple((int(part), _digest(root)) for part, root in fields["given"]),
            _digest(fields["held"]) if fields["held"] else None,
            _digest(fields["result"]) if fields["result"] else None,
            tuple((int(rank), _digest(root)) for rank, root in fields["odd"]),
        )


def _digest(text: str) -> Digest:
    return Digest(bytes.fromhex(text))


@dataclass(frozen=True, slots=True)
class Divergence:
    """The first aspect of an operation in which machines or ranks differ, and which of them deviate."""

    what: str  # `descriptor`, `parts`, `result` or `rank`.
    hosts: tuple[int, ...]  # The deviating machines, or all compared machines if `certain` is False.
    ranks: tuple[int, ...]  # Ranks that received different bytes or that run on a deviating machine.
    certain: bool = True  # Whether a majority or a broadcast source determines the correct value.


def compare(
    ranks: Sequence[Sequence[int]], num_parts: int, reports: Mapping[int, OpDigests], source: int = -1
) -> Divergence | None:
    """Compare the digests that the machines reported for one operation.

    The machine that contributed a part defines that part's correct digest.

    Args:
        ranks: The ranks of each machine, by host index.
        num_parts: The number of parts in the operation.
        reports: The digests of each machine, by host index.
        source: The source rank of a broadcast, or -1. Its machine's result is correct by definition.

    Returns:
        The first divergence, or None if all digests agree.
    """

    def host_divergence(aspect: str, hosts: Iterable[int], *, certain: bool = True) -> Divergence:
        outliers = tuple(sorted(hosts))
        return Divergence(
            aspect, outliers, tuple(sorted(rank for host in outliers for rank in ranks[host])), certain
        )

    outliers, certain = _odd({host: report.descriptor for host, report in reports.items()})
    if outliers:
        return host_divergence("descriptor", outliers, certain=certain)
    part_roots = {part: root for report in reports.values() for part, root in report.given}
    if len(part_roots) == num_parts:
        expected = digest_parts(part_roots[part] for part in sorted(part_roots))
        outliers = [host for host, report in reports.items() if report.held not in (None, expected)]
        if outliers:
            return host_divergence("parts", outliers)
    source_host = next((host for host, host_ranks in enumerate(ranks) if source in host_ranks), -1)
    outliers, certain = _odd(
        {host: report.result for host, report in reports.items() if report.result is not None}, source_host
    )
    reader_counts = [sum(rank != source for rank in host_ranks) for host_ranks in ranks]
    outvoted = [host for host, report in reports.items() if _is_outvoted(report, reader_counts[host])]
    if outvoted and (certain or not outliers):
        return host_divergence("result", {*outliers, *outvoted})
    if outliers:
        return host_divergence("result", outliers, certain=certain)
    deviating_ranks = tuple(sorted(rank for report in reports.values() for rank, _ in report.odd))
    return Divergence("rank", (), deviating_ranks) if deviating_ranks else None


def _is_outvoted(report: OpDigests, num_readers: int) -> bool:
    """Return whether a machine's ranks, of which there are several, agree with each other but not with it."""
    rank_roots = {root for _, root in report.odd}
    return (
        report.result is not None
        and num_readers > 1
        and len(report.odd) == num_readers
        and len(rank_roots) == 1
    )


def _odd(values: Mapping[int, Digest], source: int = -1) -> tuple[list[int], bool]:
    """Return (hosts that differ from the reference value, whether a reference value exists).

    The reference is the value of host `source` if present, or else the most common value. If there is a tie,
    all hosts are returned.
    """
    if len(set(values.values())) < 2:
        return [], True
    if source in values:
        return [host for host, value in values.items() if value != values[source]], True
    (top_value, top_count), (_, second_count) = Counter(values.values()).most_common(2)
    if top_count == second_count:
        return list(values), False
    return [host for host, value in values.items() if value != top_value], True


def describe(divergence: Divergence, machines: Sequence[str]) -> str:
    """Describe a divergence as a message fragment. `machines` holds the `machine_text` of each host."""
    names = " and ".join(machines[host] for host in divergence.hosts)
    several = len(divergence.ranks if divergence.what == "rank" else divergence.hosts) > 1
    if divergence.what == "rank":
        rank_list = ", ".join(map(str, divergence.ranks))
        pronoun = "their" if several else "its"
        return (
            f"the bytes received by rank{'s' * several} {rank_list} differ from the result "
            f"on {pronoun} machine"
        )
    noun, predicate = _WORDS[divergence.what]
    if not divergence.certain:
        return f"{names} have different {noun}, and there is no majority to determine which is correct"
    return f"{names} {'have' if several else 'has'} {predicate}"


# For each `Divergence.aspect`: (a plural noun for what differs, a predicate that follows "has" or "have").
_WORDS = {
    "descriptor": ("operations", "called a different operation than the majority"),
    "parts": ("contributions", "reduced contributions that differ from those that were sent"),
    "result": ("results", "an incorrect result"),
}

Row: TypeAlias = Mapping[str, Any]  # One machine's receipt for one operation. See `status.receipts_of`.


@dataclass(frozen=True, slots=True)
class Difference:
    """The first operation of a group on which machines or ranks disagree.

    Returned by `compare_receipts(check=False)`.

    Attributes:
        group: The name of the process group.
        seq: The operation's sequence number in the group, starting at 1.
        what: A description of the operation, such as `all_reduce(SUM) of float32[100]`.
        machines: The names of the deviating machines. If there is no majority to determine the correct value,
            this lists all compared machines.
        ranks: The ranks that received different bytes or that run on a deviating machine.
        text: A human-readable description of the difference, which `str()` also returns.

    Example:
        ```python
        difference = frogzmq.compare_receipts(check=False)
        if difference is not None:
            print(difference.seq, difference.machines, difference)
        ```
    """

    group: str
    seq: int
    what: str
    machines: tuple[str, ...]
    ranks: tuple[int, ...]
    text: str

    def __str__(self) -> str:
        return self.text


def first_difference(logs: Iterable[Sequence[Row]]) -> Difference | None:
    """Find the first difference in the receipt logs of several machines, or return None if there is none.

    Groups are searched in order of their names. Logs are bounded, so machines can be compared only on
    operations whose receipts they still keep. A single machine's receipt is enough to check its own ranks.
    """
    ops: dict[tuple[str, str, int], dict[int, Row]] = {}
    for row in (row for log in logs for row in log):
        if row.get("said"):
            ops.setdefault((str(row["group"]), str(row["gid"]), int(row["seq"])), {})[int(row["host"])] = row
    for group, gid, seq in sorted(ops):
        rows = ops[group, gid, seq]
        row = next(iter(rows.values()))
        machines = row["machines"]
        op_text = str(row["what"])
        reports = {host: OpDigests.read(host_row["said"]) for host, host_row in rows.items()}
        source = int(row["root"]) if row["kind"] == "broadcast" else -1
        divergence = compare([machine["ranks"] for machine in machines], len(row["parts"]), reports, source)
        if divergence is not None:
            description = describe(
                divergence, [machine_text(machine["name"], machine["ranks"]) for machine in machines]
            )
            outliers = tuple(str(machines[host]["name"]) for host in divergence.hosts)
            text = f"operation {seq} {op_text} of group {group!r}: {description}"
            return Difference(group, seq, op_text, outliers, divergence.ranks, text)
    return None


KEPT = 1024  # The number of operations per group whose receipts are kept.
KEPT_DIGESTS = 1 << 15  # The total number of digests kept. This bounds the log for thousands of ranks.
# Kinds in which all machines have the same result.
SHARED = (OpKind.ALL_REDUCE, OpKind.BROADCAST, OpKind.ALL_GATHER)


@dataclass(slots=True, eq=False)
class OpRecord:
    """The receipt data collected for one operation."""

    seq: int
    plan: Plan | None = None  # None until the operation has completed on this machine.
    parts: dict[int, Digest] = field(default_factory=dict)  # Part roots, computed here or by their sender.
    result: Digest | None = None
    got: dict[int, Digest] = field(default_factory=dict)  # The root of each local rank's copy of the result.
    heard: dict[int, OpDigests] = field(default_factory=dict)  # By host index, including this machine.
    weight: int = 0  # The approximate number of digests in this record when it was last counted.
    state: str = "open"  # `open`, `kept` (the local digests are computed), `agreed` or `differs`.
    text: str = ""  # Describes the difference if `state` is `differs`.


@dataclass(slots=True, eq=False)
class Watch:
    """A complete operation that is waiting for its digests or for the result of their comparison."""

    op: Op
    intervals: dict[int, tuple[int, int]]  # Each reading rank's (start, stop) in the machine's result buffer.
    waits: set[int]  # Local ranks that have not reported the digest of their result yet.
    roots: dict[tuple[int, int], Digest] | None = None  # By interval. None until the driver has hashed them.


class ReceiptLog:
    """The receipts of one group on one machine. Only groups whose options enable receipts have a log."""

    def __init__(self, group: GroupState) -> None:
        self.group = group
        self.verify = group.options.verify
        self.records: OrderedDict[int, OpRecord] = OrderedDict()
        self.watches: dict[int, Watch] = {}
        self.noted = False
        self._digests = 0
        self._completing = 0  # The operation that is being completed. The group closes it after the call.

    def completed(self, op: Op, now: float, out: list[Effect]) -> None:
        """Start computing the receipt of an operation that has completed on this machine."""
        local_plan = op.local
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
        readers = [rank for rank in sorted(local_plan.reads) if group.local.get(rank)]
        intervals = {rank: (local_plan.reads[rank].start, local_plan.reads[rank].stop) for rank in readers}
        if not intervals and plan.descriptor.kind in SHARED:
            intervals[-1] = (0, plan.result_nbytes(group.here))  # No rank reads it, as at a broadcast source.
        pending_ranks = {rank for rank in readers if rank not in record.got}
        pending = self.watches[op.seq] = Watch(op, intervals, pending_ranks)
        if intervals:
            unique_intervals = tuple(sorted(set(intervals.values())))
            out.append(HashResult(op.gid, op.seq, unique_intervals, self.verify))
        else:
            pending.roots = {}
        self._completing = op.seq
        self._look(op.seq, now, out)
        self._completing = 0

    def got(self, rank: int, seq: int, root: Digest, now: float, out: list[Effect]) -> None:
        """Record the digest of the result as a local rank received it."""
        record = self._record(seq)
        if record is not None:
            record.got[rank] = root
        if seq in self.watches:
            self.watches[seq].waits.discard(rank)
            self._look(seq, now, out)

    def hashed(self, seq: int, roots: list[Digest], now: float, out: list[Effect]) -> None:
        """Record the digests that the driver computed for this machine's result."""
        pending = self.watches.get(seq)
        if pending is not None:
            pending.roots = dict(zip(sorted(set(pending.intervals.values())), roots, strict=True))
            self._look(seq, now, out)

    def ranks_left(self, now: float, out: list[Effect]) -> None:
        """Stop waiting for digests from local ranks that have left."""
        for seq in list(self.watches):
            self._look(seq, now, out)

    def machine_left(self, host: int, reason: str, now: float, out: list[Effect]) -> None:
        """Fail the group if verification is still waiting for a receipt from a machine that has failed."""
        unverified = [seq for seq in sorted(self.watches) if host in self.awaited(seq)]
        if unverified:
            text = (
                f"Operation {unverified[0]} could not be verified because "
                f"{self.group.machine(host)} failed before its receipt arrived: {reason}"
            )
            self.group.fail(unverified[0], "RankLost", text, now, out)

    def _look(self, seq: int, now: float, out: list[Effect]) -> None:
        """Publish the local digests of a pending receipt if all of them are available."""
        pending = self.watches[seq]
        if seq not in self.group.ops:
            del self.watches[seq]  # The operation failed.
            return
        pending.waits = {rank for rank in pending.waits if self.group.local.get(rank)}
        if pending.roots is not None and not pending.waits:
            self._say(pending, now, out)

    def _say(self, pending: Watch, now: float, out: list[Effect]) -> None:
        """Record this machine's digests, send them to the other machines, and compare them if possible."""
        op = pending.op
        plan = pending.op.local.plan
        my_host = self.group.here
        record = self.records.get(op.seq)
        assert pending.roots is not None
        if record is not None and my_host not in record.heard:
            roots = {part.index: root for part in plan.parts if (root := op.root(part.index))}
            record.parts |= roots
            record.result = pending.roots.get((0, plan.result_nbytes(my_host)))
            deviating_ranks = [
                (rank, record.got[rank])
                for rank, interval in sorted(pending.intervals.items())
                if rank in record.got and record.got[rank] != pending.roots[interval]
            ]
            local_parts = [part.index for part in plan.parts if part.host == my_host and part.index in roots]
            has_all_parts = len(roots) == len(plan.parts)
            record.heard[my_host] = OpDigests(
                plan.descriptor.digest(op.seq),
                tuple((part, roots[part]) for part in local_parts[:RECEIPT_ROWS]),
                digest_parts(roots[part] for part in sorted(roots)) if has_all_parts else None,
                record.result if plan.descriptor.kind in SHARED else None,
                tuple(deviating_ranks[:RECEIPT_ROWS]),
            )
            record.state = "kept"
            self._bound(record)
            for host in range(len(self.group.hosts)):
                if host != my_host:
                    self.answer(host, op.seq, out)
        if not self.verify or not self.group.living:
            self._release(op.seq, now, out)
        if record is not None:
            self._judge(record, now, out)

    def _release(self, seq: int, now: float, out: list[Effect]) -> None:
        """Remove a pending receipt, which allows its operation to be closed."""
        pending = self.watches.pop(seq, None)
        if pending is not None:
            pending.op.watched = False
            if seq != self._completing:
                self.group.settle(pending.op, now, out)

    def heard(self, host: int, message: OpReceipt, now: float, out: list[Effect]) -> None:
        """Record another machine's digests, and reply with the local ones if it asks for them."""
        record = self._record(message.seq)
        if record is None:
            return
        if message.ask:
            self.answer(host, message.seq, out)
        if host in record.heard:
            return
        report = record.heard[host] = OpDigests.read(vars(message))
        for part, root in report.given:
            record.parts.setdefault(part, root)
        self._bound(record)
        self._judge(record, now, out)

    def _judge(self, record: OpRecord, now: float, out: list[Effect]) -> None:
        """Compare the digests once every machine has reported, and act on the result."""
        plan = record.plan
        group = self.group
        if plan is None or record.state != "kept" or len(record.heard) < len(group.hosts):
            return
        source = plan.descriptor.root if plan.descriptor.kind == OpKind.BROADCAST else -1
        divergence = compare([host.ranks for host in group.hosts], len(plan.parts), record.heard, source)
        if divergence is None:
            record.state = "agreed"
            if self.verify and record.seq in self.watches:
                out.extend(TellVerified(group.gid, record.seq, rank) for rank in group.living)
                self._release(record.seq, now, out)
            return
        description = describe(divergence, [group.machine(host) for host in range(len(group.hosts))])
        record.state = "differs"
        record.text = (
            f"Operation {record.seq} {plan.descriptor.describe()} of group {group.name!r}: {description}."
        )
        if self.verify:
            group.fail(record.seq, "IntegrityError", record.text, now, out)
        elif not self.noted:
            self.noted = True
            text = f"Receipts differ. {record.text}"[:4000]
            out.extend(TellNote(group.gid, rank, text) for rank in group.living)

    def answer(self, host: int, seq: int, out: list[Effect], *, ask: bool = False) -> None:
        """Send the local digests to a machine if they are ready. With `ask`, also request its digests."""
        record = self.records.get(seq)
        group = self.group
        if record is not None and group.here in record.heard:
            message = OpReceipt(gid=group.hex, seq=seq, ask=ask, **record.heard[group.here].plain())
            out.append(Send(group.hosts[host].peer, message))

    def ask(self, seq: int, out: list[Effect]) -> None:
        """Request the digests of a complete operation from the machines that have not reported them."""
        record = self.records.get(seq)
        for host in range(len(self.group.hosts)):
            if record is not None and host not in record.heard:
                self.answer(host, seq, out, ask=True)

    def awaited(self, seq: int) -> list[int]:
        """Return the machines whose digests are still needed to verify an operation."""
        record = self.records.get(seq)
        if record is None or not self.verify or seq not in self.watches:
            return []
        return [host for host in range(len(self.group.hosts)) if host not in record.heard]

    def _record(self, seq: int) -> OpRecord | None:
        """Return an operation's record, creating it if needed. None if `seq` is too old or far ahead."""
        record = self.records.get(seq)
        if record is None:
            if not self.group.done - KEPT <= seq < self.group.done + KEPT:
                return None
            record = self.records[seq] = OpRecord(seq)
        return record

    def _bound(self, record: OpRecord) -> None:
        """Recount a record's digests, and evict the oldest unused records if a limit is exceeded."""
        self._digests -= record.weight
        reported = sum(3 + len(report.given) + len(report.odd) for report in record.heard.values())
        record.weight = 2 + len(record.parts) + len(record.got) + reported
        self._digests += record.weight
        while len(self.records) > KEPT or (self._digests > KEPT_DIGESTS and len(self.records) > 64):
            seq, oldest = next(iter(self.records.items()))
            if seq in self.watches or seq in self.group.ops:
                return
            self._digests -= oldest.weight
            del self.records[seq]
