"""The ``quantized`` hook gives identical gradients on all ranks, and error feedback prevents drift."""

from __future__ import annotations

import math

import pytest
import torch
import torch.distributed as dist
from hypothesis import given
from hypothesis import strategies as st
from support.ranks.pool import Pool
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from frogzmq.algorithms.quantize import BLOCK, CPU_BLOCKS_PER_SLICE, LEVELS, decode, decode_into, encode

SIZES = (3 * BLOCK + 7, 11)
LARGE = 100.0
SMALL = 0.1


class _GradientsFromInputs(nn.Module):
    """A model whose gradients equal its inputs."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = (nn.Parameter(torch.zeros(size)) for size in SIZES)

    def forward(self, a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
        return (self.a * a).sum() + (self.b * b).sum()


def _gradients(rank: int) -> list[torch.Tensor]:
    """Return gradients with one large value per block, and small values that quantize to zero."""
    a = torch.full((SIZES[0],), SMALL * (rank + 1))
    a[::BLOCK] = LARGE
    return [a, torch.arange(SIZES[1], dtype=torch.float32) * (rank + 1)]


def sums_run(rank: int, size: int, steps: int, bucket_view: bool, bits: int) -> tuple[list[float], bool]:
    from frogzmq.hooks import QuantizedState, quantized

    ddp = DistributedDataParallel(
        _GradientsFromInputs(), bucket_cap_mb=0.0001, gradient_as_bucket_view=bucket_view
    )
    ddp.register_comm_hook(QuantizedState(bits=bits), quantized)
    total = torch.zeros(sum(SIZES))
    same = True
    for _ in range(steps):
        ddp.zero_grad()
        ddp(*_gradients(rank)).backward()
        gradient = torch.cat([p.grad for p in ddp.parameters()])
        gathered = [torch.empty_like(gradient) for _ in range(size)]
        dist.all_gather(gathered, gradient)
        same = same and all(torch.equal(each, gradient) for each in gathered)
        total += gradient
    return total.tolist(), same


@pytest.mark.integration
@pytest.mark.torch
@pytest.mark.parametrize(("placement", "bucket_view"), [([0, 0, 1], True), ([0, 1], False), ([0], True)])
@pytest.mark.parametrize(("bits", "levels", "steps"), [(8, LEVELS, 60), (4, 12, 340)])
def test_error_feedback_carries_quantization_error_into_later_steps(
    pool: Pool, placement: list[int], bucket_view: bool, bits: int, levels: int, steps: int
):
    size = len(placement)
    mean = torch.stack([torch.cat(_gradients(rank)) for rank in range(size)]).mean(0)
    level = LARGE / levels
    assert level / 2 > SMALL * size, "the small values must be lost without error feedback"
    for total, same in pool.run(sums_run, placement, steps, bucket_view, bits):
        assert same
        # Each of the two stages holds back at most half a level. The same amount was lost once, when DDP
        # rebuilt its buckets.
        assert (torch.tensor(total) - steps * mean).abs().max() <= 2 * level
        assert steps * SMALL > 4 * level


def infinite_run(rank: int, size: int, bits: int) -> list[list[bool]]:
    from frogzmq.hooks import QuantizedState, quantized

    ddp = DistributedDataParallel(_GradientsFromInputs())
    ddp.register_comm_hook(QuantizedState(bits=bits), quantized)
    finite = []
    for step in range(5):
        ddp.zero_grad()
        a, b = _gradients(rank)
        if step == 3 and rank == 1:
            a[5] = math.inf
        ddp(a, b).backward()
        finite.append([bool(p.grad.isfinite().all()) for p in ddp.parameters()])
    return finite


@pytest.mark.integration
@pytest.mark.torch
@pytest.mark.parametrize("bits", [8, 4])
def test_infinite_gradient_reaches_all_ranks_and_does_not_affect_later_steps(pool: Pool, bits: int):
    """A gradient scaler relies on this to skip the step and continue."""
    for finite in pool.run(infinite_run, [0, 1], bits):
        assert [all(row) for row in finite] == [True, True, True, False, True]


class _RarelyUsedLayer(nn.Module):
    """A model whose first layer, which is in DDP's last bucket, is used only in the first pass."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.a = nn.Linear(4, 4)
        self.b = nn.Linear(4, 1)

    def forward(self, x: torch.Tensor, both: bool) -> torch.Tensor:
        return self.b(self.a(x) if both else x)


def rarely_used_run(rank: int, size: int, name: str) -> list[float]:
    from frogzmq import hooks

    state = {
        "quantized": hooks.QuantizedState,
        "fresh_only": lambda: hooks.FreshState(grace_s=20.0),
        "every_k": lambda: hooks.EveryKState(2),
    }[name]()
    ddp = DistributedDataParallel(
        _RarelyUsedLayer(),
        bucket_cap_mb=0.00001,
        find_unused_parameters=True,
        skip_all_reduce_unused_params=True,
    )
    ddp.register_comm_hook(state, getattr(hooks, name))
    sums = []
    for step in range(6):
        ddp.zero_grad()
        ddp(torch.full((2, 4), rank + 1.0), step == 0).sum().backward()
        sums.append(round(float(ddp.module.b.bias.grad.sum()), 3))
    return sums


@pytest.mark.integration
@pytest.mark.torch
@pytest.mark.parametrize(
    ("name", "sums"), [("quantized", [2.0] * 6), ("fresh_only", [2.0] * 6), ("every_k", [0.0, 2.0] * 3)]
)
def test_backward_pass_completes_if_ddp_skips_its_last_bucket(pool: Pool, name: str, sums: list[float]):
    assert pool.run(rarely_used_run, [0, 1], name) == [sums] * 2


FLOATS = st.floats(-(2.0**126), 2.0**126, width=32)


@given(st.lists(FLOATS, min_size=BLOCK, max_size=BLOCK))
def test_quantization_error_is_at_most_half_a_level_and_is_left_as_the_residual(numbers: list[float]):
    values = torch.tensor([numbers])
    residual = torch.tensor([numbers])
    decoded = decode(encode(residual, 8), 8)
    level = values.abs().max().double() / LEVELS
    assert ((values.double() - decoded.double()).abs() <= level * 0.5001 + 1e-44).all()
    torch.testing.assert_close(
        decoded.double() + residual.double(), values.double(), rtol=1e-5, atol=float(level) * 1e-4
    )


def test_4_bit_encoding_picks_the_nearest_level_and_halves_the_size():
    values = torch.randn(CPU_BLOCKS_PER_SLICE + 3, BLOCK, generator=torch.Generator().manual_seed(1))
    values[1] = 0
    residual = values.clone()
    decoded = torch.empty_like(values)
    rows = encode(residual, 4)
    decode_into(decoded.view(-1), [rows], 4)
    levels = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6]) * values.abs().amax(1)[:, None, None] / 6
    torch.testing.assert_close((values - decoded).abs(), (values.abs()[..., None] - levels).abs().amin(2))
    assert torch.equal(residual, values - decoded)
    assert rows.nbytes == len(values) * 132
