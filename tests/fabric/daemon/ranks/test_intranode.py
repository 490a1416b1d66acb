"""The intranode fast path: ranks on one machine run operations in shared memory or fall back to the peer."""

from __future__ import annotations

import os
import random
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from unittest import mock

import numpy as np
import pytest
from support.peers.processes import Fleet, PeerProcess
from support.running.waiting import DEADLINE_S, HOUR_S, wait_until

from frogzmq.base.types import Descriptor, OpKind, Order, ReduceOp
from frogzmq.errors import DeadlineExceeded, FrogError, Mismatch, RankLost
from frogzmq.fabric.client import intranode, segments
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.client.handles import OpHandle
from frogzmq.fabric.client.intranode import FALLBACK_TIMEOUT_S, MAX_OPTIONAL_WAIT_S, IntranodeOps
from frogzmq.fabric.core.plan.model import Plan
from frogzmq.fabric.memory import shared_buffer
from frogzmq.fabric.reduce.kernels import PartKernel
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(not shared_buffer.supported(), reason="shared buffers require x86-64"),
]

SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (4,))
BARRIER = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))
LARGE = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (2 << 20,))
BROADCAST = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), 1)
DESCRIPTORS = [
    SUM,
    BARRIER,
    Descriptor(OpKind.ALL_REDUCE, ReduceOp.AVG, "bfloat16", (8192,)),
    Descriptor(OpKind.ALL_REDUCE, ReduceOp.MAX, "int64", (3, 5)),
    Descriptor(OpKind.ALL_REDUCE, ReduceOp.AVG, "int64", (3, 5)),
    Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (0,)),
    Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "float32", (7,)),
    Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "int16", (6,), splits=(1, 0, 5)),
    Descriptor(OpKind.REDUCE_SCATTER, ReduceOp.SUM, "float32", (12,)),
    Descriptor(OpKind.ALL_TO_ALL, ReduceOp.NONE, "uint8", (9,)),
    Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (10_000,)),
    Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (250_001,)),
    Descriptor(OpKind.ALL_REDUCE, ReduceOp.AVG, "float64", (90_000,)),
    Descriptor(OpKind.ALL_REDUCE, ReduceOp.AVG, "bfloat16", (90_001,)),
    Descriptor(OpKind.ALL_REDUCE, ReduceOp.BXOR, "int32", (200_000,)),
    Descriptor(OpKind.ALL_REDUCE, ReduceOp.MIN, "float32", (200_000,)),
    Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (600_000,)),  # uses the peer if cores are scarce
    Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "float32", (300_001,)),
    Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "int16", (700_001,), splits=(1, 0, 700_000)),
    Descriptor(OpKind.REDUCE_SCATTER, ReduceOp.AVG, "float32", (600_000,)),
    Descriptor(OpKind.REDUCE_SCATTER, ReduceOp.AVG, "int16", (600_000,)),
    Descriptor(OpKind.REDUCE_SCATTER, ReduceOp.SUM, "bfloat16", (90_000,), splits=(70_000, 20_000, 0)),
    Descriptor(OpKind.ALL_TO_ALL, ReduceOp.NONE, "uint8", (3_000_003,)),
    Descriptor(OpKind.ALL_TO_ALL, ReduceOp.NONE, "int32", (45,), splits=(0, 1, 2, 3, 4, 5, 6, 7, 17)),
    Descriptor(
        OpKind.ALL_TO_ALL, ReduceOp.NONE, "int32", (270_036,), splits=(0, 1, 2, 3, 4, 90_000, 6, 180_013, 7)
    ),
    # Rooted operations, in which some ranks need not wait for the others:
    BROADCAST,
    Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (700_001,), 0),
    Descriptor(OpKind.REDUCE, ReduceOp.AVG, "float32", (5,), 2),
    Descriptor(OpKind.REDUCE, ReduceOp.AVG, "int32", (5,), 2),
    Descriptor(OpKind.REDUCE, ReduceOp.SUM, "bfloat16", (800_001,), 1),
    Descriptor(OpKind.GATHER, ReduceOp.NONE, "int16", (6,), 0, splits=(1, 0, 5)),
    Descriptor(OpKind.GATHER, ReduceOp.NONE, "float32", (300_001,), 2),
    Descriptor(OpKind.SCATTER, ReduceOp.NONE, "uint8", (3,), 1),
    Descriptor(OpKind.SCATTER, ReduceOp.NONE, "float32", (300_001,), 0),
]


class Ranks:
    """The ranks of one group, each running in a thread of this process."""

    def __init__(self, peer: PeerProcess, size: int, options: GroupOptions | None = None) -> None:
        self.clients = [Client(peer.runtime_dir) for _ in range(size)]
        self.groups: list[GroupHandle] = []
        members = [
            Member(rank=rank, pid=os.getpid(), host="test", who=client.welcome.who)
            for rank, client in enumerate(self.clients)
        ]
        joins = [
            JoinGroup(
                gid="cd" * 16,
                job="",
                name="default",
                rank=rank,
                size=size,
                timeout_s=HOUR_S,
                options=options or GroupOptions(),
                members=members,
            )
            for rank in range(size)
        ]
        self.groups = self.each(lambda rank: self.clients[rank].join(joins[rank]))

    def each(self, action: Callable[[int], object]) -> list:
        """Run ``action(rank)`` for all ranks concurrently. Return each rank's result or ``FrogError``."""
        got: list = [None] * len(self.clients)

        def run_rank(rank: int) -> None:
            try:
                got[rank] = action(rank)
            except FrogError as error:
                got[rank] = error

        threads = [threading.Thread(target=run_rank, args=(rank,)) for rank in range(len(self.clients))]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(DEADLINE_S)
            assert not thread.is_alive(), "a rank hangs"
        return got

    def call(self, rank: int, descriptor: Descriptor, seed: int, *, waits: bool | None = True) -> bytes:
        """Run an operation on an input derived from ``rank`` and ``seed``, and return its output."""
        return self.post(rank, descriptor, seed, waits=waits)()

    def post(
        self, rank: int, descriptor: Descriptor, seed: int, *, waits: bool | None = False
    ) -> Callable[[], bytes]:
        """Post an operation, and return a function that waits for its output.

        ``waits`` is True if the caller waits immediately, and None if it may wait later. If it is False, the
        operation is submitted to the peer.
        """
        world = len(self.clients)
        input_bytes = descriptor.input_bytes(rank, world)
        output_bytes = descriptor.output_bytes(rank, world)
        values = np.random.default_rng([rank, seed]).integers(1, 100, 1 + input_bytes // descriptor.itemsize)
        numpy_dtypes = {"bfloat16": np.uint16}
        raw = (
            values.astype(numpy_dtypes.get(descriptor.dtype, descriptor.dtype))
            .view(np.uint8)[:input_bytes]
            .copy()
        )
        out = np.zeros(max(output_bytes, 0), np.uint8)
        has_no_input = descriptor.kind == OpKind.BARRIER or (
            descriptor.kind in (OpKind.BROADCAST, OpKind.SCATTER) and rank != descriptor.root
        )
        fence = descriptor.kind == OpKind.BARRIER
        group = self.groups[rank]
        contribution = None if has_no_input else raw
        sinks = [out] if output_bytes >= 0 else ()
        op = group.post(descriptor, contribution, sinks, fence=fence, waits=bool(waits))
        if waits is False:
            group.release(group.seq)

        def outcome() -> bytes:
            op.wait()
            return out.tobytes()

        return outcome

    def wait_for_fallback(self, late_rank: int, seq: int) -> None:
        """Wait until the other ranks have given up on ``late_rank`` and posted ``seq`` to the peer."""
        words = self.groups[late_rank].intranode._buffer.words
        rows = [rank * shared_buffer.ROW_WORDS for rank in range(len(self.groups)) if rank != late_rank]
        wait_until(lambda: all(words[row + shared_buffer.POSTED] >= seq for row in rows), "the fallback")

    def close(self) -> None:
        for client in self.clients:
            client.close()


def call_ignoring_errors(call: Callable[..., object], *arguments: object) -> None:
    with suppress(FrogError):
        call(*arguments)


@pytest.mark.parametrize("order", list(Order))
def test_results_are_bitwise_identical_to_the_peers(fleet: Fleet, order: Order) -> None:
    ranks = Ranks(fleet.start(), 3, GroupOptions(order=order))
    for seed, descriptor in enumerate(DESCRIPTORS):
        intranode = ranks.each(
            lambda rank, descriptor=descriptor, seed=seed: ranks.call(rank, descriptor, seed)
        )
        posted = ranks.each(
            lambda rank, descriptor=descriptor, seed=seed: ranks.call(rank, descriptor, seed, waits=False)
        )
        assert intranode == posted, descriptor.describe()
    ranks.close()


def test_most_ops_bypass_the_peer_and_are_still_counted(fleet: Fleet) -> None:
    peer = fleet.start()
    ranks = Ranks(peer, 2)
    ranks.each(lambda rank: [ranks.call(rank, SUM, n) for n in range(500)])
    (group,) = peer.peek()["groups"]
    assert group["ops_done"] == 500
    assert group["ops_direct"] > 400
    ranks.close()


def test_broadcast_root_does_not_wait_for_late_receivers(fleet: Fleet) -> None:
    ranks = Ranks(fleet.start(), 3)
    descriptor = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), 1)
    ahead = threading.Event()

    def run(rank: int) -> list[bytes]:
        if rank != 1:
            assert ahead.wait(DEADLINE_S)
        got = [ranks.call(rank, descriptor, number) for number in range(50)]
        ahead.set()
        return got

    first, _, third = ranks.each(run)
    assert first == third
    assert len(set(first)) == 50
    ranks.close()


def inject_stalls(fast_path: IntranodeOps, name: str, pause_s: Callable[[], float]) -> None:
    """Simulate preemption by sleeping before and after each call of the method ``name``."""
    real = getattr(fast_path, name)

    def slow(*args: Any, **kwargs: Any) -> Any:
        time.sleep(pause_s())
        got = real(*args, **kwargs)
        time.sleep(pause_s())
        return got

    setattr(fast_path, name, slow)


@pytest.mark.parametrize(("name", "before", "after"), [("_exchange", 0, 1), ("_wait_for_page", 1, 0)])
def test_contribution_is_not_overwritten_until_all_ranks_have_read_it(
    fleet: Fleet, name: str, before: int, after: int
) -> None:
    """Rank 2 is stalled in the first operation. The others run ahead, since the second does not need it."""
    ranks = Ranks(fleet.start(), 3)
    fast_path = ranks.groups[2].intranode
    assert fast_path is not None
    between = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), 0)
    pauses = iter([before * 2 * MAX_OPTIONAL_WAIT_S, after * 2 * MAX_OPTIONAL_WAIT_S])
    inject_stalls(fast_path, name, lambda: next(pauses, 0.0))

    def run(rank: int) -> list[bytes]:
        got = [ranks.call(rank, descriptor, number) for number, descriptor in enumerate((SUM, between, SUM))]
        return [got[0], got[2]]

    got = ranks.each(run)
    assert isinstance(got[0], list), got[0]
    assert got[0] == got[1] == got[2]
    ranks.close()


def test_late_receiver_does_not_block_other_receivers(fleet: Fleet) -> None:
    """Rank 0 calls the broadcast only after rank 2 has completed it."""
    ranks = Ranks(fleet.start(), 3)
    descriptor = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), 1)
    completed = threading.Event()

    def run(rank: int) -> bytes:
        if rank == 0:
            assert completed.wait(DEADLINE_S)
        got = ranks.call(rank, descriptor, 0)
        if rank == 2:
            completed.set()
        return got

    first, _, third = ranks.each(run)
    assert first == third
    ranks.close()


def test_rank_at_a_later_op_is_not_counted_as_ready_for_the_current_one(fleet: Fleet) -> None:
    """Rank 2 posts the first operation and starts the second while rank 1 is still polling for the first."""
    ranks = Ranks(fleet.start(), 3)
    fast_path = ranks.groups[1].intranode
    assert fast_path is not None
    pauses = iter([5 * FALLBACK_TIMEOUT_S])
    inject_stalls(fast_path, "_wait_for_step", lambda: next(pauses, 0.0))
    descriptor = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), 0)

    def run(rank: int) -> list[bytes]:
        if rank != 2:
            time.sleep(3 * FALLBACK_TIMEOUT_S)
        return [ranks.call(rank, descriptor, number) for number in range(3)]

    _, second, third = ranks.each(run)
    assert second == third
    assert len(set(second)) == 3
    ranks.close()


def test_wait_cut_short_by_a_fallback_is_charged_to_the_wait_budget(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(intranode, "MAX_OPTIONAL_WAIT_S", HOUR_S)
    ranks = Ranks(fleet.start(), 2)
    fast_path = ranks.groups[0].intranode
    descriptor = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), 0)
    assert fast_path is not None
    budget = fast_path._budget = mock.Mock(wraps=fast_path._budget)

    def run(rank: int) -> None:
        if rank == 1:
            # Rank 0 reads its budget to choose the fast path, and again when it starts to wait.
            wait_until(lambda: budget.available_s.call_count >= 2)
            time.sleep(2 * intranode.BRIEF_WAIT_S)
        ranks.call(rank, descriptor, 0, waits=rank == 0)

    assert ranks.each(run) == [None, None]
    budget.spend.assert_called_once_with(mock.ANY, mock.ANY, failed=True)
    assert budget.available_s(time.monotonic()) < HOUR_S / 2
    ranks.close()


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.soak
def test_random_mix_of_late_and_asynchronous_ranks_gives_correct_results(fleet: Fleet, seed: int) -> None:
    """Each rank randomly chooses whether to wait immediately. Some delays exceed the fallback timeout."""
    peer = fleet.start()
    ranks = Ranks(peer, 3)
    shared_rng = random.Random(seed)
    descriptors = [shared_rng.choice(DESCRIPTORS) for _ in range(150)]

    def run(rank: int) -> list[bytes]:
        rank_rng = random.Random(f"{seed} {rank}")
        fast_path = ranks.groups[rank].intranode
        assert fast_path is not None
        for name in ("_exchange", "_wait_for_page", "_mark_completed"):
            inject_stalls(
                fast_path,
                name,
                lambda: rank_rng.choice((0.0003, 0.001, 0.006, 0.03)) * (rank_rng.random() < 0.03),
            )
        got: list[Callable[[], bytes]] = []
        for number, descriptor in enumerate(descriptors):
            if rank_rng.random() < 0.15:
                time.sleep(rank_rng.choice((0.2, 0.9, 1.0, 1.1, 2.0)) * FALLBACK_TIMEOUT_S)
            got.append(
                ranks.post(rank, descriptor, number, waits=rank_rng.choice((True, True, None, None, False)))
            )
            if rank_rng.random() < 0.7:  # Otherwise the rank runs ahead, sometimes by many operations.
                got[-1]()
        return [outcome() for outcome in got]

    mixed = ranks.each(run)
    ranks.close()
    peer.wait_for(lambda snapshot: not snapshot["groups"] and not snapshot["open_ops"])
    again = Ranks(peer, 3)
    posted = again.each(
        lambda rank: [
            again.call(rank, descriptor, number, waits=False) for number, descriptor in enumerate(descriptors)
        ]
    )
    assert mixed == posted
    again.close()


@pytest.fixture
def long_fallback_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep ranks from falling back to the peer, so that a stall on the fast path hangs the test."""
    monkeypatch.setattr(intranode, "FALLBACK_TIMEOUT_S", HOUR_S)
    monkeypatch.setattr(intranode.WaitBudget, "available_s", lambda self, now: HOUR_S)


def count_fast_path_ops(peer: PeerProcess) -> int:
    (group,) = peer.peek()["groups"]
    return group["ops_direct"]


@pytest.mark.usefixtures("long_fallback_timeout")
@pytest.mark.parametrize("asynchronous_rank", range(3))
@pytest.mark.parametrize("calls_first", [True, False])
def test_ranks_can_mix_blocking_and_asynchronous_calls(
    fleet: Fleet, asynchronous_rank: int, calls_first: bool
) -> None:
    """The asynchronous rank calls before or after the others, and waits only once they have finished."""
    peer = fleet.start()
    ranks = Ranks(peer, 3)
    blocking_ranks = [rank for rank in range(3) if rank != asynchronous_rank]

    def has_published(rank: int, seq: int) -> bool:
        words = ranks.groups[rank].intranode._buffer.words
        first_page = rank * shared_buffer.ROW_WORDS + shared_buffer.PAGES
        return seq in (words[first_page], words[first_page + 2])

    def call_asynchronously(descriptor: Descriptor, seq: int) -> Callable[[], bytes]:
        if not calls_first:
            wait_until(lambda: all(has_published(rank, seq) for rank in blocking_ranks))
        return ranks.post(asynchronous_rank, descriptor, 0)

    def run(descriptor: Descriptor, seq: int, rank: int) -> bytes | Callable[[], bytes]:
        if rank == asynchronous_rank:
            return call_asynchronously(descriptor, seq)
        if calls_first:
            wait_until(lambda: ranks.groups[asynchronous_rank].seq == seq)
        return ranks.call(rank, descriptor, 0)

    for descriptor in DESCRIPTORS:
        mixed = ranks.each(partial(run, descriptor, ranks.groups[0].seq + 1))
        mixed[asynchronous_rank] = mixed[asynchronous_rank]()
        blocking = ranks.each(partial(ranks.call, descriptor=descriptor, seed=0))
        assert mixed == blocking, descriptor.describe()
    assert count_fast_path_ops(peer) == len(DESCRIPTORS)  # Every blocking round is back on the fast path.
    ranks.close()


@pytest.mark.usefixtures("long_fallback_timeout")
@pytest.mark.parametrize("descriptor", [SUM, BARRIER, LARGE, BROADCAST], ids=Descriptor.describe)
@pytest.mark.parametrize("ranks_that_wait_first", [(), (0,), (1, 2)], ids=str)
def test_blocking_call_can_follow_pending_asynchronous_ops(
    fleet: Fleet, descriptor: Descriptor, ranks_that_wait_first: tuple[int, ...]
) -> None:
    """A rank that has waited for the earlier operations tries the fast path, and the others do not."""
    ranks = Ranks(fleet.start(), 3)
    earlier = [LARGE, SUM, BROADCAST]

    def run(rank: int) -> list[bytes]:
        outcomes = [ranks.post(rank, op, seed) for seed, op in enumerate(earlier)]
        if rank in ranks_that_wait_first:
            for outcome in outcomes:
                outcome()
        last = ranks.call(rank, descriptor, len(earlier))
        return [*(outcome() for outcome in outcomes), last]

    def run_blocking(rank: int) -> list[bytes]:
        return [ranks.call(rank, op, seed) for seed, op in enumerate([*earlier, descriptor])]

    assert ranks.each(run) == ranks.each(run_blocking)
    ranks.close()


def test_several_async_ops_that_are_awaited_together_bypass_the_peer(fleet: Fleet) -> None:
    """This is DDP's pattern: several asynchronous calls, followed by a wait for all of them."""
    peer = fleet.start()
    ranks = Ranks(peer, 3)
    for group in ranks.groups:
        group._ddp_hold_s = 20.0  # On a busy machine, a rank may be late.

    def run(rank: int) -> list[bytes]:
        got = []
        for number in range(0, 60, 3):
            outcomes = [
                ranks.post(rank, DESCRIPTORS[(number + n) % 12], number + n, waits=None) for n in range(3)
            ]
            for op in ranks.groups[rank]._queue:
                op.held += 20.0
            got += [outcome() for outcome in outcomes[:: -1 if number % 2 else 1]]
        return got

    first, second, third = ranks.each(run)
    assert len(first) == len(second) == len(third) == 60
    (group,) = peer.peek()["groups"]
    assert group["ops_done"] == 60
    assert group["ops_direct"] > 40
    ranks.close()


def test_op_completes_even_if_it_is_never_awaited(fleet: Fleet) -> None:
    """Its callback runs, even if it was registered with the promise of a later wait."""
    ranks = Ranks(fleet.start(), 2)
    for waited in (False, True):
        done = [threading.Event() for _ in ranks.groups]

        def run(rank: int, waited: bool = waited, done: list[threading.Event] = done) -> float:
            tensor = np.full(50_000, rank + 1, np.float32)
            raw = tensor.view(np.uint8)
            group = ranks.groups[rank]
            descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (50_000,))
            op = group.post(descriptor, raw, [raw])
            op.add_done_callback(lambda _: done[rank].set(), waited=waited)
            assert done[rank].wait(DEADLINE_S)
            return float(tensor[-1])

        assert ranks.each(run) == [3.0, 3.0]
    ranks.close()


@pytest.mark.parametrize("completion", ["wait", "wait with timeout", "poll", "callback"])
def test_op_queued_behind_a_held_op_does_not_wait_for_the_hold(fleet: Fleet, completion: str) -> None:
    """DDP's buckets are held for a long time, but the backward pass may call other collectives meanwhile."""
    ranks = Ranks(fleet.start(), 2)

    def run(rank: int) -> None:
        group = ranks.groups[rank]
        assert group.intranode is not None
        ranks.post(rank, SUM, 0, waits=None)
        with group._lock:
            for op in group._queue:
                op.held += HOUR_S
        group.intranode.should_hold = lambda *_: False  # type: ignore[method-assign]
        raw = np.ones(4, np.float32).view(np.uint8)
        op = group.post(SUM, raw, [raw])
        if completion == "poll":
            wait_until(op.is_done)
        elif completion == "callback":
            done = threading.Event()
            op.add_done_callback(lambda _: done.set())
            assert done.wait(DEADLINE_S)
        op.wait(None if completion == "wait" else HOUR_S)

    assert ranks.each(run) == [None, None]
    ranks.close()


def test_held_ops_are_submitted_before_a_rank_exits(fleet: Fleet) -> None:
    ranks = Ranks(fleet.start(), 2)

    def run(rank: int) -> bytes | None:
        outcome = ranks.post(rank, SUM, 0, waits=None)
        if rank == 0:
            ranks.clients[0].close()
            return None
        time.sleep(3 * FALLBACK_TIMEOUT_S)
        return outcome()

    _, got = ranks.each(run)
    assert isinstance(got, bytes)
    ranks.close()


def test_holding_backs_off_if_ranks_never_wait_in_time(fleet: Fleet) -> None:
    """Holding is retried at exponentially growing intervals, on the same operations on all ranks."""
    ranks = Ranks(fleet.start(), 2)

    def run(rank: int) -> list[bool]:
        held = []
        for number in range(12):
            outcome = ranks.post(rank, SUM, number, waits=None)
            held.append(bool(ranks.groups[rank]._queue))
            while ranks.groups[rank]._queue:
                time.sleep(FALLBACK_TIMEOUT_S / 4)
            outcome()
        return held

    first, second = ranks.each(run)
    assert first == second
    assert [number for number, held in enumerate(first, 1) if held] == [1, 2, 4, 8]
    ranks.close()


def test_segments_of_a_large_tensor_bypass_the_peer(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 1 << 20)
    monkeypatch.setattr(intranode, "FALLBACK_TIMEOUT_S", 20.0)
    peer = fleet.start()
    ranks = Ranks(peer, 3)
    first, second, third = ranks.each(lambda rank: ranks.call(rank, LARGE, 1))
    assert first == second == third
    (group,) = peer.peek()["groups"]
    assert group["ops_direct"] == 8
    assert first == ranks.each(lambda rank: ranks.call(rank, LARGE, 1, waits=False))[0]
    ranks.close()


def test_fallback_leaves_no_open_op_in_the_peer(fleet: Fleet) -> None:
    """A rank times out and posts to the peer, while the late rank completes the operation without it."""
    peer = fleet.start()
    ranks = Ranks(peer, 3)

    def run(rank: int) -> None:
        for number in range(20):
            if rank == number % 3:
                ranks.wait_for_fallback(rank, number + 1)
            ranks.call(rank, SUM, number)

    assert ranks.each(run) == [None] * 3
    (group,) = peer.peek()["groups"]
    assert group["ops"] == []
    assert group["ops_done"] == 20
    ranks.close()


def test_contribution_of_a_rank_that_dies_while_waiting_still_counts(fleet: Fleet) -> None:
    peer = fleet.start()
    ranks = Ranks(peer, 3)
    ranks.each(lambda rank: ranks.call(rank, SUM, 0))

    fast_path = ranks.groups[0].intranode
    assert fast_path is not None
    collect_inputs = fast_path._collect_inputs = mock.Mock(wraps=fast_path._collect_inputs)
    died = threading.Event()

    def run(rank: int) -> object:
        if rank == 0:
            waiting = threading.Thread(target=lambda: call_ignoring_errors(ranks.call, 0, SUM, 1))
            waiting.start()
            # It publishes its input before it collects the others'. Poll often, to precede its fallback.
            wait_until(lambda: collect_inputs.called, pause=lambda: time.sleep(FALLBACK_TIMEOUT_S / 20))
            ranks.clients[0].abandon()
            died.set()
            waiting.join()
            return None
        if rank == 2:
            assert died.wait(DEADLINE_S)
            time.sleep(5 * FALLBACK_TIMEOUT_S)
        got = ranks.call(rank, SUM, 1)
        with pytest.raises(RankLost, match=r"rank 0 .* failed after operation 2"):
            ranks.call(rank, SUM, 2)
        return got

    _, first, second = ranks.each(run)
    assert isinstance(first, bytes)
    assert first == second
    ranks.close()


def test_rank_that_leaves_after_its_last_op_does_not_block_the_others(fleet: Fleet) -> None:
    ranks = Ranks(fleet.start(), 3)

    def run(rank: int) -> bytes:
        if rank == 1:
            ranks.wait_for_fallback(rank, 1)
        got = ranks.call(rank, SUM, 0)
        ranks.groups[rank].close()
        return got

    got = ranks.each(run)
    assert got[0] == got[1] == got[2]
    ranks.close()


def test_ranks_that_call_different_ops_get_a_mismatch_error(fleet: Fleet) -> None:
    ranks = Ranks(fleet.start(), 2)
    errors = ranks.each(lambda rank: ranks.call(rank, (SUM, BARRIER)[rank], 0))
    assert all(isinstance(error, Mismatch) for error in errors), errors
    assert "rank 0 called all_reduce(SUM)" in str(errors[0])
    ranks.close()


def test_groups_that_keep_receipts_have_no_shared_buffer(fleet: Fleet) -> None:
    ranks = Ranks(fleet.start(), 2, GroupOptions(receipts=True))
    assert [group.intranode for group in ranks.groups] == [None, None]
    ranks.close()


def hook_reductions(monkeypatch: pytest.MonkeyPatch, hook: Callable[[int], None]) -> None:
    """Call ``hook(n)`` before the n-th reduction on the thread named "faulty"."""
    real = intranode.shard_kernel
    count = [0]

    def shard_kernel(plan: Plan) -> PartKernel:
        kernel = real(plan)

        def hooked_kernel(out: np.ndarray, inputs: Sequence[np.ndarray]) -> None:
            if threading.current_thread().name == "faulty":
                count[0] += 1
                hook(count[0])
            kernel(out, inputs)

        return hooked_kernel

    monkeypatch.setattr(intranode, "shard_kernel", shard_kernel)
    # On a busy machine a rank may start late, which must not cause a fallback to the peer.
    monkeypatch.setattr(intranode, "FALLBACK_TIMEOUT_S", 20.0)


def interrupt_at(reduction: int) -> Callable[[int], None]:
    """Return a hook that simulates Ctrl-C during the given reduction."""

    def hook(number: int) -> None:
        if number == reduction:
            raise KeyboardInterrupt

    return hook


def test_rank_interrupted_mid_op_fails_the_others(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    hook_reductions(monkeypatch, interrupt_at(3))
    ranks = Ranks(fleet.start(), 2)

    def run(rank: int) -> None:
        if rank == 1:
            threading.current_thread().name = "faulty"
            with pytest.raises(KeyboardInterrupt):
                ranks.call(rank, LARGE, 0)
        else:
            with pytest.raises(RankLost, match=r"rank 1 .* failed after operation 0: interrupted"):
                ranks.call(rank, LARGE, 0)

    assert ranks.each(run) == [None, None]
    ranks.close()


def test_rank_interrupted_before_any_output_can_continue(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its tensor is unmodified, so the operation falls back to the peer and the next one runs normally."""
    hook_reductions(monkeypatch, interrupt_at(1))
    ranks = Ranks(fleet.start(), 2)

    def run(rank: int) -> list[bytes]:
        if rank == 1:
            threading.current_thread().name = "faulty"
            with pytest.raises(KeyboardInterrupt):
                ranks.call(rank, LARGE, 0)
            return [ranks.call(rank, LARGE, number) for number in (1, 2)]
        return [ranks.call(rank, LARGE, number) for number in (0, 1, 2)]

    first, second = ranks.each(run)
    assert first[1:] == second
    ranks.close()


def test_timeout_names_the_rank_that_hangs_mid_op(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    timed_out = threading.Event()
    hook_reductions(monkeypatch, lambda number: number == 3 and timed_out.wait(DEADLINE_S))
    ranks = Ranks(fleet.start(), 2)
    ranks.groups[0].timeout_s = 1.0

    def run(rank: int) -> None:
        if rank == 1:
            threading.current_thread().name = "faulty"
            with pytest.raises(RankLost, match="rank 0"):
                ranks.call(rank, LARGE, 0)
        else:
            expected = r"rank 0 reached its timeout .* operation 1 .* waiting for rank 1 \(process"
            with pytest.raises(DeadlineExceeded, match=expected):
                ranks.call(rank, LARGE, 0)
            timed_out.set()

    assert ranks.each(run) == [None, None]
    ranks.close()


def test_interrupt_after_the_result_is_written_breaks_the_group(fleet: Fleet) -> None:
    """Falling back to the peer at that point would send the result as if it were the rank's contribution."""
    ranks = Ranks(fleet.start(), 2)
    fast_path = ranks.groups[0].intranode
    assert fast_path is not None

    def interrupted(seq: int) -> None:
        raise KeyboardInterrupt

    fast_path._mark_completed = interrupted  # type: ignore[method-assign]

    def run(rank: int) -> float:
        tensor = np.full(4, rank + 1, np.float32)
        raw = tensor.view(np.uint8)
        if rank == 0:
            ranks.wait_for_fallback(rank, 1)
            with pytest.raises(KeyboardInterrupt):
                ranks.groups[0].post(SUM, raw, [raw], waits=True)
            with pytest.raises(FrogError, match="interrupted"):
                ranks.call(0, SUM, 1)
        else:
            with suppress(RankLost):
                ranks.groups[1].post(SUM, raw, [raw], waits=True).wait()
                return float(tensor[0])
        return 3.0

    assert ranks.each(run) == [3.0, 3.0]
    ranks.close()


def test_concurrent_calls_from_two_threads_are_serialized(fleet: Fleet) -> None:
    """A second thread enqueues an operation after the first has checked the queue, but before it enqueues."""
    ranks = Ranks(fleet.start(), 2)
    group = ranks.groups[0]
    enqueue = group._enqueue

    def delayed(ops: Sequence[OpHandle]) -> None:
        group._enqueue = enqueue  # type: ignore[method-assign]
        other = threading.Thread(target=lambda: got.append(ranks.post(0, SUM, 1)))
        other.start()
        other.join()
        enqueue(ops)

    got: list[Callable[[], bytes]] = []
    group._enqueue = delayed  # type: ignore[method-assign]

    def run(rank: int) -> list[bytes]:
        if rank == 1:
            got.append(ranks.post(1, SUM, 1))
        return [ranks.call(rank, SUM, seed) for seed in (2, 3)]

    first, second = ranks.each(run)
    assert first == second
    assert got[0]() == got[1]()
    ranks.close()


def test_preempted_rank_does_not_mistake_the_next_op_for_the_current_one(fleet: Fleet) -> None:
    """Rank 0 sees that rank 1 is still in a large operation. Rank 1 then completes it and posts the next."""
    ranks = Ranks(fleet.start(), 2)
    first_fast_path, second_fast_path = (group.intranode for group in ranks.groups)
    assert first_fast_path is not None
    assert second_fast_path is not None
    shared = first_fast_path._buffer
    run_second = second_fast_path._run_pipeline
    real = shared.words
    second_row = shared_buffer.ROW_WORDS

    class SlowWords:
        def __getitem__(self, index: int) -> int:
            if (
                index == second_row + shared_buffer.POSTED
                and real[shared_buffer.STEP] > real[second_row + shared_buffer.STEP]
            ):
                time.sleep(10 * FALLBACK_TIMEOUT_S)
            return real[index]

        def __setitem__(self, index: int, value: int) -> None:
            real[index] = value

    def delayed(*args: Any) -> bool:
        time.sleep(FALLBACK_TIMEOUT_S / 2)
        return run_second(*args)

    shared.words = SlowWords()  # type: ignore[assignment]
    second_fast_path._run_pipeline = delayed  # type: ignore[method-assign]
    one_chunk = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (20_000,))

    def run(rank: int) -> list[bytes]:
        return [ranks.call(rank, one_chunk, 1), ranks.call(rank, SUM, 2, waits=False)]

    first, second = ranks.each(run)
    assert first == second
    ranks.close()
