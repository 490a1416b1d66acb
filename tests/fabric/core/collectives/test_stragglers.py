"""Straggler detection on a virtual clock: how long each rank kept the others waiting."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.simulation.cluster import Cluster
from support.simulation.network import LinkModel

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.fabric.core.collectives.stragglers import MAX_OPS_PER_STEP


def all_reduce(count: int) -> Descriptor:
    return Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (count,))


def wait_times(cluster: Cluster, machine: str) -> tuple[float, dict[int, float]]:
    """Return the group's elapsed time and the wait caused by each rank, as measured on ``machine``."""
    snapshot = cluster.peers[machine].core.snapshot(cluster.world.now)
    waits = snapshot["groups"][0]["waits"]
    waited_by_rank = {rank: row["waited_s"] for row in waits["for"] for rank in row["ranks"]}
    for row in waits["for"]:
        assert row["share"] == pytest.approx(row["waited_s"] / waits["time_s"])
        assert 0 < row["share"] <= 1
    return waits["time_s"], waited_by_rank


def train(cluster: Cluster, intervals_s: list[float], steps: int, buckets: int = 1) -> None:
    """Run steps of ``buckets`` all-reduces. Rank r calls one every ``intervals_s[r]`` seconds.

    All ranks wait for the results at the end of each step.
    """
    for _ in range(steps):
        first = cluster.seq[0]
        for size in range(1, buckets + 1):
            data = [bytes(4 * size)] * len(intervals_s)
            cluster.post_all(all_reduce(size), data, [size * interval_s for interval_s in intervals_s])
        cluster.run(first + buckets)


@pytest.mark.parametrize("hosts", [[3], [1, 1, 1], [2, 1]], ids=str)
def test_slow_rank_is_reported_with_the_time_that_the_others_lost(hosts: list[int]) -> None:
    cluster = Cluster(hosts)
    cluster.join()
    train(cluster, [0.1, 0.11, 1.0], 21)
    for machine in cluster.peers:
        time_s, waited = wait_times(cluster, machine)
        assert time_s == pytest.approx(20, rel=0.1)
        assert waited.pop(2) == pytest.approx(20 * 0.9, rel=0.1)
        assert sum(waited.values()) < 1


def test_waits_for_overlapped_buckets_are_not_summed() -> None:
    cluster = Cluster([2])
    cluster.join()
    train(cluster, [0.1, 0.11], 11, buckets=10)  # Rank 1 is 10% slower: a step takes 1.1 s instead of 1.0 s.
    time_s, waited = wait_times(cluster, "A")
    assert waited == {1: pytest.approx(0.1 * 10, rel=0.1)}
    assert time_s == pytest.approx(1.1 * 11, rel=0.1)


def test_rank_behind_a_slow_link_is_not_a_straggler_on_its_own_machine() -> None:
    cluster = Cluster([1, 1])
    cluster.join()
    cluster.network.set("B", "A", LinkModel(delay_s=0.5))
    train(cluster, [0.1, 0.1], 11)
    assert wait_times(cluster, "A")[1][1] > 4  # On A, the contribution of B's rank arrives late.
    assert wait_times(cluster, "B")[1].get(1, 0.0) < 0.1  # B sees that its rank called on time.


def test_late_broadcast_source_is_a_straggler_but_a_late_receiver_is_not() -> None:
    for late, waited in ((0, {0: pytest.approx(9, rel=0.1)}), (2, {})):
        cluster = Cluster([3])
        cluster.join()
        for _ in range(11):
            broadcast = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (1,), root=0)
            data = [bytes(4), b"", b""]
            cluster.run(cluster.post_all(broadcast, data, [0.9 * (rank == late) + 0.01 for rank in range(3)]))
        assert wait_times(cluster, "A")[1] == waited


@settings(max_examples=30)
@given(data=st.data())
def test_wait_for_a_rank_never_exceeds_the_elapsed_time(data: st.DataObject) -> None:
    cluster = Cluster(data.draw(st.sampled_from([[1], [2], [4], [2, 1], [1, 1, 1]])))
    cluster.join()
    size = len(cluster.host_of)
    calls = st.tuples(st.integers(1, 3), st.lists(st.floats(0, 1), min_size=size, max_size=size))
    start_delays = [0.0] * size
    for count, delays in data.draw(st.lists(calls, max_size=12)):
        start_delays = [a + b for a, b in zip(start_delays, delays, strict=True)]
        cluster.post_all(all_reduce(count), [bytes(4 * count)] * size, start_delays)
        if data.draw(st.booleans()):  # Otherwise, the next operation overlaps with this one.
            cluster.world.advance(max(start_delays) + 1)
            start_delays = [0.0] * size
    cluster.world.advance(max(start_delays) + 1)
    for machine in cluster.peers:
        wait_times(cluster, machine)


def test_memory_is_bounded_if_operations_never_repeat() -> None:
    cluster = Cluster([2])
    cluster.join()
    for count in range(1, 2 * MAX_OPS_PER_STEP + 10):
        cluster.run(cluster.post_all(all_reduce(count), [bytes(4 * count)] * 2, [0.0, 0.01]))
    waits = cluster.peers["A"].core.groups[cluster.gid].stragglers
    assert len(waits._step_plans) <= MAX_OPS_PER_STEP
    assert wait_times(cluster, "A")[1] == {1: pytest.approx(0.03)}


def test_receivers_that_call_after_the_data_has_arrived_do_not_change_the_straggler() -> None:
    cluster = Cluster([1, 4])
    cluster.join()
    train(cluster, [0.0] * 5, 1)
    broadcast = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), root=0)
    cluster.run(cluster.post_all(broadcast, [bytes(16)] * 5, [5.0, 0.0, 10.0, 10.0, 10.0]))
    assert wait_times(cluster, "B")[1] == {0: pytest.approx(5, rel=0.01)}
