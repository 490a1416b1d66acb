"""Small values that every layer shares: ids, dtypes and their reduce ops, a collective's descriptor."""

from __future__ import annotations

import json
from collections.abc import Collection
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from functools import cached_property
from math import prod
from typing import NewType

from blake3 import blake3

from frogzmq.errors import WireError

PeerId = NewType("PeerId", str)  # A machine's peer: 16 hex characters derived from its public key.
GroupId = NewType("GroupId", bytes)  # 16 bytes: session nonce and name of a process group, hashed.
Digest = NewType("Digest", bytes)  # A 32-byte BLAKE3 digest.
ConnId = NewType("ConnId", int)  # A rank's connection to its peer; meaningful inside that peer only.


class OpKind(IntEnum):
    """What a collective does. Append only: the numbers are on the wire."""

    ALL_REDUCE = 1
    REDUCE = 2
    BROADCAST = 3
    ALL_GATHER = 4
    BARRIER = 5
    GATHER = 6
    SCATTER = 7
    REDUCE_SCATTER = 8
    ALL_TO_ALL = 9


class ReduceOp(IntEnum):
    """How contributions are combined. Append only: the numbers are on the wire."""

    NONE = 0
    SUM = 1
    AVG = 2
    PRODUCT = 3
    MIN = 4
    MAX = 5
    BAND = 6
    BOR = 7
    BXOR = 8
    PREMUL_SUM = 9  # A sum of contributions that each rank multiplied by its own factor before it gave them.


class Role(IntEnum):
    """What a chunk is a piece of: a contribution (``PART``), the reduced result, or a ``MESSAGE``."""

    PART = 0
    RESULT = 1
    MESSAGE = 2


class Mode(StrEnum):
    """Who reduces. All three give the same bits."""

    AUTO = "auto"
    SHARD = "shard"
    FAITHFUL = "faithful"


class Order(StrEnum):
    """The association in which contributions are reduced; a property of the job, never of the route."""

    MACHINE = "machine"
    RANK = "rank"
    GLOO = "gloo"


@dataclass(frozen=True, slots=True)
class DType:
    """One element type: ``name`` as torch writes it, ``itemsize`` in bytes, numpy's name or None.

    numpy has no bfloat16, float8 or complex32: those are reduced through float32 (``reduce.kernels``). What
    torch stores and cannot compute with is moved only. Quantised types carry a scale beside the bytes.
    """

    name: str
    itemsize: int
    numpy: str | None
    kind: str  # ``float``, ``half`` (2 bytes), ``quarter`` (1), ``int``, ``bool``, ``complex`` or ``opaque``


_TABLE = (
    DType("float32", 4, "float32", "float"),
    DType("float64", 8, "float64", "float"),
    DType("float16", 2, "float16", "half"),
    DType("bfloat16", 2, None, "half"),
    *(DType(f"{u}int{8 * n}", n, f"{u}int{8 * n}", "int") for n in (1, 2, 4, 8) for u in ("", "u")),
    DType("bool", 1, "bool", "bool"),
    DType("complex64", 8, "complex64", "complex"),
    DType("complex128", 16, "complex128", "complex"),
    DType("complex32", 4, None, "complex"),
    *(DType(f"float8_{n}", 1, None, "quarter") for n in ("e4m3fn", "e5m2", "e4m3fnuz", "e5m2fnuz")),
    # Powers of two, without a zero or a sign: scales of other tensors, whose sum would mean nothing.
    DType("float8_e8m0fnu", 1, None, "opaque"),
    DType("float4_e2m1fn_x2", 1, None, "opaque"),
    *(DType(f"{sign}int{bits}", 1, None, "opaque") for sign in ("", "u") for bits in range(1, 8)),
    *(DType(f"bits{shape}", 1, None, "opaque") for shape in ("8", "1x8", "2x4", "4x2")),
    DType("bits16", 2, None, "opaque"),
    DType("bcomplex32", 4, None, "opaque"),  # torch has it from 2.14 on, and computes nothing with it
)
DTYPES: dict[str, DType] = {dtype.name: dtype for dtype in _TABLE}


def dtype_of(name: str) -> DType:
    """Return the table's row for ``name``; ``WireError`` where there is none."""
    try:
        return DTYPES[name]
    except KeyError:
        raise WireError(f"unknown dtype {name!r}; known: {', '.join(DTYPES)}") from None


SPLITS_SHOWN = 16  # Longer splits are named by their first numbers and a digest.
_HASHER = blake3(derive_key_context="frogzmq 2026 v1 descriptor")  # copied: deriving costs more than hashing

REDUCING = (OpKind.ALL_REDUCE, OpKind.REDUCE, OpKind.REDUCE_SCATTER)
ROOTED = (OpKind.REDUCE, OpKind.BROADCAST, OpKind.GATHER, OpKind.SCATTER)  # Kinds that need a root rank.
SPLIT = (OpKind.ALL_GATHER, OpKind.GATHER, OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL)  # They may be uneven.
SEGMENTED = (OpKind.ALL_REDUCE, OpKind.REDUCE, OpKind.BROADCAST)  # Elementwise: a large op may go as several.


@dataclass(frozen=True)
class Descriptor:
    """What one rank says about the collective it calls; ranks of one op must say the same.

    Kind, reduce op, dtype, shape of one rank's contribution, global root rank (-1: none), splits, segment.

    ``shape`` is what each rank gives: for broadcast the tensor, for all_gather the input; for scatter what
    each rank gets. ``splits`` (elements) makes an op uneven, and then ``shape`` holds their sum: what each
    rank gives (all_gather, gather), the slice that each rank gets (reduce_scatter), or for all_to_all the
    square matrix, row by row, of what rank s gives to rank d: ``splits[s * world + d]``. ``segment`` (first
    element, elements) says that the op moves only these of the flattened ``shape``.
    """

    kind: OpKind
    reduce: ReduceOp
    dtype: str
    shape: tuple[int, ...]
    root: int = -1
    splits: tuple[int, ...] = ()
    segment: tuple[int, int] | tuple[()] = ()

    def __hash__(self) -> int:  # asked for with every op: bytes remember theirs
        return hash(self.encoded)

    @cached_property
    def numel(self) -> int:
        return self.segment[1] if self.segment else prod(self.shape)

    @cached_property
    def itemsize(self) -> int:
        return dtype_of(self.dtype).itemsize

    @cached_property
    def nbytes(self) -> int:
        """Bytes in ``shape`` or the segment: one contribution, where the op is even."""
        return self.numel * self.itemsize

    @cached_property
    def encoded(self) -> bytes:
        """Canonical bytes: equal descriptors, equal bytes."""
        fields = [int(self.kind), int(self.reduce), self.dtype, list(self.shape), self.root]
        if self.splits or self.segment:
            fields.append(list(self.splits))
        if self.segment:
            fields.append(list(self.segment))
        return json.dumps(fields, separators=(",", ":")).encode()

    def digest(self, seq: int) -> Digest:
        hasher = _HASHER.copy()
        hasher.update(seq.to_bytes(8, "little") + self.encoded)
        return Digest(hasher.digest())

    def blocks(self, rank: int, world: int) -> list[int]:
        """Bytes of each block that ``rank`` gives, where what it gives is dealt out (else: one block)."""
        if self.kind == OpKind.SCATTER:
            return [self.nbytes] * world
        if self.kind not in (OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL):
            return [self.gives(rank, world)]
        if not self.splits:
            return [self.nbytes // world] * world
        row = self.splits if self.kind == OpKind.REDUCE_SCATTER else self.splits[rank * world :][:world]
        return [count * self.itemsize for count in row]

    def gives(self, rank: int, world: int) -> int:
        """Bytes that ``rank`` contributes; 0 also where it contributes nothing at all."""
        if self.kind == OpKind.SCATTER:
            return self.nbytes * world if rank == self.root else 0
        if self.kind == OpKind.BROADCAST:
            return self.nbytes if rank == self.root else 0
        if not self.splits or self.kind == OpKind.REDUCE_SCATTER:
            return self.nbytes
        if self.kind == OpKind.ALL_TO_ALL:
            return sum(self.splits[rank * world : (rank + 1) * world]) * self.itemsize
        return self.splits[rank] * self.itemsize

    def gets(self, rank: int, world: int) -> int:
        """Bytes of ``rank``'s result; -1 where it gets no data."""
        kind = self.kind
        is_root = rank == self.root
        if kind == OpKind.BARRIER or (kind == OpKind.BROADCAST and is_root):
            return -1
        if kind in (OpKind.REDUCE, OpKind.GATHER) and not is_root:
            return -1
        if kind in (OpKind.ALL_GATHER, OpKind.GATHER):
            return self.nbytes if self.splits else self.nbytes * world
        if kind == OpKind.REDUCE_SCATTER:
            return self.splits[rank] * self.itemsize if self.splits else self.nbytes // world
        if kind == OpKind.ALL_TO_ALL and self.splits:
            return sum(self.splits[rank::world]) * self.itemsize
        return self.nbytes

    def own(self, rank: int, world: int) -> tuple[int, int, int]:
        """What ``rank`` deals out to itself: first byte and end in what it gives, first byte in what it gets.

        ``(0, 0, 0)`` where it is nothing, or others need those bytes too.
        """
        if self.kind == OpKind.SCATTER and rank == self.root:
            return rank * self.nbytes, (rank + 1) * self.nbytes, 0
        if self.kind != OpKind.ALL_TO_ALL:
            return 0, 0, 0
        blocks = self.blocks(rank, world)
        start = sum(blocks[:rank])
        before = sum(self.splits[rank::world][:rank]) * self.itemsize if self.splits else start
        return start, start + blocks[rank], before

    def misfit(self, ranks: Collection[int]) -> str:
        """Why a group of these ranks cannot run the op; empty where it can."""
        world = len(ranks)
        kind = self.kind
        if kind in ROOTED and self.root not in ranks:
            return f"no such root rank in this group of ranks {sorted(ranks)}"
        if self.splits:
            wanted = world * world if kind == OpKind.ALL_TO_ALL else world
            if len(self.splits) != wanted:
                return f"{len(self.splits)} splits in a group of {world} ranks, which needs {wanted}"
        elif kind in (OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL) and self.numel % world:
            return f"{self.numel} elements cannot be dealt out evenly to {world} ranks; give splits"
        return ""

    def describe(self) -> str:
        """One line for people: ``all_reduce(SUM) of float32[100, 2560]``."""
        reduce = f"({self.reduce.name})" if self.reduce else ""
        what = "" if self.kind == OpKind.BARRIER else f" of {self.dtype}{list(self.shape)}"
        text = f"{self.kind.name.lower()}{reduce}{what}" + (f" root {self.root}" if self.root >= 0 else "")
        if len(self.splits) > SPLITS_SHOWN:
            shown = ", ".join(map(str, self.splits[:SPLITS_SHOWN]))
            tag = blake3(self.encoded).hexdigest()[:8]
            text += f" splits [{shown}, ...] ({len(self.splits)} numbers, digest {tag})"
        elif self.splits:
            text += f" splits {list(self.splits)}"
        if self.segment:
            first, count = self.segment
            text += f" (elements {first} to {first + count - 1} of {prod(self.shape)})"
        return text


# ---------------------------------------- which dtype knows which reduce op; asked before anything is sent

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
    if kind not in REDUCING:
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
