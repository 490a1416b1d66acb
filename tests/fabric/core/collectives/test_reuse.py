"""Blocks that a machine has do not travel, and no fault of that mechanism changes a result."""

from random import Random

import numpy as np
import pytest
from support.simulation.cluster import Cluster, SimPeer
from support.simulation.network import LinkModel
from support.simulation.sites import agreed_sites, guess, make_sites

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.errors import Mismatch, RankLost
from frogzmq.fabric.core.collectives.repair import REBUILD_TIMEOUT_S
from frogzmq.fabric.core.plan.build import make_plan
from frogzmq.fabric.core.plan.model import make_hosts
from frogzmq.fabric.core.plan.routes import Sites
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.daemon.reuse import receiving
from frogzmq.fabric.daemon.reuse.guesses import WHOLE_BROADCASTS
from frogzmq.fabric.wire.blocks import BLOCK_BYTES, SMALL_BROADCAST_BYTES

MODEL = 40 * BLOCK_BYTES + 5000
SHARD = 12 * BLOCK_BYTES
SETTINGS = CoreSettings(chunk_bytes=4 * BLOCK_BYTES)
LAYOUTS = ["ab", "abc", "aabb"]


@pytest.fixture(autouse=True)
def no_reclaim(monkeypatch):
    """Some kernels reclaim pages without any pressure, which would change the counts."""
    monkeypatch.setattr("frogzmq.base.platform.memory.mark_reclaimable", lambda *_: True)


def make_cluster(layout="ab", cache_bytes=1 << 30, **options):
    cluster = make_sites(layout, settings=SETTINGS, **options)
    for peer in cluster.peers.values():
        peer.driver.gather_cache_bytes = cache_bytes
    guess(cluster, layout)
    cluster.join()
    assert layout != "aabb" or agreed_sites(cluster) == layout
    return cluster


def changed(data, *blocks):
    copy = bytearray(data)
    for block in blocks:
        copy[block * BLOCK_BYTES] = (copy[block * BLOCK_BYTES] + 1) % 256
    return bytes(copy)


def shards(cluster, seed):
    return [Random(f"{seed} {rank}").randbytes(SHARD) for rank in range(cluster.size)]


def cache_of(cluster, name="B"):
    return cluster.peers[name].driver.reference_receiver.cache


def damage_cache(cache, rng):
    """Zero a page, as the kernel does when it reclaims one."""
    if cache.used_bytes:
        start = rng.randrange(0, cache.used_bytes, 4096)
        cache._mappings[0][start : start + 4096] = bytes(4096)


def post_broadcast(cluster, rank, tensor):
    """Call a broadcast from rank 0, as the backend does."""
    descriptor = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "uint8", (len(tensor),), 0)
    peer = cluster.host_of[rank]
    seq = cluster.seq[rank] + 1
    peer.driver.allow_reuse(cluster.gid, seq, descriptor)
    if rank and cluster.host_of[rank - 1] is not peer:
        peer.driver.put_old_output(cluster.gid, seq, rank, np.frombuffer(bytearray(tensor), np.uint8))
    cluster.post(rank, descriptor, tensor)


def post_gather(cluster, rank, tensor):
    cluster.post(rank, Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (len(tensor),)), tensor)


def counted(cluster, name):
    return sum(getattr(peer.core.stats, name) for peer in cluster.peers.values())


def run(cluster, post, tensors, gap_s=0.0):
    """Run an operation, check its results, and return the bytes of tensors that all machines have sent."""
    before = counted(cluster, "chunk_bytes_sent")
    for rank, tensor in enumerate(tensors):
        post(cluster, rank, tensor)
        cluster.world.advance(gap_s)
    cluster.run()
    cluster.run_until_idle()
    assert not cluster.errors
    expected = tensors[0] if post is post_broadcast else b"".join(tensors)
    for rank in range(post is post_broadcast, cluster.size):
        is_right = cluster.results[rank].pop(cluster.seq[0]) == expected
        assert is_right, f"rank {rank}"
    return counted(cluster, "chunk_bytes_sent") - before


@pytest.mark.parametrize("mode", Mode)
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("gap_s", [0.0, 5.0])
def test_broadcast_sends_only_the_blocks_that_differ(layout, mode, gap_s):
    cluster = make_cluster(layout, cache_bytes=0, mode=mode)
    model = Random(1).randbytes(MODEL)
    tensors = [model, *(changed(model, 10 * rank) for rank in range(1, cluster.size))]
    sent = run(cluster, post_broadcast, tensors, gap_s)
    assert 0 < sent <= (cluster.size - 1) * (BLOCK_BYTES + 4096)
    assert counted(cluster, "bytes_reused") == (cluster.size - 1) * MODEL - sent
    assert sum(cluster.network.sent_bytes.values()) < MODEL / 3


def test_small_broadcast_is_sent_at_once():
    cluster = make_cluster()
    assert run(cluster, post_broadcast, [bytes(SMALL_BROADCAST_BYTES)] * 2) == SMALL_BROADCAST_BYTES


def test_loop_of_new_broadcasts_backs_off_and_recovers_without_affecting_others():
    cluster = make_cluster()
    rng = Random(1)
    for _ in range(2):
        assert run(cluster, post_broadcast, [rng.randbytes(MODEL), bytes(MODEL)]) == MODEL
    assert run(cluster, post_broadcast, [bytes(MODEL + 1)] * 2) == 0
    sent = [run(cluster, post_broadcast, [bytes(MODEL)] * 2) for _ in range(WHOLE_BROADCASTS + 2)]
    assert sent == [MODEL] * WHOLE_BROADCASTS + [0, 0]


@pytest.mark.parametrize(("delay_s", "sent"), [(REBUILD_TIMEOUT_S - 1, 0), (10, MODEL)])
def test_second_rank_of_a_machine_waits_only_briefly_for_the_first(delay_s, sent):
    cluster = Cluster([1, 2])
    cluster.join()
    model = Random(1).randbytes(MODEL)
    for rank in (0, 2):
        post_broadcast(cluster, rank, model)
    cluster.world.advance(delay_s)
    assert bool(cluster.results[2]) == bool(sent)
    post_broadcast(cluster, 1, model)
    cluster.run()
    assert cluster.results[1] == cluster.results[2] == {1: model}
    assert counted(cluster, "chunk_bytes_sent") == sent


@pytest.mark.parametrize("gap_s", [0, 1])
def test_references_reveal_a_mismatched_call(gap_s):
    cluster = make_cluster()
    post_broadcast(cluster, 0, bytes(MODEL))
    cluster.world.advance(gap_s)
    post_broadcast(cluster, 1, bytes(2 * MODEL))
    cluster.run()
    assert isinstance(cluster.errors[1], Mismatch)
    assert not cluster.results[1]


def test_references_beyond_the_limit_are_requested_again(monkeypatch):
    monkeypatch.setattr(receiving, "MAX_EARLY_BYTES", 2 * receiving.MIN_WAITING_COST)
    sent = run(make_cluster(), post_broadcast, [Random(1).randbytes(MODEL)] * 2, gap_s=1)
    assert sent == MODEL - 2 * SETTINGS.chunk_bytes


@pytest.mark.parametrize("mode", Mode)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_repeated_gather_sends_only_the_blocks_that_changed(layout, mode):
    cluster = make_cluster(layout, mode=mode, verify=mode == Mode.FAITHFUL)
    data = shards(cluster, 0)
    copies = cluster.size * (cluster.size - 1)
    assert [run(cluster, post_gather, data) for _ in range(3)] == [copies * SHARD, copies * SHARD, 0]
    assert cache_of(cluster).used_bytes == (cluster.size - 1) * SHARD
    for _ in range(8):  # The cache grows until the changing blocks evict no others.
        data = [changed(shard, 5) for shard in data]
        sent = run(cluster, post_gather, data, gap_s=0.1)
    assert sent == copies * BLOCK_BYTES
    for rank in range(cluster.size):
        cluster.leave(rank)
    cluster.world.advance(1)
    assert cache_of(cluster).used_bytes == 0


def test_new_data_takes_no_cache_and_one_exchange():
    cluster = make_cluster()
    for step in range(5):
        run(cluster, post_gather, shards(cluster, step))
    assert not cache_of(cluster)._mappings
    assert counted(cluster, "chunks_sent") == 5 * 2 * 3


def test_backward_pass_reuses_the_forward_pass_of_trained_weights():
    cluster = make_cluster()
    for step in range(3):
        layers = [shards(cluster, (step, layer)) for layer in range(3)]
        sent = [run(cluster, post_gather, layer) for layer in [*layers, *reversed(layers)]]
    assert sent == [2 * SHARD] * 3 + [0] * 3
    assert cache_of(cluster).used_bytes == 3 * SHARD


@pytest.mark.parametrize("order", [(0, 1, 2, 3, 3, 2, 1, 0), (0, 1, 2, 3) * 2])
def test_half_the_cache_still_saves_a_third(order):
    cluster = make_cluster(cache_bytes=2 * SHARD)
    for _ in range(4):
        sent = sum(run(cluster, post_gather, shards(cluster, layer)) for layer in order)
    assert sent <= 2 / 3 * 16 * SHARD
    assert cache_of(cluster).used_bytes == 2 * SHARD


def test_reclaimed_page_costs_one_block_and_blames_nobody():
    cluster = make_cluster()
    data = shards(cluster, 0)
    for _ in range(2):
        run(cluster, post_gather, data)
    for seed in range(6):
        damage_cache(cache_of(cluster), Random(seed))
        assert run(cluster, post_gather, data) == BLOCK_BYTES
    assert counted(cluster, "rejected_chunks") == 0


def test_machine_without_a_cache_stops_getting_references():
    cluster = make_cluster()
    cluster.peers["B"].driver.gather_cache_bytes = 0
    for _ in range(5):
        run(cluster, post_gather, shards(cluster, 0))
    assert counted(cluster, "chunks_sent") == 5 * 2 * 3 + 3


@pytest.mark.parametrize(("setting", "expected"), [(None, 2 * SHARD), (1 << 30, 0)])
def test_very_fast_link_uses_references_only_with_a_setting(monkeypatch, setting, expected):
    monkeypatch.setattr(SimPeer, "is_faster_than_hashing", lambda self, peer: True)
    cluster = make_cluster(cache_bytes=setting)
    sent = [run(cluster, post_gather, shards(cluster, 0)) for _ in range(3)]
    assert sent[-1] == expected


@pytest.mark.parametrize("rate", [71e6, 333e6])
def test_blocks_do_not_move_with_the_bandwidth(rate):
    descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (10**7,))
    sizes = {"chunk_bytes": 1 << 20, "small_bytes": 1 << 16}
    sites = Sites((0, 0, 1), (rate, rate))
    plan = make_plan(
        descriptor, make_hosts(dict(enumerate("ABC"))), Mode.AUTO, Order.MACHINE, sites=sites, **sizes
    )
    assert {span.start % BLOCK_BYTES for span in plan.spans} == {0}


def test_broadcast_completes_through_a_machine_that_rebuilt_it_after_the_root_has_failed():
    cluster = make_cluster("abc", mode=Mode.FAITHFUL)
    cluster.network.set("A", "B", LinkModel(loss=1.0))
    model = Random(1).randbytes(MODEL)
    for rank, tensor in enumerate([model, changed(model, 7), model]):
        post_broadcast(cluster, rank, tensor)
    cluster.world.advance(0.2)
    cluster.peers["A"].kill()
    cluster.world.advance(10)
    assert cluster.results[1] == {1: model}
    assert counted(cluster, "chunk_bytes_sent") == BLOCK_BYTES


@pytest.mark.table("simulations", in_ci=[str(seed) for seed in range(9)])
@pytest.mark.parametrize("seed", range(90))
def test_every_result_keeps_its_bits_under_faults(seed):
    rng = Random(seed)
    link = LinkModel(jitter_s=0.01, loss=0.03, duplicate=0.05, damage=0.01)
    options = {"mode": list(Mode)[seed // 3 % 3], "seed": str(seed), "lan": link, "wan": link}
    cluster = make_cluster(LAYOUTS[seed % 3], rng.choice([1, 3, 20]) * SHARD, **options)
    layers = [shards(cluster, layer) for layer in range(2)]
    model = rng.randbytes(MODEL)
    expected = {}
    for seq in range(1, 17):  # Several operations are in flight at a time.
        if seq % 4:
            post, tensors = post_gather, [changed(shard, rng.randrange(12)) for shard in rng.choice(layers)]
        else:
            post, tensors = post_broadcast, [changed(model, rng.randrange(41)) for _ in range(cluster.size)]
        expected[seq] = b"".join(tensors) if seq % 4 else tensors[0]
        for rank in rng.sample(range(cluster.size), cluster.size):
            post(cluster, rank, tensors[rank])
            cluster.world.advance(rng.random() * 0.01)
            damage_cache(cache_of(cluster, rng.choice(list(cluster.peers))), rng)
        if seq in (4, 8, 12):
            cluster.run_until_idle(120)
            assert not cluster.errors
    cluster.peers["A"].kill()
    cluster.run_until_idle(120)
    cluster.world.advance(10)
    assert counted(cluster, "bytes_reused") > MODEL
    for rank in range(1, cluster.size):
        assert isinstance(cluster.errors[rank], RankLost)
        assert len(cluster.results[rank]) >= 12
        assert [seq for seq, result in cluster.results[rank].items() if result != expected[seq]] == []
        receiver = cluster.host_of[rank].driver.reference_receiver
        assert (receiver._ops, receiver._waiting_cost) == ({}, 0)


def test_dozen_machines_in_two_buildings_reuse_their_data():
    layout = "a" * 6 + "b" * 6
    cluster = make_cluster(layout)
    cluster.checks = False
    assert agreed_sites(cluster) == layout
    model = Random(1).randbytes(MODEL)
    assert run(cluster, post_broadcast, [model] * 11 + [bytes(MODEL)]) == MODEL
    sent = [run(cluster, post_gather, shards(cluster, 0)) for _ in range(3)]
    assert sent == [12 * 11 * SHARD, 12 * 11 * SHARD, 0]
