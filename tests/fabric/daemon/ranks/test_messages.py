"""Point-to-point messages over real peers, without torch: ordering, tags, sizes, buffering and failures."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.peers.processes import Fleet
from support.ranks.numpy_ranks import NumpyJob, NumpyRank

from frogzmq.fabric.core.events import ANY_RANK
from frogzmq.fabric.wire.messages.point_to_point import MessageBytes, ReceiveMessage, SendMessage

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with Fleet(tmp_path_factory.mktemp("messages")) as fleet:
        fleet.start()
        fleet.start()
        yield fleet


@pytest.fixture(params=[1, 2], ids=["one peer", "two peers"])
def peers(request: pytest.FixtureRequest, fleet: Fleet) -> list[Any]:
    return fleet.peers[: request.param]


@pytest.fixture
def job(tmp_path: Path) -> Iterator[NumpyJob]:
    with NumpyJob(tmp_path) as job:
        yield job


def test_messages_of_all_sizes_arrive_intact(job: NumpyJob, peers: list[Any]) -> None:
    def rank(me: NumpyRank) -> None:
        group = me.join(timeout_s=30)
        for size in (0, 4, 32768, 32769, 5_000_000, 64 << 20):
            data = np.arange(size, dtype=np.uint64).astype(np.uint8)
            if me.rank == 0:
                group.messages.send(1, 7, "uint8", data).wait()
            else:
                sink = np.zeros(size, np.uint8)
                group.messages.receive(0, 7, "uint8", [sink]).wait()
                assert (sink == data).all()
        group.close()

    ranks = job.start(rank, 2, peers)
    for handle in ranks:
        handle.finish()


def test_messages_are_matched_by_order_tag_and_source(job: NumpyJob, peers: list[Any]) -> None:
    def rank(me: NumpyRank) -> None:
        group = me.join(timeout_s=30)
        rng = np.random.default_rng(1)
        sizes = rng.integers(0, 100_000, 100)
        if me.rank == 0:
            sinks = [np.zeros(size, np.uint8) for size in sizes]
            pending = [group.messages.receive(1, 1, "uint8", [sink]) for sink in sinks]
            first = np.zeros(4, np.uint8)
            group.messages.receive(1, 2, "uint8", [first]).wait()
            assert (first == 2).all()
            for number, (message, sink) in enumerate(zip(pending, sinks, strict=True)):
                message.wait()
                assert (sink == number).all()
            seen = []
            for _ in range(2 * (me.size - 1)):
                sink = np.zeros(8, np.uint8)
                message = group.messages.receive(ANY_RANK, 3, "uint8", [sink])
                message.wait()
                assert (sink == message.source).all()
                seen.append(message.source)
            assert sorted(seen) == sorted([*range(1, me.size)] * 2)
        else:
            if me.rank == 1:
                sent = [
                    group.messages.send(0, 1, "uint8", np.full(size, n, np.uint8))
                    for n, size in enumerate(sizes)
                ]
                group.messages.send(0, 2, "uint8", np.full(4, 2, np.uint8)).wait()
                for message in sent:
                    message.wait()
            for _ in range(2):
                group.messages.send(0, 3, "uint8", np.full(8, me.rank, np.uint8)).wait()
        group.close()

    ranks = job.start(rank, 4, peers)
    for handle in ranks:
        handle.finish()


def test_killed_rank_fails_the_messages_of_all_other_ranks(job: NumpyJob, peers: list[Any]) -> None:
    def rank(me: NumpyRank) -> Any:
        group = me.join(timeout_s=60)
        if me.rank == 1:
            me.report("joined")
            me.pause()
            return None
        receives = [group.messages.receive(1, 5, "uint8", [np.zeros(100_000, np.uint8)])]
        receives.append(group.messages.receive(ANY_RANK, 6, "uint8", [np.zeros(4, np.uint8)]))
        sent = group.messages.send(1, 7, "uint8", np.zeros(300 << 20, np.uint8))  # exceeds the eager limit
        me.report("waiting")
        errors = [me.error_of(message.wait) for message in (*receives, sent)]
        return [*errors, me.error_of(lambda: group.messages.send(0, 0, "uint8", np.zeros(4, np.uint8)))]

    ranks = job.start(rank, 3, peers, processes=[1])
    for handle in ranks:
        handle.expect("joined" if handle is ranks[1] else "waiting")
    ranks[1].kill()
    for handle in (ranks[0], ranks[2]):
        for name, text in handle.finish():
            assert name == "RankLost"
            assert f"rank 1 (process {ranks[1].pid} on" in text


def test_killed_peer_fails_the_messages_of_its_ranks(job: NumpyJob, fleet: Fleet) -> None:
    def rank(me: NumpyRank) -> Any:
        group = me.join(timeout_s=60)
        message = group.messages.receive(1 - me.rank, 5, "uint8", [np.zeros(4, np.uint8)])
        me.report("waiting")
        return me.error_of(message.wait)

    extra = fleet.start()
    ranks = job.start(rank, 2, [fleet.peers[0], extra])
    for handle in ranks:
        handle.expect("waiting")
    extra.process.kill()
    assert ranks[0].finish()[0] == "RankLost"
    assert ranks[1].finish()[0] == "PeerUnreachable"
    fleet.peers.remove(extra)
    extra.process.wait()


def test_delivery_to_a_rank_that_does_not_read_is_bounded(job: NumpyJob, peers: list[Any]) -> None:
    """The receiver posts many receives in advance, then reads nothing while the messages arrive."""

    def rank(me: NumpyRank) -> None:
        group = me.join(timeout_s=60)
        count = 400
        if me.rank == 0:
            sent = [
                group.messages.send(1, 0, "uint8", np.full(30_000, n % 251, np.uint8)) for n in range(count)
            ]
            me.report("sent")
            for message in sent:
                message.wait()
        else:
            sinks = [np.zeros(30_000, np.uint8) for _ in range(count)]
            receives = [group.messages.receive(0, 0, "uint8", [sink]) for sink in sinks]
            me.pause()
            for number, (message, sink) in enumerate(zip(receives, sinks, strict=True)):
                message.wait()
                assert (sink == number % 251).all()
        group.close()

    first, second = job.start(rank, 2, peers)
    first.expect("sent")
    state = peers[-1].peek()["groups"][-1]["mail"]
    assert state["received"] <= 64, "too many messages are in flight to a rank that does not read"
    second.go()
    first.finish()
    second.finish()


@pytest.mark.parametrize(
    "violation", ["skipped number", "unknown rank", "dtype", "early bytes", "too many bytes", "receive"]
)
def test_a_rank_that_breaks_the_protocol_is_disconnected(job: NumpyJob, fleet: Fleet, violation: str) -> None:
    def rank(me: NumpyRank, violation: str) -> Any:
        from frogzmq.fabric.wire import local as wire

        group = me.join(timeout_s=30)
        if me.rank == 0:
            datagrams = {
                "skipped number": wire.encode(SendMessage(group.handle, 2, 0, 1, 0, 4, "uint8")),
                "unknown rank": wire.encode(SendMessage(group.handle, 1, 0, 7, 0, 4, "uint8")),
                "dtype": wire.encode(SendMessage(group.handle, 1, 0, 1, 0, 4, "nothing")),
                "early bytes": wire.encode(MessageBytes(group.handle, 1, 0, 1, 0, 0, 4)),
                "too many bytes": wire.encode(SendMessage(group.handle, 1, 0, 1, 0, 4, "uint8")),
                "receive": wire.encode(ReceiveMessage(group.handle, 5, 1, 0, 4, "uint8")),
            }
            me.client.connection.send(datagrams[violation])
            if violation == "too many bytes":
                me.client.connection.send(wire.encode(MessageBytes(group.handle, 1, 0, 1, 0, 0, 5)))
        sink = np.zeros(4, np.uint8)
        return me.error_of(lambda: group.messages.receive(1 - me.rank, 0, "uint8", [sink]).wait())

    first, second = job.start(rank, 2, fleet.peers[:1], violation)
    assert first.finish()[0] in ("PeerUnreachable", "RankLost")
    assert second.finish()[0] == "RankLost"
