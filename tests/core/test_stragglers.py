"""The account of who is waited for, on a virtual clock."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from frogzmq.core.collectives.stragglers import MAX_OPS_PER_STEP
from frogzmq.types import Descriptor, OpKind, ReduceOp
from frogzmq.workbench.simulator.cluster import Cluster
from frogzmq.workbench.simulator.network import LinkModel


def sums(count: int) -> Descriptor:
    return Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (count,))


def account(cluster: Cluster, machine: str) -> tuple[float, dict[int, float]]:
    """The group's time, and for how long each rank was waited for, as ``machine`` tells it."""
    snapshot = cluster.peers[machine].core.snapshot(cluster.world.now)
    waits = snapshot["groups"][0]["waits"]
    found = {rank: row["waited_s"] for row in waits["for"] for rank in row["ranks"]}
    for row in waits["for"]:
        assert row["share"] == pytest.approx(row["waited_s"] / waits["time_s"])
        assert 0 < row["share"] <= 1
    return waits["time_s"], found


def train(cluster: Cluster, paces: list[float], steps: int, buckets: int = 1) -> None:
    """Ranks that call ``buckets`` all_reduces a step, one every ``paces`` seconds, and wait at its end."""
    for _ in range(steps):
        first = cluster.seq[0]
        for size in range(1, buckets + 1):
            data = [bytes(4 * size)] * len(paces)
            cluster.post_all(sums(size), data, [size * pace for pace in paces])
        cluster.run(first + buckets)


@pytest.mark.parametrize("hosts", [[3], [1, 1, 1], [2, 1]], ids=str)
def test_the_slow_rank_is_named_with_what_the_others_lost(hosts: list[int]) -> None:
    cluster = Cluster(hosts)
    cluster.join()
    train(cluster, [0.1, 0.11, 1.0], 21)
    for machine in cluster.peers:
        time_s, waited = account(cluster, machine)
        assert time_s == pytest.approx(20, rel=0.1)
        assert waited.pop(2) == pytest.approx(20 * 0.9, rel=0.1)
        assert sum(waited.values()) < 1


def test_buckets_that_run_beside_the_computing_are_not_added_up() -> None:
    cluster = Cluster([2])
    cluster.join()
    train(cluster, [0.1, 0.11], 11, buckets=10)  # a tenth slower: a step takes 1.1 s instead of 1.0
    time_s, waited = account(cluster, "A")
    assert waited == {1: pytest.approx(0.1 * 10, rel=0.1)}
    assert time_s == pytest.approx(1.1 * 11, rel=0.1)


def test_a_thin_line_is_not_laid_at_its_ranks_door_at_home() -> None:
    cluster = Cluster([1, 1])
    cluster.join()
    cluster.network.set("B", "A", LinkModel(delay_s=0.5))
    train(cluster, [0.1, 0.1], 11)
    assert account(cluster, "A")[1][1] > 4  # seen from A, B's rank comes late
    assert account(cluster, "B")[1].get(1, 0.0) < 0.1  # B knows that it called in time


def test_a_late_source_is_waited_for_and_a_late_receiver_is_not() -> None:
    for late, waited in ((0, {0: pytest.approx(9, rel=0.1)}), (2, {})):
        cluster = Cluster([3])
        cluster.join()
        for _ in range(11):
            cast = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (1,), root=0)
            data = [bytes(4), b"", b""]
            cluster.run(cluster.post_all(cast, data, [0.9 * (rank == late) + 0.01 for rank in range(3)]))
        assert account(cluster, "A")[1] == waited


@settings(max_examples=30)
@given(data=st.data())
def test_nobody_is_waited_for_longer_than_time_passed(data: st.DataObject) -> None:
    cluster = Cluster(data.draw(st.sampled_from([[1], [2], [4], [2, 1], [1, 1, 1]])))
    cluster.join()
    size = len(cluster.host_of)
    calls = st.tuples(st.integers(1, 3), st.lists(st.floats(0, 1), min_size=size, max_size=size))
    after = [0.0] * size
    for count, delays in data.draw(st.lists(calls, max_size=12)):
        after = [a + b for a, b in zip(after, delays, strict=True)]
        cluster.post_all(sums(count), [bytes(4 * count)] * size, after)
        if data.draw(st.booleans()):  # else the next one is called meanwhile
            cluster.world.advance(max(after) + 1)
            after = [0.0] * size
    cluster.world.advance(max(after) + 1)
    for machine in cluster.peers:
        account(cluster, machine)


def test_a_program_that_never_repeats_itself_takes_no_more_memory() -> None:
    cluster = Cluster([2])
    cluster.join()
    for count in range(1, 2 * MAX_OPS_PER_STEP + 10):
        cluster.run(cluster.post_all(sums(count), [bytes(4 * count)] * 2, [0.0, 0.01]))
    waits = cluster.peers["A"].core.groups[cluster.gid].stragglers
    assert len(waits._step_plans) <= MAX_OPS_PER_STEP
    assert account(cluster, "A")[1] == {1: pytest.approx(0.03)}


def test_who_calls_when_all_is_over_does_not_change_who_was_waited_for() -> None:
    cluster = Cluster([1, 4])
    cluster.join()
    train(cluster, [0.0] * 5, 1)
    cast = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), root=0)
    cluster.run(cluster.post_all(cast, [bytes(16)] * 5, [5.0, 0.0, 10.0, 10.0, 10.0]))
    assert account(cluster, "B")[1] == {0: pytest.approx(5, rel=0.01)}
