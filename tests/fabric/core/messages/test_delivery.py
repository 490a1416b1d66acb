"""Tests of point-to-point messages in the simulator: ordering, sizes, network faults and departing ranks."""

from __future__ import annotations

from collections import defaultdict
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.simulation.cluster import Cluster
from support.simulation.network import LinkModel

from frogzmq.errors import Mismatch, RankLost
from frogzmq.fabric.core.collectives.group import MIN_LINGER_S
from frogzmq.fabric.core.settings import CoreSettings

SMALL_CHUNKS = CoreSettings(chunk_bytes=16 << 10, credit_bytes=256 << 10)
FAULTY_LINK = LinkModel(delay_s=0.002, jitter_s=0.004, loss=0.1, duplicate=0.1, damage=0.02)


def content(src: int, dst: int, tag: int, count: int, size: int) -> bytes:
    return Random(f"{src} {dst} {tag} {count}").randbytes(size)


def joined_cluster(hosts: list[int], **options: object) -> Cluster:
    cluster = Cluster(hosts, **options)  # type: ignore[arg-type]
    cluster.join()
    assert not cluster.errors
    return cluster


def assert_drained(cluster: Cluster) -> None:
    """Wait until no machine has a pending message, then assert that all message buffers were freed."""
    peers = list(cluster.peers.values())
    cluster.world.run(lambda: not any(g.messages.pending() for p in peers for g in p.core.groups.values()))
    for peer in peers:
        assert peer.driver.messages.usage() == {"messages": 0, "room_bytes": 0}


@pytest.mark.parametrize("size", [0, 4, 32 << 10, (32 << 10) + 1, 1_000_000])
@pytest.mark.parametrize("hosts", [[2], [1, 1]])
@pytest.mark.parametrize("first", ["send", "recv"])
def test_message_is_delivered_whether_send_or_recv_comes_first(
    hosts: list[int], size: int, first: str
) -> None:
    cluster = joined_cluster(hosts, settings=SMALL_CHUNKS)
    data = content(0, 1, 5, 0, size)
    if first == "send":
        cluster.messages.send(0, 1, data, tag=5)
        cluster.world.advance(1.0)
    recv = cluster.messages.receive(1, 0, size, tag=5)
    if first == "recv":
        cluster.world.advance(1.0)
        cluster.messages.send(0, 1, data, tag=5)
    cluster.world.run(lambda: recv in cluster.messages.received)
    assert cluster.messages.received[recv] == (0, data)
    assert_drained(cluster)


def test_messages_within_a_machine_do_not_use_the_network() -> None:
    cluster = joined_cluster([2, 1])
    before = dict(cluster.network.sent_bytes)
    recvs = [cluster.messages.receive(1, 0, 1 << 20) for _ in range(3)]
    for count in range(3):
        cluster.messages.send(0, 1, content(0, 1, 0, count, 1 << 20))
    cluster.world.run(lambda: all(recv in cluster.messages.received for recv in recvs))
    assert max(sent - before.get(key, 0) for key, sent in cluster.network.sent_bytes.items()) < 4096


def test_large_message_crosses_the_network_once() -> None:
    cluster = joined_cluster([1, 1])
    size = 8 << 20
    recv = cluster.messages.receive(1, 0, size)
    cluster.messages.send(0, 1, bytes(size))
    cluster.world.run(lambda: recv in cluster.messages.received)
    assert cluster.network.sent_bytes["A", "B"] < 1.01 * size + 8192


def test_large_message_survives_corrupted_chunks() -> None:
    cluster = joined_cluster([1, 1], settings=SMALL_CHUNKS, link=LinkModel(damage=0.05))
    data = content(0, 1, 0, 0, 200 * SMALL_CHUNKS.chunk_bytes)
    cluster.messages.send(0, 1, data)
    recv = cluster.messages.receive(1, 0, len(data))
    cluster.world.run(lambda: recv in cluster.messages.received)
    assert cluster.messages.received[recv] == (0, data)
    assert sum(peer.core.stats.rejected_chunks for peer in cluster.peers.values()) > 3


def test_small_message_overtakes_a_large_one_with_another_tag() -> None:
    cluster = joined_cluster([1, 1], link=LinkModel(rate=1e6))
    cluster.messages.send(0, 1, bytes(4 << 20), tag=1)
    cluster.messages.send(0, 1, b"four", tag=2)
    recv = cluster.messages.receive(1, 0, 4, tag=2)
    cluster.world.run(lambda: recv in cluster.messages.received, limit_s=1.0)
    assert cluster.messages.received[recv] == (0, b"four")
    large = cluster.messages.receive(1, 0, 4 << 20, tag=1)
    cluster.world.run(lambda: large in cluster.messages.received)


@pytest.mark.parametrize("hosts", [[2], [1, 1]])
def test_withheld_payload_is_requested_when_its_receive_is_posted(hosts: list[int]) -> None:
    cluster = joined_cluster(hosts)
    keys = [cluster.messages.send(0, 1, bytes([tag]) * 100_000, tag=tag, withhold=True) for tag in range(8)]
    for tag in reversed(range(8)):
        recv = cluster.messages.receive(1, 0, 100_000, tag=tag)
        cluster.world.run(lambda recv=recv: recv in cluster.messages.received)
        assert cluster.messages.received[recv][1] == bytes([tag]) * 100_000
    cluster.world.run(lambda: all(key in cluster.messages.done for key in keys))


def test_many_small_messages_stay_within_the_eager_limit() -> None:
    cluster = joined_cluster([1, 1])
    count = 500
    for number in range(count):
        cluster.messages.send(0, 1, content(0, 1, 0, number, 30_000))
    cluster.world.advance(5.0)
    buffered = cluster.peers["B"].driver.messages.usage()["messages"]
    assert 10 < buffered < 80, "the number of eagerly sent messages must be bounded"
    recvs = [cluster.messages.receive(1, 0, 30_000) for _ in range(count)]
    cluster.world.run(lambda: all(recv in cluster.messages.received for recv in recvs))
    for number, recv in enumerate(recvs):
        assert cluster.messages.received[recv] == (0, content(0, 1, 0, number, 30_000))
    assert_drained(cluster)


@settings(max_examples=40, deadline=None)
@given(st.data())
def test_every_message_is_received_once_and_in_order(data: st.DataObject) -> None:
    hosts = data.draw(st.sampled_from([[2], [1, 1], [2, 1], [1, 1, 1], [2, 2]]))
    link = data.draw(st.sampled_from([LinkModel(), FAULTY_LINK]))
    seed = str(data.draw(st.integers(0, 1 << 20)))
    cluster = joined_cluster(hosts, settings=SMALL_CHUNKS, link=link, seed=seed)
    messages = cluster.messages
    size = cluster.size
    rank = st.integers(0, size - 1)
    tag = st.integers(0, 2)
    sizes = st.sampled_from([0, 1, 5000, 40_000, 100_000])
    plan = data.draw(st.lists(st.tuples(rank, rank, tag, st.booleans(), st.booleans()), max_size=30))
    bytes_of = {(dst, tag): data.draw(sizes) for dst in range(size) for tag in range(3)}
    actions: list[tuple[str, int, int, int, bool]] = []
    for src, dst, number, any_source, withhold in plan:
        actions.append(("send", src, dst, number, withhold))
        # Tag 2 always uses wildcard receives. If the two kinds shared a tag, a wildcard could take a message
        # that another receive needs.
        actions.append(("recv", -1 if number == 2 else src, dst, number, any_source))
    order = data.draw(st.permutations(actions))
    sent: dict[tuple[int, int, int], int] = defaultdict(int)
    recvs: list[tuple[tuple[int, int], int, int, int]] = []
    for action, src, dst, number, flag in order:
        nbytes = bytes_of[dst, number]
        if action == "send":
            count = sent[src, dst, number]
            sent[src, dst, number] += 1
            messages.send(src, dst, content(src, dst, number, count, nbytes), tag=number, withhold=flag)
        else:
            recvs.append((messages.receive(dst, src, nbytes, tag=number), src, dst, number))
        if data.draw(st.booleans()):
            cluster.world.advance(0.003)
    cluster.world.run(lambda: all(recv in messages.received for recv, _, _, _ in recvs), limit_s=600)
    seen: dict[tuple[int, int, int], list[bytes]] = defaultdict(list)
    for recv, src, dst, number in recvs:
        source, received = messages.received[recv]
        assert src in (-1, source)
        seen[source, dst, number].append(received)
    for (src, dst, number), count in sent.items():
        expected = [content(src, dst, number, i, bytes_of[dst, number]) for i in range(count)]
        assert seen[src, dst, number] == expected
    assert_drained(cluster)


def test_short_partition_loses_no_messages() -> None:
    cluster = joined_cluster([1, 1], settings=SMALL_CHUNKS)
    recvs = [cluster.messages.receive(1, 0, size, tag=size) for size in (10, 500_000)]
    cluster.network.partition("A", "B")
    cluster.messages.send(0, 1, content(0, 1, 0, 0, 500_000), tag=500_000)
    cluster.messages.send(0, 1, content(0, 1, 0, 1, 10), tag=10)
    cluster.world.advance(1.0)
    cluster.network.heal("A", "B")
    cluster.world.run(lambda: all(recv in cluster.messages.received for recv in recvs))
    assert_drained(cluster)


@pytest.mark.parametrize("hosts", [[2], [1, 1]])
@pytest.mark.parametrize(("size", "dtype"), [(8, "uint8"), (4, "int8"), (400_000, "uint8")])
def test_size_or_dtype_mismatch_fails_both_ranks_with_details(
    hosts: list[int], size: int, dtype: str
) -> None:
    cluster = joined_cluster(hosts)
    cluster.messages.send(0, 1, bytes(4), tag=3)
    recv = cluster.messages.receive(1, 0, size, tag=3, dtype=dtype)
    cluster.world.run(lambda: len(cluster.errors) == 2)
    expected = f"rank 0 sent 4 bytes of uint8, but rank 1 called recv for {size} bytes of {dtype}"
    for error in cluster.errors.values():
        assert isinstance(error, Mismatch)
        assert expected in str(error)
    assert recv not in cluster.messages.received


@pytest.mark.parametrize("hosts", [[2], [1, 1]])
def test_messages_sent_before_a_rank_left_are_still_delivered(hosts: list[int]) -> None:
    cluster = joined_cluster(hosts)
    cluster.messages.send(0, 1, b"small", tag=1)
    cluster.messages.send(0, 1, bytes(1 << 20), tag=2)
    cluster.leave(0)
    cluster.world.advance(1.0)
    recvs = [cluster.messages.receive(1, 0, 1 << 20, tag=2), cluster.messages.receive(1, 0, 5, tag=1)]
    cluster.world.run(lambda: all(recv in cluster.messages.received for recv in recvs))
    unmatched = cluster.messages.receive(1, 0, 5, tag=1)
    any_source = cluster.messages.receive(1, -1, 5, tag=1)
    cluster.world.run(lambda: unmatched in cluster.messages.failed and any_source in cluster.messages.failed)
    for recv in (unmatched, any_source):
        assert isinstance(cluster.messages.failed[recv], RankLost)
        assert "rank 0 (process 1000 on A) has left the group" in str(cluster.messages.failed[recv])
    key = cluster.messages.send(1, 0, bytes(4))
    cluster.world.run(lambda: key in cluster.messages.unsent)
    cluster.leave(1)
    cluster.world.run(lambda: not any(peer.core.groups for peer in cluster.peers.values()))


@pytest.mark.parametrize("timeout_s", [1.0, 100.0])
def test_unreceived_message_keeps_the_group_open_until_its_timeout(timeout_s: float) -> None:
    cluster = joined_cluster([1, 1])
    groups = cluster.peers["A"].core.groups
    groups[cluster.gid].timeout_s = timeout_s
    cluster.messages.send(0, 1, bytes(4 << 20))
    cluster.leave(0)
    cluster.world.advance(max(timeout_s, MIN_LINGER_S) - 1)
    assert groups
    cluster.world.advance(2)
    assert not groups


@pytest.mark.parametrize("hosts", [[3], [1, 1, 1]])
def test_killed_rank_fails_pending_sends_and_receives(hosts: list[int]) -> None:
    cluster = joined_cluster(hosts)
    cluster.messages.receive(1, 0, 4)
    cluster.messages.send(2, 1, bytes(1 << 20), tag=9)
    cluster.leave(0, clean=False, reason="killed")
    cluster.world.run(lambda: {1, 2} <= set(cluster.errors))
    assert "rank 0 (process 1000 on A) failed" in str(cluster.errors[1])
    cluster.leave(1)
    cluster.leave(2)
    cluster.world.run(lambda: not any(peer.core.groups for peer in cluster.peers.values()))
    for peer in cluster.peers.values():
        assert peer.driver.messages.usage() == {"messages": 0, "room_bytes": 0}


def test_killed_machine_fails_pending_receives() -> None:
    cluster = joined_cluster([1, 1])
    cluster.messages.receive(1, 0, 4)
    cluster.peers["A"].kill()
    cluster.world.run(lambda: 1 in cluster.errors)
    assert isinstance(cluster.errors[1], RankLost)
    assert "machine A" in str(cluster.errors[1])


def test_messages_do_not_consume_collective_sequence_numbers() -> None:
    from frogzmq.base.types import Descriptor, OpKind, ReduceOp

    cluster = joined_cluster([1, 1])
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "int32", (1,))
    recv = cluster.messages.receive(1, 0, 4)
    for _ in range(3):
        cluster.messages.send(0, 1, b"mail")
    cluster.post_all(descriptor, [(1).to_bytes(4, "little"), (2).to_bytes(4, "little")])
    cluster.run()
    assert cluster.results[0] == {1: (3).to_bytes(4, "little")}
    cluster.world.advance(0.01)  # The messages may arrive in any order.
    assert recv in cluster.messages.received
    snapshot = cluster.peers["B"].core.snapshot(cluster.world.now)["groups"][0]["mail"]
    assert (snapshot["waits"], snapshot["received"]) == (2, 1)
    assert snapshot["waiting"][0] | {"age_s": 0} == {
        "what": "send",
        "rank": 0,
        "peer_rank": 1,
        "tag": 0,
        "bytes": 4,
        "dtype": "uint8",
        "age_s": 0,
    }


@pytest.mark.parametrize("hosts", [[3], [2, 1], [1, 2]])
@pytest.mark.parametrize("size", [100_000, 3 << 20])
def test_message_being_read_outlives_its_failed_group(hosts: list[int], size: int) -> None:
    cluster = joined_cluster(hosts)
    cluster.messages.read_s = 5.0
    reader = cluster.host_of[2]
    recv = cluster.messages.receive(2, 0, size)
    cluster.messages.send(0, 2, bytes(size))
    cluster.world.run(lambda: recv in cluster.messages.received)
    cluster.leave(1, clean=False, reason="killed")
    cluster.world.run(lambda: 2 in cluster.errors)
    assert reader.driver.messages.usage()["messages"] == 1
    cluster.world.advance(6.0)
    assert reader.driver.messages.usage()["messages"] == 0


@pytest.mark.parametrize("hosts", [[2], [1, 1]])
def test_small_messages_are_requested_only_as_fast_as_they_are_read(hosts: list[int]) -> None:
    cluster = joined_cluster(hosts)
    messages = cluster.messages
    count = 300
    messages.read_small_s = 0.01
    recvs = [messages.receive(1, 0, 20_000) for _ in range(count)]
    for number in range(count):
        messages.send(0, 1, content(0, 1, 0, number, 20_000), withhold=True)
    cluster.world.advance(0.005)
    if hosts == [2]:
        assert len(messages.received) == 64, "delivery must pause at the limit of unread messages per rank"
    cluster.world.run(lambda: all(recv in messages.received for recv in recvs))
    assert [messages.received[recv][1] for recv in recvs] == [
        content(0, 1, 0, n, 20_000) for n in range(count)
    ]
    assert_drained(cluster)


@pytest.mark.parametrize("seed", range(8))
def test_receive_fails_if_an_offer_arrives_after_the_sender_closed_the_group(seed: int) -> None:
    """Jitter lets the sender's final watermark overtake its offer with most of these seeds."""
    cluster = joined_cluster([2, 1], link=LinkModel(jitter_s=0.003), seed=str(seed))
    cluster.messages.send(2, 0, b"", tag=0, withhold=True)
    recv = cluster.messages.receive(0, -1, 0, tag=0)
    cluster.leave(1)
    cluster.leave(2)
    cluster.world.run(lambda: recv in cluster.messages.failed, limit_s=10)
    assert recv not in cluster.messages.received


@pytest.mark.integration
@settings(max_examples=60, deadline=None)
@given(st.data())
def test_ranks_leaving_at_any_time_cause_no_hangs_or_leaks(data: st.DataObject) -> None:
    hosts = data.draw(st.sampled_from([[3], [1, 1], [2, 1], [1, 1, 1]]))
    link = data.draw(st.sampled_from([LinkModel(), LinkModel(loss=0.1, jitter_s=0.003)]))
    cluster = joined_cluster(
        hosts, settings=SMALL_CHUNKS, link=link, seed=str(data.draw(st.integers(0, 1000)))
    )
    messages = cluster.messages
    ranks = list(range(cluster.size))
    remaining: list[int] = list(ranks)
    recvs: list[tuple[int, int]] = []
    from_self: dict[tuple[int, int], bool] = {}
    for _ in range(data.draw(st.integers(1, 25))):
        if len(remaining) < 2:
            break
        src = data.draw(st.sampled_from(remaining))
        dst = data.draw(st.sampled_from(ranks))
        size = data.draw(st.sampled_from([0, 100, 40_000, 200_000]))
        action = data.draw(
            st.sampled_from(["send", "send", "withhold", "recv", "recv_any", "leave", "wait", "wait"])
        )
        if action in ("send", "withhold"):
            messages.send(src, dst, bytes(size), tag=size, withhold=action == "withhold")
        elif action in ("recv", "recv_any"):
            recvs.append(messages.receive(src, -1 if action == "recv_any" else dst, size, tag=size))
            from_self[recvs[-1]] = action == "recv" and dst == src
        elif action == "leave":
            remaining.remove(src)
            cluster.leave(src, clean=data.draw(st.sampled_from([True, True, True, False])))
        else:
            cluster.world.advance(data.draw(st.sampled_from([1e-5, 0.003, 1.0])))
    cluster.world.advance(20.0)
    for rank in remaining[1:]:
        cluster.leave(rank)
    last = remaining[0] if remaining else -1

    def is_resolved(recv: tuple[int, int]) -> bool:
        done = recv in messages.received or recv in messages.failed or recv[0] in cluster.errors
        return done or recv[0] != last or from_self[recv]

    cluster.world.run(lambda: all(map(is_resolved, recvs)), limit_s=120)
    cluster.leave(last) if remaining else None
    cluster.world.run(lambda: not any(peer.core.groups for peer in cluster.peers.values()), limit_s=120)
    for peer in cluster.peers.values():
        assert peer.driver.messages.usage() == {"messages": 0, "room_bytes": 0}
