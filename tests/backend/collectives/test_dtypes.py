"""Every dtype of torch in every reduce op and collective: right, or refused before anything is sent."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
from support.cells import NEWER
from support.pool import Pool

pytestmark = pytest.mark.torch
DOCUMENT = Path(__file__).resolve().parents[3] / "docs" / "reference" / "torch-compatibility.md"
MARKER = "from here to the end of the page. -->\n\n"
R = dist.ReduceOp
OPS = ("SUM", "AVG", "PRODUCT", "MIN", "MAX", "BAND", "BOR", "BXOR", "PREMUL_SUM")
FACTORS = (0.5, 2.0, -1.0)
"""Of each rank in turn, for PREMUL_SUM."""
MOVES = {
    "broadcast": ("broadcast",),
    "all_gather": ("all_gather", "all_gather_into_tensor"),
    "gather": ("gather",),
    "scatter": ("scatter",),
    "all_to_all": ("all_to_all", "all_to_all_single"),
    "send / recv": ("send", "recv"),
}
"""Columns of the document, and the calls that each stands for."""
MOVERS = [call for calls in MOVES.values() for call in calls]
REDUCERS = ("all_reduce", "reduce", "reduce_scatter", "reduce_scatter_tensor")
QUARTERS = ("float8_e4m3fn", "float8_e5m2", "float8_e4m3fnuz", "float8_e5m2fnuz")
SIZE = 3
Cell = tuple[str, str, str]
"""dtype, collective, reduce op (or nothing)."""


def dtypes() -> list[torch.dtype]:
    """All that this torch has, the common ones first."""
    found = {getattr(torch, name) for name in dir(torch) if isinstance(getattr(torch, name), torch.dtype)}
    first = [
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
    first += ["int64", "uint64", "bool", "complex64", "complex128", "complex32"]
    names = {str(dtype).removeprefix("torch."): dtype for dtype in found}
    rest = sorted(names.keys() - set(first), key=lambda n: (not n.startswith("float"), n))
    return [names[name] for name in [*first, *rest] if name in names]


def given(rank: int, dtype: torch.dtype) -> torch.Tensor:
    """What a rank gives: small numbers, whose sums and products are exact in every type, in float8 too."""
    numbers = torch.tensor([rank + 1, 2, 3 - rank, rank % 2, 0, 4])
    name = str(dtype)
    if name.startswith(("torch.qint", "torch.quint")):
        return torch._empty_affine_quantized([6], scale=1.0, zero_point=0, dtype=dtype)
    if dtype.is_complex:
        return torch.complex(numbers.float(), 1.0 - numbers).to(dtype)
    try:
        return numbers.float().to(dtype)
    except (RuntimeError, NotImplementedError):  # types that torch stores and does nothing else with
        return numbers.to(torch.uint8 if dtype.itemsize == 1 else torch.int16).view(dtype)


def locally(op: str, tensors: list[torch.Tensor]) -> torch.Tensor:
    """torch's own result without any ranks."""
    if tensors[0].dtype in (torch.uint16, torch.uint32, torch.uint64):
        # torch cannot add or compare these on a CPU; numpy can.
        kinds = {"SUM": np.add, "AVG": np.add, "PRODUCT": np.multiply, "MIN": np.minimum, "MAX": np.maximum}
        kinds |= {"BAND": np.bitwise_and, "BOR": np.bitwise_or, "BXOR": np.bitwise_xor}
        total = tensors[0].numpy()
        for tensor in tensors[1:]:
            total = kinds[op](total, tensor.numpy())
        return cut(torch.from_numpy(total), len(tensors)) if op == "AVG" else torch.from_numpy(total)
    own = tensors[0].dtype
    halves = own.is_complex and own.itemsize == 4
    wider = torch.complex64 if halves else torch.float32
    if halves or (own.is_floating_point and own.itemsize == 1):
        # torch divides only wider complex numbers, and does not compute with float8 at all.
        return locally(op, [tensor.to(wider) for tensor in tensors]).to(own)
    if op == "PREMUL_SUM":
        tensors = [tensor * factor for tensor, factor in zip(tensors, FACTORS, strict=True)]
    fold: dict[str, Callable[..., torch.Tensor]] = {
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
        total = fold[op](total, tensor)
    if op == "AVG":
        whole = not (total.is_floating_point() or total.is_complex())
        return cut(total, len(tensors)) if whole else total / len(tensors)
    return total


def cut(total: torch.Tensor, by: int) -> torch.Tensor:
    """Integers divided toward zero."""
    return torch.from_numpy(np.trunc(total.numpy() / by).astype(total.numpy().dtype))


def same(a: torch.Tensor, b: torch.Tensor) -> bool:
    """Equal values of equal type; by their bits, which every dtype has (-0 is not told from 0)."""
    if a.dtype != b.dtype or a.shape != b.shape:
        return False
    if a.dtype.is_floating_point and a.element_size() > 1:
        return torch.equal(a, b)
    return torch.equal(a.contiguous().view(torch.uint8), b.contiguous().view(torch.uint8))


def reduce_op(op: str, rank: int) -> dist.ReduceOp:
    return dist._make_nccl_premul_sum(FACTORS[rank]) if op == "PREMUL_SUM" else getattr(R, op)


def moved(rank: int, dtype: torch.dtype, what: str) -> bool:
    """Whether a call that moves bytes brings what it should."""
    every = [given(r, dtype) for r in range(SIZE)]
    mine = given(rank, dtype)
    ahead = (rank + 1) % SIZE
    behind = (rank - 1) % SIZE
    outs = [torch.empty_like(mine) for _ in range(SIZE)]
    if what == "broadcast":
        dist.broadcast(mine, 1)
        return same(mine, every[1])
    if what in ("send", "recv"):  # which of them is called first
        out = outs[0]
        works = [] if what == "recv" else [dist.isend(mine, ahead)]
        works.append(dist.irecv(out, behind))
        works += [dist.isend(mine, ahead)] if what == "recv" else []
        for work in works:
            assert work is not None
            work.wait()
        return same(out, every[behind])
    if what == "gather":
        dist.gather(mine, outs if rank == 2 else None, 2)
        return rank != 2 or all(map(same, outs, every))
    if what == "all_gather":
        dist.all_gather(outs, mine)
        return all(map(same, outs, every))
    if what == "all_gather_into_tensor":
        out = torch.empty(SIZE * 6, dtype=dtype)
        dist.all_gather_into_tensor(out, mine)
        return all(same(out[6 * r : 6 * r + 6], every[r]) for r in range(SIZE))
    small = [torch.empty(2, dtype=dtype) for _ in range(SIZE)]
    if what == "scatter":
        dist.scatter(small[0], blocks(mine) if rank == 1 else None, 1)
        return same(small[0], blocks(every[1])[rank])
    if what == "all_to_all":
        dist.all_to_all(small, blocks(mine))
        return all(same(small[r], blocks(every[r])[rank]) for r in range(SIZE))
    assert what == "all_to_all_single"
    dist.all_to_all_single(outs[0], mine)
    return all(same(blocks(outs[0])[r], blocks(every[r])[rank]) for r in range(SIZE))


def blocks(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Two elements for each rank."""
    return [tensor[2 * r : 2 * r + 2] for r in range(SIZE)]


def reduced(rank: int, dtype: torch.dtype, what: str, op: str) -> bool:
    """Whether a call that reduces gives what torch does."""
    mine = given(rank, dtype)
    reduce = reduce_op(op, rank)
    out = torch.empty(2, dtype=dtype)
    if what == "reduce_scatter":
        dist.reduce_scatter(out, blocks(mine), reduce)
    elif what == "reduce_scatter_tensor":
        dist.reduce_scatter_tensor(out, mine, reduce)
    elif what == "reduce":
        dist.reduce(mine, 2, reduce)
    else:
        dist.all_reduce(mine, reduce)
    want = locally(op, [given(r, dtype) for r in range(SIZE)])
    if what.startswith("reduce_scatter"):
        return same(out, blocks(want)[rank])
    return same(mine, want if what == "all_reduce" or rank == 2 else given(rank, dtype))


def attempt(rank: int, dtype: torch.dtype, what: str, op: str) -> str:
    """One cell on this rank: ``right``, ``wrong``, or the text of the error."""
    try:
        good = reduced(rank, dtype, what, op) if op else moved(rank, dtype, what)
    except (RuntimeError, ValueError, TypeError) as error:
        return str(error)
    return "right" if good else "wrong"


def every_cell(rank: int, size: int) -> dict[Cell, str]:
    cells = {}
    for dtype in dtypes():
        name = str(dtype).removeprefix("torch.")
        for what in MOVERS:
            cells[name, what, ""] = attempt(rank, dtype, what, "")
        for what in REDUCERS:
            for op in OPS:
                cells[name, what, op] = attempt(rank, dtype, what, op)
    last = torch.ones(1)
    dist.all_reduce(last)
    assert last.item() == size  # nothing was left half done
    return cells


@pytest.fixture(scope="module")
def table(pool: Pool) -> dict[Cell, str]:
    """The cells as all ranks see them alike."""
    first, second, third = pool.run(every_cell, [0, 1, 0])
    assert first == second == third
    assert pool.run(every_cell, [0, 0, 0])[1] == first  # and on one machine
    return first


def test_every_cell_equals_torch_or_is_refused_by_name(table: dict[Cell, str]) -> None:
    assert [cell for cell, seen in table.items() if seen == "wrong"] == []
    for (dtype, what, op), seen in table.items():
        if seen != "right":
            cell = dtype, what, op, seen
            assert dtype in seen or ("complex" in dtype and "complex" in seen), cell
            assert op in seen, cell
            assert re.search(rf"\b{family(what)}", seen), cell


def test_what_must_be_right_is(table: dict[Cell, str]) -> None:
    for dtype in ("float32", "float64", "float16", "bfloat16", *QUARTERS):
        for what in REDUCERS:
            assert all(table[dtype, what, op] == "right" for op in (*OPS[:5], "PREMUL_SUM")), (dtype, what)
    for dtype in ("complex32", "complex64", "complex128"):
        for what in REDUCERS[1:]:
            assert all(table[dtype, what, op] == "right" for op in (*OPS[:3], "PREMUL_SUM")), (dtype, what)
    for dtype in ("int8", "uint8", "int16", "uint16", "int32", "uint32", "int64", "uint64", "bool"):
        for what in REDUCERS:
            assert all(table[dtype, what, op] == "right" for op in OPS[2:8]), (dtype, what)
            assert "PREMUL_SUM is not supported" in table[dtype, what, "PREMUL_SUM"]
            if dtype == "bool":
                assert "AVG is not supported" in table[dtype, what, "AVG"]
            else:
                assert table[dtype, what, "AVG"] == "right"
    for dtype in dict.fromkeys(dtype for dtype, _, _ in table):
        quantised = dtype.startswith(("qint", "quint"))
        assert all(("quantised" in table[dtype, what, ""]) == quantised for what in MOVERS), dtype
        assert all((table[dtype, what, ""] == "right") != quantised for what in MOVERS), dtype


def family(what: str) -> str:
    """The collective of which a call is a spelling: errors may begin with either."""
    return re.sub("_(into_tensor|tensor|single)$", "", what)


def pattern(cell: Cell, text: str) -> str:
    """An error's text with the cell's own names taken out, up to its list of alternatives."""
    text = re.split(r"; known|: it can do|\n", text)[0]
    dtype, what, op = cell
    text = re.sub(rf"^({what}|{family(what)})(\({op}\))?(?=:| )", "CALL", text)
    for name, stands in ((f"torch.{dtype}", "DTYPE"), (dtype, "DTYPE"), (f"ReduceOp.{op}", "OP"), (op, "OP")):
        if name:
            text = re.sub(rf"\b{re.escape(name)}\b", stands, text)
    return text


def document(table: dict[Cell, str]) -> str:
    """Return the generated tables at the end of the PyTorch compatibility page."""
    marks: dict[str, int] = {}

    def mark(*cells: Cell) -> str:
        seen: dict[str, list[str]] = {}
        for cell in cells:
            text = table[cell]
            if text == "right":
                text = "Yes"
            else:
                text = f"No ({marks.setdefault(pattern(cell, text), len(marks) + 1)})"
            seen.setdefault(text, []).append(cell[1])
        if len(seen) == 1:
            return next(iter(seen))
        usual = max(seen, key=lambda text: len(seen[text]))
        unlike = [f"{', '.join(calls)}: {text}" for text, calls in seen.items() if text != usual]
        return f"{usual} ({'; '.join(unlike)})"

    def rows(row_of: Callable[[str], list[str]]) -> list[str]:
        found: dict[tuple[str, ...], list[str]] = {}
        for name in dict.fromkeys(dtype for dtype, _, _ in table if dtype not in NEWER):
            found.setdefault(tuple(row_of(name)), []).append(name)
        return [f"| {', '.join(names)} | {' | '.join(row)} |" for row, names in found.items()]

    reductions = rows(lambda name: [mark(*((name, what, op) for what in REDUCERS)) for op in OPS])
    moves = rows(lambda name: [mark(*((name, what, "") for what in calls)) for calls in MOVES.values()])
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
        f"| dtype | {' | '.join(MOVES)} |",
        "|---" * (len(MOVES) + 1) + "|",
        *moves,
        "",
        "### Error messages",
        "",
        *(f"{number}. `{text}`" for text, number in marks.items()),
    ]
    return "\n".join(lines) + "\n"


def test_the_document_is_up_to_date(table: dict[Cell, str], rewrite: bool) -> None:
    prose, marker, _ = DOCUMENT.read_text().partition(MARKER)
    text = prose + marker + document(table)
    if rewrite:
        DOCUMENT.write_text(text)
    assert DOCUMENT.read_text() == text, "run pytest tests/backend/collectives/test_dtypes.py --rewrite"
