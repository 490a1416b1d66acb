"""The worker thread pool: ordering, results, exceptions and shutdown."""

from __future__ import annotations

import select
import threading
from collections.abc import Iterator

import numpy as np
import pytest
from support.peers.fabrics import ZmqFabric
from support.peers.held_workers import HeldWorkers
from support.peers.processes import Fleet, PeerProcess
from support.running.waiting import DEADLINE_S
from support.wire.wire_samples import CHUNK

from frogzmq.base.platform import PORTABLE
from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.fabric.daemon.workers import (
    FEW_CORES_OFFLOAD_THRESHOLD_BYTES,
    MAX_OUTCOMES_PER_POLL,
    MAX_PENDING_CHUNK_BYTES,
    OFFLOAD_THRESHOLD_BYTES,
    ChunkTasks,
    Outcome,
    WorkerThreads,
)


def collect(workers: WorkerThreads, count: int) -> list[Outcome]:
    """Wait for ``count`` outcomes by polling the pool's file descriptor, as the event loop does."""
    poller = select.poll()
    poller.register(workers.fd, select.POLLIN)
    outcomes: list[Outcome] = []
    while len(outcomes) < count:
        assert poller.poll(DEADLINE_S * 1000), f"only {len(outcomes)} of {count} outcomes arrived"
        outcomes += workers.finished()
    return outcomes


def test_outcomes_are_returned_in_bounded_batches() -> None:
    workers = WorkerThreads(1)
    called: list[int] = []
    for number in range(3 * MAX_OUTCOMES_PER_POLL):
        workers.call_soon(called.append, number)
    poller = select.poll()
    poller.register(workers.fd, select.POLLIN)
    for batch in range(3):
        assert poller.poll(0), "remaining outcomes must wake the event loop again"
        for (callback, subject), value, _ in workers.finished():
            callback(subject, value)
        assert called == list(range((batch + 1) * MAX_OUTCOMES_PER_POLL))
    assert workers.finished() == []
    assert workers.close()


@pytest.fixture
def single() -> Iterator[WorkerThreads]:
    """A pool of one thread."""
    workers = WorkerThreads(1)
    yield workers
    assert workers.close()


def test_every_task_has_one_outcome() -> None:
    workers = WorkerThreads(3)
    for number in range(200):
        workers.submit(number % 7, number, lambda n=number: n * n)
    outcomes = collect(workers, 200)
    assert sorted(o.tag for o in outcomes) == list(range(200))
    assert all(o.value == o.tag**2 and o.error is None for o in outcomes)
    assert workers.finished() == []
    assert workers.close()


def test_tasks_run_by_priority_then_in_submission_order(single: WorkerThreads) -> None:
    gate = threading.Event()
    single.submit(0, "first", gate.wait)
    while single.num_queued:
        pass
    for priority, tag in [(5, "e"), (2, "b"), (5, "f"), (1, "a"), (2, "c")]:
        single.submit(priority, tag, lambda: None)
    gate.set()
    assert [o.tag for o in collect(single, 6)] == ["first", "a", "b", "c", "e", "f"]


def test_exception_becomes_the_outcome_and_the_thread_survives(single: WorkerThreads) -> None:
    single.submit(1, "bad", lambda: 1 // 0)
    single.submit(2, "good", lambda: 7)
    bad, good = collect(single, 2)
    assert isinstance(bad.error, ZeroDivisionError)
    assert (good.value, good.error) == (7, None)


@pytest.mark.integration
def test_close_drops_queued_tasks_and_reports_a_hung_task() -> None:
    gate = threading.Event()
    workers = WorkerThreads(1)
    ran: list[int] = []
    workers.submit(0, 0, gate.wait)
    while workers.num_queued:
        pass
    workers.submit(1, 1, lambda: ran.append(1))
    assert not workers.close(0.1)
    gate.set()
    assert workers.close(DEADLINE_S)
    assert ran == []


@pytest.mark.parametrize(
    ("cores", "configured", "threads", "threshold_bytes"),
    [
        (1, 0, 1, FEW_CORES_OFFLOAD_THRESHOLD_BYTES),
        (2, 0, 2, FEW_CORES_OFFLOAD_THRESHOLD_BYTES),
        (3, 0, 3, OFFLOAD_THRESHOLD_BYTES),
        (64, 0, 8, OFFLOAD_THRESHOLD_BYTES),
        (2, 5, 5, OFFLOAD_THRESHOLD_BYTES),
    ],
)
def test_machines_with_few_cores_offload_only_large_tasks(
    cores: int, configured: int, threads: int, threshold_bytes: int
) -> None:
    workers = WorkerThreads.for_machine(cores, configured)
    assert (workers.size, workers.offload_threshold_bytes) == (threads, threshold_bytes)
    assert workers.processes_chunks == (cores > 2 or configured > 0)
    assert workers.close()


def test_event_loop_does_the_work_while_too_many_chunks_wait_for_workers() -> None:
    workers = HeldWorkers()
    tasks = ChunkTasks(workers)
    header = CHUNK._replace(size=MAX_PENDING_CHUNK_BYTES // 16)
    results = []
    for number in range(18):
        tasks.run(header, lambda number=number: 16 // number, results.append)
    assert (len(workers.held), results) == (16, [1, 0])
    with pytest.raises(ZeroDivisionError):  # A task that fails releases its share of the limit too.
        workers.finish()
    tasks.run(header, lambda: "last", results.append)
    assert len(workers.held) == 16
    workers.finish_in_reverse()
    assert (results[2], len(results), tasks.pending_bytes) == ("last", 18, 0)


@pytest.mark.linux
@pytest.mark.integration
def test_pool_has_one_thread_for_each_core_that_the_peer_may_use(fleet: Fleet) -> None:
    fleet.shuffles_workers = False
    peer = fleet.start(
        before="import psutil; me = psutil.Process(); me.cpu_affinity(me.cpu_affinity()[:1])", threads=0
    )
    assert peer.peek()["workers"]["threads"] == 1


@pytest.mark.integration
@pytest.mark.parametrize("mode", [Mode.FAITHFUL, Mode.SHARD])
def test_peers_offload_work_to_the_configured_worker_threads(fleet: Fleet, mode: Mode) -> None:
    assert_work_is_offloaded([fleet.start(config="workers = 2") for _ in range(2)], mode, 1_500_000)


@pytest.mark.integration
@pytest.mark.skipif(not PORTABLE, reason="only in `make portable`")
def test_the_peers_of_the_portable_tests_use_their_thread_pools(fleet: Fleet) -> None:
    """By default, a peer with two cores would reduce a tensor of this size in its event loop."""
    assert_work_is_offloaded([fleet.start() for _ in range(2)], Mode.FAITHFUL, 250_000)


def assert_work_is_offloaded(peers: list[PeerProcess], mode: Mode, count: int) -> None:
    data = np.arange(count, dtype=np.float32)
    fabric = ZmqFabric([0, 0, 1, 1], mode, Order.MACHINE, peers)
    try:
        descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", data.shape)
        results = fabric.run([(descriptor, (data + rank).tobytes()) for rank in range(4)])
    finally:
        fabric.close()
    assert results == [(4 * data + 6).tobytes()] * 4
    assert all(peer.peek()["workers"]["tasks"] for peer in peers)
