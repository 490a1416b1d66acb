"""The contract that every fabric must satisfy, tested on the simulated fabric and the ZeroMQ fabric."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np
import pytest
from support.peers.fabrics import Fabric, SimFabric, ZmqFabric
from support.peers.processes import Fleet, PeerProcess
from support.ranks.reference import reference, results

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, PeerId, ReduceOp
from frogzmq.errors import Mismatch, RankLost
from frogzmq.fabric.core.plan.model import make_hosts

FabricFactory = Callable[[list[int], Mode, Order], Fabric]
PLACEMENTS = [[0, 0], [0, 1], [0, 0, 1, 1], [0, 1, 0, 2]]


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[PeerProcess]]:
    """Start three real peers, which all tests in this module use in turn."""
    with Fleet(tmp_path_factory.mktemp("fleet")) as fleet:
        started = [fleet.start(ready=False) for _ in range(3)]
        yield [peer.wait_ready() for peer in started]


@pytest.fixture(params=["sim", pytest.param("zmq", marks=pytest.mark.integration)])
def make_fabric(request: pytest.FixtureRequest) -> Iterator[FabricFactory]:
    fabrics: list[Fabric] = []

    def build(placement: list[int], mode: Mode = Mode.AUTO, order: Order = Order.MACHINE) -> Fabric:
        fabric: Fabric
        if request.param == "sim":
            fabric = SimFabric(placement, mode, order)
        else:
            fabric = ZmqFabric(placement, mode, order, request.getfixturevalue("machines"))
        fabrics.append(fabric)
        return fabric

    yield build
    for fabric in fabrics:
        fabric.close()


def random_values(rank: int, count: int) -> np.ndarray:
    """Return values that differ between ranks and whose sum depends on the order of addition."""
    rng = np.random.default_rng(1000 + rank)
    return (rng.standard_normal(count) * 10.0 ** rng.integers(-3, 4, count)).astype(np.float32)


def all_reduce(count: int, op: ReduceOp = ReduceOp.SUM) -> Descriptor:
    return Descriptor(OpKind.ALL_REDUCE, op, "float32", (count,))


def reference_result(descriptor: Descriptor, data: list[bytes], placement: list[int], order: Order) -> bytes:
    hosts = make_hosts({rank: PeerId(f"{host:016x}") for rank, host in enumerate(placement)})
    return bytes(reference(descriptor, data, [host.ranks for host in hosts], order))


@pytest.mark.parametrize("mode", [Mode.FAITHFUL, Mode.SHARD])
@pytest.mark.parametrize("order", [Order.MACHINE, Order.RANK])
@pytest.mark.parametrize("placement", PLACEMENTS, ids=str)
def test_all_reduce_is_bitwise_equal_to_the_reference(
    make_fabric: FabricFactory, placement: list[int], mode: Mode, order: Order
) -> None:
    fabric = make_fabric(placement, mode, order)
    for count in (0, 1, 1000, 700_001):
        data = [random_values(rank, count).tobytes() for rank in range(len(placement))]
        expected = reference_result(all_reduce(count), data, placement, order)
        actual = fabric.run([(all_reduce(count), contribution) for contribution in data])
        assert actual == [expected] * len(placement), f"count {count}"


@pytest.mark.parametrize("placement", PLACEMENTS, ids=str)
def test_all_gather_broadcast_reduce_and_barrier_return_the_right_results(
    make_fabric: FabricFactory, placement: list[int]
) -> None:
    fabric = make_fabric(placement, Mode.AUTO, Order.MACHINE)
    world_size = len(placement)
    for count in (3, 300_000):
        data = [random_values(rank, count).tobytes() for rank in range(world_size)]
        gather = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "float32", (count,))
        assert fabric.run([(gather, contribution) for contribution in data]) == [b"".join(data)] * world_size
        for root in range(world_size):
            broadcast = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (count,), root)
            actual = fabric.run([(broadcast, contribution) for contribution in data])
            assert actual == [None if rank == root else data[root] for rank in range(world_size)]
            reduce = Descriptor(OpKind.REDUCE, ReduceOp.MAX, "float32", (count,), root)
            expected = reference_result(reduce, data, placement, Order.MACHINE)
            actual = fabric.run([(reduce, contribution) for contribution in data])
            assert actual == [expected if rank == root else None for rank in range(world_size)]
        barrier = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))
        assert fabric.run([(barrier, b"")] * world_size) == [None] * world_size


def uneven_descriptor(kind: OpKind, world_size: int, count: int, root: int) -> Descriptor:
    """Return a descriptor with uneven splits of 0 to 3 times ``count`` elements."""
    blocks = world_size * world_size if kind == OpKind.ALL_TO_ALL else world_size
    splits = tuple(count * (n * 7 % 4) for n in range(blocks))
    reduce = ReduceOp.SUM if kind == OpKind.REDUCE_SCATTER else ReduceOp.NONE
    return Descriptor(kind, reduce, "float32", (sum(splits),), root, splits)


@pytest.mark.integration
@pytest.mark.parametrize("mode", [Mode.FAITHFUL, Mode.SHARD])
@pytest.mark.parametrize("placement", PLACEMENTS, ids=str)
def test_gather_scatter_and_all_to_all_variants_return_each_ranks_blocks(
    make_fabric: FabricFactory, placement: list[int], mode: Mode
) -> None:
    fabric = make_fabric(placement, mode, Order.MACHINE)
    world_size = len(placement)
    root = len(placement) - 1
    hosts = make_hosts({rank: PeerId(f"{host:016x}") for rank, host in enumerate(placement)})
    none = ReduceOp.NONE
    for count in (0, 3, 150_000):
        for call in (
            Descriptor(OpKind.GATHER, none, "float32", (count,), root),
            Descriptor(OpKind.SCATTER, none, "float32", (count,), root),
            Descriptor(OpKind.REDUCE_SCATTER, ReduceOp.SUM, "float32", (count * world_size,)),
            Descriptor(OpKind.ALL_TO_ALL, none, "float32", (count * world_size,)),
            uneven_descriptor(OpKind.GATHER, world_size, count, root),
            uneven_descriptor(OpKind.ALL_GATHER, world_size, count, -1),
            uneven_descriptor(OpKind.REDUCE_SCATTER, world_size, count, -1),
            uneven_descriptor(OpKind.ALL_TO_ALL, world_size, count, -1),
        ):
            data = [
                random_values(rank, call.input_bytes(rank, world_size) // 4).tobytes()
                for rank in range(world_size)
            ]
            expected = results(call, data, [host.ranks for host in hosts])
            assert fabric.run([(call, contribution) for contribution in data]) == expected, call.describe()


@pytest.mark.parametrize("placement", [[0, 0, 0], [0, 1, 1], [0, 1, 2]], ids=str)
def test_shape_mismatch_fails_on_every_rank_and_reports_both_shapes(
    make_fabric: FabricFactory, placement: list[int]
) -> None:
    fabric = make_fabric(placement, Mode.AUTO, Order.MACHINE)
    calls = [(all_reduce(100 + 100 * (rank == 1)), bytes(400 + 400 * (rank == 1))) for rank in range(3)]
    for error in fabric.run(calls):
        assert isinstance(error, Mismatch)
        assert "rank 1 called all_reduce(SUM) of float32[200]" in str(error)
        assert "float32[100]" in str(error)


@pytest.mark.parametrize("placement", [[0, 0, 0], [0, 1, 1], [0, 1, 2]], ids=str)
def test_error_names_the_failed_rank_and_its_reason(make_fabric: FabricFactory, placement: list[int]) -> None:
    fabric = make_fabric(placement, Mode.AUTO, Order.MACHINE)
    first = [(all_reduce(4), random_values(rank, 4).tobytes()) for rank in range(3)]
    assert not any(isinstance(result, Exception) for result in fabric.run(first))
    fabric.leave(2, "ValueError: boom")
    for error in fabric.run([first[0], first[1], None])[:2]:
        assert isinstance(error, RankLost)
        assert "rank 2" in str(error)
        assert "ValueError: boom" in str(error)


def test_error_names_a_rank_that_crashed(make_fabric: FabricFactory) -> None:
    fabric = make_fabric([0, 1, 1], Mode.AUTO, Order.MACHINE)
    fabric.die(1)
    errors = fabric.run([(all_reduce(4), bytes(16)), None, (all_reduce(4), bytes(16))])
    assert all(isinstance(errors[rank], RankLost) and "rank 1" in str(errors[rank]) for rank in (0, 2))
