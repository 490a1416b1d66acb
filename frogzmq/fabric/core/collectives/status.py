"""Status reports about a peer's groups: snapshots for `peek` and explanations for error messages."""

from __future__ import annotations

from typing import Any

from frogzmq.base.text import format_ranks
from frogzmq.fabric.core.collectives.group import Group
from frogzmq.fabric.core.collectives.op import HASH_ROLE, ChunkKey, Op
from frogzmq.fabric.core.collectives.receipts import OpRecord, receipt_digest
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.plan.model import Plan
from frogzmq.fabric.wire.frames import MESSAGE_SEQ, split_seq

MAX_OPS_SHOWN = 64
MAX_STRAGGLERS_SHOWN = 16  # Limits the stragglers listed from other machines. Local ranks are always listed.


def explain(group: Group, seq: int, peers: PeerTable) -> str:
    """Explain why operation `seq` has not finished: which ranks are late and whether they are alive.

    The result is a fragment that the client appends to its timeout error.
    """
    failure = group.first_failure
    if failure is not None and seq >= failure.seq and (seq < MESSAGE_SEQ or group.broken):
        return failure.text
    if seq >= MESSAGE_SEQ:
        return group.messages.explain(*split_seq(seq))
    op = group.ops.get(seq)
    if op is None:
        state = "has completed" if seq < group.watermark else "has not started"
        return f"operation {seq} {state} on this machine"
    if op.complete and op.receipt_pending:
        missing_hosts = group.receipts.missing_hosts(seq) if group.receipts is not None else []
        names = ", ".join(group.machine_text(host) for host in missing_hosts) or "its ranks"
        return f"operation {seq} has completed on this machine and is waiting for receipts from {names}"
    reasons = []
    for rank in group.live_ranks:
        if op.has_contributed(rank):
            continue
        if rank in op.posted:
            reasons.append(
                f"rank {rank} is alive but has contributed only {op.ready_bytes[rank]} bytes so far"
            )
        else:
            reasons.append(f"rank {rank} is alive but has not called the operation")
    if op.plan is not None:
        reasons += _explain_remote(group, op, peers)
    return "; ".join(reasons) or f"operation {seq} has all contributions and is being reduced"


def _explain_remote(group: Group, op: Op, peers: PeerTable) -> list[str]:
    """Describe what is missing from other machines.

    If some machines have reported late ranks, those ranks are the cause, and the other reachable machines are
    not listed.
    """
    missing = op.missing_chunks()
    missing_hosts = set(missing)
    if op.local_plan.plan.routes:  # A late rank's data may come through another machine.
        missing_hosts.update(host for host, late in op.late_remote_ranks.items() if late)
    cause_known = any(op.late_remote_ranks.get(host) for host in missing_hosts)
    reasons = []
    for host in sorted(missing_hosts):
        late_ranks = op.late_remote_ranks.get(host)
        is_up = peers.is_up(group.hosts[host].peer)
        if late_ranks and is_up:
            name = group.identities[host].name
            reasons.append(f"waiting for {format_ranks(late_ranks)} on machine {name} (alive) to contribute")
        elif not is_up or not cause_known:
            state = "alive" if is_up else "not reachable"
            reasons.append(
                f"{group.machine_text(host)} is {state} and {_describe_missing(op, missing.get(host, []))}"
            )
    return reasons


def _describe_missing(op: Op, keys: list[ChunkKey]) -> str:
    if not keys or any(role != HASH_ROLE for role, _, _ in keys):
        return "its contribution has not fully arrived"
    ranks = [rank for _, part, _ in keys for rank in op.local_plan.plan.parts[part].ranks]
    return f"the contribution hash of {format_ranks(ranks)} has not arrived"


def group_snapshot(group: Group, now: float) -> dict[str, Any]:
    """Return the state of an active group for `peek`, as JSON-compatible values.

    The key `lines` holds the agreed bandwidths, `mail` the point-to-point messages, and `gone` the ranks that
    have left or failed.
    """
    state = "running"
    if group.broken:
        state = "broken"
    elif group.is_forming:
        state = "forming"
    # Leave out operations that are open only because closing them is deferred (`LocalPlan.can_defer_close`).
    in_flight = [
        op
        for _, op in sorted(group.ops.items())
        if not op.complete or op.unconsumed or op.receipt_pending or group.is_needed(op)
    ]
    return {
        **summary_snapshot(group),
        "mode": str(group.options.mode),
        "order": str(group.options.order),
        "state": state,
        "error": group.first_failure.text if group.first_failure is not None else "",
        "gone": group.gone_ranks,
        "ranks": [
            {
                "rank": rank,
                "pid": group.members[rank].pid,
                "alive": alive,
                "called": group.next_seq_by_rank.get(rank, 1) - 1,
            }
            for rank, alive in sorted(group.local_ranks.items())
        ],
        "lines": {
            "bits_per_s": group.plans.tables[-1].host_rates,
            "sites": list(group.plans.tables[-1].site_of),
            "shares": group.plans.tables[-1].shares,
        },
        "ops": [_op_snapshot(group, op, now) for op in in_flight[:MAX_OPS_SHOWN]],
        "ops_in_flight": len(in_flight),
        "mail": group.messages.snapshot(now),
        "recent": [
            {"seq": seq, "what": op.plan.descriptor.describe(), "observed": arrival_order(group, op)}
            for seq, op in group.recent
            if op.plan is not None
        ],
    }


def waits_snapshot(group: Group) -> dict[str, Any]:
    """Return the ranks that kept the group waiting, longest first, as defined in `stragglers`.

    `share` is a rank's wait as a fraction of `time_s`. That period starts when the group's first operation
    completes, at `began_at` on this machine's monotonic clock. `began_at` is None until then.
    """
    stragglers = group.stragglers
    host_of = {rank: index for index, host in enumerate(group.hosts) for rank in host.ranks}
    return {
        "began_at": stragglers.began_at,
        "time_s": stragglers.elapsed_s,
        "for": [
            {
                "ranks": row.ranks,
                "peer": group.hosts[row.host].peer,
                "local": row.host == group.my_host,
                "waited_s": row.seconds,
                "share": min(row.seconds / stragglers.elapsed_s, 1.0),  # Rounding can push the ratio above 1.
            }
            for index, row in enumerate(stragglers.longest_waits(host_of))
            if index < MAX_STRAGGLERS_SHOWN or row.host == group.my_host
        ],
    }


def summary_snapshot(group: Group) -> dict[str, Any]:
    """Return the part of a group's snapshot that is kept after the group has closed."""
    return {
        "gid": group.gid_hex,
        "job": group.job,
        "name": group.name,
        "size": group.size,
        "ops_done": group.ops_done,
        "hosts": [
            {"peer": host.peer, "name": group.members[host.ranks[0]].who.name, "ranks": list(host.ranks)}
            for host in group.hosts
        ],
        "waits": waits_snapshot(group),
        "broken_by": _breaking_departure(group),
    }


def _breaking_departure(group: Group) -> dict[str, Any] | None:
    """Describe the rank whose departure has made an operation fail. One that has just finished has not."""
    failure = group.first_reported
    if failure is None or failure.loss is None or failure.loss.rank is None:
        return None
    return {"rank": failure.loss.rank, "text": failure.text}


def receipts_of(group: Group) -> list[dict[str, Any]]:
    """Return the receipts that this machine keeps for a group, ordered by sequence number."""
    records = sorted(group.receipts.records.items()) if group.receipts is not None else []
    return [_receipt(group, record, record.plan) for _, record in records if record.plan is not None]


def _receipt(group: Group, record: OpRecord, plan: Plan) -> dict[str, Any]:
    """Convert a record to JSON-compatible values.

    The key `said` holds this machine's `OpDigests`, and `got` the digest of each local rank's result. The
    top-level `root` is the root rank, whereas a part's `root` is its Merkle root.
    """
    descriptor = plan.descriptor
    digest = descriptor.digest(record.seq)
    result = record.result
    roots = [record.parts.get(part.index) for part in plan.parts]
    known_roots = [root for root in roots if root is not None]
    receipt = None
    if result and len(known_roots) == len(roots):
        receipt = receipt_digest(record.seq, digest, known_roots, result)
    report = record.reports.get(group.my_host)
    names = [who.name for who in group.identities]
    return {
        "group": group.name,
        "gid": group.gid_hex,
        "seq": record.seq,
        "kind": descriptor.kind.name.lower(),
        "what": descriptor.describe(),
        "state": record.state,
        "difference": record.text,
        "descriptor": digest.hex(),
        "parts": [
            {"machine": names[part.host], "ranks": list(part.ranks), "root": root.hex() if root else None}
            for part, root in zip(plan.parts, roots, strict=True)
        ],
        "result": result.hex() if result else None,
        "receipt": receipt.hex() if receipt else None,
        "got": {str(rank): root.hex() for rank, root in sorted(record.rank_roots.items())},
        "root": descriptor.root,
        "host": group.my_host,
        "machines": [
            {"name": name, "ranks": list(host.ranks)} for name, host in zip(names, group.hosts, strict=True)
        ],
        "said": report.model_dump(mode="json") if report else None,
    }


def _op_snapshot(group: Group, op: Op, now: float) -> dict[str, Any]:
    plan = op.plan
    missing = list[int]()
    if plan is not None:
        seen = {rank for ranks, _, _ in op.observed for rank in ranks}
        expected_parts = [
            part
            for part in plan.parts
            if part.host == group.my_host or part.index in op.local_plan.chunks_per_part
        ]
        missing = [
            rank
            for part in expected_parts
            for rank in part.ranks
            if rank not in seen or part.index in op.hashes.unverified
        ]
    return {
        "seq": op.seq,
        "what": plan.descriptor.describe() if plan is not None else "not called on this machine yet",
        "mode": str(plan.mode) if plan is not None else "",
        "age_s": now - op.opened_at,
        "pieces": op.local_plan.num_local_pieces if plan is not None else 0,
        "pieces_done": sum(op.piece_done),
        "complete": op.complete,
        "observed": arrival_order(group, op),
        "missing": missing,
    }


def arrival_order(group: Group, op: Op) -> list[dict[str, Any]]:
    """Return an operation's contributions in the order in which they arrived on this machine."""
    return [
        {
            "ranks": list(ranks),
            "peer": group.hosts[host].peer,
            "local": host == group.my_host,
            "at_s": elapsed_s,
        }
        for ranks, host, elapsed_s in op.observed
    ]
