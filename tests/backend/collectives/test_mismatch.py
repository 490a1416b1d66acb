"""Mismatched collectives raise an error that names both calls on every rank, and leave tensors unchanged."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool, set_flag, wait_for_flags
from support.running.waiting import HOUR_S

import frogzmq

pytestmark = [pytest.mark.integration, pytest.mark.torch]
R = dist.ReduceOp
ONE_SIDED = ("roots", "transposed shape", "kinds")


def mismatched_calls(rank: int, odd: bool) -> dict[str, tuple]:
    """Map each case to (tensors that must not change, function that makes the call in a group).

    The rank that passes ``odd=True`` makes a different call than the others.
    """

    def full(shape, dtype=torch.float32):
        return torch.arange(float(torch.Size(shape).numel())).reshape(shape).to(dtype) + rank

    calls = {}
    t = full((200 if odd else 100, 2560))
    calls["shapes"] = ([t], lambda g, t=t: dist.all_reduce(t, group=g))
    t = full((4,), torch.float64) if odd else full((8,))
    calls["equal bytes"] = ([t], lambda g, t=t: dist.all_reduce(t, group=g))
    n = 5 if odd else 3
    t = full((n,))
    outs = [full((n,)) for _ in range(dist.get_world_size())]
    calls["all_gather"] = ([t, *outs], lambda g, t=t, outs=outs: dist.all_gather(outs, t, group=g))
    n = 300_000 if odd else 400_000
    t = full((n,))
    out = full((n * dist.get_world_size(),))
    calls["large all_gather"] = (
        [t, out],
        lambda g, t=t, out=out: dist.all_gather_into_tensor(out, t, group=g),
    )
    t = full((6,))
    calls["ops"] = ([t], lambda g, t=t: dist.all_reduce(t, R.MAX if odd else R.SUM, group=g))
    t = full((6,))
    calls["roots"] = ([t], lambda g, t=t: dist.broadcast(t, int(odd), group=g))
    t = full((3, 2) if odd else (2, 3))
    calls["transposed shape"] = ([t], lambda g, t=t: dist.reduce(t, 0, group=g))
    t = full((2_000_000,))
    calls["kinds"] = (
        [t],
        lambda g, t=t: dist.broadcast(t, 1, group=g) if odd else dist.all_reduce(t, group=g),
    )
    t = full((6,))
    calls["barrier"] = ([t], lambda g, t=t: dist.barrier(group=g) if odd else dist.all_reduce(t, group=g))
    t = full((0,) if odd else (6,))
    calls["empty"] = ([t], lambda g, t=t: dist.all_reduce(t, group=g))
    return calls


def call_then_barrier(name: str, call, group) -> None:
    """Make the call, then a barrier.

    A rank that only sends, such as the root of a broadcast, need not wait for the others. In that case, its
    next call raises the error.
    """
    call(group)
    assert name in ONE_SIDED, name
    dist.barrier(group=group)


def run_mismatched_calls(rank: int, size: int, mode: str) -> dict[str, str]:
    """Run every case, with the last rank making the different call. Return the error messages."""
    texts = {}
    for name, (tensors, call) in mismatched_calls(rank, odd=rank == size - 1).items():
        group = dist.new_group(pg_options=frogzmq.Options(mode=mode))
        before = [tensor.clone() for tensor in tensors]
        with pytest.raises(frogzmq.Mismatch) as caught:
            call_then_barrier(name, call, group)
        assert isinstance(caught.value, dist.DistBackendError)
        texts[name] = str(caught.value)
        if name != "roots" or rank in (0, size - 1):  # The other ranks have received their root's data.
            assert all(torch.equal(a, b) for a, b in zip(before, tensors, strict=True)), f"{name}: modified"
        with pytest.raises(frogzmq.FrogError):  # The group is permanently broken.
            dist.all_reduce(torch.ones(3), group=group)
        fresh = dist.new_group(pg_options=frogzmq.Options(mode=mode))
        t = torch.full((100, 2), float(rank))
        dist.all_reduce(t, group=fresh)
        assert (t == sum(range(size))).all(), name
        dist.destroy_process_group(group)
    return texts


@pytest.mark.parametrize("mode", ["faithful", "shard", "auto"])
@pytest.mark.parametrize("placement", [[0, 0], [0, 1], [0, 1, 0], [0, 0, 1, 2]])
def test_every_rank_reports_both_calls_and_the_differing_rank(
    pool: Pool, placement: list[int], mode: str
) -> None:
    last = len(placement) - 1
    expected_calls = {
        "shapes": ("float32[100, 2560]", "float32[200, 2560]"),
        "equal bytes": ("float32[8]", "float64[4]"),
        "all_gather": ("float32[3]", "float32[5]"),
        "large all_gather": ("float32[400000]", "float32[300000]"),
        "ops": ("all_reduce(SUM)", "all_reduce(MAX)"),
        "roots": ("root 0", "root 1"),
        "transposed shape": ("float32[2, 3]", "float32[3, 2]"),
        "kinds": ("all_reduce(SUM) of float32[2000000]", "broadcast of float32[2000000] root 1"),
        "barrier": ("all_reduce(SUM)", "barrier"),
        "empty": ("float32[6]", "float32[0]"),
    }
    for rank, texts in enumerate(pool.run(run_mismatched_calls, placement, mode, timeout_s=HOUR_S)):
        assert list(texts) == list(expected_calls)
        for name, text in texts.items():
            assert all(call in text for call in expected_calls[name]), f"rank {rank}, {name}: {text}"
            assert f"rank {last}" in text, f"rank {rank}, {name}: {text}"


def mismatch_after_valid_call(rank: int, size: int) -> str:
    """Check that an earlier operation still completes, and that the ``Work`` and future report the error."""
    group = dist.new_group()
    good = torch.full((50_000,), rank + 1.0)
    bad = torch.ones(10 + (rank == size - 1))
    first = dist.all_reduce(good, group=group, async_op=True)
    second = dist.all_reduce(bad, group=group, async_op=True)
    future = second.get_future()
    with pytest.raises(RuntimeError, match="Mismatch|called"):
        future.wait()
    assert second.is_completed()
    assert isinstance(second.exception(), frogzmq.Mismatch)
    with pytest.raises(frogzmq.Mismatch):
        second.result()
    assert first.wait()
    assert (good == sum(range(1, size + 1))).all()
    assert (bad == 1).all()
    return str(second.exception())


@pytest.mark.end_to_end
@pytest.mark.parametrize("placement", [[0, 0, 0], [0, 1, 2]])
def test_operation_before_a_mismatch_still_completes(pool: Pool, placement: list[int]) -> None:
    for text in pool.run(mismatch_after_valid_call, placement):
        assert "float32[10]" in text
        assert "rank 2 called all_reduce(SUM) of float32[11]" in text


def late_receiver(rank: int, size: int, count: int) -> str:
    """The last rank calls broadcast with a different shape, after the root's call has returned."""
    group = dist.new_group()
    if rank == size - 1:
        wait_for_flags("returned 0")
        t = torch.full((count + 1,), -1.0)
        with pytest.raises(frogzmq.Mismatch) as caught:
            dist.broadcast(t, 0, group=group)
        assert (t == -1).all()
        return str(caught.value)

    def broadcast_then_barrier() -> None:
        dist.broadcast(torch.ones(count), 0, group=group)
        set_flag(f"returned {rank}")
        dist.barrier(group=group)

    with pytest.raises(frogzmq.Mismatch) as caught:
        broadcast_then_barrier()
    return str(caught.value)


@pytest.mark.parametrize("count", [5, 100_000])
@pytest.mark.parametrize("placement", [[0, 0], [0, 1], [0, 1, 2]])
def test_mismatch_is_reported_after_the_broadcast_root_has_returned(
    pool: Pool, placement: list[int], count: int
) -> None:
    for text in pool.run(late_receiver, placement, count, timeout_s=HOUR_S):
        assert f"broadcast of float32[{count}] root 0" in text
        assert f"rank {len(placement) - 1} called broadcast of float32[{count + 1}] root 0" in text


@contextmanager
def confirm_timeout(seconds: float) -> Iterator[None]:
    """Set how long destroying groups waits for the other ranks, starting with a new deadline."""
    with (
        mock.patch("frogzmq.fabric.client.group.CONFIRM_TIMEOUT_S", seconds),
        mock.patch.object(dist.group.WORLD._group.client, "patient_until", -math.inf),
    ):
        yield


def send_and_leave(rank: int, size: int) -> dict[str, str]:
    """Rank 0 only sends and then leaves immediately. The other ranks call a different collective later."""
    t = torch.ones(1000)
    parts = [torch.ones(1000) for _ in range(size)]
    send_only_calls = {
        "broadcast": lambda group: dist.broadcast(t, 0, group=group),
        "reduce": lambda group: dist.reduce(t, 1, group=group),
        "gather": lambda group: dist.gather(t, None, 1, group=group),
        "scatter": lambda group: dist.scatter(t, parts, 0, group=group),
    }
    texts = {}
    for name, send in send_only_calls.items():
        group = dist.new_group()
        if rank == 0:
            send(group)
            set_flag(name)
            with confirm_timeout(HOUR_S), pytest.raises(frogzmq.Mismatch) as caught:
                dist.destroy_process_group(group)
        else:
            wait_for_flags(name)
            time.sleep(0.1)  # Rank 0 is then usually waiting in destroy_process_group.
            with pytest.raises(frogzmq.Mismatch) as caught:
                dist.all_reduce(t, group=group)
        texts[name] = str(caught.value)
        dist.barrier()
    return texts


@pytest.mark.parametrize("placement", [[0, 0], [0, 1]], ids=str)
def test_rank_that_only_sent_gets_the_mismatch_when_it_destroys_the_group(
    pool: Pool, placement: list[int]
) -> None:
    sender, other = pool.run(send_and_leave, placement)
    assert sender == other
    for name, text in sender.items():
        assert f"rank 0 called {name}" in text
        assert "rank 1 called all_reduce" in text


def broadcast_and_leave(rank: int, size: int, straggles: bool) -> None:
    """With ``straggles``, rank 1 calls the broadcasts only after rank 0 has destroyed all groups."""
    groups = [dist.new_group() for _ in range(4)]
    dist.barrier()
    if rank and straggles:
        wait_for_flags("destroyed 0")
    t = torch.full((1000,), float(rank))
    for group in groups:
        dist.broadcast(t, 0, group=group)
    with confirm_timeout(0.2 if straggles else HOUR_S):
        dist.destroy_process_group(groups[0])
        # The other groups share the deadline of the first. One that started its own would wait for an hour.
        with mock.patch("frogzmq.fabric.client.group.CONFIRM_TIMEOUT_S", HOUR_S):
            for group in groups[1:]:
                dist.destroy_process_group(group)
    set_flag(f"destroyed {rank}")
    assert not t.any()


@pytest.mark.parametrize("placement", [[0, 0], [0, 1]], ids=str)
def test_destroying_groups_waits_only_for_stragglers_and_with_one_deadline(
    pool: Pool, placement: list[int]
) -> None:
    for straggles in (False, True):
        pool.run(broadcast_and_leave, placement, straggles, timeout_s=HOUR_S)


def leave_with_operation_in_flight(rank: int, size: int) -> None:
    """Rank 0 leaves while its all_reduce waits for rank 1, which only then calls both collectives."""
    group = dist.new_group()
    t = torch.ones(1000)
    if rank:
        time.sleep(0.5)
    dist.broadcast(t, 0, group=group)
    # With a future, the completion is handled on another thread.
    future = dist.all_reduce(t, group=group, async_op=True).get_future()
    if rank:
        future.wait()
    dist.destroy_process_group(group)
    dist.barrier()


@pytest.mark.parametrize("placement", [[0, 0], [0, 1]], ids=str)
def test_operation_that_completes_during_destroy_does_not_affect_other_groups(
    pool: Pool, placement: list[int]
) -> None:
    pool.run(leave_with_operation_in_flight, placement)
