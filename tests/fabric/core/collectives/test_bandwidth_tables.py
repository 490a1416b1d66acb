"""Tests of bandwidth table changes during a run. All machines must make the same plan for every operation."""

from __future__ import annotations

import math

import pytest
from fabric.core.collectives.test_cluster import all_reduce_of, expected_result, random_inputs
from hypothesis import given, settings
from hypothesis import strategies as st
from support.simulation.cluster import Cluster
from support.simulation.network import LinkModel
from support.simulation.sites import guess

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.fabric.core.collectives.group import Group
from frogzmq.fabric.core.connections.contact import AMPLE_MIN_BPS
from frogzmq.fabric.core.events import FastLinkFound, UplinkSample
from frogzmq.fabric.core.plan.shares import owner_shares


def group(cluster: Cluster, name: str) -> Group:
    return cluster.peers[name].core.groups[cluster.gid]


def measure_uplinks(cluster: Cluster, rates: dict[str, float]) -> None:
    for name, rate in rates.items():
        cluster.peers[name].event(UplinkSample(rate))


def tables(cluster: Cluster) -> list[tuple[int, int, list[float]]]:
    """Return the version, first operation and rates of every machine's latest table."""
    found = [group(cluster, name).plans.tables[-1] for name in cluster.peers]
    return [(table.version, table.first_seq, table.rates) for table in found]


HOME_UPLINKS = {"A": 100e6, "B": 20e6, "C": 50e6}
LARGE_NUMEL = 600_000


def modes(cluster: Cluster, seq: int, descriptor: Descriptor) -> set[Mode]:
    return {group(cluster, name).plans.local_plan(seq, descriptor).plan.mode for name in cluster.peers}


@pytest.mark.parametrize(
    ("ranks", "order", "dtype", "expected"),
    [
        ([1, 1], Order.MACHINE, "float32", Mode.FAITHFUL),
        ([2, 2], Order.MACHINE, "bfloat16", Mode.FAITHFUL),
        ([1, 1], Order.MACHINE, "int32", Mode.SHARD),
        ([2, 2], Order.RANK, "float32", Mode.SHARD),
        ([1, 1, 1], Order.MACHINE, "float32", Mode.SHARD),
    ],
)
def test_two_machines_exchange_their_parts_if_that_compresses_better(ranks, order, dtype, expected) -> None:
    cluster = Cluster(ranks, order=order)
    cluster.join()
    assert modes(cluster, 1, Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, dtype, (1 << 22,))) == {expected}


@pytest.mark.integration
def test_two_machines_begin_to_shard_at_the_same_op_once_their_link_has_proved_fast() -> None:
    cluster = Cluster([1, 1], link=LinkModel(delay_s=0.02))
    cluster.join()
    descriptor = all_reduce_of(LARGE_NUMEL)
    a, b = cluster.peers.values()
    measure_uplinks(cluster, {"A": math.inf, "B": math.inf})  # spare capacity proves nothing
    cluster.world.advance(10)
    assert modes(cluster, 1, descriptor) == {Mode.FAITHFUL}
    a.event(FastLinkFound(b.core.me.peer))
    b.event(FastLinkFound(a.core.me.peer))
    for seed in range(8):
        data = random_inputs(2, LARGE_NUMEL, seed)
        seq = cluster.post_all(descriptor, data)
        cluster.run(seq)
        cluster.world.advance(0.05)
        assert (
            cluster.results[0][seq] == cluster.results[1][seq] == expected_result(cluster, descriptor, data)
        )
    assert len({repr(table) for table in tables(cluster)}) == 1
    assert tables(cluster)[0][1] > 1
    assert modes(cluster, seq, descriptor) == {Mode.SHARD}


@pytest.mark.integration
def test_measured_bandwidths_change_the_plan_on_all_machines_at_the_same_op() -> None:
    cluster = Cluster([1, 1, 1], mode=Mode.SHARD, link=LinkModel(delay_s=0.02))
    cluster.join()
    measure_uplinks(cluster, HOME_UPLINKS)
    for seed in range(12):
        data = random_inputs(3, 300_000, seed)
        seq = cluster.post_all(all_reduce_of(300_000), data)
        cluster.run(seq)
        cluster.world.advance(0.05)
        assert [cluster.results[rank][seq] for rank in range(3)] == [
            expected_result(cluster, all_reduce_of(300_000), data)
        ] * 3
    assert len({repr(table) for table in tables(cluster)}) == 1
    version, first, rates = tables(cluster)[0]
    assert version >= 1
    assert 1 < first <= 12
    assert rates == list(HOME_UPLINKS.values())
    view = group(cluster, "A").plans.local_plan(12, all_reduce_of(300_000))
    reduced_bytes = [
        sum(span.stop - span.start for span in view.plan.spans if span.owner == host) for host in range(3)
    ]
    # The machine with the slowest link owns no shard.
    assert reduced_bytes[0] > reduced_bytes[2] > reduced_bytes[1] == 0


def test_table_with_a_small_gain_is_not_proposed() -> None:
    cluster = Cluster([1, 1, 1])
    cluster.join()
    measure_uplinks(cluster, {"A": 100e6, "B": 97e6, "C": 103e6})
    cluster.world.advance(5.0)
    assert [version for version, _, _ in tables(cluster)] == [0, 0, 0]


def chunk_counts(cluster: Cluster) -> set[int]:
    """Return the numbers of chunks into which the machines would cut the next all-reduce of 4 MB."""
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (1_000_000,))
    return {len(group(cluster, name).plans.local_plan(100, descriptor).plan.spans) for name in cluster.peers}


@pytest.mark.parametrize(
    ("sites", "measured_by", "chunks"),
    [
        ("aaaa", None, 4),
        ("abcd", None, 36),
        ("aaaa", ["A", "B", "C"], 36),
        ("ab", None, 4),
        ("abc", None, 30),
    ],
)
def test_first_plan_has_large_chunks_if_all_agree_that_they_share_a_lan(sites, measured_by, chunks) -> None:
    cluster = Cluster([1] * len(sites))
    guess(cluster, sites, measured_by)
    cluster.join()
    assert chunk_counts(cluster) == {chunks}


def test_chunks_shrink_on_a_congested_lan_and_grow_again_afterward() -> None:
    cluster = Cluster([1] * 4)
    guess(cluster, "aaaa")
    cluster.join()
    for rate, chunks in [(math.inf, 4), (50e6, 24), (math.inf, 4)]:
        measure_uplinks(cluster, dict.fromkeys(cluster.peers, rate))
        cluster.world.advance(5.0)
        assert chunk_counts(cluster) == {chunks}


def test_unmeasured_links_are_not_assumed_to_be_fast() -> None:
    """The links may all be equal, and one of them just happened to be measured first."""
    cluster = Cluster([1, 1, 1])
    cluster.join()
    measure_uplinks(cluster, {"B": 60e6})
    cluster.world.advance(5.0)
    assert [version for version, _, _ in tables(cluster)] == [0, 0, 0]
    # These links are now known not to be the bottleneck.
    measure_uplinks(cluster, {"A": math.inf, "C": math.inf})
    cluster.world.advance(5.0)
    assert [version for version, _, _ in tables(cluster)] == [1, 1, 1]
    assert tables(cluster)[0][2] == [AMPLE_MIN_BPS, 60e6, AMPLE_MIN_BPS]


def test_unsaturated_links_are_assumed_fast_if_another_link_stays_saturated() -> None:
    """A fast link sends small tensors too quickly for its bandwidth to be measured."""
    cluster = Cluster([1, 1, 1])
    cluster.join()
    for _ in range(4):
        measure_uplinks(cluster, {"C": 4e6})
        cluster.world.advance(4.0)
    assert [rates for _, _, rates in tables(cluster)] == [[AMPLE_MIN_BPS, AMPLE_MIN_BPS, 4e6]] * 3
    for _ in range(2):  # With its larger share, B's link saturates too.
        measure_uplinks(cluster, {"B": 4e6})
        cluster.world.advance(4.0)
    assert [rates for _, _, rates in tables(cluster)] == [[AMPLE_MIN_BPS, 4e6, 4e6]] * 3


def test_first_table_takes_effect_as_soon_as_the_last_link_is_measured() -> None:
    cluster = Cluster([1, 1, 1])
    cluster.join()
    measure_uplinks(cluster, {"B": 20e6, "C": 50e6})
    cluster.world.advance(5.0)
    measure_uplinks(cluster, {"A": 100e6})
    cluster.world.advance(1.0)
    assert [rates for _, _, rates in tables(cluster)] == [list(HOME_UPLINKS.values())] * 3


def test_all_machines_learn_of_a_new_table_without_waiting_for_a_retransmission() -> None:
    """A machine holds back its large operations until then."""
    delay_s = 0.01
    cluster = Cluster([1, 1, 1], link=LinkModel(delay_s=delay_s))
    cluster.join()
    measure_uplinks(cluster, HOME_UPLINKS)
    cluster.world.run(lambda: any(version for version, _, _ in tables(cluster)))
    cluster.world.advance(2 * delay_s)
    assert [rates for _, _, rates in tables(cluster)] == [list(HOME_UPLINKS.values())] * 3


def test_late_ranks_plan_an_operation_as_the_first_did_although_two_tables_have_followed() -> None:
    cluster = Cluster([1, 1, 1], mode=Mode.SHARD)
    cluster.join()
    descriptor, data = all_reduce_of(30_000), random_inputs(3, 30_000)
    cluster.post(0, descriptor, data[0])
    for rates in (HOME_UPLINKS, {"A": 10e6, "B": 100e6, "C": 100e6}):
        measure_uplinks(cluster, rates)
        cluster.world.advance(5.0)
    assert [version for version, _, _ in tables(cluster)] == [2, 2, 2]
    for rank in (1, 2):
        cluster.post(rank, descriptor, data[rank])
    cluster.run(1)
    assert cluster.results == {rank: {1: expected_result(cluster, descriptor, data)} for rank in range(3)}


def test_greatly_overestimated_link_loses_its_share_even_for_a_small_gain() -> None:
    """A busy machine may not saturate its link, which then seems fast until it gets most of the work."""
    cluster = Cluster([1, 1, 1, 1])
    cluster.join()
    measure_uplinks(cluster, {"A": 20e6, "B": 30e6, "C": math.inf, "D": 50e6})
    cluster.world.advance(5.0)
    measure_uplinks(cluster, {"C": 40e6})
    cluster.world.advance(5.0)
    assert [(version, rates) for version, _, rates in tables(cluster)] == [(2, [20e6, 30e6, 40e6, 50e6])] * 4


def test_table_change_holds_back_only_large_ops() -> None:
    cluster = Cluster([1, 1, 1], link=LinkModel(delay_s=0.5))
    cluster.join()
    cluster.world.advance(2.0)
    measure_uplinks(cluster, HOME_UPLINKS)
    cluster.world.advance(0.9)  # All machines have reported their bandwidth, and the proposal has been sent.
    assert group(cluster, "A").plans.hold_from < 100
    for _ in range(8):
        cluster.post_all(all_reduce_of(4), random_inputs(3, 4))
    cluster.post_all(all_reduce_of(300_000), random_inputs(3, 300_000))
    cluster.world.advance(0.3)
    assert [row.seq for row in group(cluster, "A").deferred_events] == [9]
    cluster.run(8)
    cluster.run(9, limit_s=10.0)
    assert not cluster.errors


@pytest.mark.integration
@settings(max_examples=25, deadline=None)
@given(
    hosts=st.lists(st.integers(1, 2), min_size=3, max_size=4),
    changes=st.lists(st.tuples(st.floats(0, 3), st.integers(0, 3), st.floats(1e6, 1e9)), max_size=12),
    counts=st.lists(st.sampled_from([4, 20_000]), min_size=4, max_size=12),
    pause_s=st.floats(0, 0.3),
    partitions=st.lists(st.tuples(st.floats(0, 3), st.integers(0, 2)), max_size=2),
    loss=st.sampled_from([0.0, 0.05]),
    seed=st.integers(0, 1 << 30),
)
def test_results_are_bitwise_identical_whenever_bandwidths_change(
    hosts: list[int],
    changes: list[tuple[float, int, float]],
    counts: list[int],
    pause_s: float,
    partitions: list[tuple[float, int]],
    loss: float,
    seed: int,
) -> None:
    link = LinkModel(delay_s=0.03, jitter_s=0.02, rate=50e6, loss=loss)
    cluster = Cluster(hosts, seed=str(seed), link=link, mode=Mode.SHARD)
    cluster.join()
    names = list(cluster.peers)
    for at, host, rate in changes:
        name = names[host % len(names)]
        cluster.world.after(at, lambda name=name, rate=rate: measure_uplinks(cluster, {name: rate}))
    for at, host in partitions:
        ends = names[host % (len(names) - 1)], names[host % (len(names) - 1) + 1]

        def partition(ends: tuple[str, str] = ends) -> None:
            cluster.network.partition(*ends)
            for local, remote in (ends, ends[::-1]):
                cluster.peers[local].close_connections(f"tcp://{remote}:1", "connection reset")
            cluster.world.after(0.2, lambda: cluster.network.heal(*ends))

        cluster.world.after(at, partition)
    expected = []
    for number, count in enumerate(counts):
        data = random_inputs(cluster.size, count, seed + number)
        expected.append(expected_result(cluster, all_reduce_of(count), data))
        delays = [pause_s * (rank % 3) for rank in range(cluster.size)]
        cluster.post_all(all_reduce_of(count), data, delays)
        cluster.world.advance(pause_s)
    cluster.run(len(counts), limit_s=120.0)
    assert not cluster.errors
    for seq, bits in enumerate(expected, 1):
        cluster.run(seq, limit_s=60.0)
        assert [cluster.results[rank][seq] for rank in range(cluster.size)] == [bits] * cluster.size
    cluster.run_until_idle()


@pytest.mark.parametrize("source", ["A", "C"])
def test_held_broadcast_is_delivered_after_its_source_leaves(source: str) -> None:
    """Operations held during a table change must complete, whether or not the source is the coordinator."""
    rank = "ABC".index(source)
    cluster = Cluster([1, 1, 1], mode=Mode.SHARD, link=LinkModel(delay_s=0.2))
    cluster.join()
    cluster.world.advance(1.0)
    measure_uplinks(cluster, HOME_UPLINKS)
    cluster.world.advance(0.25)
    broadcast = Descriptor(OpKind.BROADCAST, ReduceOp.SUM, "float32", (300_000,), rank)
    data = random_inputs(3, 300_000)
    for _ in range(6):
        for other in range(3):
            cluster.post(other, broadcast, data[rank])
    cluster.leave(rank)
    cluster.run(6)
    others = [other for other in range(3) if other != rank]
    assert [cluster.results[other].get(6) for other in others] == [data[rank]] * 2


def test_shares_of_the_latest_table_follow_from_its_rates() -> None:
    cluster = Cluster([1, 1, 1, 1])
    cluster.join()
    measure_uplinks(cluster, {"A": 10e6, "B": 10e6, "C": 100e6, "D": 100e6})
    cluster.world.advance(20.0)
    last = group(cluster, "B").plans.tables[-1]
    assert last.shares == owner_shares(last.rates)
    assert last.shares is not None
    assert last.shares[:2] == [0, 0]


def test_initially_underestimated_link_regains_its_share() -> None:
    cluster = Cluster([1, 1, 1, 1])
    cluster.join()
    measure_uplinks(cluster, {"A": 190e6, "B": 190e6, "C": 105e6, "D": 190e6})
    cluster.world.advance(4.0)
    assert group(cluster, "B").plans.tables[-1].shares is not None
    for _ in range(8):  # The estimate is the maximum over the last few seconds.
        measure_uplinks(cluster, {"C": 180e6})
        cluster.world.advance(1.0)
    assert group(cluster, "B").plans.tables[-1].shares is None


def test_declared_bandwidth_is_kept_until_a_measurement_is_not_limited_by_pacing() -> None:
    """The pacer follows the declared bandwidth, so a pacer-limited measurement adds no information."""
    cluster = Cluster([1, 1, 1])
    cluster.join()
    latest_rates = group(cluster, "A").plans.latest_rates
    latest_rates[:] = [20e6] * 3
    for name in ("A", "B"):
        cluster.peers[name].event(UplinkSample(18e6, saturated=True, pacer_limited=True))
    cluster.world.advance(1.0)
    assert latest_rates == [20e6] * 3
    cluster.peers["B"].event(UplinkSample(9e6, saturated=True))
    cluster.world.advance(1.0)
    assert latest_rates == [20e6, 9e6, 20e6]


def test_declared_downlink_still_applies_after_the_uplink_is_measured() -> None:
    cluster = Cluster([1, 1, 1])
    b = cluster.peers["B"]
    b.me = b.me.model_copy(update={"downlink": 5e6})
    cluster.join()
    measure_uplinks(cluster, HOME_UPLINKS)
    cluster.world.advance(1.0)
    assert group(cluster, "A").plans.latest_rates == [100e6, 5e6, 50e6]


@pytest.mark.parametrize("first", [(67e6, 86e6, math.inf, math.inf), (59e6, 81e6, 94e6, math.inf)])
def test_moderate_differences_in_initial_measurements_are_ignored_unless_they_persist(
    first: tuple[float, ...],
) -> None:
    """The values model four intercontinental 100 Mbit/s links whose connections are still ramping up."""
    cluster = Cluster([1, 1, 1, 1])
    cluster.join()
    measure_uplinks(cluster, dict(zip("ABCD", first, strict=True)))
    cluster.world.advance(2.0)
    assert group(cluster, "B").plans.tables[-1].shares is None
    measure_uplinks(cluster, {"A": 85e6, "C": 90e6, "D": 94e6})
    cluster.world.advance(10.0)
    assert [version for version, _, _ in tables(cluster)] == [0] * 4


@pytest.mark.parametrize("first", [(18e6, 28e6, 36e6, 36e6), (30e6, math.inf, math.inf, math.inf)])
def test_initial_measurement_of_a_slow_link_takes_effect_immediately(first: tuple[float, ...]) -> None:
    cluster = Cluster([1, 1, 1, 1])
    cluster.join()
    measure_uplinks(cluster, dict(zip("ABCD", first, strict=True)))
    cluster.world.advance(1.0)
    shares = group(cluster, "B").plans.tables[-1].shares
    assert shares is not None
    assert shares[0] == 0
