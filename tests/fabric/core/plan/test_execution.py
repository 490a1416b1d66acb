"""Plans executed in memory: every mode matches the reference bitwise and transfers only the planned bytes."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.ranks.plans import PlanExecutor, plans
from support.ranks.reference import reference, results
from support.ranks.samples import cells, sample

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, PeerId, ReduceOp, dtype_of
from frogzmq.fabric.core.plan.build import make_plan
from frogzmq.fabric.core.plan.local import LocalPlan
from frogzmq.fabric.core.plan.model import Plan, make_hosts
from frogzmq.fabric.reduce.kernels import reduce_into


def execute(plan: Plan, inputs: list[np.ndarray]) -> PlanExecutor:
    """Run the plan with the real kernels."""
    descriptor = plan.descriptor

    def reduce_fn(chunks, divide_by):
        out = np.empty_like(chunks[0])
        reduce_into(out, chunks, dtype_of(descriptor.dtype), descriptor.reduce, divide_by)
        return out

    return PlanExecutor(plan, inputs, reduce_fn)


def hosts_for(*machines: int):
    """Return the hosts of a group in which rank r runs on machine ``machines[r]``."""
    return make_hosts({rank: PeerId(f"{machine:016x}") for rank, machine in enumerate(machines)})


def reference_result(plan: Plan, inputs: list[np.ndarray]) -> bytes:
    return reference(plan.descriptor, inputs, [host.ranks for host in plan.hosts], plan.order)


def make_inputs(plan: Plan, seed: int) -> list[np.ndarray]:
    dtype = dtype_of(plan.descriptor.dtype)
    sizes = [plan.descriptor.input_bytes(rank, plan.size) // dtype.itemsize for rank in range(plan.size)]
    return [sample(dtype, size, seed + rank) for rank, size in enumerate(sizes)]


@settings(max_examples=150, deadline=None)
@given(plans(dtypes=("float32", "bfloat16", "int8", "float64")), st.integers(0, 1 << 30))
def test_every_plan_produces_the_reference_result(plan, seed):
    inputs = make_inputs(plan, seed)
    executor = execute(plan, inputs)
    ranks = [rank for rank in range(plan.size) if plan.interval(rank) is not None]
    expected = results(plan.descriptor, inputs, [host.ranks for host in plan.hosts], plan.order)
    assert [executor.result(rank) for rank in ranks] == [expected[rank] for rank in ranks]
    assert [r for r in range(plan.size) if expected[r] is not None] == ranks
    for rank in ranks:
        assert len(executor.result(rank)) == plan.descriptor.output_bytes(rank, plan.size)


BLOCKWISE_KINDS = (OpKind.GATHER, OpKind.SCATTER, OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL)


@pytest.mark.integration
@settings(max_examples=150, deadline=None)
@given(plans(kinds=BLOCKWISE_KINDS), st.integers(0, 1 << 30))
def test_each_machine_receives_only_the_bytes_it_needs_and_only_once(plan, seed):
    """A machine receives exactly the remote data that its ranks read, reduced per machine if possible."""
    descriptor = plan.descriptor
    world_size = plan.size
    executor = execute(plan, make_inputs(plan, seed))
    for index, host in enumerate(plan.hosts):
        remote_parts = [part for part in plan.parts if part.host != index]
        if descriptor.kind == OpKind.GATHER:
            needed_bytes = (
                sum(descriptor.input_bytes(p.ranks[0], world_size) for p in remote_parts)
                if plan.needs_result(index)
                else 0
            )
        else:
            blocks = [descriptor.block_sizes(part.ranks[0], world_size) for part in remote_parts]
            needed_bytes = sum(row[rank] for row in blocks for rank in host.ranks)
        assert executor.received[index] == needed_bytes == LocalPlan(plan, index).incoming_bytes


@settings(max_examples=100, deadline=None)
@given(
    st.sampled_from(cells()),
    st.lists(st.integers(0, 3), min_size=1, max_size=6),
    st.sampled_from([Order.MACHINE, Order.RANK]),
    st.sampled_from([0, 1, 7, 1000]),
    st.integers(0, 1 << 30),
)
def test_modes_are_bitwise_equal_for_every_dtype_and_reduce_op(dtype_and_op, machines, order, numel, seed):
    dtype, op = dtype_and_op
    inputs = [sample(dtype, numel, seed + rank) for rank in range(len(machines))]
    descriptor = Descriptor(OpKind.ALL_REDUCE, op, dtype.name, (numel,))
    hosts = hosts_for(*machines)
    shares = [1.0 + (host * 7 + seed) % 3 for host in range(len(hosts))]
    distinct_results = set()
    for mode, chunk in (
        (Mode.FAITHFUL, 1 << 20),
        (Mode.FAITHFUL, 640),
        (Mode.SHARD, 1 << 20),
        (Mode.SHARD, 100),
    ):
        plan = make_plan(descriptor, hosts, mode, order, chunk_bytes=chunk, small_bytes=0, shares=shares)
        executor = execute(plan, inputs)
        distinct_results |= {executor.result(rank) for rank in range(len(machines))}
    assert distinct_results == {reference_result(plan, inputs)}


@pytest.mark.parametrize("mode", [Mode.FAITHFUL, Mode.SHARD])
@pytest.mark.parametrize("machines", [(0, 0, 0), (0, 0, 1), (0, 1, 0, 1), (0, 1, 2)], ids=str)
def test_average_is_over_the_ranks_however_many_share_a_machine(mode, machines):
    values = np.random.default_rng(0).integers(-100, 100, (len(machines), 300)).astype(np.float32)
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.AVG, "float32", (300,))
    plan = make_plan(descriptor, hosts_for(*machines), mode, Order.MACHINE, chunk_bytes=512, small_bytes=0)
    executor = execute(plan, list(values.view(np.uint8)))
    for rank in range(len(machines)):
        assert executor.result(rank) == values.mean(axis=0).tobytes()


def test_rank_placement_affects_the_result_only_with_machine_order():
    dtype = dtype_of("float32")
    inputs = [sample(dtype, 1000, rank, special=False) for rank in range(4)]
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (1000,))

    def run(order, *machines):
        plan = make_plan(descriptor, hosts_for(*machines), Mode.SHARD, order, chunk_bytes=512, small_bytes=0)
        return execute(plan, inputs).result(0)

    assert run(Order.RANK, 0, 0, 1, 1) == run(Order.RANK, 0, 1, 0, 1) == run(Order.RANK, 0, 0, 0, 0)
    assert run(Order.MACHINE, 0, 0, 1, 1) != run(Order.MACHINE, 0, 1, 0, 1)
    assert run(Order.MACHINE, 0, 1, 2, 3) == run(Order.RANK, 0, 1, 2, 3), (
        "with one rank per machine, both orders are the same"
    )


@pytest.mark.parametrize("machines", [3, 4, 5])
def test_machine_without_a_shard_sends_and_receives_the_tensor_once(machines):
    nbytes = 64 * 1024
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "uint8", (nbytes,))
    shares = [0.0] + [1.0] * (machines - 1)
    inputs = [np.full(nbytes, rank, np.uint8) for rank in range(machines)]
    plan = make_plan(
        descriptor,
        hosts_for(*range(machines)),
        Mode.SHARD,
        Order.MACHINE,
        chunk_bytes=4096,
        small_bytes=0,
        shares=shares,
    )
    executor = execute(plan, inputs)
    assert (executor.sent[0], executor.received[0]) == (nbytes, nbytes)
    # With N machines and a tensor of S bytes, a machine with share f transfers S * (1 + (N - 2) * f).
    for host in range(1, machines):
        share = sum(span.stop - span.start for span in plan.spans if span.owner == host)
        assert executor.sent[host] == executor.received[host] == nbytes + (machines - 2) * share


@pytest.mark.parametrize("root", [0, 1, 3])
def test_source_of_a_sharded_broadcast_sends_the_tensor_once(root):
    nbytes = 10_001
    descriptor = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "uint8", (nbytes,), root)
    inputs = [np.full(nbytes, rank, np.uint8) for rank in range(4)]
    plan = make_plan(
        descriptor, hosts_for(0, 1, 2, 3), Mode.SHARD, Order.MACHINE, chunk_bytes=1024, small_bytes=0
    )
    executor = execute(plan, inputs)
    assert (executor.sent[root], executor.received[root]) == (nbytes, 0)
    assert {executor.received[host] for host in range(4) if host != root} == {nbytes}


def test_single_machine_transfers_nothing():
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.AVG, "float32", (500,))
    inputs = [sample(dtype_of("float32"), 500, rank) for rank in range(3)]
    plan = make_plan(descriptor, hosts_for(0, 0, 0), Mode.AUTO, Order.MACHINE, chunk_bytes=512, small_bytes=0)
    executor = execute(plan, inputs)
    assert executor.result(0) == reference_result(plan, inputs)
    assert not executor.sent
    assert not executor.received
