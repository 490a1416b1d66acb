"""Every torch dtype works with every collective and reduce op, or is rejected before anything is sent."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
from support.ranks.cells import NEWER_DTYPES
from support.ranks.pool import Pool

pytestmark = [pytest.mark.integration, pytest.mark.torch]
DOCUMENT = Path(__file__).resolve().parents[3] / "docs" / "reference" / "torch-compatibility.md"
MARKER = "from here to the end of the page. -->\n\n"
R = dist.ReduceOp
OPS = ("SUM", "AVG", "PRODUCT", "MIN", "MAX", "BAND", "BOR", "BXOR", "PREMUL_SUM")
FACTORS = (0.5, 2.0, -1.0)
"""Each rank's factor for PREMUL_SUM."""
TRANSFER_COLUMNS = {
    "broadcast": ("broadcast",),
    "all_gather": ("all_gather", "all_gather_into_tensor"),
    "gather": ("gather",),
    "scatter": ("scatter",),
    "all_to_all": ("all_to_all", "all_to_all_single"),
    "send / recv": ("send", "recv"),
}
"""Maps each column of the documented transfer table to the calls that it covers."""
TRANSFERS = [call for calls in TRANSFER_COLUMNS.values() for call in calls]
REDUCTIONS = ("all_reduce", "reduce", "reduce_scatter", "reduce_scatter_tensor")
FLOAT8_DTYPES = ("float8_e4m3fn", "float8_e5m2", "float8_e4m3fnuz", "float8_e5m2fnuz")
SIZE = 3
Cell = tuple[str, str, str]
"""(dtype, collective, reduce op). The reduce op is empty if the collective does not reduce."""


def dtypes() -> list[torch.dtype]:
    """Return all dtypes of the installed torch, the common ones first."""
    available = {getattr(torch, name) for name in dir(torch) if isinstance(getattr(torch, name), torch.dtype)}
    common = [
        "float32",
        "float64",
        "float16",
        "bfloat16",
        "int8",
        "uint8",
        "int16",
        "uint16",
        "int32",
        "uint32",
    ]
    common += ["int64", "uint64", "bool", "complex64", "complex128", "complex32"]
    names = {str(dtype).removeprefix("torch."): dtype for dtype in available}
    rest = sorted(names.keys() - set(common), key=lambda n: (not n.startswith("float"), n))
    return [names[name] for name in [*common, *rest] if name in names]


def make_input(rank: int, dtype: torch.dtype) -> torch.Tensor:
    """Return a rank's input: small numbers whose sums and products are exact in every dtype, even float8."""
    numbers = torch.tensor([rank + 1, 2, 3 - rank, rank % 2, 0, 4])
    name = str(dtype)
    if name.startswith(("torch.qint", "torch.quint")):
        return torch._empty_affine_quantized([6], scale=1.0, zero_point=0, dtype=dtype)
    if dtype.is_complex:
        return torch.complex(numbers.float(), 1.0 - numbers).to(dtype)
    try:
        return numbers.float().to(dtype)
    except (RuntimeError, NotImplementedError):  # torch can store these dtypes but cannot convert to them.
        return numbers.to(torch.uint8 if dtype.itemsize == 1 else torch.int16).view(dtype)


def reduce_locally(op: str, tensors: list[torch.Tensor]) -> torch.Tensor:
    """Compute the expected result in this process, without any communication."""
    if tensors[0].dtype in (torch.uint16, torch.uint32, torch.uint64):
        # torch cannot add or compare these dtypes on a CPU, but numpy can.
        numpy_ops = {
            "SUM": np.add,
            "AVG": np.add,
            "PRODUCT": np.multiply,
            "MIN": np.minimum,
            "MAX": np.maximum,
            "BAND": np.bitwise_and,
            "BOR": np.bitwise_or,
            "BXOR": np.bitwise_xor,
        }
        total = tensors[0].numpy()
        for tensor in tensors[1:]:
            total = numpy_ops[op](total, tensor.numpy())
        return (
            truncating_divide(torch.from_numpy(total), len(tensors))
            if op == "AVG"
            else torch.from_numpy(total)
        )
    dtype = tensors[0].dtype
    is_half_complex = dtype.is_complex and dtype.itemsize == 4
    wider = torch.complex64 if is_half_complex else torch.float32
    if is_half_complex or (dtype.is_floating_point and dtype.itemsize == 1):
        # torch cannot divide 4-byte complex numbers and has no float8 arithmetic, so use a wider dtype.
        return reduce_locally(op, [tensor.to(wider) for tensor in tensors]).to(dtype)
    if op == "PREMUL_SUM":
        tensors = [tensor * factor for tensor, factor in zip(tensors, FACTORS, strict=True)]
    torch_ops: dict[str, Callable[..., torch.Tensor]] = {
        "SUM": torch.add,
        "AVG": torch.add,
        "PREMUL_SUM": torch.add,
        "PRODUCT": torch.mul,
        "MIN": torch.minimum,
        "MAX": torch.maximum,
        "BAND": torch.bitwise_and,
        "BOR": torch.bitwise_or,
        "BXOR": torch.bitwise_xor,
    }
    total = tensors[0]
    for tensor in tensors[1:]:
        total = torch_ops[op](total, tensor)
    if op == "AVG":
        is_integer = not (total.is_floating_point() or total.is_complex())
        return truncating_divide(total, len(tensors)) if is_integer else total / len(tensors)
    return total


def truncating_divide(total: torch.Tensor, divisor: int) -> torch.Tensor:
    """Divide integers, rounding toward zero."""
    return torch.from_numpy(np.trunc(total.numpy() / divisor).astype(total.numpy().dtype))


def tensors_equal(a: torch.Tensor, b: torch.Tensor) -> bool:
    """Compare dtype, shape and values. Floats wider than a byte compare by value, other dtypes by bits."""
    if a.dtype != b.dtype or a.shape != b.shape:
        return False
    if a.dtype.is_floating_point and a.element_size() > 1:
        return torch.equal(a, b)
    return torch.equal(a.contiguous().view(torch.uint8), b.contiguous().view(torch.uint8))


def reduce_op(op: str, rank: int) -> dist.ReduceOp:
    return dist._make_nccl_premul_sum(FACTORS[rank]) if op == "PREMUL_SUM" else getattr(R, op)


def transfer_is_correct(rank: int, dtype: torch.dtype, collective: str) -> bool:
    """Run a collective that does not reduce, and return whether its output is correct."""
    inputs = [make_input(r, dtype) for r in range(SIZE)]
    tensor = make_input(rank, dtype)
    next_rank = (rank + 1) % SIZE
    previous_rank = (rank - 1) % SIZE
    outs = [torch.empty_like(tensor) for _ in range(SIZE)]
    if collective == "broadcast":
        dist.broadcast(tensor, 1)
        return tensors_equal(tensor, inputs[1])
    if collective in ("send", "recv"):  # This selects which of the two is called first.
        out = outs[0]
        works = [] if collective == "recv" else [dist.isend(tensor, next_rank)]
        works.append(dist.irecv(out, previous_rank))
        works += [dist.isend(tensor, next_rank)] if collective == "recv" else []
        for work in works:
            assert work is not None
            work.wait()
        return tensors_equal(out, inputs[previous_rank])
    if collective == "gather":
        dist.gather(tensor, outs if rank == 2 else None, 2)
        return rank != 2 or all(map(tensors_equal, outs, inputs))
    if collective == "all_gather":
        dist.all_gather(outs, tensor)
        return all(map(tensors_equal, outs, inputs))
    if collective == "all_gather_into_tensor":
        out = torch.empty(SIZE * 6, dtype=dtype)
        dist.all_gather_into_tensor(out, tensor)
        return all(tensors_equal(out[6 * r : 6 * r + 6], inputs[r]) for r in range(SIZE))
    out_blocks = [torch.empty(2, dtype=dtype) for _ in range(SIZE)]
    if collective == "scatter":
        dist.scatter(out_blocks[0], blocks(tensor) if rank == 1 else None, 1)
        return tensors_equal(out_blocks[0], blocks(inputs[1])[rank])
    if collective == "all_to_all":
        dist.all_to_all(out_blocks, blocks(tensor))
        return all(tensors_equal(out_blocks[r], blocks(inputs[r])[rank]) for r in range(SIZE))
    assert collective == "all_to_all_single"
    dist.all_to_all_single(outs[0], tensor)
    return all(tensors_equal(blocks(outs[0])[r], blocks(inputs[r])[rank]) for r in range(SIZE))


def blocks(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Split a tensor into two elements per rank."""
    if tensor.is_quantized:  # These are rejected anyway, and torch 2.8 cannot slice all of them at an offset.
        return [tensor[:2]] * SIZE
    return [tensor[2 * r : 2 * r + 2] for r in range(SIZE)]


def reduction_is_correct(rank: int, dtype: torch.dtype, collective: str, op: str) -> bool:
    """Run a reducing collective, and return whether its output matches the local computation."""
    tensor = make_input(rank, dtype)
    reduce = reduce_op(op, rank)
    out = torch.empty(2, dtype=dtype)
    if collective == "reduce_scatter":
        dist.reduce_scatter(out, blocks(tensor), reduce)
    elif collective == "reduce_scatter_tensor":
        dist.reduce_scatter_tensor(out, tensor, reduce)
    elif collective == "reduce":
        dist.reduce(tensor, 2, reduce)
    else:
        dist.all_reduce(tensor, reduce)
    want = reduce_locally(op, [make_input(r, dtype) for r in range(SIZE)])
    if collective.startswith("reduce_scatter"):
        return tensors_equal(out, blocks(want)[rank])
    return tensors_equal(tensor, want if collective == "all_reduce" or rank == 2 else make_input(rank, dtype))


def run_cell(rank: int, dtype: torch.dtype, collective: str, op: str) -> str:
    """Run one cell on this rank. Return ``correct``, ``wrong`` or the error message."""
    try:
        is_correct = (
            reduction_is_correct(rank, dtype, collective, op)
            if op
            else transfer_is_correct(rank, dtype, collective)
        )
    except (RuntimeError, ValueError, TypeError) as error:
        return str(error)
    return "correct" if is_correct else "wrong"


def run_every_cell(rank: int, size: int) -> dict[Cell, str]:
    cells = {}
    for dtype in dtypes():
        name = str(dtype).removeprefix("torch.")
        for collective in TRANSFERS:
            cells[name, collective, ""] = run_cell(rank, dtype, collective, "")
        for collective in REDUCTIONS:
            for op in OPS:
                cells[name, collective, op] = run_cell(rank, dtype, collective, op)
    last = torch.ones(1)
    dist.all_reduce(last)
    assert last.item() == size  # No rejected call left the group in an inconsistent state.
    return cells


@pytest.fixture(scope="module")
def table(pool: Pool) -> dict[Cell, str]:
    """Provide the outcome of every cell, which must be the same on all ranks."""
    first, second, third = pool.run(run_every_cell, [0, 1, 0])
    assert first == second == third
    assert pool.run(run_every_cell, [0, 0, 0])[1] == first  # The outcomes are the same on a single machine.
    return first


def test_every_cell_matches_torch_or_raises_an_error_that_names_it(table: dict[Cell, str]) -> None:
    assert [cell for cell, outcome in table.items() if outcome == "wrong"] == []
    for (dtype, collective, op), outcome in table.items():
        if outcome != "correct":
            cell = dtype, collective, op, outcome
            assert dtype in outcome or ("complex" in dtype and "complex" in outcome), cell
            assert op in outcome, cell
            assert re.search(rf"\b{base_collective(collective)}", outcome), cell


def test_required_dtypes_and_ops_are_supported(table: dict[Cell, str]) -> None:
    for dtype in ("float32", "float64", "float16", "bfloat16", *FLOAT8_DTYPES):
        for collective in REDUCTIONS:
            assert all(table[dtype, collective, op] == "correct" for op in (*OPS[:5], "PREMUL_SUM")), (
                dtype,
                collective,
            )
    for dtype in ("complex32", "complex64", "complex128"):
        for collective in REDUCTIONS[1:]:
            assert all(table[dtype, collective, op] == "correct" for op in (*OPS[:3], "PREMUL_SUM")), (
                dtype,
                collective,
            )
    for dtype in ("int8", "uint8", "int16", "uint16", "int32", "uint32", "int64", "uint64", "bool"):
        for collective in REDUCTIONS:
            assert all(table[dtype, collective, op] == "correct" for op in OPS[2:8]), (dtype, collective)
            assert "PREMUL_SUM is not supported" in table[dtype, collective, "PREMUL_SUM"]
            if dtype == "bool":
                assert "AVG is not supported" in table[dtype, collective, "AVG"]
            else:
                assert table[dtype, collective, "AVG"] == "correct"
    for dtype in dict.fromkeys(dtype for dtype, _, _ in table):
        if dtype == "float8_e5m3fnu":  # the protocol has no such dtype
            assert all("is not supported" in table[dtype, collective, ""] for collective in TRANSFERS)
            continue
        is_quantized = dtype.startswith(("qint", "quint"))
        assert all(
            ("Quantized" in table[dtype, collective, ""]) == is_quantized for collective in TRANSFERS
        ), dtype
        assert all((table[dtype, collective, ""] == "correct") != is_quantized for collective in TRANSFERS), (
            dtype
        )


def base_collective(collective: str) -> str:
    """Return the base collective of a variant such as ``all_to_all_single``. Errors may name either."""
    return re.sub("_(into_tensor|tensor|single)$", "", collective)


def message_template(cell: Cell, text: str) -> str:
    """Return the first line of an error message, with placeholders for the cell's call, dtype and op."""
    text = text.partition("\n")[0]
    dtype, collective, op = cell
    text = re.sub(rf"^({collective}|{base_collective(collective)})(\({op}\))?(?=:| )", "CALL", text)
    for name, placeholder in (
        (f"torch.{dtype}", "DTYPE"),
        (dtype, "DTYPE"),
        (f"ReduceOp.{op}", "OP"),
        (op, "OP"),
    ):
        if name:
            text = re.sub(rf"\b{re.escape(name)}\b", placeholder, text)
    return text


def render_tables(table: dict[Cell, str]) -> str:
    """Return the generated tables at the end of the PyTorch compatibility page."""
    footnotes: dict[str, int] = {}

    def format_cell(*cells: Cell) -> str:
        calls_by_text: dict[str, list[str]] = {}
        for cell in cells:
            text = table[cell]
            if text == "correct":
                text = "Yes"
            else:
                text = f"No ({footnotes.setdefault(message_template(cell, text), len(footnotes) + 1)})"
            calls_by_text.setdefault(text, []).append(cell[1])
        if len(calls_by_text) == 1:
            return next(iter(calls_by_text))
        most_common = max(calls_by_text, key=lambda text: len(calls_by_text[text]))
        exceptions = [
            f"{', '.join(calls)}: {text}" for text, calls in calls_by_text.items() if text != most_common
        ]
        return "; ".join([most_common, *exceptions])

    def rows(row_of: Callable[[str], list[str]]) -> list[str]:
        dtypes_by_row: dict[tuple[str, ...], list[str]] = {}
        for name in dict.fromkeys(dtype for dtype, _, _ in table if dtype not in NEWER_DTYPES):
            dtypes_by_row.setdefault(tuple(row_of(name)), []).append(name)
        return [f"| {', '.join(names)} | {' | '.join(row)} |" for row, names in dtypes_by_row.items()]

    reductions = rows(
        lambda name: [format_cell(*((name, collective, op) for collective in REDUCTIONS)) for op in OPS]
    )
    transfers = rows(
        lambda name: [
            format_cell(*((name, collective, "") for collective in calls))
            for calls in TRANSFER_COLUMNS.values()
        ]
    )
    lines = [
        "### Reductions",
        "",
        "This table covers `all_reduce`, `reduce`, `reduce_scatter` and `reduce_scatter_tensor`.",
        "",
        f"| dtype | {' | '.join(OPS)} |",
        "|---" * (len(OPS) + 1) + "|",
        *reductions,
        "",
        "### Transfers",
        "",
        "`all_gather` includes `all_gather_into_tensor`, and `all_to_all` includes `all_to_all_single`.",
        "",
        f"| dtype | {' | '.join(TRANSFER_COLUMNS)} |",
        "|---" * (len(TRANSFER_COLUMNS) + 1) + "|",
        *transfers,
        "",
        "### Error messages",
        "",
        *(f"{number}. `{text}`" for text, number in footnotes.items()),
    ]
    return "\n".join(lines) + "\n"


def test_documented_tables_are_up_to_date(table: dict[Cell, str], rewrite: bool) -> None:
    prose, marker, _ = DOCUMENT.read_text().partition(MARKER)
    text = prose + marker + render_tables(table)
    if rewrite:
        DOCUMENT.write_text(text)
    assert DOCUMENT.read_text() == text, "run pytest tests/backend/collectives/test_dtypes.py --rewrite"
