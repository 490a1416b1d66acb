"""Chunks are as large as the link's rate allows, because each one has a fixed cost."""

import pytest

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.fabric.core.plan.build import make_plan
from frogzmq.fabric.core.plan.chunk_size import (
    CHUNK_COST_S,
    INTERNET_BPS,
    LAN_BPS,
    best_chunk_bytes,
    slowest_rate,
)
from frogzmq.fabric.core.plan.model import make_hosts

MIB = 1 << 20


def all_reduce_plan(nbytes, machines, rate_bps=None, segment=()):
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "uint8", (nbytes,), segment=segment)
    hosts = make_hosts({rank: f"peer{rank}" for rank in range(machines)})
    return make_plan(
        descriptor, hosts, Mode.AUTO, Order.MACHINE, chunk_bytes=MIB, small_bytes=64 << 10, rate_bps=rate_bps
    )


def largest_chunk(plan):
    return max(span.stop - span.start for span in plan.spans)


@pytest.mark.parametrize("machines", [2, 4, 12])
@pytest.mark.parametrize("rate_bps", [20e6, 200e6, 10e9])
@pytest.mark.parametrize("nbytes", [4 * MIB, 500 * MIB])
def test_no_other_size_loses_less_time(nbytes, rate_bps, machines):
    def lost_s(size):
        idle_s = (machines - 1) * size * 8 / rate_bps
        return idle_s + 2 * (machines - 1) / machines * nbytes / size * CHUNK_COST_S

    best = best_chunk_bytes(nbytes, machines, rate_bps)
    assert lost_s(best) < min(lost_s(0.95 * best), lost_s(1.05 * best))


@pytest.mark.parametrize(
    ("machines", "rate_bps", "turns"), [(4, 1e9, 1), (8, 1e9, 1), (4, 200e6, 3), (4, 20e6, 10), (4, 1e3, 61)]
)
def test_owners_take_more_turns_on_slower_links(machines, rate_bps, turns):
    plan = all_reduce_plan(4_000_000, machines, rate_bps)
    assert [span.owner for span in plan.spans] == list(range(machines)) * turns


@pytest.mark.parametrize("machines", [2, 4])
@pytest.mark.parametrize(("tensor_mib", "chunk_mib"), [(8, 1), (16, 2), (32, 2), (48, 4), (1024, 4)])
def test_large_tensors_have_larger_chunks(machines, tensor_mib, chunk_mib):
    assert largest_chunk(all_reduce_plan(tensor_mib * MIB, machines)) == chunk_mib * MIB


@pytest.mark.parametrize(
    ("machines", "tensor_mib", "chunk_mib"), [(2, 16, 2), (3, 16, 1), (2, 64, 2), (3, 64, 2)]
)
@pytest.mark.parametrize("mode", [Mode.AUTO, Mode.SHARD])
def test_plan_that_cannot_follow_the_rate_has_a_lower_limit(mode, machines, tensor_mib, chunk_mib):
    descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (tensor_mib * MIB,))
    hosts = make_hosts({rank: f"peer{rank}" for rank in range(machines)})
    plan = make_plan(descriptor, hosts, mode, Order.MACHINE, chunk_bytes=MIB, small_bytes=0, rate_bps=5e6)
    assert largest_chunk(plan) == chunk_mib * MIB


def test_segment_has_the_chunks_of_its_whole_tensor():
    assert largest_chunk(all_reduce_plan(16 * MIB, 4, LAN_BPS)) < 2 * MIB
    assert largest_chunk(all_reduce_plan(256 * MIB, 4, LAN_BPS, segment=(0, 16 * MIB))) == 4 * MIB


def test_any_known_rate_replaces_the_assumed_one():
    assert slowest_rate([0.0, 0.0, 0.0], is_lan=True) == LAN_BPS
    assert slowest_rate([0.0, 0.0, 0.0], is_lan=False) == INTERNET_BPS
    assert slowest_rate([0.0, 900e6, 80e6], is_lan=True) == 80e6
