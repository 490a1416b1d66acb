"""Which cells of (kind, reduce op, dtype) exist; asked before anything is sent. Loads no numpy."""

from __future__ import annotations

from frogzmq.types import DType, OpKind, ReduceOp

_REDUCING = (OpKind.ALL_REDUCE, OpKind.REDUCE, OpKind.REDUCE_SCATTER)
_ARITHMETIC = frozenset({ReduceOp.SUM, ReduceOp.PRODUCT})
_SCALED = frozenset({ReduceOp.AVG, ReduceOp.PREMUL_SUM})
_EXTREMES = frozenset({ReduceOp.MIN, ReduceOp.MAX})
_BITWISE = frozenset({ReduceOp.BAND, ReduceOp.BOR, ReduceOp.BXOR})

CELLS: dict[str, frozenset[ReduceOp]] = {
    "float": _ARITHMETIC | _EXTREMES | _SCALED,
    "half": _ARITHMETIC | _EXTREMES | _SCALED,
    "quarter": _ARITHMETIC | _EXTREMES | _SCALED,
    "int": _ARITHMETIC | _EXTREMES | _BITWISE | {ReduceOp.AVG},
    "bool": _ARITHMETIC | _EXTREMES | _BITWISE,
    "complex": _ARITHMETIC | _SCALED,
    "opaque": frozenset(),
}  # Reduce ops that each kind of dtype knows.

_HINTS = {
    ReduceOp.AVG: "; convert to an integer or a float type",
    ReduceOp.PREMUL_SUM: "; convert to a float type, or multiply it yourself and use SUM",
}


def refusal(kind: OpKind, reduce: ReduceOp, dtype: DType) -> str | None:
    """Why this cell is not supported, naming dtype and op; None where it is."""
    if kind not in _REDUCING:
        given = f"{kind.name.lower()} does not reduce, but was given {reduce.name}"
        return given if reduce != ReduceOp.NONE else None
    return reduce_refusal(reduce, dtype)


def reduce_refusal(reduce: ReduceOp, dtype: DType) -> str | None:
    known = CELLS[dtype.kind]
    if reduce in known:
        return None
    if not known:
        how = "only moved (broadcast, gather and such)"
        return f"{dtype.name} cannot be reduced, {how}: {reduce.name} refused"
    names = ", ".join(op.name for op in sorted(known))
    return f"{reduce.name} is not supported for {dtype.name}: it can do {names}{_HINTS.get(reduce, '')}"
