"""With order ``gloo``, results are bitwise identical to Gloo's for the same inputs and world size."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.timeout(600)]
OPS = ("SUM", "PRODUCT", "MIN", "MAX")
FLOATS = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
SIZES = (0, 1, 2, 3, 5, 7, 64, 1000, 4099, 100_003)
FEW_SIZES = (0, 1, 5, 64, 4099)
BIG = 5_000_000
SPECIAL = (float("inf"), float("-inf"), 0.0, -0.0, 1e-40, -6e-8, 65504.0, 3.0e38)


def make_input(rank: int, n: int, dtype: torch.dtype, op: str) -> torch.Tensor:
    """Return values whose sum depends on the order, with infinities, subnormals, signed zeros and NaNs."""
    generator = torch.Generator().manual_seed(1000 * rank + n)
    values = torch.randn(n, generator=generator, dtype=torch.float64)
    if op == "PRODUCT":
        values = 1 + values / 8
    selector = torch.randint(0, 97, (n,), generator=generator)
    for index, special in enumerate(SPECIAL):
        values[selector == index] = special
    values[selector == 40] = float("nan")
    return values.to(dtype)


def bits(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.contiguous().view(torch.uint8)


def compare(
    rank: int, size: int, sizes: Sequence[int], ops: Sequence[str], names: Sequence[str]
) -> list[str]:
    """Compare frogzmq with Gloo. Return a line per differing case, followed by the number of cases."""
    gloo = dist.new_group(backend="gloo")
    differences = []
    count = 0
    # In older releases of torch, Gloo's reduce_scatter ignores the op and always sums.
    always_sums = _reduce_scatter(rank, size, torch.ones(1), dist.ReduceOp.MAX, gloo).item() != 1
    for n in sizes:
        for name in names:
            for op in ops:
                dtype = getattr(torch, name)
                reduce = getattr(dist.ReduceOp, op)
                values = make_input(rank, n, dtype, op)
                for collective, call in CALLS.items():
                    if collective.startswith("reduce_scatter") and (not n or (always_sums and op != "SUM")):
                        continue
                    actual, expected = (
                        call(rank, size, values.clone(), reduce, group) for group in (None, gloo)
                    )
                    count += 1
                    if not torch.equal(bits(actual), bits(expected)):
                        index = int((bits(actual) != bits(expected)).nonzero()[0]) // actual.element_size()
                        differences.append(
                            f"{collective} {op} {name}[{n}] at {index}: "
                            f"{actual[index]!r}, Gloo has {expected[index]!r}"
                        )
    return [*differences, str(count)]


def _all_reduce(rank, size, tensor, reduce, group):
    dist.all_reduce(tensor, reduce, group=group)
    return tensor


def _reduce(rank, size, tensor, reduce, group):
    dist.reduce(tensor, size - 1, reduce, group=group)
    return tensor if rank == size - 1 else tensor[:0]


def _reduce_scatter(rank, size, tensor, reduce, group):
    full_input = tensor.repeat_interleave(size)
    out = torch.empty_like(tensor)
    dist.reduce_scatter_tensor(out, full_input, reduce, group=group)
    return out


def _reduce_scatter_list(rank, size, tensor, reduce, group):
    out = torch.empty_like(tensor)
    dist.reduce_scatter(out, [tensor.roll(d) for d in range(size)], reduce, group=group)
    return out


CALLS = {
    "all_reduce": _all_reduce,
    "reduce": _reduce,
    "reduce_scatter_tensor": _reduce_scatter,
    "reduce_scatter": _reduce_scatter_list,
}
DTYPE_NAMES = [str(dtype).removeprefix("torch.") for dtype in FLOATS]


def check(
    pool: Pool, placement: Sequence[int], sizes: Sequence[int], ops=OPS, names=tuple(DTYPE_NAMES), **options
) -> None:
    outcomes = pool.run(
        compare,
        placement,
        list(sizes),
        list(ops),
        list(names),
        options={"order": "gloo", **options},
        deadline_s=500.0,
        timeout_s=120.0,
    )
    for *differences, count in outcomes:
        assert not differences, f"{len(differences)} of {count} cells differ:\n" + "\n".join(differences[:20])
        assert int(count) >= len(ops) * len(names)


def compare_special_cases(rank: int, size: int, sizes: Sequence[int]) -> list[str]:
    """Like ``compare``, for all_reduce of integers, averages, and NaNs whose payloads differ by rank."""
    gloo = dist.new_group(backend="gloo")
    differences = []
    count = 0

    def compare_cell(label: str, tensor: torch.Tensor, op: str) -> None:
        nonlocal count
        actual, expected = (
            bits(_all_reduce(rank, size, tensor.clone(), getattr(dist.ReduceOp, op), g)) for g in (None, gloo)
        )
        count += 1
        if not torch.equal(actual, expected):
            differences.append(
                f"{op} {label}[{tensor.numel()}] at byte {int((actual != expected).nonzero()[0])}"
            )

    for n in sizes:
        generator = torch.Generator().manual_seed(100 * n + rank)
        for kind in (torch.uint8, torch.int8, torch.int32, torch.int64):
            limits = torch.iinfo(kind)
            integers = torch.randint(limits.min, limits.max, (n,), generator=generator, dtype=kind)
            for op in (*OPS, "BAND", "BOR", "BXOR"):
                compare_cell(str(kind), integers, op)
        for dtype, (kind, quiet_nan) in NANS.items():
            values = torch.full((n,), quiet_nan + 1 + rank, dtype=kind).view(dtype)
            negative, number = torch.randint(0, 2, (2, n), generator=generator).bool()
            values = torch.where(negative, -values, values)
            values[number] = 1.5
            for op in OPS:
                compare_cell(f"NaN {dtype}", values, op)
        for dtype in FLOATS:
            values = make_input(rank, n, dtype, "SUM")
            # The NaN that torch's bfloat16 division produces depends on the element's position.
            compare_cell(
                str(dtype), values if dtype != torch.bfloat16 else torch.ones_like(values) / (rank + 3), "AVG"
            )
    return [*differences, str(count)]


NANS = {
    torch.float32: (torch.int32, 0x7FC00000),
    torch.float64: (torch.int64, 0x7FF8 << 48),
    torch.float16: (torch.int16, 0x7E00),
    torch.bfloat16: (torch.int16, 0x7FC0),
}


@pytest.mark.parametrize("placement", [[0, 0], [0, 1, 0]], ids=str)
def test_integers_averages_and_nan_payloads_match_gloo(pool: Pool, placement: list[int]):
    for *differences, count in pool.run(
        compare_special_cases, placement, [1, 7, 64, 1000], options={"order": "gloo"}
    ):
        assert not differences, f"{len(differences)} of {count} cells differ:\n" + "\n".join(differences[:20])


PLACEMENTS = [[0, 0], [0, 1, 1], [0, 1, 2, 0], [0, 1, 0, 1, 2], [0, 0, 1, 1, 2, 2]]


@pytest.mark.parametrize("placement", [[0, 0], [0, 1, 1], [0, 0, 1, 1, 2, 2]], ids=str)
def test_small_tensors_match_gloo(pool: Pool, placement: list[int]):
    check(pool, placement, FEW_SIZES)


@pytest.mark.parametrize("mode", ["shard", "faithful"])
def test_every_mode_matches_gloo(pool: Pool, mode: str):
    check(pool, [0, 1, 2], (7, 300_007), ops=("SUM", "MAX"), names=("float32", "bfloat16"), mode=mode)


def test_large_tensor_matches_gloo(pool: Pool):
    check(pool, [0, 1, 0], (BIG,), ops=("SUM",), names=("float32",))


@pytest.mark.parametrize("placement", PLACEMENTS, ids=str)
@pytest.mark.exhaustive
def test_all_sizes_match_gloo(pool: Pool, placement: list[int]):
    check(pool, placement, SIZES)


@pytest.mark.parametrize("placement", PLACEMENTS, ids=str)
@pytest.mark.exhaustive
@pytest.mark.timeout(1800)
def test_every_cell_matches_gloo_at_5_million_elements(pool: Pool, placement: list[int]):
    for name in DTYPE_NAMES:
        check(pool, placement, (BIG,), names=(name,))


def train(rank: int, size: int, digits: tuple, bucket_view: bool, steps: int) -> tuple[str, str]:
    """Train on the digits dataset with DDP, over Gloo and over frogzmq. Return both parameter hashes."""
    from hashlib import sha256

    from torch import nn
    from torch.nn.parallel import DistributedDataParallel

    pixels = torch.tensor(digits[0], dtype=torch.float32) / 16
    labels = torch.tensor(digits[1])
    gloo = dist.new_group(backend="gloo")
    hashes = []
    for group in (gloo, None):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(64, 100), nn.ReLU(), nn.Linear(100, 50), nn.ReLU(), nn.Linear(50, 10))
        ddp = DistributedDataParallel(
            model, process_group=group, gradient_as_bucket_view=bucket_view, bucket_cap_mb=0.02
        )
        optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9)
        for step in range(steps):
            rows = torch.randint(1500, (16,), generator=torch.Generator().manual_seed(step * size + rank))
            optimizer.zero_grad()
            nn.functional.cross_entropy(ddp(pixels[rows]), labels[rows]).backward()
            optimizer.step()
        hashes.append(sha256(b"".join(p.detach().numpy().tobytes() for p in model.parameters())).hexdigest())
    return hashes[0], hashes[1]


@pytest.mark.parametrize("bucket_view", [True, False])
def test_training_ends_with_the_same_parameters_as_with_gloo(pool: Pool, bucket_view: bool):
    from sklearn.datasets import load_digits

    digits = load_digits(return_X_y=True)
    hashes = pool.run(train, [0, 0, 1], digits, bucket_view, 200, options={"order": "gloo"}, deadline_s=200.0)
    assert len({digest for pair in hashes for digest in pair}) == 1
