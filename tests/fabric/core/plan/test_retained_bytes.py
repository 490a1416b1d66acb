"""A plan predicts the memory that an operation holds, so that a peer can refuse one that does not fit."""

from __future__ import annotations

import pytest
from fabric.memory.test_plans import CHUNK, Machines, make_inputs

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, PeerId, ReduceOp
from frogzmq.fabric.core.plan.build import make_plan
from frogzmq.fabric.core.plan.local import LocalPlan
from frogzmq.fabric.core.plan.model import make_hosts


@pytest.mark.parametrize(
    ("kind", "root", "mode"),
    [
        (OpKind.REDUCE, 1, Mode.SHARD),
        (OpKind.REDUCE, 1, Mode.FAITHFUL),
        (OpKind.ALL_REDUCE, -1, Mode.FAITHFUL),
    ],
)
def test_each_machine_reserves_the_memory_that_it_ends_up_holding(kind, root, mode):
    descriptor = Descriptor(kind, ReduceOp.SUM, "float32", (3000,), root)
    hosts = make_hosts(dict(enumerate(map(PeerId, "abc"))))
    plan = make_plan(descriptor, hosts, mode, Order.MACHINE, chunk_bytes=CHUNK, small_bytes=0)
    machines = Machines(plan, [None] * 3)
    machines.run(make_inputs(descriptor, 3, seed=0), late_host=0)
    held = [plane.usage()["heap_bytes"] for plane in machines.planes]
    assert any(held)
    assert [LocalPlan(plan, host).retained_bytes for host in range(3)] == held
