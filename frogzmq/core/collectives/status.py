"""What a peer can say about its groups: snapshots for ``peek`` and words for error messages."""

from __future__ import annotations

from typing import Any

from frogzmq.core.collectives.group import Group
from frogzmq.core.collectives.op import Op
from frogzmq.core.collectives.receipts import OpRecord, receipt_digest
from frogzmq.core.connections.table import PeerTable
from frogzmq.core.plan import Plan
from frogzmq.wire.frames import MESSAGE_SEQ, split_seq

MAX_OPS_SHOWN = 64
MAX_WAITS_SHOWN = 16  # Ranks elsewhere that were waited for; those of this machine are all told.


def explain(group: Group, seq: int, peers: PeerTable) -> str:
    """Why op ``seq`` is not done: which ranks have not arrived, and whether they are alive."""
    if group.limit is not None and seq >= group.limit[0] and (seq < MESSAGE_SEQ or group.broken):
        return group.limit[2]
    if seq >= MESSAGE_SEQ:
        return group.messages.explain(*split_seq(seq))
    op = group.ops.get(seq)
    if op is None:
        return f"op {seq} {'has completed on this machine' if seq < group.done else 'was not called yet'}"
    if op.complete and op.watched:
        late = group.receipts.awaited(seq) if group.receipts is not None else []
        names = ", ".join(group.machine(host) for host in late) or "its ranks"
        return f"op {seq} has completed on this machine and waits for the receipts of {names}"
    words = [
        f"rank {rank} alive, "
        + (f"has handed over {op.ready[rank]} bytes so far" if rank in op.posted else "not arrived")
        for rank, alive in group.local.items()
        if not op.handed_over(rank) and alive
    ]
    words += _elsewhere(group, op, peers) if op.plan is not None else []
    return "; ".join(words) or f"op {seq} has every contribution and is being reduced"


def _elsewhere(group: Group, op: Op, peers: PeerTable) -> list[str]:
    """What is missing from other machines. Where some say that ranks of theirs are late, that is why."""
    lacking = sorted(op.lacking())
    known = any(op.awaited.get(host) for host in lacking)
    words = []
    for host in lacking:
        late = op.awaited.get(host)
        up = peers.is_up(group.hosts[host].peer)
        if late and up:
            name = group.members[group.hosts[host].ranks[0]].who.name
            ranks = f"ranks {', '.join(map(str, late))}" if len(late) > 1 else f"rank {late[0]}"
            words.append(f"{ranks} on machine {name} alive, not arrived")
        elif not up or not known:
            state = "alive" if up else "not reachable"
            words.append(f"{group.machine(host)} {state}, its contribution has not arrived in full")
    return words


def group_snapshot(group: Group, now: float) -> dict[str, Any]:
    forming = group.forming is not None and not group.forming.settled
    state = "broken" if group.broken else "forming" if forming else "running"
    in_flight = [  # without brief ones that nobody needs any more: see ``LocalPlan.brief``
        op
        for _, op in sorted(group.ops.items())
        if not op.complete or op.unconsumed or op.watched or group.needed(op)
    ]
    return {
        **past_snapshot(group),
        "mode": str(group.options.mode),
        "order": str(group.options.order),
        "state": state,
        "error": group.limit[2] if group.limit is not None else "",
        "gone": sorted({*group.gone, *(r for host in group.given_up for r in group.hosts[host].ranks)}),
        "ranks": [
            {
                "rank": rank,
                "pid": group.members[rank].pid,
                "alive": alive,
                "called": group.next_post.get(rank, 1) - 1,
            }
            for rank, alive in sorted(group.local.items())
        ],
        "lines": {
            "bits_per_s": group.plans.tables[-1].rates,
            "shares": group.plans.tables[-1].shares,
            "from_op": group.plans.tables[-1].first,
        },
        "ops": [_op_snapshot(group, op, now) for op in in_flight[:MAX_OPS_SHOWN]],
        "ops_in_flight": len(in_flight),
        "mail": group.messages.snapshot(now),
        "recent": [
            {"seq": seq, "what": op.plan.descriptor.describe(), "observed": observed(group, op)}
            for seq, op in group.recent
            if op.plan is not None
        ],
    }


def waits_snapshot(group: Group) -> dict[str, Any]:
    """Who was waited for, longest first (``core.collectives.stragglers`` says what that is).

    ``share`` is the part of the group's time, ``time_s``, which began with the end of its first operation: at
    ``began_at`` of this machine's monotonic clock (None: there was none yet).
    """
    waits = group.stragglers
    host_of = {rank: index for index, host in enumerate(group.hosts) for rank in host.ranks}
    return {
        "began_at": waits.began,
        "time_s": waits.seconds,
        "for": [
            {
                "ranks": row.ranks,
                "peer": group.hosts[row.host].peer,
                "local": row.host == group.here,
                "waited_s": row.seconds,
                "share": min(row.seconds / waits.seconds, 1.0),  # sums of floats may end a little above
            }
            for index, row in enumerate(waits.most(host_of))
            if index < MAX_WAITS_SHOWN or row.host == group.here
        ],
    }


def past_snapshot(group: Group) -> dict[str, Any]:
    """What is still told of a group that is over."""
    return {
        "gid": group.hex,
        "job": group.job,
        "name": group.name,
        "size": group.size,
        "ops_done": group.ops_done,
        "hosts": [
            {"peer": host.peer, "name": group.members[host.ranks[0]].who.name, "ranks": list(host.ranks)}
            for host in group.hosts
        ],
        "waits": waits_snapshot(group),
    }


def receipts_of(group: Group) -> list[dict[str, Any]]:
    records = sorted(group.receipts.records.items()) if group.receipts is not None else []
    return [_receipt(group, record, record.plan) for _, record in records if record.plan is not None]


def _receipt(group: Group, record: OpRecord, plan: Plan) -> dict[str, Any]:
    descriptor = plan.descriptor
    digest = descriptor.digest(record.seq)
    result = record.result
    roots = [record.parts.get(part.index) for part in plan.parts]
    known = [root for root in roots if root is not None]
    whole = receipt_digest(record.seq, digest, known, result) if result and len(known) == len(roots) else None
    said = record.heard.get(group.here)
    names = [group.members[host.ranks[0]].who.name for host in group.hosts]
    return {
        "group": group.name,
        "gid": group.hex,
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
        "receipt": whole.hex() if whole else None,
        "got": {str(rank): root.hex() for rank, root in sorted(record.got.items())},
        "root": descriptor.root,
        "host": group.here,
        "machines": [
            {"name": name, "ranks": list(host.ranks)} for name, host in zip(names, group.hosts, strict=True)
        ],
        "said": said
        and {
            key: list(map(list, row)) if isinstance(row, list) else row for key, row in said.plain().items()
        },
    }


def _op_snapshot(group: Group, op: Op, now: float) -> dict[str, Any]:
    plan = op.plan
    missing = list[int]()
    if plan is not None:
        seen = {rank for ranks, _, _ in op.observed for rank in ranks}
        due = [part for part in plan.parts if part.host == group.here or part.index in op.local.part_left]
        missing = [rank for part in due for rank in part.ranks if rank not in seen]
    return {
        "seq": op.seq,
        "what": plan.descriptor.describe() if plan is not None else "not called here yet",
        "mode": str(plan.mode) if plan is not None else "",
        "age_s": now - op.opened_at,
        "pieces": op.local.pieces_left if plan is not None else 0,
        "pieces_done": sum(op.piece_done),
        "complete": op.complete,
        "observed": observed(group, op),
        "missing": missing,
    }


def observed(group: Group, op: Op) -> list[dict[str, Any]]:
    """Contributions in the order in which this machine observed them."""
    return [
        {"ranks": list(ranks), "peer": group.hosts[host].peer, "local": host == group.here, "at_s": at}
        for ranks, host, at in op.observed
    ]
