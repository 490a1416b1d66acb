"""Tables of line rates in mid-run: all machines plan every op alike, whatever is lost, late or gone."""

from __future__ import annotations

import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from workbench.simulator.test_cluster import numbers, sums, want

from frogzmq.core.collectives.group import Group
from frogzmq.core.connections.contact import AMPLE_MIN_BPS
from frogzmq.core.events import UplinkSample
from frogzmq.core.plan import owner_shares
from frogzmq.types import Descriptor, Mode, OpKind, ReduceOp
from frogzmq.workbench.simulator.cluster import Cluster
from frogzmq.workbench.simulator.network import LinkModel


def group(cluster: Cluster, name: str) -> Group:
    return cluster.peers[name].core.groups[cluster.gid]


def sample(cluster: Cluster, rates: dict[str, float]) -> None:
    for name, rate in rates.items():
        cluster.peers[name].event(UplinkSample(rate))


def tables(cluster: Cluster) -> list[tuple[int, int, list[float]]]:
    """The present table of every machine."""
    found = [group(cluster, name).plans.tables[-1] for name in cluster.peers]
    return [(table.version, table.first_seq, table.rates) for table in found]


HOMES = {"A": 100e6, "B": 20e6, "C": 50e6}


def test_measured_lines_change_the_plan_of_all_machines_at_one_op() -> None:
    cluster = Cluster([1, 1, 1], mode=Mode.SHARD, link=LinkModel(delay_s=0.02))
    cluster.join()
    sample(cluster, HOMES)
    for seed in range(12):
        data = numbers(3, 300_000, seed)
        seq = cluster.post_all(sums(300_000), data)
        cluster.run(seq)
        cluster.world.advance(0.05)
        assert [cluster.results[rank][seq] for rank in range(3)] == [want(cluster, sums(300_000), data)] * 3
    assert len({repr(table) for table in tables(cluster)}) == 1
    version, first, rates = tables(cluster)[0]
    assert version >= 1
    assert 1 < first <= 12
    assert rates == list(HOMES.values())
    view = group(cluster, "A").plans.local_plan(12, sums(300_000))
    folds = [
        sum(span.stop - span.start for span in view.plan.spans if span.owner == host) for host in range(3)
    ]
    assert folds[0] > folds[2] > folds[1] == 0  # the thinnest line reduces for nobody


def test_a_table_that_would_gain_little_is_not_offered() -> None:
    cluster = Cluster([1, 1, 1])
    cluster.join()
    sample(cluster, {"A": 100e6, "B": 97e6, "C": 103e6})
    cluster.world.advance(5.0)
    assert [version for version, _, _ in tables(cluster)] == [0, 0, 0]


def test_lines_of_which_nothing_is_known_are_not_taken_for_fast_ones() -> None:
    """All are alike, and one was measured first."""
    cluster = Cluster([1, 1, 1])
    cluster.join()
    sample(cluster, {"B": 60e6})
    cluster.world.advance(5.0)
    assert [version for version, _, _ in tables(cluster)] == [0, 0, 0]
    sample(cluster, {"A": math.inf, "C": math.inf})  # now they are known to have more than they need
    cluster.world.advance(5.0)
    assert [version for version, _, _ in tables(cluster)] == [1, 1, 1]
    assert tables(cluster)[0][2] == [AMPLE_MIN_BPS, 60e6, AMPLE_MIN_BPS]


def test_lines_that_never_fill_beside_one_that_keeps_filling_have_plenty() -> None:
    """Small tensors leave a fast line too soon for any reading."""
    cluster = Cluster([1, 1, 1])
    cluster.join()
    for _ in range(4):
        sample(cluster, {"C": 4e6})
        cluster.world.advance(4.0)
    assert [rates for _, _, rates in tables(cluster)] == [[AMPLE_MIN_BPS, AMPLE_MIN_BPS, 4e6]] * 3
    for _ in range(2):  # with a larger share, one of them fills after all
        sample(cluster, {"B": 4e6})
        cluster.world.advance(4.0)
    assert [rates for _, _, rates in tables(cluster)] == [[AMPLE_MIN_BPS, 4e6, 4e6]] * 3


def test_the_first_table_comes_as_soon_as_the_last_line_is_known() -> None:
    cluster = Cluster([1, 1, 1])
    cluster.join()
    sample(cluster, {"B": 20e6, "C": 50e6})
    cluster.world.advance(5.0)
    sample(cluster, {"A": 100e6})
    cluster.world.advance(1.0)
    assert [rates for _, _, rates in tables(cluster)] == [list(HOMES.values())] * 3


def test_a_line_that_was_taken_for_far_faster_loses_its_share_for_a_small_gain_too() -> None:
    """On a busy machine a line may not fill, and seems to have plenty until it gets most of the work."""
    cluster = Cluster([1, 1, 1, 1])
    cluster.join()
    sample(cluster, {"A": 20e6, "B": 30e6, "C": math.inf, "D": 50e6})
    cluster.world.advance(5.0)
    sample(cluster, {"C": 40e6})
    cluster.world.advance(5.0)
    assert [(version, rates) for version, _, rates in tables(cluster)] == [(2, [20e6, 30e6, 40e6, 50e6])] * 4


def test_small_ops_never_wait_and_large_ones_two_round_trips() -> None:
    cluster = Cluster([1, 1, 1], link=LinkModel(delay_s=0.5))
    cluster.join()
    cluster.world.advance(2.0)
    sample(cluster, HOMES)
    cluster.world.advance(0.9)  # all have spoken, and the offer has left
    assert group(cluster, "A").plans.hold_from < 100
    for _ in range(8):
        cluster.post_all(sums(4), numbers(3, 4))
    cluster.post_all(sums(300_000), numbers(3, 300_000))
    cluster.world.advance(0.3)
    assert [row.seq for row in group(cluster, "A").deferred_events] == [9]
    cluster.run(8)
    cluster.run(9, limit_s=10.0)
    assert not cluster.errors


@settings(max_examples=25, deadline=None)
@given(
    hosts=st.lists(st.integers(1, 2), min_size=3, max_size=4),
    changes=st.lists(st.tuples(st.floats(0, 3), st.integers(0, 3), st.floats(1e6, 1e9)), max_size=12),
    counts=st.lists(st.sampled_from([4, 20_000]), min_size=4, max_size=12),
    pause=st.floats(0, 0.3),
    cuts=st.lists(st.tuples(st.floats(0, 3), st.integers(0, 2)), max_size=2),
    loss=st.sampled_from([0.0, 0.05]),
    seed=st.integers(0, 1 << 30),
)
def test_any_change_at_any_time_gives_the_same_bits(
    hosts: list[int],
    changes: list[tuple[float, int, float]],
    counts: list[int],
    pause: float,
    cuts: list[tuple[float, int]],
    loss: float,
    seed: int,
) -> None:
    link = LinkModel(delay_s=0.03, jitter_s=0.02, rate=50e6, loss=loss)
    cluster = Cluster(hosts, seed=str(seed), link=link, mode=Mode.SHARD)
    cluster.join()
    names = list(cluster.peers)
    for at, host, rate in changes:
        name = names[host % len(names)]
        cluster.world.after(at, lambda name=name, rate=rate: sample(cluster, {name: rate}))
    for at, host in cuts:
        ends = names[host % (len(names) - 1)], names[host % (len(names) - 1) + 1]

        def cut(ends: tuple[str, str] = ends) -> None:
            cluster.network.partition(*ends)
            for here, there in (ends, ends[::-1]):
                cluster.peers[here].close_connections(f"tcp://{there}:1", "connection reset")
            cluster.world.after(0.2, lambda: cluster.network.heal(*ends))

        cluster.world.after(at, cut)
    expected = []
    for number, count in enumerate(counts):
        data = numbers(cluster.size, count, seed + number)
        expected.append(want(cluster, sums(count), data))
        delays = [pause * (rank % 3) for rank in range(cluster.size)]
        cluster.post_all(sums(count), data, delays)
        cluster.world.advance(pause)
    cluster.run(len(counts), limit_s=120.0)
    assert not cluster.errors
    for seq, bits in enumerate(expected, 1):
        cluster.run(seq, limit_s=60.0)
        assert [cluster.results[rank][seq] for rank in range(cluster.size)] == [bits] * cluster.size
    cluster.run_until_idle()


@pytest.mark.parametrize("leaver", ["A", "C"])
def test_a_source_that_leaves_while_its_broadcast_is_held_is_heard(leaver: str) -> None:
    """The first machine, and one that only holds: what was called before the table was settled arrives."""
    rank = "ABC".index(leaver)
    cluster = Cluster([1, 1, 1], mode=Mode.SHARD, link=LinkModel(delay_s=0.2))
    cluster.join()
    cluster.world.advance(1.0)
    sample(cluster, HOMES)
    cluster.world.advance(0.25)
    cast = Descriptor(OpKind.BROADCAST, ReduceOp.SUM, "float32", (300_000,), rank)
    data = numbers(3, 300_000)
    for _ in range(6):
        for each in range(3):
            cluster.post(each, cast, data[rank])
    cluster.leave(rank)
    cluster.run(6)
    others = [each for each in range(3) if each != rank]
    assert [cluster.results[each].get(6) for each in others] == [data[rank]] * 2


def test_shares_of_the_last_table_are_those_of_its_rates() -> None:
    cluster = Cluster([1, 1, 1, 1])
    cluster.join()
    sample(cluster, {"A": 10e6, "B": 10e6, "C": 100e6, "D": 100e6})
    cluster.world.advance(20.0)
    last = group(cluster, "B").plans.tables[-1]
    assert last.shares == owner_shares(last.rates)
    assert last.shares is not None
    assert last.shares[:2] == [0, 0]


def test_a_line_that_looked_thin_at_first_does_not_stay_out_of_the_reducing() -> None:
    cluster = Cluster([1, 1, 1, 1])
    cluster.join()
    sample(cluster, {"A": 190e6, "B": 190e6, "C": 105e6, "D": 190e6})
    cluster.world.advance(4.0)
    assert group(cluster, "B").plans.tables[-1].shares is not None
    for _ in range(8):  # the estimate is the highest of the last seconds
        sample(cluster, {"C": 180e6})
        cluster.world.advance(1.0)
    assert group(cluster, "B").plans.tables[-1].shares is None


def test_a_machine_whose_owner_says_what_its_line_takes_is_believed_until_it_was_measured() -> None:
    """Its pace follows that word, so its own readings say nothing new."""
    cluster = Cluster([1, 1, 1])
    cluster.join()
    known = group(cluster, "A").plans.latest_rates
    known[:] = [20e6] * 3
    for name in ("A", "B"):
        cluster.peers[name].event(UplinkSample(18e6, saturated=True, pacer_limited=True))
    cluster.world.advance(1.0)
    assert known == [20e6] * 3
    cluster.peers["B"].event(UplinkSample(9e6, saturated=True))
    cluster.world.advance(1.0)
    assert known == [20e6, 9e6, 20e6]


def test_a_declared_downlink_counts_after_the_uplink_was_measured() -> None:
    cluster = Cluster([1, 1, 1])
    b = cluster.peers["B"]
    b.me = b.me.model_copy(update={"downlink": 5e6})
    cluster.join()
    sample(cluster, HOMES)
    cluster.world.advance(1.0)
    assert group(cluster, "A").plans.latest_rates == [100e6, 5e6, 50e6]


@pytest.mark.parametrize("first", [(67e6, 86e6, math.inf, math.inf), (59e6, 81e6, 94e6, math.inf)])
def test_first_readings_that_differ_by_less_than_half_have_to_last(first: tuple[float, ...]) -> None:
    """Four lines of 100 Mbit/s across an ocean, while their connections still gather speed."""
    cluster = Cluster([1, 1, 1, 1])
    cluster.join()
    sample(cluster, dict(zip("ABCD", first, strict=True)))
    cluster.world.advance(2.0)
    assert group(cluster, "B").plans.tables[-1].shares is None
    sample(cluster, {"A": 85e6, "C": 90e6, "D": 94e6})
    cluster.world.advance(10.0)
    assert [version for version, _, _ in tables(cluster)] == [0] * 4


@pytest.mark.parametrize("first", [(18e6, 28e6, 36e6, 36e6), (30e6, math.inf, math.inf, math.inf)])
def test_first_readings_of_a_thin_line_count_at_once(first: tuple[float, ...]) -> None:
    cluster = Cluster([1, 1, 1, 1])
    cluster.join()
    sample(cluster, dict(zip("ABCD", first, strict=True)))
    cluster.world.advance(1.0)
    shares = group(cluster, "B").plans.tables[-1].shares
    assert shares is not None
    assert shares[0] == 0
