"""Plans for several sites send fewer bytes between them, and have the bits of the flat plan."""

from __future__ import annotations

import random
from functools import partial

import pytest
from support.ranks.samples import cell_id, cells, sample
from support.simulation.cluster import Cluster
from support.simulation.network import LinkModel
from support.simulation.sites import agreed_sites, guess, make_sites, uploads

from frogzmq.base.types import REDUCING, ROOTED, Descriptor, Mode, OpKind, Order, ReduceOp, dtype_of
from frogzmq.errors import RankLost
from frogzmq.fabric.core.events import UplinkSample
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.messages.groups import GroupOptions

pytestmark = pytest.mark.integration

SIZE = 3 << 20


def call(kind=OpKind.ALL_REDUCE, dtype="float32", nbytes=SIZE, root=0):
    reduce = ReduceOp.SUM if kind in REDUCING else ReduceOp.NONE
    return Descriptor(
        kind, reduce, dtype, (nbytes // dtype_of(dtype).itemsize,), root if kind in ROOTED else -1
    )


def inputs(descriptor, size, seed=0):
    """Return each rank's input. Odd seeds add infinities and NaNs, which would hide most rounding."""
    dtype = dtype_of(descriptor.dtype)
    counts = [descriptor.input_bytes(rank, size) // dtype.itemsize for rank in range(size)]
    return [
        sample(dtype, count, 100 * seed + rank, special=seed % 2 == 1).tobytes()
        for rank, count in enumerate(counts)
    ]


def flat_results(placement, calls, order=Order.MACHINE):
    """Run (descriptor, inputs) pairs without sites or faults, and return the results by rank and number."""
    cluster = Cluster([1] * (max(placement) + 1), placement=placement, order=order)
    cluster.checks = False
    cluster.join()
    for descriptor, data in calls:
        cluster.run(cluster.post_all(descriptor, data))
    assert not cluster.errors
    return cluster.results


def joined(sites, **options):
    cluster = make_sites(sites)
    cluster.checks = False
    cluster.options = GroupOptions(**options)
    guess(cluster, sites)
    cluster.join()
    return cluster


def run(cluster, descriptor):
    data = inputs(descriptor, cluster.size)
    cluster.network.sent_bytes.clear()
    cluster.run(cluster.post_all(descriptor, data))
    cluster.run_until_idle()
    return [(descriptor, data)]


# ------------------------------------------------------------------------------------------ traffic
@pytest.mark.table(
    "simulations",
    in_ci=[
        "aabb-all_reduce(SUM) of float32[786432]-{}-1",
        "abab-all_reduce(SUM) of float32[786432]-{}-1.5",
        "aaabbb-broadcast of float32[786432] root 4-{}-1",
    ],
)
@pytest.mark.parametrize(
    ("sites", "descriptor", "options", "copies"),
    [
        ("aabb", call(), {}, 1),
        ("aaaabbbb", call(), {}, 1),
        ("aaabb", call(), {"order": "rank", "verify": True}, 1),
        ("aab", call(), {}, 1),
        ("aabbcc", call(), {}, 4 / 3),
        ("aabbccdd", call(), {}, 3 / 2),
        ("aabcd", call(), {}, 3 / 2),
        ("abab", call(), {}, 3 / 2),
        ("aabb", call(), {"order": "gloo"}, 3 / 2),
        ("aabb", call(), {"mode": "faithful"}, 2),
        ("aabb", call(dtype="bfloat16"), {}, 3 / 2),
        ("aaaabbbb", call(dtype="bfloat16"), {}, 1.85),
        ("aabb", call(dtype="float8_e5m2"), {}, 3 / 2),
        ("aaabbb", call(OpKind.BROADCAST, root=4), {}, 1),
        ("abcdabcd", call(OpKind.BROADCAST, root=5), {}, 1),
        ("aaabbb", call(OpKind.ALL_GATHER), {}, 3),
        ("aaabbb", call(OpKind.REDUCE, root=1), {}, 1),
        ("aaabbb", call(OpKind.REDUCE_SCATTER), {}, 1),
    ],
    ids=lambda value: value.describe() if isinstance(value, Descriptor) else str(value),
)
def test_copies_that_the_busiest_site_uploads(sites, descriptor, options, copies):
    cluster = joined(sites, **options)
    calls = run(cluster, descriptor)
    assert max(uploads(cluster, sites).values()) / SIZE == pytest.approx(copies, abs=0.06)
    assert cluster.results == flat_results(range(len(sites)), calls, cluster.options.order)
    assert not any(peer.core.stats.duplicates for peer in cluster.peers.values())


def test_slow_site_does_none_of_the_forwarding():
    cluster = joined("aabbcc")
    for name, rate in {"A": 100e6, "C": 10e6, "E": 100e6}.items():
        cluster.peers[name].event(UplinkSample(rate))
    cluster.world.advance(5.0)
    run(cluster, call())
    copies = {site: nbytes / SIZE for site, nbytes in uploads(cluster, "aabbcc").items()}
    assert copies == pytest.approx({"a": 1.5, "b": 1.0, "c": 1.5}, abs=0.05)


def test_low_first_measurements_do_not_leave_the_sites_unbalanced():
    cluster = joined("aabbcc")
    for rates in ([20e6, 13e6, 13e6], [20e6, 17e6, 17e6]):
        for name, rate in zip("ACE", rates, strict=True):
            cluster.peers[name].event(UplinkSample(rate))
        cluster.world.advance(5.0)
    run(cluster, call())
    assert max(uploads(cluster, "aabbcc").values()) < 1.4 * SIZE


def test_machines_take_turns_as_the_gateway_of_a_fast_uplink():
    cluster = joined("aaabbb")
    for name in "AD":
        cluster.peers[name].event(UplinkSample(900e6))
    cluster.world.advance(5.0)
    run(cluster, call())
    for pair in ("AD", "BE", "CF"):
        assert cluster.network.sent_bytes[tuple(pair)] == pytest.approx(SIZE / 3, rel=0.05)


@pytest.mark.parametrize(("sites", "nbytes"), [("aaaa", SIZE), ("abcd", SIZE), ("aabb", 64 << 10)])
def test_plan_stays_flat_where_sites_save_nothing(sites, nbytes):
    cluster = joined(sites)
    assert (
        not cluster.peers["B"].core.groups[cluster.gid].plans.local_plan(1, call(nbytes=nbytes)).plan.routes
    )


# -------------------------------------------------------------------------------------------- order
def test_team_reduces_in_the_order_of_its_sites():
    cluster = joined("ababab", site_order=True)
    ((descriptor, data),) = run(cluster, call())
    assert max(uploads(cluster, "ababab").values()) < 1.05 * SIZE
    assert cluster.results == flat_results(range(6), [(descriptor, data[0::2] + data[1::2])])
    assert not cluster.notes


def test_alternating_ranks_are_reported_once():
    cluster = joined("abab")
    run(cluster, call())
    run(cluster, call(nbytes=SIZE // 2))
    (note,) = cluster.notes
    assert "1.5 copies of each all-reduce instead of 1.0" in note
    assert "A, C, B, D" in note


@pytest.mark.parametrize(("sites", "order"), [("aabb", "machine"), ("aba", "machine"), ("abab", "gloo")])
def test_no_advice_if_other_ranks_would_not_help(sites, order):
    cluster = joined(sites, order=order)
    run(cluster, call())
    assert not cluster.notes


# ----------------------------------------------------------------------------------------- failures
def test_broadcast_survives_its_gateway_even_if_the_repair_takes_long():
    cluster = make_sites("aabbb", wan=LinkModel(delay_s=0.015, rate=2e6 / 8))
    guess(cluster, "aabbb")
    cluster.join()
    data = inputs(call(OpKind.BROADCAST, nbytes=2 * SIZE), 5)
    cluster.post_all(call(OpKind.BROADCAST, nbytes=2 * SIZE), data)
    cluster.world.advance(1.0)
    cluster.peers["C"].kill()
    cluster.world.run(lambda: all(1 in cluster.results[rank] for rank in (3, 4)))
    assert [cluster.results[rank][1] for rank in (1, 3, 4)] == [data[0]] * 3


def test_result_is_fetched_from_another_site_if_the_gateway_fails():
    cluster = joined("aabb")
    cluster.network.set("A", "B", LinkModel(loss=1.0))
    cluster.post_all(call(), inputs(call(), 4))
    cluster.world.run(lambda: 1 in cluster.results[2])
    cluster.peers["A"].kill()
    cluster.world.run(lambda: 1 in cluster.results[1])
    assert cluster.results[1][1] == cluster.results[2][1]


# -------------------------------------------------------------------------------------- random runs
def random_sites(rng, machines):
    """Return at least two sites, of which at least one has several machines."""
    sites = ["a", "a", "b", *rng.choices("aabbcd", k=machines - 3)]
    rng.shuffle(sites)
    return sorted(sites) if rng.random() < 0.6 else sites


def random_call(rng, kind, dtype, reduce, size):
    splits = ()
    numel = size * rng.randint(1, 1000 // size // dtype.itemsize)
    if kind in (OpKind.ALL_GATHER, OpKind.REDUCE_SCATTER) and rng.random() < 0.5:
        splits = tuple(rng.choice([0, 1, 7, 33]) for _ in range(size))
        numel = sum(splits)
    root = rng.randrange(size) if kind in ROOTED else -1
    descriptor = Descriptor(
        kind, reduce if kind in REDUCING else ReduceOp.NONE, dtype.name, (numel,), root, splits
    )
    return descriptor, inputs(descriptor, size, rng.randrange(1000))


def check_random_run(seed, dtype, reduce, order):
    """Run collectives while guesses and rates change, chunks are lost, and perhaps a machine fails."""
    rng = random.Random(seed)
    machines = rng.randint(3, 7)
    placement = [*range(machines), *rng.choices(range(machines), k=rng.randint(0, 2))]
    if rng.random() < 0.7:
        placement.sort()
    kinds = [OpKind.ALL_REDUCE, *rng.choices([*REDUCING, OpKind.BROADCAST, OpKind.ALL_GATHER], k=3)]
    calls = [random_call(rng, kind, dtype, reduce, len(placement)) for kind in kinds]
    faults = {"loss": rng.choice([0, 0.03]), "duplicate": 0.05, "damage": 0.002, "jitter_s": 0.01}
    cluster = make_sites(
        random_sites(rng, machines),
        LinkModel(**faults),
        LinkModel(delay_s=0.03, **faults),
        seed=seed,
        placement=placement,
        order=order,
        mode=rng.choice([Mode.AUTO, Mode.AUTO, Mode.SHARD, Mode.FAITHFUL]),
        receipts=rng.random() < 0.2,
        settings=CoreSettings(chunk_bytes=256, small_bytes=1),
    )
    cluster.checks = False
    guess(cluster, random_sites(rng, machines))
    cluster.join()
    assert agreed_sites(cluster)
    after = cluster.world.after
    for names in (None, rng.sample(list(cluster.peers), 2)):
        after(rng.uniform(0, 2), partial(guess, cluster, random_sites(rng, machines), names))
    rate = rng.choice([10e6, 600e6])
    for peer in cluster.peers.values():
        after(rng.uniform(0, 0.3), partial(peer.event, UplinkSample(rate * rng.uniform(1, 3))))
    for rank in range(cluster.size):
        for number, (descriptor, data) in enumerate(calls):
            after(number + rng.uniform(0, 0.3), partial(cluster.post, rank, descriptor, data[rank]))
    if rng.random() < 0.3:
        after(rng.randint(1, 3) + rng.uniform(0.1, 0.5), rng.choice(list(cluster.peers.values())).kill)
    cluster.world.advance(len(calls))
    cluster.run_until_idle(120.0)

    expected = flat_results(placement, calls, order)
    has_failure = not all(peer.alive for peer in cluster.peers.values())
    for rank, results in cluster.results.items():
        assert results.items() <= expected[rank].items(), f"seed {seed!r}"
        if cluster.host_of[rank].alive and len(results) < len(calls):
            assert has_failure, f"seed {seed!r}: {cluster.errors}"
            assert isinstance(cluster.errors[rank], RankLost), f"seed {seed!r}"


@pytest.mark.table("simulations", in_ci=["float32-SUM", "bfloat16-AVG", "float16-MAX", "int64-SUM"])
@pytest.mark.parametrize("cell", cells(), ids=cell_id)
def test_results_have_the_bits_of_the_flat_plan(cell):
    for order in Order:
        check_random_run(f"{cell_id(cell)} {order}", *cell, order)


@pytest.mark.soak
@pytest.mark.parametrize("cell", cells(), ids=cell_id)
def test_results_have_the_bits_of_the_flat_plan_with_many_seeds(cell):
    for order in Order:
        for seed in range(10):
            check_random_run(f"{cell_id(cell)} {order} {seed}", *cell, order)


@pytest.mark.table("simulations", in_ci=["bfloat16-SUM", "float16-AVG", "float8_e5m2-SUM", "complex32-SUM"])
@pytest.mark.parametrize("cell", cells("half", "quarter", "complex"), ids=cell_id)
def test_prefix_of_a_narrow_dtype_is_not_rounded(cell, monkeypatch):
    """A site sends a prefix of float8 only if it has more than four parts. The span has several blocks."""
    monkeypatch.setattr("frogzmq.fabric.core.plan.chunk_size.MIN_CHUNK_BYTES", SIZE)
    dtype, reduce = cell
    placement = [0] * 5 + [1] * 5 + [2] * 5 + [3] * 5
    cluster = make_sites("abcc", placement=placement, order=Order.RANK)
    guess(cluster, "abcc")
    cluster.join()
    descriptor = Descriptor(OpKind.ALL_REDUCE, reduce, dtype.name, (140_000 // dtype.itemsize + 1,))
    calls = run(cluster, descriptor)
    (route,) = cluster.peers["A"].core.groups[cluster.gid].plans.local_plan(1, descriptor).plan.routes
    assert len(route.folds) == 2
    assert cluster.results == flat_results(placement, calls, Order.RANK)
