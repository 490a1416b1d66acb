"""Concurrent jobs, many threads and many operations give exact results and leak nothing in shared peers."""

from __future__ import annotations

import logging
import threading

import numpy as np
import pytest
from support.peers.processes import PeerProcess
from support.ranks.numpy_ranks import NumpyJob, NumpyRank, repeated
from support.running.leftovers import is_idle

pytestmark = pytest.mark.integration

MAX_GROWTH_BYTES = 3 << 20
"""The allowed growth of a peer's memory during small operations. Allocators round their requests up."""


def many_ops(me: NumpyRank, count: int, nbytes: int, base: int) -> int:
    group = me.join()
    for i in range(count):
        data = np.full(nbytes // 4, base + i + me.rank, np.float32)
        me.all_reduce(group, data).wait()
        expected = me.size * (base + i) + sum(range(me.size))
        assert (data == expected).all(), (i, data[0], expected)
        me.report(f"op {i}.")
    group.close()
    return count


@repeated(3)
def test_killing_one_job_does_not_affect_another(
    job: NumpyJob,
    peers: list[PeerProcess],
    caplog: pytest.LogCaptureFixture,
    run: int,
    pytestconfig: pytest.Config,
) -> None:
    full = pytestconfig.getoption("--repeats")
    count, nbytes = (200, 10_000_000) if full else (40, 2_000_000)
    with caplog.at_level(logging.WARNING, logger="frogzmq"):
        victim = job.start(many_ops, 2, peers, 1 << 30, nbytes, 1000, processes={0, 1})
        other = job.start(many_ops, 2, peers, count, nbytes, 0)
        other[0].expect(f"op {count // 4}.", 60)
        victim[0].expect("op 1.", 60)
        victim[run % 2].kill()
        assert victim[1 - run % 2].code() == 1
        assert [rank.finish(100) for rank in other] == [count, count]
    assert "RankLost" in victim[1 - run % 2].stderr
    assert not caplog.records, caplog.text


def test_job_continues_after_another_finishes(job: NumpyJob, peers: list[PeerProcess]) -> None:
    long = job.start(many_ops, 2, peers, 60, 100_000, 7)
    short = job.start(many_ops, 2, peers, 5, 100_000, 70)
    assert [rank.finish() for rank in short] == [5, 5]
    assert [rank.finish() for rank in long] == [60, 60]


def threads_with_groups(me: NumpyRank, ops: int, short_lived_groups: int) -> int:
    from concurrent.futures import ThreadPoolExecutor

    sizes = [1, 1000, 3, 9000, 100, 50_000, 0, 300_000]

    def work(number: int) -> int:
        group = me.join(f"thread {number}")
        for i in range(ops):
            data = np.full(sizes[(i + number) % len(sizes)], number + i + me.rank, np.float32)
            me.all_reduce(group, data).wait()
            assert (data == me.size * (number + i) + sum(range(me.size))).all(), (number, i)
        me.barrier(group)
        group.close()
        return ops

    with ThreadPoolExecutor(8) as pool:
        futures = [pool.submit(work, number) for number in range(8)]
        for i in range(short_lived_groups):
            group = me.join(f"ninth {i}")
            data = np.full(100, float(i), np.float32)
            op = me.all_reduce(group, data)
            if i % 2:
                op.wait()
                assert (data == me.size * i).all()
            group.close()
        return sum(future.result() for future in futures)


@repeated(3)
@pytest.mark.parametrize("machines", [1, 2])
def test_eight_threads_with_their_own_groups(
    job: NumpyJob, peers: list[PeerProcess], machines: int, run: int, pytestconfig: pytest.Config
) -> None:
    ops, short_lived_groups = (1000, 100) if pytestconfig.getoption("--repeats") else (25, 10)
    ranks = job.start(threads_with_groups, 2, peers[:machines], ops, short_lived_groups, processes={1})
    assert [rank.finish(110) for rank in ranks] == [8 * ops, 8 * ops]


def small_ops(me: NumpyRank, warmup_ops: int, measured_ops: int) -> None:
    group = me.join()
    data = np.ones(16, np.float32)
    for count in (warmup_ops, measured_ops):
        for _ in range(count):
            me.all_reduce(group, data).wait()
            data[:] = 1
        me.report("done")
        me.pause()
    group.close()


@pytest.mark.table("stress", in_ci=["2-1500"])
@pytest.mark.parametrize(("machines", "measured_ops"), [(1, 10_000), (2, 1_500)])
def test_memory_is_flat_over_thousands_of_small_ops(
    job: NumpyJob, peers: list[PeerProcess], machines: int, measured_ops: int
) -> None:
    ranks = job.start(small_ops, 2, peers[:machines], 1500, measured_ops, processes={0, 1})
    sizes = []
    for _ in range(2):
        for rank in ranks:
            rank.expect("done", 100)
        sizes.append([p["rss_bytes"] - p["shared_bytes"] for p in (peer.peek()["process"] for peer in peers)])
        for rank in ranks:
            rank.go()
    for rank in ranks:
        rank.finish()
    assert all(after - before < MAX_GROWTH_BYTES for before, after in zip(*sizes, strict=True)), sizes


def post_and_exit(me: NumpyRank) -> None:
    group = me.join()
    ops = [me.all_reduce(group, np.ones(400_000, np.float32)) for _ in range(4)]
    ops[0].wait()
    me.report("posted")
    me.pause()


@pytest.mark.table("stress")
def test_many_short_jobs_leave_memory_and_descriptors_flat(job: NumpyJob, peers: list[PeerProcess]) -> None:
    usage = []
    earlier_threads = threading.active_count()
    for _ in range(3):
        ranks = job.start(post_and_exit, 2, peers, processes={0})
        for rank in ranks:
            rank.expect("posted")
        ranks[0].kill()
        ranks[1].go()
        ranks[1].finish()
        ranks[1].close()
        processes = [peer.wait_for(is_idle)["process"] for peer in peers]
        usage.append([(process["descriptors"], process["threads"]) for process in processes])
        assert threading.active_count() < earlier_threads + 10
    # The first job may open connections between the peers, which then stay open.
    assert usage[1] == usage[2], usage
