"""Receipts and fingerprints, with real ranks on one and two machines."""

from __future__ import annotations

from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool
from support.running.waiting import wait_until

import frogzmq

pytestmark = [pytest.mark.integration, pytest.mark.torch]

PLACEMENTS = pytest.mark.parametrize("placement", [(0, 0, 0), (0, 0, 1)], ids=["one", "two"])
RECEIPTS: dict[str, object] = {"receipts": True}
VERIFY: dict[str, object] = {"verify": True}


def flip_one_bit(seq_to_flip: int) -> Any:
    """Corrupt one bit of one operation's result in this process. Return a function that undoes the patch."""
    from frogzmq.fabric.client.handles import OpHandle

    put = OpHandle.put

    def faulty(self: OpHandle, data: Any, start: int = 0) -> None:
        put(self, data, start)
        if self.seq == seq_to_flip and self.taken:
            self.sinks[0][0] ^= 1

    OpHandle.put = faulty  # type: ignore[method-assign]
    return lambda: setattr(OpHandle, "put", put)


def run_mixed_collectives(rank: int, size: int) -> None:
    """Run several kinds of collectives on small and large tensors."""
    for count in (3, 40_000, 700_000):
        dist.all_reduce(torch.full((count,), float(rank)))
        dist.broadcast(torch.full((count,), rank), 0)
        dist.all_gather([torch.empty(count) for _ in range(size)], torch.full((count,), float(rank)))
        dist.reduce(torch.ones(count), 1)
    dist.barrier()


def collect_receipts(rank: int, size: int) -> list[dict[str, Any]]:
    run_mixed_collectives(rank, size)
    rows = frogzmq.receipts()
    assert frogzmq.compare_receipts() is None
    return rows


@PLACEMENTS
def test_receipts_are_equal_on_all_ranks(pool: Pool, placement: tuple[int, ...]) -> None:
    logs = pool.run(collect_receipts, placement, options=RECEIPTS)
    for rows in zip(*logs, strict=True):
        first = rows[0]
        assert first["seq"] == rows[1]["seq"] == rows[2]["seq"]
        assert len({row["descriptor"] for row in rows}) == 1
        if first["kind"] in ("all_reduce", "all_gather"):
            assert {row["mine"] for row in rows} == {first["result"]}
            assert len({row["receipt"] for row in rows}) == 1
            assert all(part["root"] for part in first["parts"])
        elif first["kind"] == "broadcast":
            assert rows[0]["mine"] is None
            assert rows[1]["mine"] == rows[2]["mine"] == first["result"]
    assert [row["seq"] for row in logs[0]] == list(range(1, 14))


def compare_after_bit_flip(rank: int, size: int, count: int) -> tuple[int, tuple[int, ...], str]:
    undo = flip_one_bit(2) if rank == 1 else lambda: None
    try:
        for _ in range(3):
            dist.all_reduce(torch.ones(count))
    finally:
        undo()
    difference = frogzmq.compare_receipts(check=False)
    assert difference is not None
    with pytest.raises(frogzmq.IntegrityError, match="Receipts differ in operation 2 .*rank 1"):
        frogzmq.compare_receipts()
    return difference.seq, difference.ranks, difference.text


@pytest.mark.end_to_end
@PLACEMENTS
@pytest.mark.parametrize("count", [5, 100_000])
def test_bit_flip_is_traced_to_its_rank_and_operation(
    pool: Pool, placement: tuple[int, ...], count: int
) -> None:
    for seq, ranks, text in pool.run(compare_after_bit_flip, placement, count, options=RECEIPTS):
        assert (seq, ranks) == (2, (1,))
        assert "all_reduce(SUM)" in text


def verify_with_bit_flip(rank: int, size: int, count: int) -> str:
    run_mixed_collectives(rank, size)
    undo = flip_one_bit(14) if rank == 2 else lambda: None
    try:
        with pytest.raises(frogzmq.IntegrityError) as caught:
            dist.all_reduce(torch.ones(count))
        assert isinstance(caught.value, dist.DistBackendError)
    finally:
        undo()
    return str(caught.value)


@PLACEMENTS
@pytest.mark.parametrize("count", [5, 100_000])
def test_verify_raises_on_every_rank(pool: Pool, placement: tuple[int, ...], count: int) -> None:
    texts = pool.run(verify_with_bit_flip, placement, count, options=VERIFY)
    assert len(set(texts)) == 1
    assert "Operation 14 all_reduce(SUM)" in texts[0]
    assert "the bytes received by rank 2 differ" in texts[0]


def async_and_strided(rank: int, size: int) -> bool:
    works = [dist.all_reduce(torch.ones(50_000), async_op=True) for _ in range(100)]
    strided = torch.full((100, 200), 1.0)[:, ::2]
    dist.all_reduce(strided)
    for work in works:
        work.wait()
    return bool((strided == size).all())


@PLACEMENTS
def test_verified_ops_may_overlap_and_fill_strided_tensors(pool: Pool, placement: tuple[int, ...]) -> None:
    assert all(pool.run(async_and_strided, placement, options=VERIFY))


def compare_drifted_model(rank: int, size: int) -> tuple[str | None, str | None]:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(5, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 2))
    before_drift = frogzmq.compare_fingerprints(model)
    if rank == 1:
        with torch.no_grad():
            model[1].bias[2] = 1e-30
            model[2].weight[0, 0] += 1
    with pytest.raises(frogzmq.IntegrityError, match=r"rank 1 .*'1\.bias'"):
        frogzmq.compare_fingerprints(model)
    return before_drift, frogzmq.compare_fingerprints(model, check=False)


def test_fingerprint_comparison_names_the_drifted_parameter(pool: Pool) -> None:
    for before_drift, after_drift in pool.run(compare_drifted_model, (0, 0, 1)):
        assert before_drift is None
        assert after_drift is not None
        assert "rank 1 " in after_drift
        assert "'1.bias'" in after_drift


def sum_half_precision(rank: int, size: int, machines: int) -> list[str]:
    digests = []
    for dtype in (torch.bfloat16, torch.float16):
        roundoff = torch.finfo(dtype).eps / 2  # The maximum relative error of one rounding.
        for count in (1, 7, 4097, 5_000_000):
            inputs = [
                torch.randn(count, generator=torch.Generator().manual_seed(r)).to(dtype) for r in range(size)
            ]
            for index, special in ((0, float("inf")), (3, float("-inf")), (5, float("nan"))):
                inputs[1][index % count] = special
            tensor = inputs[rank].clone()
            dist.all_reduce(tensor)
            wide = [rank_input.double() for rank_input in inputs]
            exact = wide[0] + wide[1] + wide[2]
            # Ranks 0 and 1 share a machine. With two machines, their partial sum is rounded before it is
            # sent, and the total is rounded again.
            partial_sum = (wide[0] + wide[1]).abs() if machines == 2 else 0.0
            tiny = torch.finfo(dtype).smallest_normal * roundoff
            close = (tensor.double() - exact).abs() <= roundoff * (partial_sum + exact.abs()) * (
                1 + 1e-6
            ) + tiny
            assert torch.equal(tensor.isfinite(), exact.isfinite())
            assert (close | ~exact.isfinite()).all()
            assert torch.equal(tensor.isnan(), exact.isnan())
            assert torch.equal(tensor.isposinf(), exact.isposinf())
            digests += frogzmq.fingerprint(tensor).values()
    assert frogzmq.compare_receipts() is None
    return digests


@pytest.mark.parametrize("placement", [(0, 0, 0), (0, 0, 1)], ids=["one", "two"])
def test_half_precision_sums_are_accurate_and_identical_on_all_ranks(
    pool: Pool, placement: tuple[int, ...]
) -> None:
    first, *others = pool.run(sum_half_precision, placement, len(set(placement)), options=RECEIPTS)
    assert all(other == first for other in others)
    assert len(set(first)) == 8


def request_disabled_receipts(rank: int, size: int) -> str:
    dist.all_reduce(torch.ones(3))
    with pytest.raises(frogzmq.ConfigError) as caught:
        frogzmq.receipts()
    return str(caught.value)


def test_error_explains_how_to_enable_receipts(pool: Pool) -> None:
    for text in pool.run(request_disabled_receipts, (0, 0)):
        assert "FROGZMQ_RECEIPTS=1" in text


def use_overlapping_groups(rank: int, size: int) -> bool:
    """Use five overlapping groups concurrently, and check that each has its own receipt log."""
    all_groups = [dist.new_group(ranks) for ranks in ([0, 1], [1, 2], [0, 2], [0, 1, 2], [2, 1])]
    own_groups = [group for group in all_groups if group is not dist.GroupMember.NON_GROUP_MEMBER]
    for number in range(5):
        works = [
            dist.all_reduce(torch.full((9_000,), float(number)), group=g, async_op=True) for g in own_groups
        ]
        for work in works:
            work.wait()
    for group in own_groups:
        assert [row["seq"] for row in frogzmq.receipts(group)] == [1, 2, 3, 4, 5]
        assert frogzmq.compare_receipts(group) is None
    return True


def test_overlapping_groups_have_separate_receipts(pool: Pool, monkeypatch: pytest.MonkeyPatch) -> None:
    assert pool.run(with_receipts_from_environment, (0, 0, 1), options=RECEIPTS) == [True] * 3


def with_receipts_from_environment(rank: int, size: int) -> bool:
    import os

    os.environ["FROGZMQ_RECEIPTS"] = "1"
    try:
        return use_overlapping_groups(rank, size)
    finally:
        del os.environ["FROGZMQ_RECEIPTS"]


def test_peek_compares_the_receipts_of_several_peers(own_pool: Pool) -> None:
    from typer.testing import CliRunner

    from frogzmq.cli.main import app

    own_pool.run(compare_after_bit_flip, (0, 0, 1), 1000, options=RECEIPTS)
    dirs = [str(own_pool.machine(index)) for index in (0, 1)]

    def compare() -> Any:
        return CliRunner().invoke(app, ["peek", "--receipts", *dirs])

    # Peers compute receipts when they are idle.
    wait_until(lambda: compare().exit_code == 1, lambda: f"a difference:\n{compare().output}")
    assert "the bytes received by rank 1 differ" in compare().output
