"""Tests of receipts in the simulator: corrupted results, ranks that read wrong data, and lost receipts."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.simulation.cluster import Cluster
from support.simulation.network import LinkModel

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.errors import IntegrityError, Mismatch, RankLost
from frogzmq.fabric.core.collectives.receipts import MAX_RECORDS, Difference, first_difference
from frogzmq.fabric.core.collectives.status import receipts_of
from frogzmq.fabric.wire.messages.groups import GroupOptions

KINDS = [kind for kind in OpKind if kind != OpKind.BARRIER]
ROOTED = (OpKind.BROADCAST, OpKind.REDUCE, OpKind.GATHER, OpKind.SCATTER)
REDUCING = (OpKind.ALL_REDUCE, OpKind.REDUCE, OpKind.REDUCE_SCATTER)


BARRIER = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))


def make_descriptor(kind: OpKind, count: int) -> Descriptor:
    reduce = ReduceOp.SUM if kind in REDUCING else ReduceOp.NONE
    return Descriptor(kind, reduce, "int32", (count,), 0 if kind in ROOTED else -1)


def inputs(descriptor: Descriptor, ranks: int) -> list[bytes]:
    rng = np.random.default_rng(0)
    return [rng.bytes(max(descriptor.input_bytes(rank, ranks), 0)) for rank in range(ranks)]


def run(cluster: Cluster, descriptor: Descriptor, times: int = 1) -> None:
    for _ in range(times):
        cluster.run(cluster.post_all(descriptor, inputs(descriptor, cluster.size)))


def logs(cluster: Cluster) -> list[list[dict[str, Any]]]:
    return [receipts_of(peer.core.groups[cluster.gid]) for peer in cluster.peers.values()]


def difference(cluster: Cluster) -> Difference | None:
    return first_difference(logs(cluster))


def flip_bit_after_reduction(cluster: Cluster, name: str, op: int) -> None:
    """Flip one bit of a machine's result after it is reduced and before any rank reads it."""
    plane = cluster.peers[name].plane
    reduce = plane.reduce

    def faulty(gid: Any, seq: int, piece: int, leaves: bool) -> Any:
        digest = reduce(gid, seq, piece, leaves)
        if seq == op and piece == 0:
            buffers = plane._ops[gid, seq]
            buffers.result = plane.result_bytes(gid, seq).copy()  # A small result is read-only.
            buffers.result[5] ^= 4
            buffers.inline.clear()
        return digest

    plane.reduce = faulty  # type: ignore[method-assign]


@pytest.mark.integration
@pytest.mark.parametrize("verify", [False, True])
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
@pytest.mark.parametrize("hosts", [[3], [2, 1], [1, 2, 3]], ids=str)  # Ranks per machine.
@pytest.mark.parametrize("count", [6, 60_000])
def test_receipts_agree_for_every_collective(
    hosts: list[int], kind: OpKind, count: int, verify: bool
) -> None:
    cluster = Cluster(hosts, receipts=not verify, verify=verify)
    cluster.join()
    run(cluster, make_descriptor(kind, count), 2)
    cluster.run_until_idle()
    cluster.world.advance(0.5)
    assert not cluster.errors
    for log in logs(cluster):
        assert [(row["seq"], row["state"]) for row in log] == [(1, "agreed"), (2, "agreed")]
    assert difference(cluster) is None
    if verify:
        assert all(sorted(cluster.verified[rank]) == [1, 2] for rank in range(cluster.size))
    assert all(peer.plane.usage()["ops"] == 0 for peer in cluster.peers.values())


def test_receipts_are_the_same_on_all_machines_and_in_all_modes() -> None:
    """The result's Merkle root depends neither on the mode nor on the number of machines."""
    results = set()
    for hosts in ([4], [2, 2], [1, 1, 1, 1]):
        for mode in Mode:
            cluster = Cluster(hosts, mode=mode, order=Order.RANK, receipts=True)
            cluster.join()
            run(cluster, make_descriptor(OpKind.ALL_REDUCE, 700_000))
            cluster.world.advance(0.5)
            rows = [log[0] for log in logs(cluster)]
            assert len({row["receipt"] for row in rows}) == 1
            assert rows[0]["receipt"]
            assert {root for row in rows for root in row["got"].values()} == {rows[0]["result"]}
            results.add(rows[0]["result"])
    assert len(results) == 1


def test_bit_flip_after_reduction_is_detected_and_attributed_to_its_machine() -> None:
    cluster = Cluster([1, 1, 1], mode=Mode.FAITHFUL, receipts=True)
    cluster.join()
    flip_bit_after_reduction(cluster, "B", 2)
    run(cluster, make_descriptor(OpKind.ALL_REDUCE, 1000), 3)
    cluster.world.advance(0.5)
    assert not cluster.errors  # Without ``verify``, a difference is only reported.
    assert cluster.results[1][2] != cluster.results[0][2]
    found = difference(cluster)
    assert found is not None
    assert (found.seq, found.machines, found.ranks) == (2, ("B",), (1,))
    assert "machine B (rank 1)" in str(found)
    assert any("Operation 2" in note and "machine B (rank 1)" in note for note in cluster.notes)


@pytest.mark.parametrize("count", [10, 300_000])
def test_verify_fails_the_op_on_every_rank_and_names_the_machine(count: int) -> None:
    cluster = Cluster([2, 1, 1], mode=Mode.FAITHFUL, verify=True)
    cluster.join()
    flip_bit_after_reduction(cluster, "C", 2)
    run(cluster, make_descriptor(OpKind.ALL_REDUCE, count))
    cluster.post_all(
        make_descriptor(OpKind.ALL_REDUCE, count), inputs(make_descriptor(OpKind.ALL_REDUCE, count), 4)
    )
    cluster.world.run(lambda: len(cluster.errors) == 4, 30)
    assert all(cluster.verified[rank] == [1] for rank in range(4))
    texts = {str(error) for error in cluster.errors.values()}
    assert all(isinstance(error, IntegrityError) for error in cluster.errors.values())
    assert texts == {
        f"Operation 2 all_reduce(SUM) of int32[{count}] of group 'default': "
        "machine C (rank 3) has an incorrect result."
    }
    cluster.world.advance(1.0)
    assert all(peer.plane.usage()["ops"] == 0 for peer in cluster.peers.values())


@pytest.mark.parametrize("hosts", [[3], [2, 1]], ids=str)
@pytest.mark.parametrize("kind", [OpKind.ALL_REDUCE, OpKind.ALL_TO_ALL, OpKind.BROADCAST])
def test_verify_names_the_rank_that_read_corrupted_data(kind: OpKind, hosts: list[int]) -> None:
    cluster = Cluster(hosts, verify=True)
    cluster.join()
    cluster.read = lambda rank, seq, data: bytes([data[0] ^ 1]) + data[1:] if rank == 2 else data  # type: ignore[method-assign]
    cluster.post_all(make_descriptor(kind, 60_000), inputs(make_descriptor(kind, 60_000), 3))
    cluster.world.run(lambda: len(cluster.errors) == 3, 30)
    for error in cluster.errors.values():
        assert isinstance(error, IntegrityError)
        assert "Operation 1" in str(error)
        assert "the bytes received by rank 2 differ" in str(error)


@settings(max_examples=15, deadline=None)
@given(st.integers(0, 1 << 20), st.sampled_from(list(Mode)))
def test_verified_ops_survive_jitter_and_corrupted_chunks(seed: int, mode: Mode) -> None:
    link = LinkModel(delay_s=0.01, jitter_s=0.01, rate=50e6, damage=0.01)
    cluster = Cluster([1, 2, 1], seed=str(seed), link=link, mode=mode, verify=True)
    cluster.join()
    run(cluster, make_descriptor(OpKind.ALL_REDUCE, 100_000), 2)
    cluster.run_until_idle()
    assert not cluster.errors
    assert difference(cluster) is None


def test_lost_receipt_is_requested_again() -> None:
    cluster = Cluster([1, 1], verify=True)
    cluster.join()
    first = cluster.peers["A"]
    send_digests = first.core.groups[cluster.gid].receipts.send_digests  # type: ignore[union-attr]
    lost = []

    def drop_first_send(host: int, seq: int, out: list[Any], *, ask: bool = False) -> None:
        if lost:
            send_digests(host, seq, out, ask=ask)
        else:
            lost.append(seq)

    first.core.groups[cluster.gid].receipts.send_digests = drop_first_send  # type: ignore[union-attr, method-assign]
    run(cluster, make_descriptor(OpKind.ALL_REDUCE, 100))
    cluster.world.run(lambda: cluster.verified.keys() == {0, 1}, 30)
    assert lost == [1]


def test_error_names_a_machine_that_fails_before_sending_its_receipt() -> None:
    cluster = Cluster([1, 1], verify=True)
    cluster.join()
    cluster.consume_s = 60.0  # Rank 1 does not report its result's digest before it is killed.
    descriptor = make_descriptor(OpKind.ALL_REDUCE, 100)
    cluster.post_all(descriptor, inputs(descriptor, 2))
    cluster.world.run(lambda: all(1 in cluster.results[rank] for rank in (0, 1)), 10)
    assert not cluster.verified
    cluster.peers["B"].kill()
    cluster.world.run(lambda: 0 in cluster.errors, 30)
    assert isinstance(cluster.errors[0], RankLost)
    assert "machine B" in str(cluster.errors[0])


def test_op_is_verified_after_a_contributing_rank_is_killed() -> None:
    """The killed rank's machine must still send its receipt after the others have completed the operation."""
    cluster = Cluster([1, 1], verify=True)
    cluster.join()
    descriptor = make_descriptor(OpKind.ALL_REDUCE, 100)
    data = inputs(descriptor, 2)
    cluster.post(0, descriptor, data[0])
    cluster.world.advance(0.1)
    cluster.leave(0, clean=False, reason="killed by signal 9")
    cluster.world.advance(0.1)
    cluster.post(1, descriptor, data[1])
    cluster.world.run(lambda: 1 in cluster.verified, 10)
    assert cluster.verified == {1: [1]}


def test_status_of_an_op_lists_the_missing_receipts() -> None:
    cluster = Cluster([1, 1], verify=True)
    cluster.join()
    cluster.consume_s = 60.0
    descriptor = make_descriptor(OpKind.ALL_REDUCE, 100)
    cluster.post_all(descriptor, inputs(descriptor, 2))
    cluster.world.advance(1.0)
    text = cluster.peers["A"].core.explain(cluster.gid, 1, cluster.world.now)
    assert "waiting for receipts from machine A (rank 0), machine B (rank 1)" in text


def test_receipt_log_is_bounded() -> None:
    cluster = Cluster([2], receipts=True)
    cluster.checks = False
    cluster.join()
    for count in range(MAX_RECORDS + 30):
        run(cluster, make_descriptor(OpKind.ALL_REDUCE, 1) if count % 2 else BARRIER)
    (log,) = logs(cluster)
    assert MAX_RECORDS - 1 <= len(log) <= MAX_RECORDS + 1
    assert log[-1]["seq"] == MAX_RECORDS + 30


def test_local_data_is_not_hashed_without_receipts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(*_: object) -> None:
        raise AssertionError("No data should be hashed.")

    # op_buffers imports both functions by name, so its own references must be patched too.
    for module in ("frogzmq.base.digests", "frogzmq.fabric.memory.op_buffers"):
        monkeypatch.setattr(f"{module}.digest_chunk", fail)
        monkeypatch.setattr(f"{module}.tensor_root", fail)
    cluster = Cluster([3])
    cluster.join()
    run(cluster, make_descriptor(OpKind.ALL_REDUCE, 300_000), 2)
    run(cluster, make_descriptor(OpKind.ALL_REDUCE, 10), 2)
    assert not cluster.errors
    assert cluster.peers["A"].core.groups[cluster.gid].receipts is None


def test_mismatched_verify_option_fails_the_join() -> None:
    cluster = Cluster([1, 1])
    cluster.join(options={1: GroupOptions(verify=True)})
    assert all(isinstance(cluster.errors[rank], Mismatch) for rank in (0, 1))
