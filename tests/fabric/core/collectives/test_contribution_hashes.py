"""A `faithful` operation materializes on contribution hashes, which are gossiped and address its chunks."""

from random import Random

import pytest
from support.ranks.reference import reference
from support.simulation.cluster import Cluster, SimPeer
from support.simulation.network import LinkModel

from frogzmq.base.digests import digest_chunk, root_of
from frogzmq.base.types import Descriptor, Mode, OpKind, ReduceOp
from frogzmq.errors import IntegrityError, RankLost
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.daemon.monitoring.publisher import _op_events
from frogzmq.fabric.wire.messages.collectives import ContributionHash, Have, Want

CHUNK = 16 << 10
SIZE = 12 * CHUNK


def describe(kind, nbytes=SIZE):
    reduces = kind in (OpKind.ALL_REDUCE, OpKind.REDUCE, OpKind.REDUCE_SCATTER)
    root = {OpKind.BROADCAST: 0, OpKind.SCATTER: 0, OpKind.REDUCE: 1, OpKind.GATHER: 1}.get(kind, -1)
    return Descriptor(kind, ReduceOp.SUM if reduces else ReduceOp.NONE, "int32", (nbytes // 4,), root)


SUM = describe(OpKind.ALL_REDUCE)


class Wire:
    """Records the control messages. ``change`` returns the message to deliver, or None to drop it."""

    def __init__(self):
        self.sent = []
        self.change = lambda link, message: message

    def of(self, kind, link=""):
        return [message for name, message in self.sent if isinstance(message, kind) and link in name]

    def drop(self, kinds, link):
        self.change = lambda name, message: None if link in name and isinstance(message, kinds) else message


@pytest.fixture
def wire(monkeypatch):
    wire = Wire()
    post = SimPeer.post

    def intercept(peer, endpoint, message, **options):
        link = f"{peer.name}>{peer.cluster.peer_at(endpoint).name}"
        wire.sent.append((link, message))
        if (changed := wire.change(link, message)) is not None:
            post(peer, endpoint, changed, **options)

    monkeypatch.setattr(SimPeer, "post", intercept)
    return wire


def start(ranks, descriptor=SUM, mode=Mode.FAITHFUL, delays_s=None, make=None):
    cluster = Cluster(ranks, mode=mode, settings=CoreSettings(chunk_bytes=CHUNK))
    cluster.join()
    make = make or Random(1).randbytes
    data = [make(descriptor.input_bytes(rank, cluster.size)) for rank in range(cluster.size)]
    cluster.post_all(descriptor, data, delays_s)
    return cluster, data


def total(cluster, data):
    return bytes(reference(SUM, data, [(rank,) for rank in range(cluster.size)], cluster.options.order))


def chunk_digests(data):
    return [digest_chunk(data[start : start + CHUNK]) for start in range(0, len(data), CHUNK)]


@pytest.mark.parametrize("kind", [kind for kind in OpKind if kind != OpKind.BARRIER])
def test_result_waits_for_a_withheld_hash_and_requests_it_again(wire, kind):
    undisturbed, _ = start([1, 1, 1], describe(kind), Mode.SHARD)
    undisturbed.run(1)
    wire.drop((ContributionHash, Have), "A>")
    cluster, _ = start([1, 1, 1], describe(kind))
    cluster.world.advance(60)
    assert not cluster.results[1]
    assert cluster.peers["B"].core.explain(cluster.gid, 1, cluster.world.now) == (
        "machine A (rank 0) is alive and the contribution hash of rank 0 has not arrived"
    )
    wire.drop(Have, "")
    cluster.run(1)
    assert cluster.results == undisturbed.results
    assert cluster.peers["B"].core.stats.repairs_asked == 0, "no chunk is sent twice"
    cluster.run_until_idle()


@pytest.mark.parametrize("delays_s", [(0, 0), (0, 0.1)], ids=["on time", "before the call"])
def test_hash_that_does_not_match_the_chunks_fails_the_operation(wire, delays_s):
    def falsify(link, message):
        is_target = link == "A>B" and isinstance(message, ContributionHash)
        return message.model_copy(update={"hash": "0" * 64}) if is_target else message

    wire.change = falsify
    cluster, _ = start([1, 1], delays_s=delays_s)
    cluster.run(1)
    assert not cluster.results[1]
    assert isinstance(cluster.errors[1], IntegrityError)
    assert "machine A (rank 0) does not match its hash" in str(cluster.errors[1])


@pytest.mark.parametrize(
    ("descriptor", "mode"),
    [
        (SUM, Mode.SHARD),
        (SUM, Mode.AUTO),
        (describe(OpKind.REDUCE_SCATTER), Mode.AUTO),
        (describe(OpKind.ALL_GATHER), Mode.SHARD),
        (describe(OpKind.ALL_REDUCE, 4), Mode.FAITHFUL),
        (describe(OpKind.ALL_TO_ALL, 48), Mode.FAITHFUL),
    ],
)
def test_small_operations_and_gradients_need_no_hash_message(wire, descriptor, mode):
    cluster, _ = start([1, 2], descriptor, mode)
    cluster.run(1)
    assert not cluster.errors
    assert not wire.of((ContributionHash, Want, Have))


def test_delayed_operation_gossips_other_machines_hashes_and_publishes_the_same(wire):
    wire.drop((ContributionHash, Have), "A>B")
    cluster, data = start([1, 1, 1, 1], delays_s=[0, 0, 0, 10])
    cluster.world.advance(2)
    hashes = [(rank, root_of(chunk_digests(data[rank])).hex()) for rank in range(3)]
    assert wire.of(Have, "C>B")[-1].hashes == hashes
    group = cluster.peers["B"].core.groups[cluster.gid]
    assert [(part, event["hash"]) for part, _, _, event in _op_events(group, group.ops[1], set())] == hashes
    cluster.run(1)
    assert cluster.results[1][1] == total(cluster, data)


def test_chunks_are_requested_by_digest_from_a_third_machine(wire):
    cluster, data = start([1, 1, 1])
    cluster.network.set("A", "B", LinkModel(loss=1.0))
    cluster.run(1)
    assert cluster.results[1][1] == total(cluster, data)
    (want,) = wire.of(Want, "B>C")
    assert (want.items, want.digests) == ([], [(0, digest.hex()) for digest in chunk_digests(data[0])])


def test_identical_chunks_are_requested_by_position(wire):
    cluster, data = start([1, 1, 1], make=lambda size: b"\1" * size)
    cluster.network.set("A", "B", LinkModel(loss=1.0))
    cluster.run(1)
    assert cluster.results[1][1] == total(cluster, data)
    assert cluster.peers["C"].core.stats.repairs_answered == 12


@pytest.mark.parametrize(("link", "survives"), [("A>B", True), ("A>", False)])
def test_hash_of_a_failed_machine_comes_from_a_survivor_if_one_has_it(wire, link, survives):
    wire.drop((ContributionHash, Have), link)
    cluster, data = start([1, 1, 1])
    cluster.world.advance(0.1)
    cluster.peers["A"].kill()
    cluster.world.advance(10)
    assert cluster.results[1] == ({1: total(cluster, data)} if survives else {})
    assert isinstance(cluster.errors[1], RankLost)
