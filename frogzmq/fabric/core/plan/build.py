"""Builds the plan for an operation."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod

from frogzmq.base.types import DTYPES, REDUCING, Descriptor, Mode, OpKind, Order
from frogzmq.errors import Mismatch
from frogzmq.fabric.core.connections.contact import AMPLE_BPS
from frogzmq.fabric.core.plan.chunk_size import best_chunk_bytes
from frogzmq.fabric.core.plan.layouts import gather_layout, scatter_layout
from frogzmq.fabric.core.plan.model import (
    COMBINING_KINDS,
    GATHER_KINDS,
    SCATTER_KINDS,
    Machine,
    Part,
    Plan,
)
from frogzmq.fabric.core.plan.ring import (
    ring_chunks_of_spans,
    ring_ranges,
    split_ring_spans,
)
from frogzmq.fabric.core.plan.routes import Router, Sites
from frogzmq.fabric.core.plan.spans import (
    ALIGN,
    split_spans,
)
from frogzmq.fabric.wire.blocks import BLOCK_BYTES
from frogzmq.fabric.wire.limits import CHUNK_BYTES

# All machines must make identical plans, so increment this whenever the planning rules change.
PLAN_VERSION = 9
TWO_HOST_SHARD_BYTES = 2 << 20
"""The minimum size at which an all_reduce between two machines is sharded, unless it may be compressed.

Both modes send the same number of bytes, but sharding reduces each byte once instead of twice. The results of
one half are sent while the inputs of the other half arrive, so sharding adds no time if sending half the
tensor takes longer than the one-way latency. The drawback is that the operation fails if the other machine
fails before it has sent its half of the result.
"""
# The limit on the chunk size doubles for a tensor of this many chunks, and again for a very large one.
LARGE_TENSOR_CHUNKS = 16
VERY_LARGE_TENSOR_CHUNKS = 48


def resolve_mode(descriptor: Descriptor, hosts: int, mode: Mode, small_bytes: int) -> Mode:
    """Resolve mode `auto` to `faithful` or `shard`.

    `faithful` needs only one exchange. It is chosen for small tensors, where latency dominates, for gathers
    and scatters, and for two machines, except for a large all_reduce. Everything else uses `shard`.
    """
    if mode != Mode.AUTO:
        return mode
    if hosts == 2 and descriptor.kind == OpKind.ALL_REDUCE and descriptor.nbytes >= TWO_HOST_SHARD_BYTES:
        return Mode.SHARD
    if hosts <= 2 or descriptor.nbytes <= small_bytes or descriptor.kind in (*GATHER_KINDS, *SCATTER_KINDS):
        return Mode.FAITHFUL
    return Mode.SHARD


def is_sharded(descriptor: Descriptor, hosts: int, mode: Mode, small_bytes: int) -> bool:
    """Return whether the operation can be divided among owners, which makes its plan depend on bandwidth."""
    if descriptor.kind in (*GATHER_KINDS, *SCATTER_KINDS, OpKind.BARRIER):
        return False
    return resolve_mode(descriptor, hosts, mode, small_bytes) == Mode.SHARD


def may_compress(rate_bps: float) -> bool:
    """Return whether a link is slow enough that its machines may compress floats.

    `AMPLE_BPS` only says that the link has had spare capacity, which may be due to compression.
    """
    return rate_bps <= AMPLE_BPS


def _exchanges_parts(descriptor: Descriptor, parts: int, rate_bps: float | None) -> bool:
    """Return whether an all_reduce in mode `auto` is `faithful` at any size.

    Two machines send as many values either way, but a gradient has fewer significant bits than a sum of two.
    It is therefore smaller when compressed, and takes half the time to compress.
    """
    is_float = DTYPES[descriptor.dtype].kind in ("float", "half", "complex")
    return parts == 2 and is_float and rate_bps is not None and may_compress(rate_bps)


def uses_sites(descriptor: Descriptor, mode: Mode, small_bytes: int) -> bool:
    """Return whether an operation is routed between the sites of a group that has several.

    A small operation keeps its single exchange. Nothing can be saved if each input is needed unchanged, and
    by only one machine.
    """
    if descriptor.nbytes <= small_bytes:
        return False
    if descriptor.kind in (OpKind.REDUCE, OpKind.REDUCE_SCATTER):
        return mode != Mode.FAITHFUL
    return descriptor.kind in (OpKind.ALL_REDUCE, OpKind.BROADCAST, OpKind.ALL_GATHER)


def make_parts(descriptor: Descriptor, hosts: Sequence[Machine], order: Order) -> tuple[Part, ...]:
    """Return the parts of an operation, in the order in which they are reduced or concatenated."""
    host_of = {rank: index for index, host in enumerate(hosts) for rank in host.ranks}
    if descriptor.kind in (OpKind.BROADCAST, OpKind.SCATTER):
        return (Part(0, host_of[descriptor.root], (descriptor.root,)),)
    if descriptor.kind in COMBINING_KINDS and order == Order.MACHINE and len(hosts) > 1:
        return tuple(Part(i, i, host.ranks) for i, host in enumerate(hosts))
    # On a single machine, order `machine` also means one reduction in rank order.
    return tuple(Part(rank, host_of[rank], (rank,)) for rank in sorted(host_of))


def make_plan(  # noqa: PLR0913 - most arguments are keywords
    descriptor: Descriptor,
    hosts: tuple[Machine, ...],
    mode: Mode,
    order: Order,
    *,
    chunk_bytes: int,
    small_bytes: int,
    shares: Sequence[float] | None = None,
    rate_bps: float | None = None,
    sites: Sites | None = None,
    site_order: bool = False,
) -> Plan:
    """Build the plan for one operation.

    `shares` gives the relative shard size of each machine, or is None for equal shards. `rate_bps` is the
    rate of the slowest link, or None for chunks of the full size. Without `sites`, the plan is flat.
    `site_order` allows a plan with routes to reduce site by site, which changes the rounding.

    Raises:
        Mismatch: If this group cannot run the operation, for example because the root is not a member.
    """
    ranks = [rank for host in hosts for rank in host.ranks]
    problem = descriptor.group_mismatch(ranks)
    if problem:
        raise Mismatch(f"{descriptor.describe()}: {problem}")
    resolved_mode = resolve_mode(descriptor, len(hosts), mode, small_bytes)
    parts = make_parts(descriptor, hosts, order)
    if mode == Mode.AUTO and len(hosts) == 2 and _exchanges_parts(descriptor, len(parts), rate_bps):
        resolved_mode = Mode.FAITHFUL
    largest = max(descriptor.input_bytes(part.ranks[0], len(ranks)) for part in parts)
    if not uses_sites(descriptor, mode, small_bytes):
        sites = None
    turn_bytes = None
    if sites is None:
        owners, weights = _owners(descriptor, hosts, resolved_mode, shares)
        # The other segments of a tensor keep the links busy too.
        tensor_bytes = prod(descriptor.shape) * descriptor.itemsize if descriptor.segment else largest
        has_owners = is_sharded(descriptor, len(hosts), mode, small_bytes) and sum(map(bool, weights)) > 1
        takes_turns = has_owners and order != Order.GLOO
        chunk_bytes = _max_chunk_bytes(tensor_bytes, chunk_bytes, len(hosts), takes_turns=takes_turns)
        if rate_bps is not None:
            turn_bytes = best_chunk_bytes(tensor_bytes, len(hosts), rate_bps)
    else:
        chunk_bytes = min(chunk_bytes, sites.span_bytes(largest))
        if descriptor.kind == OpKind.ALL_GATHER and chunk_bytes > BLOCK_BYTES:
            chunk_bytes -= chunk_bytes % BLOCK_BYTES  # New bandwidths must not move the cached blocks.
        owners, weights = [0], [1.0]  # The routes name the owners.
    max_span_bytes = max(ALIGN, chunk_bytes // ALIGN * ALIGN)
    ranges = ring_ranges(descriptor, len(ranks)) if order == Order.GLOO else ()
    layout = None
    if descriptor.kind in GATHER_KINDS:
        part_spans, layout = gather_layout(descriptor, hosts, parts, max_span_bytes)
    elif descriptor.kind in SCATTER_KINDS:
        part_spans, layout = scatter_layout(
            descriptor, hosts, parts, max_span_bytes, [ring_range.start for ring_range in ranges]
        )
    else:
        if ranges:
            spans = split_ring_spans(ranges, owners, weights, max_span_bytes)
        else:
            spans = split_spans(descriptor.nbytes, owners, weights, max_span_bytes, turn_bytes)
        part_spans = (spans,) * len(parts)
    ring_chunks = ring_chunks_of_spans(part_spans[0], ranges) if ranges else ()
    # In mode `auto`, gradients do not pay for hashing, even if their plan is `faithful`.
    is_exempt = mode == Mode.AUTO and descriptor.kind in REDUCING and largest > small_bytes
    verifies_hashes = len(hosts) > 1 and resolved_mode == Mode.FAITHFUL and not is_exempt
    plan = Plan(
        descriptor,
        hosts,
        resolved_mode,
        order,
        parts,
        part_spans,
        layout,
        ring_chunks,
        verifies_hashes=verifies_hashes,
        announces_hashes=verifies_hashes and largest > small_bytes,
    )
    return plan if sites is None else Router(plan, sites, mode, site_order).routed


def _max_chunk_bytes(tensor_bytes: int, chunk_bytes: int, hosts: int, *, takes_turns: bool) -> int:
    """Return the limit on the chunks of a flat plan, which is higher for a large tensor.

    Only owners that take turns use smaller chunks on a slow link, so other plans have a lower limit.
    """
    if tensor_bytes >= VERY_LARGE_TENSOR_CHUNKS * chunk_bytes:
        return min((4 if takes_turns else 2) * chunk_bytes, CHUNK_BYTES)
    if tensor_bytes >= LARGE_TENSOR_CHUNKS * chunk_bytes and (takes_turns or hosts == 2):
        return min(2 * chunk_bytes, CHUNK_BYTES)
    return chunk_bytes


def _owners(
    descriptor: Descriptor, hosts: Sequence[Machine], mode: Mode, shares: Sequence[float] | None
) -> tuple[list[int], list[float]]:
    """Return the host indices of the owners and the relative size of each owner's shard."""
    if descriptor.kind == OpKind.BARRIER:
        return [0], [1.0]
    root = next((i for i, host in enumerate(hosts) if descriptor.root in host.ranks), 0)
    if mode == Mode.FAITHFUL:
        return [root], [1.0]  # Nothing is sharded, so more owners would only add span boundaries.
    weights = list(shares) if shares is not None else [1.0] * len(hosts)
    if descriptor.kind == OpKind.BROADCAST and len(hosts) > 1:
        weights[root] = 0.0  # The source sends each byte once, and the other machines forward it.
    return list(range(len(hosts))), weights
