"""Receipts: digests of an operation's inputs and outputs, which each machine keeps and compares with others.

```text
operation completes -> HashResult -> driver hashes the result -> ResultHashed --+
rank copies out and hashes its result -> RankConsumed --------------------------+--> local digests are sent
another machine's digests arrive -> OpReceipt ----------------------------------+--> all digests are compared
```

A *root* in this module is a Merkle root: one digest that covers all chunks of a part or a result.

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

from frogzmq.base.text import format_ranks
from frogzmq.base.types import Digest, OpKind
from frogzmq.fabric.core.collectives.op import Op
from frogzmq.fabric.core.effects import Effect, HashResult, NotifyVerified, Send, SendNotice
from frogzmq.fabric.core.group_state import GroupState, machine_text
from frogzmq.fabric.core.plan.model import Plan
from frogzmq.fabric.wire.limits import RECEIPT_ROWS
from frogzmq.fabric.wire.messages.collectives import OpDigests, OpReceipt

_RECEIPT_HASHER = blake3(derive_key_context="frogzmq 2026 v1 receipt")
_PARTS_HASHER = blake3(derive_key_context="frogzmq 2026 v1 parts")


def receipt_digest(seq: int, descriptor: Digest, parts: Sequence[Digest], result: Digest) -> Digest:
    """Hash an operation's sequence number, descriptor, part roots (in reduction order) and result root."""
    hasher = _RECEIPT_HASHER.copy()
    hasher.update(seq.to_bytes(8, "little") + len(parts).to_bytes(8, "little"))
    hasher.update(b"".join((descriptor, *parts, result)))
    return Digest(hasher.digest())


def digest_parts(roots: Mapping[int, str]) -> str:
    """Combine the roots of an operation's parts, by part index, into one digest. All are hexadecimal."""
    hasher = _PARTS_HASHER.copy()
    hasher.update(b"".join(bytes.fromhex(roots[part]) for part in sorted(roots)))
    return hasher.hexdigest()


@dataclass(frozen=True, slots=True)
class Divergence:
    """The first aspect of an operation in which machines or ranks differ, and which of them deviate."""

    aspect: str  # `descriptor`, `parts`, `result` or `rank`.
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

    outliers, certain = _find_outliers({host: report.descriptor for host, report in reports.items()})
    if outliers:
        return host_divergence("descriptor", outliers, certain=certain)
    part_roots = {part: root for report in reports.values() for part, root in report.contributed}
    if len(part_roots) == num_parts:
        expected = digest_parts(part_roots)
        outliers = [host for host, report in reports.items() if report.all_parts not in ("", expected)]
        if outliers:
            return host_divergence("parts", outliers)
    source_host = next((host for host, host_ranks in enumerate(ranks) if source in host_ranks), -1)
    outliers, certain = _find_outliers(
        {host: report.result for host, report in reports.items() if report.result}, source_host
    )
    reader_counts = [sum(rank != source for rank in host_ranks) for host_ranks in ranks]
    outvoted = [host for host, report in reports.items() if _is_outvoted(report, reader_counts[host])]
    if outvoted and (certain or not outliers):
        return host_divergence("result", {*outliers, *outvoted})
    if outliers:
        return host_divergence("result", outliers, certain=certain)
    deviating_ranks = tuple(sorted(rank for report in reports.values() for rank, _ in report.deviating_ranks))
    return Divergence("rank", (), deviating_ranks) if deviating_ranks else None


def _is_outvoted(report: OpDigests, num_readers: int) -> bool:
    """Return whether a machine has several reading ranks that all agree on a result other than its own."""
    rank_roots = {root for _, root in report.deviating_ranks}
    return (
        bool(report.result)
        and num_readers > 1
        and len(report.deviating_ranks) == num_readers
        and len(rank_roots) == 1
    )


def _find_outliers(values: Mapping[int, str], source: int = -1) -> tuple[list[int], bool]:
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
    several = len(divergence.ranks if divergence.aspect == "rank" else divergence.hosts) > 1
    if divergence.aspect == "rank":
        ranks = format_ranks(divergence.ranks)
        pronoun = "their" if several else "its"
        return f"the bytes received by {ranks} differ from the result on {pronoun} machine"
    noun, predicate = _PHRASES[divergence.aspect]
    if not divergence.certain:
        return f"{names} have different {noun}, and there is no majority to determine which is correct"
    return f"{names} {'have' if several else 'has'} {predicate}"


# For each `Divergence.aspect`: (a plural noun for what differs, a predicate that follows "has" or "have").
_PHRASES = {
    "descriptor": ("operations", "called a different operation than the majority"),
    "parts": ("contributions", "reduced contributions that differ from those that were sent"),
    "result": ("results", "an incorrect result"),
}

# One machine's receipt for one operation. `status.receipts_of` builds it. The key `said` holds that machine's
# `OpDigests`, and the key `root` is the operation's root rank.
ReceiptRow: TypeAlias = Mapping[str, Any]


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


def first_difference(logs: Iterable[Sequence[ReceiptRow]]) -> Difference | None:
    """Find the first difference in the receipt logs of several machines, or return None if there is none.

    Groups are searched in order of their names. Logs are bounded, so machines can be compared only on
    operations whose receipts they still keep. A single machine's receipt is enough to check its own ranks.
    """
    ops: dict[tuple[str, str, int], dict[int, ReceiptRow]] = {}
    for row in (row for log in logs for row in log):
        if row.get("said"):
            ops.setdefault((str(row["group"]), str(row["gid"]), int(row["seq"])), {})[int(row["host"])] = row
    for group, gid, seq in sorted(ops):
        rows = ops[group, gid, seq]
        row = next(iter(rows.values()))
        machines = row["machines"]
        op_text = str(row["what"])
        reports = {host: OpDigests.model_validate(rows[host]["said"], strict=False) for host in rows}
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


MAX_RECORDS = 1024  # The number of operations per group whose receipts are kept.
MAX_DIGESTS = 1 << 15  # The total number of digests kept. This bounds the log for thousands of ranks.
# Kinds in which all machines have the same result.
SHARED_RESULT_KINDS = (OpKind.ALL_REDUCE, OpKind.BROADCAST, OpKind.ALL_GATHER)


@dataclass(slots=True, eq=False)
class OpRecord:
    """The receipt data collected for one operation."""

    seq: int
    plan: Plan | None = None  # None until the operation has completed on this machine.
    parts: dict[int, Digest] = field(default_factory=dict)  # Part roots, computed here or by their sender.
    result: Digest | None = None
    # The root of each local rank's copy of the result.
    rank_roots: dict[int, Digest] = field(default_factory=dict)
    reports: dict[int, OpDigests] = field(default_factory=dict)  # By host index, including this machine.
    num_digests: int = 0  # The approximate number of digests in this record when it was last counted.
    state: str = "open"  # `open`, `kept` (the local digests are computed), `agreed` or `differs`.
    text: str = ""  # Describes the difference if `state` is `differs`.


@dataclass(slots=True, eq=False)
class PendingReceipt:
    """A complete operation that is waiting for its digests or for the result of their comparison."""

    op: Op
    intervals: dict[int, tuple[int, int]]  # Each reading rank's (start, stop) in the machine's result buffer.
    pending_ranks: set[int]  # Local ranks that have not reported the digest of their result yet.
    roots: dict[tuple[int, int], Digest] | None = None  # By interval. None until the driver has hashed them.


class ReceiptLog:
    """The receipts of one group on one machine. Only groups whose options enable receipts have a log."""

    def __init__(self, group: GroupState) -> None:
        self.group = group
        self.verify = group.options.verify
        self.records: OrderedDict[int, OpRecord] = OrderedDict()
        self.pending: dict[int, PendingReceipt] = {}
        self.difference_reported = False
        self._num_digests = 0
        self._completing_seq = 0  # The operation that is being completed. The group closes it after the call.

    def on_op_completed(self, op: Op, now: float, out: list[Effect]) -> None:
        """Start computing the receipt of an operation that has completed on this machine."""
        local_plan = op.local_plan
        plan = op.local_plan.plan
        group = self.group
        record = self._get_or_create_record(op.seq)
        if record is None:
            return
        record.plan = plan
        if plan.descriptor.kind == OpKind.BARRIER:
            record.state = "agreed"
            self._enforce_limits(record)
            return
        op.receipt_pending = True
        readers = [rank for rank in sorted(local_plan.result_intervals) if group.local_ranks.get(rank)]
        intervals = {
            rank: (local_plan.result_intervals[rank].start, local_plan.result_intervals[rank].stop)
            for rank in readers
        }
        if not intervals and plan.descriptor.kind in SHARED_RESULT_KINDS:
            # No local rank reads the result, as on a broadcast's source. Hash it under the dummy rank -1.
            intervals[-1] = (0, plan.result_nbytes(group.my_host))
        pending_ranks = {rank for rank in readers if rank not in record.rank_roots}
        pending = self.pending[op.seq] = PendingReceipt(op, intervals, pending_ranks)
        if intervals:
            unique_intervals = tuple(sorted(set(intervals.values())))
            out.append(HashResult(op.gid, op.seq, unique_intervals, self.verify))
        else:
            pending.roots = {}
        self._completing_seq = op.seq
        self._try_publish(op.seq, now, out)
        self._completing_seq = 0

    def on_rank_digest(self, rank: int, seq: int, root: Digest, now: float, out: list[Effect]) -> None:
        """Record the digest of the result as a local rank received it."""
        record = self._get_or_create_record(seq)
        if record is not None:
            record.rank_roots[rank] = root
        if seq in self.pending:
            self.pending[seq].pending_ranks.discard(rank)
            self._try_publish(seq, now, out)

    def on_result_hashed(self, seq: int, roots: list[Digest], now: float, out: list[Effect]) -> None:
        """Record the digests that the driver computed for this machine's result."""
        pending = self.pending.get(seq)
        if pending is not None:
            pending.roots = dict(zip(sorted(set(pending.intervals.values())), roots, strict=True))
            self._try_publish(seq, now, out)

    def on_rank_left(self, now: float, out: list[Effect]) -> None:
        """Stop waiting for digests from local ranks that have left."""
        for seq in list(self.pending):
            self._try_publish(seq, now, out)

    def on_host_failed(self, host: int, reason: str, now: float, out: list[Effect]) -> None:
        """Fail the group if verification is still waiting for a receipt from a machine that has failed."""
        unverified = [seq for seq in sorted(self.pending) if host in self.missing_hosts(seq)]
        if unverified:
            text = (
                f"Operation {unverified[0]} could not be verified because "
                f"{self.group.machine_text(host)} failed before its receipt arrived: {reason}"
            )
            self.group.fail(unverified[0], "RankLost", text, now, out)

    def _try_publish(self, seq: int, now: float, out: list[Effect]) -> None:
        """Publish the local digests of a pending receipt if all of them are available."""
        pending = self.pending[seq]
        if seq not in self.group.ops:
            del self.pending[seq]  # The operation failed.
            return
        pending.pending_ranks = {rank for rank in pending.pending_ranks if self.group.local_ranks.get(rank)}
        if pending.roots is not None and not pending.pending_ranks:
            self._publish(pending, now, out)

    def _publish(self, pending: PendingReceipt, now: float, out: list[Effect]) -> None:
        """Record this machine's digests, send them to the other machines, and compare them if possible."""
        op = pending.op
        plan = pending.op.local_plan.plan
        my_host = self.group.my_host
        record = self.records.get(op.seq)
        assert pending.roots is not None
        if record is not None and my_host not in record.reports:
            roots = {part.index: root for part in plan.parts if (root := op.part_root(part.index))}
            record.parts |= roots
            record.result = pending.roots.get((0, plan.result_nbytes(my_host)))
            deviating_ranks = [
                (rank, record.rank_roots[rank].hex())
                for rank, interval in sorted(pending.intervals.items())
                if rank in record.rank_roots and record.rank_roots[rank] != pending.roots[interval]
            ]
            hex_roots = {part: root.hex() for part, root in roots.items()}
            contributed = [(part, hex_roots[part]) for part in roots if plan.parts[part].host == my_host]
            shared_result = record.result if plan.descriptor.kind in SHARED_RESULT_KINDS else None
            record.reports[my_host] = OpDigests(
                descriptor=plan.descriptor.digest(op.seq).hex(),
                contributed=contributed[:RECEIPT_ROWS],
                all_parts=digest_parts(hex_roots) if len(roots) == len(plan.parts) else "",
                result=shared_result.hex() if shared_result else "",
                deviating_ranks=deviating_ranks[:RECEIPT_ROWS],
            )
            record.state = "kept"
            self._enforce_limits(record)
            for host in range(len(self.group.hosts)):
                if host != my_host:
                    self.send_digests(host, op.seq, out)
        if not self.verify or not self.group.live_ranks:
            self._release(op.seq, now, out)
        if record is not None:
            self._compare_reports(record, now, out)

    def _release(self, seq: int, now: float, out: list[Effect]) -> None:
        """Remove a pending receipt, which allows its operation to be closed."""
        pending = self.pending.pop(seq, None)
        if pending is not None:
            pending.op.receipt_pending = False
            if seq != self._completing_seq:
                self.group.update_op(pending.op, now, out)

    def on_receipt(self, host: int, message: OpReceipt, now: float, out: list[Effect]) -> None:
        """Record another machine's digests, and reply with the local ones if it asks for them."""
        record = self._get_or_create_record(message.seq)
        if record is None:
            return
        if message.ask:
            self.send_digests(host, message.seq, out)
        if host in record.reports:
            return
        record.reports[host] = message.report
        for part, root in message.report.contributed:
            record.parts.setdefault(part, Digest(bytes.fromhex(root)))
        self._enforce_limits(record)
        self._compare_reports(record, now, out)

    def _compare_reports(self, record: OpRecord, now: float, out: list[Effect]) -> None:
        """Compare the digests once every machine has reported, and act on the result."""
        plan = record.plan
        group = self.group
        if plan is None or record.state != "kept" or len(record.reports) < len(group.hosts):
            return
        source = plan.descriptor.root if plan.descriptor.kind == OpKind.BROADCAST else -1
        divergence = compare([host.ranks for host in group.hosts], len(plan.parts), record.reports, source)
        if divergence is None:
            record.state = "agreed"
            if self.verify and record.seq in self.pending:
                out.extend(NotifyVerified(group.gid, record.seq, rank) for rank in group.live_ranks)
                self._release(record.seq, now, out)
            return
        description = describe(divergence, [group.machine_text(host) for host in range(len(group.hosts))])
        record.state = "differs"
        record.text = (
            f"Operation {record.seq} {plan.descriptor.describe()} of group {group.name!r}: {description}."
        )
        if self.verify:
            group.fail(record.seq, "IntegrityError", record.text, now, out)
        elif not self.difference_reported:
            self.difference_reported = True
            text = f"Receipts differ. {record.text}"[:4000]
            out.extend(SendNotice(group.gid, rank, text) for rank in group.live_ranks)

    def send_digests(self, host: int, seq: int, out: list[Effect], *, ask: bool = False) -> None:
        """Send the local digests to a machine if they are ready. With `ask`, also request its digests."""
        record = self.records.get(seq)
        group = self.group
        if record is not None and group.my_host in record.reports:
            message = OpReceipt(gid=group.gid_hex, seq=seq, report=record.reports[group.my_host], ask=ask)
            out.append(Send(group.hosts[host].peer, message))

    def request_missing(self, seq: int, out: list[Effect]) -> None:
        """Request the digests of a complete operation from the machines that have not reported them."""
        record = self.records.get(seq)
        for host in range(len(self.group.hosts)):
            if record is not None and host not in record.reports:
                self.send_digests(host, seq, out, ask=True)

    def missing_hosts(self, seq: int) -> list[int]:
        """Return the machines whose digests are still needed to verify an operation."""
        record = self.records.get(seq)
        if record is None or not self.verify or seq not in self.pending:
            return []
        return [host for host in range(len(self.group.hosts)) if host not in record.reports]

    def _get_or_create_record(self, seq: int) -> OpRecord | None:
        """Return an operation's record, creating it if needed. None if `seq` is too old or far ahead."""
        record = self.records.get(seq)
        if record is None:
            if not self.group.watermark - MAX_RECORDS <= seq < self.group.watermark + MAX_RECORDS:
                return None
            record = self.records[seq] = OpRecord(seq)
        return record

    def _enforce_limits(self, record: OpRecord) -> None:
        """Recount a record's digests, and evict the oldest unused records if a limit is exceeded."""
        self._num_digests -= record.num_digests
        # The constants count the single-digest fields: three in each report, and about two in the record.
        reported = sum(
            3 + len(report.contributed) + len(report.deviating_ranks) for report in record.reports.values()
        )
        record.num_digests = 2 + len(record.parts) + len(record.rank_roots) + reported
        self._num_digests += record.num_digests
        while len(self.records) > MAX_RECORDS or (self._num_digests > MAX_DIGESTS and len(self.records) > 64):
            seq, oldest = next(iter(self.records.items()))
            if seq in self.pending or seq in self.group.ops:
                return
            self._num_digests -= oldest.num_digests
            del self.records[seq]
