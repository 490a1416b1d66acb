"""If a rank is killed, the survivors get an error that names it, without waiting for the timeout.

Three ranks run on two machines. Rank 1 is a process, and the survivors are threads.
"""

from __future__ import annotations

import time
from typing import Any

import numpy as np
import pytest
from support.peers.processes import PeerProcess
from support.ranks.numpy_ranks import NumpyJob, NumpyRank, repeated

pytestmark = pytest.mark.integration


def between_ops(me: NumpyRank) -> tuple[str, str]:
    group = me.join()
    for i in range(5):
        data = np.full(1000, me.rank + i, np.float32)
        me.all_reduce(group, data).wait()
        assert (data == sum(range(me.size)) + me.size * i).all()
    me.report("idle")
    me.pause()

    def next_op() -> None:
        me.all_reduce(group, np.ones(1000, np.float32)).wait()

    error = me.error_of(next_op)
    assert me.error_of(next_op) == error
    return error


def during_an_op(me: NumpyRank, nbytes: int) -> tuple[str, str]:
    from frogzmq.fabric.wire.local import Assembler
    from frogzmq.fabric.wire.messages.collectives import Post

    group = me.join()
    me.barrier(group)
    data = np.ones(nbytes // 4, np.float32)
    if me.rank == 1:
        # Stop after the first 4 MiB are submitted, so that the others reduce only part of the tensor.
        send, assembler = me.client.connection.send, Assembler()

        def send_and_stop_after_post(datagram: bytes) -> None:
            send(datagram)
            if isinstance(assembler.feed(datagram), Post):
                me.report("posted")
                me.pause()

        me.client.connection.send = send_and_stop_after_post
    else:
        me.report("posted")
    return me.error_of(lambda: me.all_reduce(group, data).wait())


def while_running(me: NumpyRank, nbytes: int) -> tuple[str, str]:
    group = me.join()
    me.report("running")

    def reduce_forever() -> None:
        for i in range(1_000_000):
            data = np.full(nbytes // 4, i, np.float32)
            me.all_reduce(group, data).wait()
            assert data[0] == data[-1] == data[nbytes // 8] == i * me.size

    return me.error_of(reduce_forever)


def before_first_use(me: NumpyRank) -> tuple[str, str]:
    group = me.join()
    me.barrier(group)
    subgroup = me.join("second")
    me.report("idle")
    me.pause()
    return me.error_of(lambda: me.all_reduce(subgroup, np.ones(10, np.float32)).wait())


def while_a_group_forms(me: NumpyRank) -> tuple[str, str]:
    me.barrier(me.join())
    me.report("idle")
    if me.rank == 1:
        me.pause()
    return me.error_of(lambda: me.join("second"))


def check_survivors(ranks: list[Any]) -> None:
    """Check that both survivors raised an error that names the killed rank and its PID."""
    for rank in (ranks[0], ranks[2]):
        kind, text = rank.finish()
        assert kind == "RankLost"
        assert "rank 1" in text
        assert str(ranks[1].pid) in text


@pytest.mark.end_to_end
@repeated(20)
@pytest.mark.parametrize("pause", [0.0, 0.5])
def test_killed_between_ops(job: NumpyJob, peers: list[PeerProcess], pause: float, run: int) -> None:
    ranks = job.start(between_ops, 3, peers, processes={1})
    for rank in ranks:
        rank.expect("idle")
    ranks[1].kill()
    time.sleep(pause)
    ranks[0].go()
    ranks[2].go()
    check_survivors(ranks)


@repeated(20)
def test_killed_in_the_middle_of_an_op(job: NumpyJob, peers: list[PeerProcess], run: int) -> None:
    ranks = job.start(during_an_op, 3, peers, 32 << 20, processes={1})
    for rank in ranks:
        rank.expect("posted")
    time.sleep(0.3)
    ranks[1].kill()
    check_survivors(ranks)


@repeated(20, 3)
def test_killed_at_any_time(job: NumpyJob, peers: list[PeerProcess], run: int) -> None:
    ranks = job.start(while_running, 3, peers, [16 << 20, 1 << 20, 4096][run % 3], processes={1})
    for rank in ranks:
        rank.expect("running")
    time.sleep(0.05 + 0.11 * (run % 7))
    ranks[1].kill()
    check_survivors(ranks)


@repeated(20)
@pytest.mark.parametrize("pause", [0.0, 0.5])
def test_killed_before_a_groups_first_use(
    job: NumpyJob, peers: list[PeerProcess], pause: float, run: int
) -> None:
    ranks = job.start(before_first_use, 3, peers, processes={1})
    for rank in ranks:
        rank.expect("idle")
    ranks[1].kill()
    time.sleep(pause)
    ranks[0].go()
    ranks[2].go()
    check_survivors(ranks)


@repeated(20)
def test_killed_while_a_group_forms(job: NumpyJob, peers: list[PeerProcess], run: int) -> None:
    ranks = job.start(while_a_group_forms, 3, peers, processes={1})
    for rank in ranks:
        rank.expect("idle")
    for peer in peers:
        peer.wait_for(lambda snapshot: len(snapshot["groups"]) == 2)
    ranks[1].kill()
    check_survivors(ranks)
