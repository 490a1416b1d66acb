"""Chunks that cross one authenticated hop are not hashed. All others still are."""

from __future__ import annotations

import random

import numpy as np
import pytest
from support.simulation.cluster import Cluster, SimPeer
from support.simulation.network import LinkModel

from frogzmq.base.digests import NO_DIGEST, digest_chunk
from frogzmq.base.types import Descriptor, Mode, OpKind, ReduceOp, Role
from frogzmq.errors import IntegrityError, WireError
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.daemon.chunk_receiver import EncodedChunk

COUNT = 20_000
ALL_REDUCE = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (COUNT,))
SETTINGS = CoreSettings(chunk_bytes=8192)


@pytest.fixture
def unhashed(monkeypatch: pytest.MonkeyPatch) -> set[Role]:
    """Simulates an AES port that is unavailable for some chunks. Returns the roles of the unhashed chunks."""
    roles = set()
    send_with_digest = SimPeer.send_chunk
    rng = random.Random(1)

    def send_chunk(self, peer, header, payload, *args):
        if header.digest != NO_DIGEST:
            return send_with_digest(self, peer, header, payload, *args)
        roles.add(header.role)
        if rng.random() < 0.2:
            return send_with_digest(self, peer, header._replace(digest=digest_chunk(payload)), payload, *args)
        other = self.cluster.peer_at(self.attached[peer])
        data = memoryview(bytes(payload))

        def arrive(corrupted):
            def decrypt():
                if corrupted:
                    raise WireError("The tag does not match.")
                return data

            chunk = EncodedChunk(header, decrypt, True, lambda error: None)
            other.run_action(lambda: other.receiver.on_encoded_chunk(self.id, chunk))

        return self.network.send(self.name, other.name, header.size, arrive, lossy=True)

    monkeypatch.setattr(SimPeer, "send_chunk", send_chunk)
    monkeypatch.setattr(SimPeer, "authenticates_chunks", lambda *_: True)
    return roles


def check_all_reduces(cluster: Cluster) -> None:
    cluster.join()
    for step in range(3):
        data = [np.arange(COUNT, dtype=np.float32) * rank + step for rank in range(cluster.size)]
        seq = cluster.post_all(ALL_REDUCE, [each.tobytes() for each in data])
        cluster.run(seq, limit_s=300)
        assert not cluster.errors
        assert {results[seq] for results in cluster.results.values()} == {sum(data).tobytes()}
    cluster.run_until_idle()
    assert not cluster.errors


@pytest.mark.parametrize(
    ("ranks", "mode", "roles"),
    [
        ([1, 1], Mode.SHARD, {Role.PART, Role.RESULT}),
        ([2, 1], Mode.SHARD, {Role.PART, Role.RESULT}),
        ([1, 2], Mode.FAITHFUL, set()),
        ([1, 1, 1], Mode.SHARD, {Role.PART}),
        ([1, 1, 1], Mode.FAITHFUL, set()),
    ],
)
def test_only_chunks_that_are_never_forwarded_are_unhashed(unhashed, ranks, mode, roles) -> None:
    link = LinkModel(jitter_s=0.002, loss=0.05, duplicate=0.1, damage=0.02)
    for seed in "abcd":
        check_all_reduces(Cluster(ranks, seed=seed, link=link, settings=SETTINGS, mode=mode))
    assert unhashed == roles


def test_group_with_receipts_hashes_every_chunk(unhashed) -> None:
    cluster = Cluster([1, 1], settings=SETTINGS, mode=Mode.SHARD, verify=True)
    check_all_reduces(cluster)
    assert cluster.verified == {0: [1, 2, 3], 1: [1, 2, 3]}
    assert not unhashed


def test_chunk_with_neither_a_digest_nor_a_tag_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimPeer, "authenticates_chunks", lambda *_: True)
    cluster = Cluster([1, 1], settings=SETTINGS)
    cluster.join()
    cluster.run(cluster.post_all(ALL_REDUCE, [bytes(4 * COUNT)] * 2))
    assert [type(error) for error in cluster.errors.values()] == [IntegrityError] * 2


@pytest.mark.parametrize("has_tag", [True, False])
def test_result_chunk_is_written_and_credited_only_after_it_has_been_verified(monkeypatch, has_tag) -> None:
    results = []
    send = SimPeer.send_chunk

    def withhold_results(self, peer, header, payload, *args):
        if self.name == "A" and header.role == Role.RESULT:
            results.append((header, bytes(payload)))
        else:
            send(self, peer, header, payload, *args)

    monkeypatch.setattr(SimPeer, "send_chunk", withhold_results)
    cluster = Cluster([1, 1], settings=SETTINGS, mode=Mode.SHARD)
    cluster.join()
    seq = cluster.post_all(ALL_REDUCE, [np.ones(COUNT, np.float32).tobytes()] * 2)
    cluster.world.advance(0.1)
    sender, receiver = cluster.peers.values()
    buffer = receiver.plane.result_bytes(cluster.gid, seq)
    before = buffer.tobytes()
    header, genuine = results[0]
    errors = []

    def deliver(payload):
        def decode():
            if has_tag and payload != genuine:
                raise WireError("The tag does not match.")
            return memoryview(payload)

        digest = NO_DIGEST if has_tag else header.digest
        chunk = EncodedChunk(header._replace(digest=digest), decode, has_tag, errors.append)
        num_received = receiver.core.stats.chunks_received
        receiver.receiver.on_encoded_chunk(sender.id, chunk)
        assert receiver.core.stats.chunks_received == num_received
        cluster.world.advance(0.001)

    deliver(bytes(len(genuine)))
    assert buffer.tobytes() == before
    assert (len(errors), receiver.core.stats.rejected_chunks) == (has_tag, not has_tag)
    deliver(genuine)
    assert np.count_nonzero(buffer.view(np.float32) != np.frombuffer(before, np.float32)) == header.size // 4
