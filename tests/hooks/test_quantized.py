"""``quantized``: the same bits on all ranks, and over the steps nothing is lost to rounding."""

from __future__ import annotations

import math

import pytest
import torch
import torch.distributed as dist
from hypothesis import given
from hypothesis import strategies as st
from support.pool import Pool
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from frogzmq.quantize import BLOCK, CACHED_BLOCKS, LEVELS, decode, decode_into, encode

SIZES = (3 * BLOCK + 7, 11)
LARGE = 100.0
SMALL = 0.1


class _Given(nn.Module):
    """Its gradient is what it is called with."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = (nn.Parameter(torch.zeros(size)) for size in SIZES)

    def forward(self, a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
        return (self.a * a).sum() + (self.b * b).sum()


def _gradients(rank: int) -> list[torch.Tensor]:
    """One large number in a block, and small ones that alone round to nothing."""
    a = torch.full((SIZES[0],), SMALL * (rank + 1))
    a[::BLOCK] = LARGE
    return [a, torch.arange(SIZES[1], dtype=torch.float32) * (rank + 1)]


def sums_run(rank: int, size: int, steps: int, view: bool, bits: int) -> tuple[list[float], bool]:
    from frogzmq.hooks import QuantizedState, quantized

    ddp = DistributedDataParallel(_Given(), bucket_cap_mb=0.0001, gradient_as_bucket_view=view)
    ddp.register_comm_hook(QuantizedState(bits=bits), quantized)
    total = torch.zeros(sum(SIZES))
    same = True
    for _ in range(steps):
        ddp.zero_grad()
        ddp(*_gradients(rank)).backward()
        now = torch.cat([p.grad for p in ddp.parameters()])
        every = [torch.empty_like(now) for _ in range(size)]
        dist.all_gather(every, now)
        same = same and all(torch.equal(each, now) for each in every)
        total += now
    return total.tolist(), same


@pytest.mark.torch
@pytest.mark.parametrize(("placement", "view"), [([0, 0, 1], True), ([0, 1], False), ([0], True)])
@pytest.mark.parametrize(("bits", "levels", "steps"), [(8, LEVELS, 60), (4, 12, 340)])
def test_what_a_step_rounds_away_comes_with_the_next_ones(
    pool: Pool, placement: list[int], view: bool, bits: int, levels: int, steps: int
):
    size = len(placement)
    mean = torch.stack([torch.cat(_gradients(rank)) for rank in range(size)]).mean(0)
    step = LARGE / levels
    assert step / 2 > SMALL * size, "else nothing would be lost without feedback"
    for total, same in pool.run(sums_run, placement, steps, view, bits):
        assert same
        # At most half a level is kept back at either end, and as much was lost when DDP cut its buckets anew.
        assert (torch.tensor(total) - steps * mean).abs().max() <= 2 * step
        assert steps * SMALL > 4 * step


def infinite_run(rank: int, size: int, bits: int) -> list[list[bool]]:
    from frogzmq.hooks import QuantizedState, quantized

    ddp = DistributedDataParallel(_Given())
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


@pytest.mark.torch
@pytest.mark.parametrize("bits", [8, 4])
def test_an_infinite_gradient_is_seen_on_all_ranks_and_forgotten(pool: Pool, bits: int):
    """A loss scaler skips such a step, and goes on."""
    for finite in pool.run(infinite_run, [0, 1], bits):
        assert [all(row) for row in finite] == [True, True, True, False, True]


class _Rarely(nn.Module):
    """Whose first layer, which is in DDP's last bucket, is used in the first pass only."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.a = nn.Linear(4, 4)
        self.b = nn.Linear(4, 1)

    def forward(self, x: torch.Tensor, both: bool) -> torch.Tensor:
        return self.b(self.a(x) if both else x)


def rarely_run(rank: int, size: int, name: str) -> list[float]:
    from frogzmq import hooks

    state = {
        "quantized": hooks.QuantizedState,
        "fresh_only": lambda: hooks.FreshState(grace_s=20.0),
        "every_k": lambda: hooks.EveryKState(2),
    }[name]()
    ddp = DistributedDataParallel(
        _Rarely(), bucket_cap_mb=0.00001, find_unused_parameters=True, skip_all_reduce_unused_params=True
    )
    ddp.register_comm_hook(state, getattr(hooks, name))
    sums = []
    for step in range(6):
        ddp.zero_grad()
        ddp(torch.full((2, 4), rank + 1.0), step == 0).sum().backward()
        sums.append(round(float(ddp.module.b.bias.grad.sum()), 3))
    return sums


@pytest.mark.torch
@pytest.mark.parametrize(
    ("name", "sums"), [("quantized", [2.0] * 6), ("fresh_only", [2.0] * 6), ("every_k", [0.0, 2.0] * 3)]
)
def test_a_pass_ends_though_ddp_keeps_its_last_bucket_to_itself(pool: Pool, name: str, sums: list[float]):
    assert pool.run(rarely_run, [0, 1], name) == [sums] * 2


FLOATS = st.floats(-(2.0**126), 2.0**126, width=32)


@given(st.lists(FLOATS, min_size=BLOCK, max_size=BLOCK))
def test_rounding_is_off_by_half_a_level_at_most_and_says_by_how_much(numbers: list[float]):
    values = torch.tensor([numbers])
    rest = torch.tensor([numbers])
    read = decode(encode(rest, 8), 8)
    level = values.abs().max().double() / LEVELS
    assert ((values.double() - read.double()).abs() <= level * 0.5001 + 1e-44).all()
    torch.testing.assert_close(
        read.double() + rest.double(), values.double(), rtol=1e-5, atol=float(level) * 1e-4
    )


def test_four_bits_are_the_nearest_float_and_half_of_the_bytes():
    values = torch.randn(CACHED_BLOCKS + 3, BLOCK, generator=torch.Generator().manual_seed(1))
    values[1] = 0
    rest = values.clone()
    read = torch.empty_like(values)
    rows = encode(rest, 4)
    decode_into(read.view(-1), rows, 4)
    levels = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6]) * values.abs().amax(1)[:, None, None] / 6
    torch.testing.assert_close((values - read).abs(), (values.abs()[..., None] - levels).abs().amin(2))
    assert torch.equal(rest, values - read)
    assert rows.nbytes == len(values) * 132
