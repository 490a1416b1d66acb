"""Ranks of one machine do small ops among themselves, and the peer is there for whoever needs it."""

from __future__ import annotations

import os
import random
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import pytest
from support.fleet import Fleet, PeerProcess

from frogzmq.client import Client, intranode
from frogzmq.client import group as group_module
from frogzmq.client.group import GroupHandle, OpHandle
from frogzmq.client.intranode import FALLBACK_TIMEOUT_S, MAX_OPTIONAL_WAIT_S, IntranodeOps
from frogzmq.core.plan import Plan
from frogzmq.errors import DeadlineExceeded, FrogError, Mismatch, RankLost
from frogzmq.memory import shared_buffer
from frogzmq.reduce.kernels import PartKernel
from frogzmq.types import Descriptor, OpKind, Order, ReduceOp
from frogzmq.wire.messages import GroupOptions, JoinGroup, Member

pytestmark = pytest.mark.skipif(not shared_buffer.supported(), reason="shared buffers are for x86-64")

SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (4,))
BARRIER = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))
LARGE = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (2 << 20,))
KINDS = [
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
    Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (600_000,)),  # where cores are few, for the peer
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
    # Not everybody waits for everybody:
    Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), 1),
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
    """Ranks of one group, each in a thread of this process."""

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
                timeout_s=20.0,
                options=options or GroupOptions(),
                members=members,
            )
            for rank in range(size)
        ]
        self.groups = self.each(lambda rank: self.clients[rank].join(joins[rank]))

    def each(self, do: Callable[[int], object]) -> list:
        """What ``do(rank)`` returned or raised, by rank; all at once."""
        got: list = [None] * len(self.clients)

        def one(rank: int) -> None:
            try:
                got[rank] = do(rank)
            except FrogError as error:
                got[rank] = error

        threads = [threading.Thread(target=one, args=(rank,)) for rank in range(len(self.clients))]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
            assert not thread.is_alive(), "a rank hangs"
        return got

    def call(self, rank: int, what: Descriptor, seed: int, *, waits: bool | None = True) -> bytes:
        """Call an op with bytes that depend on rank and seed, and return what comes out."""
        return self.post(rank, what, seed, waits=waits)()

    def post(
        self, rank: int, what: Descriptor, seed: int, *, waits: bool | None = False
    ) -> Callable[[], bytes]:
        """Call it, and return what waits for the outcome.

        ``waits``: at once; False: never, so that it goes to the peer; None: perhaps later.
        """
        world = len(self.clients)
        given = what.input_bytes(rank, world)
        gets = what.output_bytes(rank, world)
        values = np.random.default_rng([rank, seed]).integers(1, 100, 1 + given // what.itemsize)
        kinds = {"bfloat16": np.uint16}
        raw = values.astype(kinds.get(what.dtype, what.dtype)).view(np.uint8)[:given].copy()
        out = np.zeros(max(gets, 0), np.uint8)
        silent = what.kind == OpKind.BARRIER or (
            what.kind in (OpKind.BROADCAST, OpKind.SCATTER) and rank != what.root
        )
        fence = what.kind == OpKind.BARRIER
        group = self.groups[rank]
        given = None if silent else raw
        sinks = [out] if gets >= 0 else ()
        op = group.post(what, given, sinks, fence=fence, waits=bool(waits))
        if waits is False:
            group.release(group.seq)

        def outcome() -> bytes:
            op.wait()
            return out.tobytes()

        return outcome

    def close(self) -> None:
        for client in self.clients:
            client.close()


def suppressed(call: Callable[..., object], *arguments: object) -> None:
    with suppress(FrogError):
        call(*arguments)


@pytest.mark.parametrize("order", list(Order))
def test_the_bits_are_those_of_the_peer(fleet: Fleet, order: Order) -> None:
    ranks = Ranks(fleet.start(), 3, GroupOptions(order=order))
    for seed, what in enumerate(KINDS):
        intranode = ranks.each(lambda rank, what=what, seed=seed: ranks.call(rank, what, seed))
        posted = ranks.each(lambda rank, what=what, seed=seed: ranks.call(rank, what, seed, waits=False))
        assert intranode == posted, what.describe()
    ranks.close()


def test_most_ops_need_no_peer_and_are_counted(fleet: Fleet) -> None:
    peer = fleet.start()
    ranks = Ranks(peer, 2)
    ranks.each(lambda rank: [ranks.call(rank, SUM, n) for n in range(500)])
    (group,) = peer.peek()["groups"]
    assert group["ops_done"] == 500
    assert group["ops_direct"] > 400
    ranks.close()


def test_a_root_that_is_ahead_waits_for_nobody(fleet: Fleet) -> None:
    ranks = Ranks(fleet.start(), 3)
    what = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), 1)
    ahead = threading.Event()

    def run(rank: int) -> list[bytes]:
        if rank != 1:
            assert ahead.wait(30)
        got = [ranks.call(rank, what, number) for number in range(50)]
        ahead.set()
        return got

    first, _, third = ranks.each(run)
    assert first == third
    assert len(set(first)) == 50
    ranks.close()


def stalling(side: IntranodeOps, name: str, pause_s: Callable[[], float]) -> None:
    """Have the rank of ``side`` preempted before and after its calls of one method."""
    real = getattr(side, name)

    def slow(*given: Any, **named: Any) -> Any:
        time.sleep(pause_s())
        got = real(*given, **named)
        time.sleep(pause_s())
        return got

    setattr(side, name, slow)


@pytest.mark.parametrize(("name", "before", "after"), [("_exchange", 0, 1), ("_page_of", 1, 0)])
def test_what_a_rank_shows_stays_until_all_have_read_it(
    fleet: Fleet, name: str, before: int, after: int
) -> None:
    """Rank 2 has yet to do the first op, and the others go on, as they do not need it in the second."""
    ranks = Ranks(fleet.start(), 3)
    side = ranks.groups[2].intranode
    assert side is not None
    between = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), 0)
    pauses = iter([before * 2 * MAX_OPTIONAL_WAIT_S, after * 2 * MAX_OPTIONAL_WAIT_S])
    stalling(side, name, lambda: next(pauses, 0.0))

    def run(rank: int) -> list[bytes]:
        got = [ranks.call(rank, what, number) for number, what in enumerate((SUM, between, SUM))]
        return [got[0], got[2]]

    got = ranks.each(run)
    assert isinstance(got[0], list), got[0]
    assert got[0] == got[1] == got[2]
    ranks.close()


def test_who_is_late_keeps_no_other_receiver(fleet: Fleet) -> None:
    """Rank 0 comes to the broadcast when rank 2 is through with it."""
    ranks = Ranks(fleet.start(), 3)
    what = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), 1)
    through = threading.Event()

    def run(rank: int) -> bytes:
        if rank == 0:
            assert through.wait(10)
        got = ranks.call(rank, what, 0)
        if rank == 2:
            through.set()
        return got

    first, _, third = ranks.each(run)
    assert first == third
    ranks.close()


def test_who_is_ahead_is_not_taken_for_who_is_here(fleet: Fleet) -> None:
    """Rank 2 has posted the first op and begun the second, while rank 1 still looks who is at the first."""
    ranks = Ranks(fleet.start(), 3)
    side = ranks.groups[1].intranode
    assert side is not None
    pauses = iter([5 * FALLBACK_TIMEOUT_S])
    stalling(side, "_all_at", lambda: next(pauses, 0.0))
    what = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), 0)

    def run(rank: int) -> list[bytes]:
        if rank != 2:
            time.sleep(3 * FALLBACK_TIMEOUT_S)
        return [ranks.call(rank, what, number) for number in range(3)]

    _, second, third = ranks.each(run)
    assert second == third
    assert len(set(second)) == 3
    ranks.close()


def test_a_wait_that_ends_because_another_posts_is_counted(fleet: Fleet) -> None:
    ranks = Ranks(fleet.start(), 2)
    side = ranks.groups[0].intranode
    what = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (4,), 0)
    assert side is not None

    def run(rank: int) -> float:
        # less than it may wait; what starts late here waits shorter
        time.sleep(rank * MAX_OPTIONAL_WAIT_S * 0.8)
        ranks.call(rank, what, 0, waits=rank == 0)
        return side._budget.available_s(time.monotonic())

    left, _ = ranks.each(run)
    assert left < MAX_OPTIONAL_WAIT_S / 2
    ranks.close()


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.soak
def test_any_mixture_of_late_and_absent_minded_ranks_ends_well(fleet: Fleet, seed: int) -> None:
    """Ranks choose for themselves whether they wait at once, and are late, some by more than the patience."""
    peer = fleet.start()
    ranks = Ranks(peer, 3)
    plan = random.Random(seed)
    whats = [plan.choice(KINDS) for _ in range(150)]

    def run(rank: int) -> list[bytes]:
        own = random.Random(f"{seed} {rank}")
        side = ranks.groups[rank].intranode
        assert side is not None
        for name in ("_exchange", "_page_of", "_through"):
            stalling(side, name, lambda: own.choice((0.0003, 0.001, 0.006, 0.03)) * (own.random() < 0.03))
        got: list[Callable[[], bytes]] = []
        for number, what in enumerate(whats):
            if own.random() < 0.15:
                time.sleep(own.choice((0.2, 0.9, 1.0, 1.1, 2.0)) * FALLBACK_TIMEOUT_S)
            got.append(ranks.post(rank, what, number, waits=own.choice((True, True, None, None, False))))
            if own.random() < 0.7:  # else they go on, some of them for long
                got[-1]()
        return [outcome() for outcome in got]

    mixed = ranks.each(run)
    ranks.close()
    peer.wait_for(lambda snapshot: not snapshot["groups"] and not snapshot["open_ops"])
    again = Ranks(peer, 3)
    posted = again.each(
        lambda rank: [again.call(rank, what, number, waits=False) for number, what in enumerate(whats)]
    )
    assert mixed == posted
    again.close()


def test_who_waits_for_several_does_them_without_the_peer(fleet: Fleet) -> None:
    """As DDP does: a few calls that do not wait, and then waits for all."""
    peer = fleet.start()
    ranks = Ranks(peer, 3)
    for group in ranks.groups:
        group._ddp_hold_s = 20.0  # on a busy machine one may come late

    def run(rank: int) -> list[bytes]:
        got = []
        for number in range(0, 60, 3):
            outcomes = [ranks.post(rank, KINDS[(number + n) % 12], number + n, waits=None) for n in range(3)]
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


def test_an_op_that_nobody_waits_for_is_done(fleet: Fleet) -> None:
    """Its callback runs; so does one that was added while somebody was to wait for it later."""
    ranks = Ranks(fleet.start(), 2)
    for waited in (False, True):
        done = [threading.Event() for _ in ranks.groups]

        def run(rank: int, waited: bool = waited, done: list[threading.Event] = done) -> float:
            tensor = np.full(50_000, rank + 1, np.float32)
            raw = tensor.view(np.uint8)
            group = ranks.groups[rank]
            what = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (50_000,))
            op = group.post(what, raw, [raw])
            op.add_done_callback(lambda _: done[rank].set(), waited=waited)
            assert done[rank].wait(20)
            return float(tensor[-1])

        assert ranks.each(run) == [3.0, 3.0]
    ranks.close()


@pytest.mark.parametrize("asks", ["wait", "wait for a time", "poll", "callback"])
def test_who_asks_for_an_op_behind_a_held_one_gets_it(fleet: Fleet, asks: str) -> None:
    """DDP's buckets are held for long, and the pass may call something in between that is not."""
    ranks = Ranks(fleet.start(), 2)

    def run(rank: int) -> float:
        group = ranks.groups[rank]
        began = time.monotonic()
        assert group.intranode is not None
        ranks.post(rank, SUM, 0, waits=None)
        with group._lock:
            for op in group._queue:
                op.held += 15.0
        group.intranode.should_hold = lambda *_: False  # type: ignore[method-assign]
        raw = np.ones(4, np.float32).view(np.uint8)
        op = group.post(SUM, raw, [raw])
        if asks == "poll":
            while not op.is_done():
                time.sleep(0.001)
        elif asks == "callback":
            done = threading.Event()
            op.add_done_callback(lambda _: done.set())
            assert done.wait(20)
        op.wait(None if asks == "wait" else 20.0)
        return time.monotonic() - began

    assert max(ranks.each(run)) < 10
    ranks.close()


def test_what_was_held_is_given_before_a_rank_ends(fleet: Fleet) -> None:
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


def test_who_never_waits_in_time_gives_its_ops_at_once(fleet: Fleet) -> None:
    """After a few trials; and it tries again now and then, at the same calls as the others."""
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


def test_segments_of_a_large_tensor_need_no_peer(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_module, "SEGMENT_BYTES", 1 << 20)
    monkeypatch.setattr(intranode, "FALLBACK_TIMEOUT_S", 20.0)
    peer = fleet.start()
    ranks = Ranks(peer, 3)
    first, second, third = ranks.each(lambda rank: ranks.call(rank, LARGE, 1))
    assert first == second == third
    (group,) = peer.peek()["groups"]
    assert group["ops_direct"] == 8
    assert first == ranks.each(lambda rank: ranks.call(rank, LARGE, 1, waits=False))[0]
    ranks.close()


def test_a_posted_op_leaves_nothing_behind(fleet: Fleet) -> None:
    """One rank has given up on the others and posted; they are through with the op without the peer."""
    peer = fleet.start()
    ranks = Ranks(peer, 3)

    def run(rank: int) -> None:
        for number in range(20):
            if rank == number % 3:
                time.sleep(2 * FALLBACK_TIMEOUT_S)
            ranks.call(rank, SUM, number)

    assert ranks.each(run) == [None] * 3
    (group,) = peer.peek()["groups"]
    assert group["ops"] == []
    assert group["ops_done"] == 20
    ranks.close()


def test_a_rank_that_dies_while_it_waits_has_given(fleet: Fleet) -> None:
    peer = fleet.start()
    ranks = Ranks(peer, 3)
    ranks.each(lambda rank: ranks.call(rank, SUM, 0))

    def run(rank: int) -> object:
        if rank == 0:
            waiting = threading.Thread(target=lambda: suppressed(ranks.call, 0, SUM, 1))
            waiting.start()
            time.sleep(FALLBACK_TIMEOUT_S / 4)
            ranks.clients[0].abandon()
            waiting.join()
            return None
        if rank == 2:
            time.sleep(5 * FALLBACK_TIMEOUT_S)
        got = ranks.call(rank, SUM, 1)
        with pytest.raises(RankLost, match=r"rank 0 .* failed after op 2"):
            ranks.call(rank, SUM, 2)
        return got

    _, first, second = ranks.each(run)
    assert isinstance(first, bytes)
    assert first == second
    ranks.close()


def test_who_leaves_after_the_last_op_keeps_nobody(fleet: Fleet) -> None:
    ranks = Ranks(fleet.start(), 3)

    def run(rank: int) -> bytes:
        if rank == 1:
            time.sleep(2 * FALLBACK_TIMEOUT_S)  # the others have posted by then
        got = ranks.call(rank, SUM, 0)
        ranks.groups[rank].close()
        return got

    got = ranks.each(run)
    assert got[0] == got[1] == got[2]
    ranks.close()


def test_ranks_that_call_different_things_are_told(fleet: Fleet) -> None:
    ranks = Ranks(fleet.start(), 2)
    started = time.monotonic()
    errors = ranks.each(lambda rank: ranks.call(rank, (SUM, BARRIER)[rank], 0))
    assert all(isinstance(error, Mismatch) for error in errors), errors
    assert "rank 0 called all_reduce(SUM)" in str(errors[0])
    assert time.monotonic() - started < 10
    ranks.close()


def test_groups_that_keep_receipts_have_no_shared_buffer(fleet: Fleet) -> None:
    ranks = Ranks(fleet.start(), 2, GroupOptions(receipts=True))
    assert [group.intranode for group in ranks.groups] == [None, None]
    ranks.close()


def hooked(monkeypatch: pytest.MonkeyPatch, hook: Callable[[int], None]) -> None:
    """Call ``hook(n)`` before reduction n of a rank whose thread has the name "odd"."""
    real = intranode.shard_kernel
    count = [0]

    def share_kernel(plan: Plan) -> PartKernel:
        fold = real(plan)

        def folding(out: np.ndarray, inputs: Sequence[np.ndarray]) -> None:
            if threading.current_thread().name == "odd":
                count[0] += 1
                hook(count[0])
            fold(out, inputs)

        return folding

    monkeypatch.setattr(intranode, "shard_kernel", share_kernel)
    monkeypatch.setattr(
        intranode, "FALLBACK_TIMEOUT_S", 20.0
    )  # on a busy machine one may begin late; none is to post


def interrupts(fold: int) -> Callable[[int], None]:
    """A hook that ends reduction number ``fold`` as Ctrl-C does."""

    def hook(number: int) -> None:
        if number == fold:
            raise KeyboardInterrupt

    return hook


def test_a_rank_that_fails_half_way_fails_the_others(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    hooked(monkeypatch, interrupts(3))
    ranks = Ranks(fleet.start(), 2)

    def run(rank: int) -> None:
        if rank == 1:
            threading.current_thread().name = "odd"
            with pytest.raises(KeyboardInterrupt):
                ranks.call(rank, LARGE, 0)
        else:
            with pytest.raises(RankLost, match=r"rank 1 .* failed after op 0: interrupted"):
                ranks.call(rank, LARGE, 0)

    assert ranks.each(run) == [None, None]
    ranks.close()


def test_a_rank_that_is_interrupted_at_first_goes_on(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its tensor is whole: the op goes by the peer, and the next one as usual."""
    hooked(monkeypatch, interrupts(1))
    ranks = Ranks(fleet.start(), 2)

    def run(rank: int) -> list[bytes]:
        if rank == 1:
            threading.current_thread().name = "odd"
            with pytest.raises(KeyboardInterrupt):
                ranks.call(rank, LARGE, 0)
            return [ranks.call(rank, LARGE, number) for number in (1, 2)]
        return [ranks.call(rank, LARGE, number) for number in (0, 1, 2)]

    first, second = ranks.each(run)
    assert first[1:] == second
    ranks.close()


def test_a_rank_that_stands_still_half_way_is_named(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    hooked(monkeypatch, lambda number: time.sleep(4 if number == 3 else 0))
    ranks = Ranks(fleet.start(), 2)
    ranks.groups[0].timeout_s = 1.0

    def run(rank: int) -> None:
        if rank == 1:
            threading.current_thread().name = "odd"
            with pytest.raises(RankLost, match="rank 0"):
                ranks.call(rank, LARGE, 0)
        else:
            with pytest.raises(DeadlineExceeded, match=r"op 1 .* on rank 0; waits for rank 1 \(process"):
                ranks.call(rank, LARGE, 0)

    assert ranks.each(run) == [None, None]
    ranks.close()


def test_an_interrupt_after_the_result_stands_ends_the_group(fleet: Fleet) -> None:
    """Posting the op after that would give the others a result in place of a contribution."""
    ranks = Ranks(fleet.start(), 2)
    own = ranks.groups[0].intranode
    assert own is not None

    def interrupted(seq: int) -> None:
        raise KeyboardInterrupt

    own._mark_completed = interrupted  # type: ignore[method-assign]

    def run(rank: int) -> float:
        tensor = np.full(4, rank + 1, np.float32)
        raw = tensor.view(np.uint8)
        if rank == 0:
            time.sleep(2 * FALLBACK_TIMEOUT_S)  # the other one has posted by then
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


def test_threads_that_call_at_the_same_time_take_turns(fleet: Fleet) -> None:
    """Another thread's op gets its number between the look at the queue and this one's number."""
    ranks = Ranks(fleet.start(), 2)
    group = ranks.groups[0]
    number = group._enqueue

    def late(ops: Sequence[OpHandle]) -> None:
        group._enqueue = number  # type: ignore[method-assign]
        other = threading.Thread(target=lambda: got.append(ranks.post(0, SUM, 1)))
        other.start()
        other.join()
        number(ops)

    got: list[Callable[[], bytes]] = []
    group._enqueue = late  # type: ignore[method-assign]

    def run(rank: int) -> list[bytes]:
        if rank == 1:
            got.append(ranks.post(1, SUM, 1))
        return [ranks.call(rank, SUM, seed) for seed in (2, 3)]

    first, second = ranks.each(run)
    assert first == second
    assert got[0]() == got[1]()
    ranks.close()


def test_who_is_preempted_does_not_take_the_next_op_for_this_one(fleet: Fleet) -> None:
    """Rank 0 has seen that rank 1 is not through with a large op; then that is, and posts another one."""
    ranks = Ranks(fleet.start(), 2)
    first_side, second_side = (group.intranode for group in ranks.groups)
    assert first_side is not None
    assert second_side is not None
    shared = first_side._buffer
    run_second = second_side._run_pipeline
    real = shared.words
    second_row = shared_buffer.ROW_WORDS

    class Slow:
        def __getitem__(self, at: int) -> int:
            if (
                at == second_row + shared_buffer.POSTED
                and real[shared_buffer.STEP] > real[second_row + shared_buffer.STEP]
            ):
                time.sleep(10 * FALLBACK_TIMEOUT_S)
            return real[at]

        def __setitem__(self, at: int, value: int) -> None:
            real[at] = value

    def late(*given: Any) -> bool:
        time.sleep(FALLBACK_TIMEOUT_S / 2)
        return run_second(*given)

    shared.words = Slow()  # type: ignore[assignment]
    second_side._run_pipeline = late  # type: ignore[method-assign]
    one_chunk = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (20_000,))

    def run(rank: int) -> list[bytes]:
        return [ranks.call(rank, one_chunk, 1), ranks.call(rank, SUM, 2, waits=False)]

    first, second = ranks.each(run)
    assert first == second
    ranks.close()
