"""Tests of collectives in the simulator, with faults that cannot be triggered reliably on real sockets."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.ranks.reference import reference
from support.simulation.cluster import Cluster
from support.simulation.network import LinkModel

from frogzmq.base.types import ConnId, Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.errors import DeadlineExceeded, IntegrityError, Mismatch, PeerUnreachable, RankLost
from frogzmq.fabric.core.collectives.group import DONE_DELAY_S
from frogzmq.fabric.core.effects import Send
from frogzmq.fabric.core.events import RankJoined
from frogzmq.fabric.core.plan.model import make_hosts
from frogzmq.fabric.wire.messages.collectives import OpDone
from frogzmq.fabric.wire.messages.groups import GroupOptions


def all_reduce_of(count: int) -> Descriptor:
    return Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (count,))


def random_inputs(ranks: int, count: int, seed: int = 0) -> list[bytes]:
    rng = np.random.default_rng(seed)
    return [(rng.standard_normal(count) * 1e3).astype(np.float32).tobytes() for _ in range(ranks)]


def expected_result(cluster: Cluster, descriptor: Descriptor, data: list[bytes]) -> bytes:
    hosts = make_hosts({rank: peer.id for rank, peer in cluster.host_of.items()})
    return bytes(reference(descriptor, data, [host.ranks for host in hosts], cluster.options.order))


@settings(max_examples=40, deadline=None)
@given(
    hosts=st.lists(st.integers(1, 2), min_size=1, max_size=4),
    mode=st.sampled_from([Mode.FAITHFUL, Mode.SHARD, Mode.AUTO]),
    order=st.sampled_from([Order.MACHINE, Order.RANK]),
    counts=st.lists(st.sampled_from([0, 1, 7, 1000, 300_000]), min_size=1, max_size=4),
    delays=st.lists(st.floats(0, 0.5), min_size=8, max_size=8),
    loss=st.sampled_from([0.0, 0.0, 0.05]),
    damage=st.sampled_from([0.0, 0.0, 0.005]),  # Low, because three corruptions in a row fail the operation.
    duplicate=st.sampled_from([0.0, 0.1]),
    seed=st.integers(0, 1 << 30),
)
def test_result_is_bitwise_identical_for_any_mode_delay_and_link_fault(
    hosts: list[int],
    mode: Mode,
    order: Order,
    counts: list[int],
    delays: list[float],
    loss: float,
    damage: float,
    duplicate: float,
    seed: int,
) -> None:
    link = LinkModel(delay_s=0.01, jitter_s=0.005, rate=50e6, loss=loss, damage=damage, duplicate=duplicate)
    cluster = Cluster(hosts, seed=str(seed), link=link, mode=mode, order=order)
    cluster.join()
    assert not cluster.errors
    for count in counts:
        data = random_inputs(cluster.size, count, seed)
        seq = cluster.post_all(all_reduce_of(count), data, delays)
        cluster.run(seq)
        expected = expected_result(cluster, all_reduce_of(count), data)
        assert [cluster.results[rank].get(seq) for rank in range(cluster.size)] == [expected] * cluster.size
    cluster.run_until_idle()
    assert all(peer.plane.usage()["ops"] == 0 for peer in cluster.peers.values())


def broadcast_of(count: int) -> Descriptor:
    return Descriptor(OpKind.BROADCAST, ReduceOp.SUM, "float32", (count,), 0)


def test_completed_broadcast_against_an_all_reduce_is_reported_as_a_mismatch() -> None:
    """The broadcast's multi-span manifest must not be used to verify the all-reduce's own contribution."""
    cluster = Cluster([1, 1], mode=Mode.FAITHFUL)
    cluster.join()
    for direction in (("A", "B"), ("B", "A")):  # Hold back the chunks, whose tags would reveal the mismatch.
        cluster.network.set(*direction, LinkModel(loss=1.0))
    cluster.post(0, all_reduce_of(1_000_000), random_inputs(1, 1_000_000)[0])
    cluster.world.advance(0.1)
    theirs = Descriptor(OpKind.BROADCAST, ReduceOp.SUM, "float32", (1_000_000,), 1)
    cluster.post(1, theirs, random_inputs(1, 1_000_000, 7)[0])
    cluster.world.advance(0.3)
    assert not isinstance(cluster.errors.get(0), IntegrityError)
    for direction in (("A", "B"), ("B", "A")):
        cluster.network.set(*direction, LinkModel())
    cluster.run(1)
    assert isinstance(cluster.errors[0], Mismatch)


@pytest.mark.integration
def test_broadcast_completes_over_a_slow_link_after_its_source_left() -> None:
    """The transfer continues for 60 s after the last rank on the source machine has left."""
    cluster = Cluster([1, 1], link=LinkModel(rate=1e6))
    cluster.join()
    data = random_inputs(2, 15_000_000)
    cluster.post(0, broadcast_of(15_000_000), data[0])
    cluster.leave(0)
    cluster.world.advance(20.0)
    cluster.post(1, broadcast_of(15_000_000), b"")
    cluster.run(1, limit_s=120.0)
    assert cluster.results[1][1] == data[0]


def test_error_names_a_departed_source_whose_data_does_not_arrive_in_time() -> None:
    cluster = Cluster([1, 1])
    cluster.join()  # The group's timeout is 30 s per operation.
    cluster.network.set("A", "B", LinkModel(loss=1.0))
    cluster.post(0, broadcast_of(1_000_000), random_inputs(1, 1_000_000)[0])
    cluster.leave(0)
    cluster.post(1, broadcast_of(1_000_000), b"")
    cluster.run(1, limit_s=120.0)
    assert isinstance(cluster.errors[1], RankLost)
    assert "machine A (rank 0) closed the group before all of its data had arrived" in str(cluster.errors[1])


def test_runs_are_reproducible_from_their_seed() -> None:
    def run(seed: str) -> str:
        cluster = Cluster([1, 2, 1], seed=seed, link=LinkModel(loss=0.1, jitter_s=0.01))
        cluster.join()
        cluster.run(cluster.post_all(all_reduce_of(300_000), random_inputs(4, 300_000)))
        return cluster.world.trace

    assert run("7") == run("7")
    assert run("7") != run("8")


def test_remote_contribution_may_arrive_before_a_local_one() -> None:
    cluster = Cluster([2, 1], link=LinkModel(delay_s=0.05))
    cluster.join()
    cluster.post_all(all_reduce_of(4), random_inputs(3, 4), [0.0, 0.4, 0.0])
    cluster.world.advance(0.3)
    ops = cluster.peers["A"].core.snapshot(cluster.world.now)["groups"][0]["ops"]
    assert [row["ranks"] for row in ops[0]["observed"]] == [[0], [2]]
    assert ops[0]["missing"] == [1]
    cluster.run()


def test_lost_chunk_is_repaired() -> None:
    cluster = Cluster([1, 1])
    cluster.join()
    cluster.network.set("B", "A", LinkModel(loss=1.0))
    cluster.post_all(all_reduce_of(4), random_inputs(2, 4))
    cluster.world.advance(0.2)
    assert 1 in cluster.results[1]
    assert 1 not in cluster.results[0]
    cluster.network.set("B", "A", LinkModel())
    cluster.run()
    assert cluster.peers["A"].core.snapshot(cluster.world.now)["counters"]["repairs_asked"] >= 1
    assert cluster.peers["B"].core.stats.repairs_answered >= 1


def test_transfer_resumes_after_a_disconnect_with_only_the_missing_chunks() -> None:
    cluster = Cluster([1, 1], link=LinkModel(delay_s=0.02, rate=20e6))
    cluster.join()
    count = 5_000_000
    cluster.post_all(all_reduce_of(count), random_inputs(2, count))
    cluster.world.advance(0.4)
    cluster.network.partition("A", "B")
    for peer, other in (("A", "B"), ("B", "A")):
        cluster.peers[peer].close_connections(f"tcp://{other}:1", "connection reset")
    cluster.world.advance(0.5)
    cluster.network.heal("A", "B")
    cluster.run()
    assert not cluster.errors
    window = cluster.peers["A"].settings.credit_bytes
    for key in (("A", "B"), ("B", "A")):
        assert cluster.network.sent_bytes[key] < count * 4 + window + (2 << 20)


def test_corrupted_chunk_is_fetched_from_a_machine_with_an_intact_copy() -> None:
    cluster = Cluster([1, 1, 1], mode=Mode.FAITHFUL)
    cluster.join()
    cluster.network.set("A", "B", LinkModel(damage=1.0))
    data = random_inputs(3, 1000)
    cluster.run(cluster.post_all(all_reduce_of(1000), data))
    assert cluster.results[1][1] == expected_result(cluster, all_reduce_of(1000), data)
    assert cluster.peers["B"].core.stats.rejected_chunks >= 1


def test_error_names_the_sender_if_no_intact_copy_of_a_chunk_is_available() -> None:
    cluster = Cluster([1, 1])
    cluster.join()
    cluster.network.set("A", "B", LinkModel(damage=1.0))
    cluster.post_all(all_reduce_of(1000), random_inputs(2, 1000))
    cluster.world.run(lambda: 1 in cluster.errors, 30)
    assert isinstance(cluster.errors[1], IntegrityError)
    assert "machine A" in str(cluster.errors[1])


def test_lost_final_watermark_is_requested_again() -> None:
    """The operation must close even if the only message with a machine's watermark was corrupted."""
    link = LinkModel(delay_s=0.01, jitter_s=0.005, rate=50e6, damage=0.02)
    cluster = Cluster([1, 2, 2, 2], seed="2", link=link, mode=Mode.FAITHFUL)
    cluster.join()
    cluster.run(cluster.post_all(all_reduce_of(1), random_inputs(7, 1, 2), [0.0] * 6 + [0.5]))
    cluster.run_until_idle()
    assert all(peer.plane.usage()["ops"] == 0 for peer in cluster.peers.values())


def test_killed_machine_fails_the_other_ranks_within_ten_seconds() -> None:
    cluster = Cluster([1, 1, 1])
    cluster.join()
    cluster.run(cluster.post_all(all_reduce_of(10), random_inputs(3, 10)))
    cluster.peers["C"].kill()
    started = cluster.world.now
    for rank in (0, 1):
        cluster.post(rank, all_reduce_of(10), bytes(40))
    cluster.world.run(lambda: {0, 1} <= cluster.errors.keys(), 30)
    assert cluster.world.now - started < 10
    for rank in (0, 1):
        assert isinstance(cluster.errors[rank], RankLost)
        assert "machine C" in str(cluster.errors[rank])


def test_short_partition_is_tolerated_and_a_long_one_fails_the_group() -> None:
    cluster = Cluster([1, 1])
    cluster.join()
    cluster.network.partition("A", "B")
    cluster.post_all(all_reduce_of(10), random_inputs(2, 10))
    cluster.world.advance(8.0)
    cluster.network.heal("A", "B")
    cluster.run()
    assert not cluster.errors
    cluster.network.partition("A", "B")
    cluster.post_all(all_reduce_of(10), random_inputs(2, 10))
    cluster.world.run(lambda: len(cluster.errors) == 2, 20)
    assert all(isinstance(error, RankLost) for error in cluster.errors.values())


@pytest.mark.parametrize("hosts", [[2], [1, 1], [1, 1, 1]])
def test_broadcast_source_is_notified_of_a_mismatch_after_its_call_completed(hosts: list[int]) -> None:
    """The source's call completes once it has submitted its data, before the others call something else."""
    cluster = Cluster(hosts)
    cluster.join()
    broadcast = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (10,), 0)
    cluster.post(0, broadcast, bytes(40))
    cluster.world.advance(0.5)
    assert cluster.results[0] == {1: None}
    for rank in range(1, cluster.size):
        cluster.post(rank, all_reduce_of(10), bytes(40))
    cluster.world.run(lambda: len(cluster.errors) == cluster.size, 5.0)  # Rank 0 makes no further call.
    for error in cluster.errors.values():
        assert isinstance(error, Mismatch)
        assert "operation 1 of group" in str(error)
        assert "broadcast" in str(error)
        assert "all_reduce" in str(error)


def test_mismatched_options_fail_the_join_on_all_ranks() -> None:
    cluster = Cluster([1, 1])
    cluster.join(options={1: GroupOptions(mode=Mode.SHARD)})
    assert all(isinstance(cluster.errors[rank], Mismatch) for rank in (0, 1))
    assert "shard" in str(cluster.errors[0])
    assert "auto" in str(cluster.errors[0])


@pytest.mark.parametrize("hosts", [[3], [2, 1], [1, 2], [1, 1, 1]])
@pytest.mark.parametrize("order", [(0, 1, 2), (2, 0, 1)])
def test_smaller_world_size_fails_the_join_on_all_ranks(hosts: list[int], order: tuple[int, ...]) -> None:
    cluster = Cluster(hosts)
    for rank in order:
        join = cluster.join_request(rank)
        if rank == 1:
            join = join.model_copy(update={"size": 2, "members": join.members[:2]})
        cluster.host_of[rank].event(RankJoined(ConnId(rank), join))
    cluster.world.run(lambda: len(cluster.errors) == 3, 10)
    for rank in range(3):
        assert isinstance(cluster.errors[rank], Mismatch)
        assert "2 for rank 1" in str(cluster.errors[rank])
        assert "3 for rank" in str(cluster.errors[rank])


def test_other_process_for_a_rank_fails_the_join_on_all_ranks() -> None:
    cluster = Cluster([1, 1])
    join = cluster.join_request(1)
    members = [join.members[0], join.members[1].model_copy(update={"pid": 77})]
    cluster.host_of[0].event(RankJoined(ConnId(0), cluster.join_request(0)))
    cluster.host_of[1].event(RankJoined(ConnId(1), join.model_copy(update={"members": members})))
    cluster.world.run(lambda: len(cluster.errors) == 2, 10)
    assert all("different member lists" in str(cluster.errors[rank]) for rank in (0, 1))


def test_join_timeout_names_the_machine_that_never_joined() -> None:
    cluster = Cluster([1, 1])
    cluster.host_of[0].event(RankJoined(ConnId(0), cluster.join_request(0)))
    cluster.world.run(lambda: 0 in cluster.errors, 60)
    assert isinstance(cluster.errors[0], DeadlineExceeded)
    assert "machine B (rank 1)" in str(cluster.errors[0])
    assert any("Waiting for machine B (rank 1)" in note for note in cluster.notes)


def test_error_includes_the_address_of_an_unreachable_machine() -> None:
    cluster = Cluster([1, 1])
    cluster.network.partition("A", "B")
    cluster.peers["B"].alive = False
    cluster.host_of[0].event(RankJoined(ConnId(0), cluster.join_request(0)))
    cluster.world.run(lambda: 0 in cluster.errors, 40)
    assert isinstance(cluster.errors[0], PeerUnreachable)
    assert "tcp://B:1" in str(cluster.errors[0])


def test_contribution_is_used_after_its_rank_is_killed() -> None:
    cluster = Cluster([1, 1], link=LinkModel(delay_s=0.1, rate=5e6))
    cluster.join()
    data = random_inputs(2, 300_000)
    cluster.post(0, all_reduce_of(300_000), data[0])
    cluster.leave(0, clean=False, reason="was killed")
    cluster.post(1, all_reduce_of(300_000), data[1])
    cluster.world.run(lambda: 1 in cluster.results[1], 30)
    assert cluster.results[1][1] == expected_result(cluster, all_reduce_of(300_000), data)


def test_clean_exit_after_the_last_op_does_not_fail_other_ranks() -> None:
    cluster = Cluster([1, 1, 1])
    cluster.join()
    broadcast = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "uint8", (3_000_000,), 0)
    payload = bytes(range(250)) * 12_000
    cluster.post(0, broadcast, payload)
    cluster.leave(0)
    cluster.world.advance(2.0)
    for rank in (1, 2):
        cluster.post(rank, broadcast, b"")
    cluster.world.run(lambda: all(1 in cluster.results[rank] for rank in (1, 2)), 30)
    assert cluster.results[1][1] == cluster.results[2][1] == payload
    assert not cluster.errors


def test_restarted_peer_can_join_a_new_group() -> None:
    cluster = Cluster([1, 1])
    cluster.join()
    cluster.peers["B"].kill()
    cluster.world.advance(0.5)
    cluster.peers["B"].start()
    cluster.world.run(lambda: 0 in cluster.errors, 30)
    new_gid = cluster.gid = type(cluster.gid)(bytes(16))
    assert new_gid == bytes(16)
    cluster.errors.clear()
    cluster.joined.clear()
    cluster.results = {0: {}, 1: {}}
    cluster.seq = {0: 0, 1: 0}
    cluster.join()
    cluster.run(cluster.post_all(all_reduce_of(5), random_inputs(2, 5)))
    assert cluster.results[0][1] == cluster.results[1][1]


@pytest.mark.parametrize("mode", [Mode.FAITHFUL, Mode.SHARD])
def test_memory_does_not_grow_over_many_ops(mode: Mode) -> None:
    cluster = Cluster([2, 1, 1], mode=mode)
    cluster.checks = False
    cluster.join()
    data = random_inputs(4, 8)
    for _ in range(300):
        cluster.run(cluster.post_all(all_reduce_of(8), data))
    cluster.run_until_idle()
    for peer in cluster.peers.values():
        assert peer.plane.usage()["ops"] == 0
        assert len(peer.core.groups[cluster.gid].completed_out_of_order) == 0


def test_unread_result_outlives_its_failed_group() -> None:
    """The rank was notified of completion, so the buffer must not be reused until the rank has read it."""
    cluster = Cluster([3])
    cluster.consume_s = 5.0
    cluster.join()
    broadcast = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "uint8", (1 << 20,), 0)
    for rank in (0, 1):
        cluster.post(rank, broadcast, bytes(1 << 20))
    cluster.world.run(lambda: 1 in cluster.results[1])
    cluster.leave(2, clean=False, reason="was killed")
    assert isinstance(cluster.errors[0], RankLost)
    plane = cluster.peers["A"].plane
    assert plane.usage()["ops"] == 1
    cluster.world.advance(6.0)
    assert plane.usage()["ops"] == 0


@pytest.mark.parametrize("hosts", [[2], [1, 1]])
def test_broadcast_source_runs_ahead_of_its_receivers_by_a_bounded_number_of_ops(hosts: list[int]) -> None:
    cluster = Cluster(hosts)
    cluster.join()
    broadcast = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "uint8", (64,), 0)
    window = cluster.peers["A"].settings.window
    while cluster.seq[0] - len(cluster.results[0]) < window and cluster.seq[0] < 1000:
        cluster.post(0, broadcast, bytes([cluster.seq[0] % 250]) * 64)
        cluster.world.advance(0.001)
    assert window < len(cluster.results[0]) <= 2 * window
    sent = cluster.seq[0]
    for _ in range(sent):
        cluster.post(1, broadcast, b"")
        cluster.world.advance(0.001)
    cluster.run()
    cluster.run_until_idle()
    assert [cluster.results[1][n + 1] for n in range(sent)] == [bytes([n % 250]) * 64 for n in range(sent)]
    counters = [peer.core.snapshot(cluster.world.now)["counters"] for peer in cluster.peers.values()]
    assert all(c["drops"] == c["duplicates"] == c["repairs_answered"] == 0 for c in counters)


def test_op_done_is_sent_only_if_no_chunk_can_piggyback_the_completion() -> None:
    """A separate message after every operation would compete with the chunks of the next one."""
    cluster = Cluster([1, 1, 1], link=LinkModel(delay_s=DONE_DELAY_S - 0.0015), mode=Mode.FAITHFUL)
    watermarks: list[int] = []
    for peer in cluster.peers.values():

        def count(effect: Send, send: Callable[[Send], None] = peer.driver.effects[Send]) -> None:
            if isinstance(effect.message, OpDone):
                watermarks.append(effect.message.upto)
            send(effect)

        peer.driver.effects[Send] = count
    cluster.join()
    for _ in range(20):  # Each OpDone falls due after the next operation ends and before another one starts.
        cluster.run(cluster.post_all(all_reduce_of(1), random_inputs(3, 1), [0.001] * 3))
    assert not watermarks
    cluster.run_until_idle()
    assert watermarks == [21] * 6


@pytest.mark.parametrize("mode", [Mode.FAITHFUL, Mode.SHARD])
def test_stragglers_on_another_machine_are_identified_by_rank(mode: Mode) -> None:
    cluster = Cluster([1, 3, 1], mode=mode)
    cluster.join()
    data = random_inputs(5, 100_000)
    for rank in (0, 2, 4):
        cluster.post(rank, all_reduce_of(100_000), data[rank])
    cluster.world.advance(3.0)
    core = cluster.peers["A"].core
    assert (
        core.explain(cluster.gid, 1, cluster.world.now)
        == "waiting for ranks 1, 3 on machine B (alive) to contribute"
    )
    cluster.post(3, all_reduce_of(100_000), data[3])
    cluster.world.advance(8.0)
    assert (
        core.explain(cluster.gid, 1, cluster.world.now)
        == "waiting for rank 1 on machine B (alive) to contribute"
    )
    cluster.post(1, all_reduce_of(100_000), data[1])
    cluster.run(1)
    assert not cluster.errors


def test_all_ranks_of_a_machine_are_listed_if_none_has_called_the_op() -> None:
    cluster = Cluster([1, 2])
    cluster.join()
    cluster.post(0, all_reduce_of(4), random_inputs(1, 4)[0])
    cluster.world.advance(3.0)
    text = cluster.peers["A"].core.explain(cluster.gid, 1, cluster.world.now)
    assert text == "waiting for ranks 1, 2 on machine B (alive) to contribute"
