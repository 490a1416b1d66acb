"""Basic types that all layers share: ids, dtypes, reduce ops, and the descriptor of a collective."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Collection
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from math import prod
from typing import NewType

from blake3 import blake3

from frogzmq.base.compat import Self, StrEnum
from frogzmq.errors import WireError

PeerId = NewType("PeerId", str)  # 16 hex characters derived from the peer's public key
GroupId = NewType("GroupId", bytes)  # 16 bytes: a hash of a process group's name and a random session nonce
Digest = NewType("Digest", bytes)  # a 32-byte BLAKE3 digest
ConnId = NewType("ConnId", int)  # a rank's connection to its peer; valid only inside that peer


class OpKind(IntEnum):
    """The type of a collective. The values are part of the wire format, so only append new ones."""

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
    """How contributions are combined. The values are part of the wire format, so only append new ones."""

    NONE = 0
    SUM = 1
    AVG = 2
    PRODUCT = 3
    MIN = 4
    MAX = 5
    BAND = 6
    BOR = 7
    BXOR = 8
    PREMUL_SUM = 9  # a sum of inputs that each rank has already multiplied by its own factor


class Role(IntEnum):
    """What a chunk belongs to: a contribution (``PART``), a ``RESULT``, a ``MESSAGE`` or the ``STORE``."""

    PART = 0
    RESULT = 1
    MESSAGE = 2
    STORE = 3


class Mode(StrEnum):
    """Selects which machines compute a reduction. All modes give bitwise identical results."""

    AUTO = "auto"
    SHARD = "shard"
    FAITHFUL = "faithful"


class Order(StrEnum):
    """The order in which contributions are reduced. It is fixed per job and independent of routing."""

    MACHINE = "machine"
    RANK = "rank"
    GLOO = "gloo"


@dataclass(frozen=True, slots=True)
class DType:
    """A tensor element type, with its torch name, its size in bytes and its numpy name (None if it has none).

    numpy has no bfloat16, float8 or complex32, so ``reduce.kernels`` reduces those in float32. Types that
    torch can store but not compute with are ``opaque``: they can be transferred but not reduced. torch's
    quantized dtypes are not listed, because they have a scale in addition to their bytes.
    """

    name: str
    itemsize: int
    numpy: str | None
    # "float", "half" (2-byte float), "quarter" (1-byte float), "int", "bool", "complex" or "opaque"
    kind: str

    @property
    def widening(self) -> int:
        """How many times larger an element is during a reduction, which uses at least float32 for floats."""
        if self.kind == "quarter":
            return 4
        return 2 if self.kind == "half" or self.name == "complex32" else 1


_ALL_DTYPES = (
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
    # Unsigned powers of two without a zero. They are scale factors of other tensors, so a sum is meaningless.
    DType("float8_e8m0fnu", 1, None, "opaque"),
    DType("float4_e2m1fn_x2", 1, None, "opaque"),
    *(DType(f"{sign}int{bits}", 1, None, "opaque") for sign in ("", "u") for bits in range(1, 8)),
    *(DType(f"bits{shape}", 1, None, "opaque") for shape in ("8", "1x8", "2x4", "4x2")),
    DType("bits16", 2, None, "opaque"),
    DType("bcomplex32", 4, None, "opaque"),  # exists since torch 2.14, which has no arithmetic for it
)
DTYPES: dict[str, DType] = {dtype.name: dtype for dtype in _ALL_DTYPES}


def dtype_of(name: str) -> DType:
    """Look up a dtype by name. Raises ``WireError`` if it is unknown."""
    try:
        return DTYPES[name]
    except KeyError:
        raise WireError(f"Unknown dtype {name!r}. Known dtypes: {', '.join(DTYPES)}.") from None


MAX_SPLITS_SHOWN = 16  # messages abbreviate longer split lists to their first entries and a digest
# Copied for each use, because deriving the key costs more than hashing a descriptor.
_HASHER = blake3(derive_key_context="frogzmq 2026 v1 descriptor")

REDUCING = (OpKind.ALL_REDUCE, OpKind.REDUCE, OpKind.REDUCE_SCATTER)
ROOTED = (OpKind.REDUCE, OpKind.BROADCAST, OpKind.GATHER, OpKind.SCATTER)  # these need a root rank
# These accept ``Descriptor.splits``, which gives each rank a different size.
SPLIT = (OpKind.ALL_GATHER, OpKind.GATHER, OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL)
# These are elementwise, so a large operation can run as several smaller ones, each on a range (a segment).
SEGMENTED = (OpKind.ALL_REDUCE, OpKind.REDUCE, OpKind.BROADCAST)


@dataclass(frozen=True)
class Descriptor:
    """Describes one collective call. All ranks in an operation must have equal descriptors.

    Attributes:
        kind: The type of collective.
        reduce: The reduce op, or ``NONE`` if the collective does not reduce.
        dtype: The name of the element type.
        shape: The shape of each rank's input, such as the tensor of a broadcast or the input of an
            all_gather. For scatter, it is the shape of each rank's output. If ``splits`` is set, the shape's
            element count is the sum of the splits.
        root: The global rank of the root, or -1 if there is none.
        splits: The element counts of an operation whose sizes differ between ranks, or empty. For all_gather
            and gather they are the input sizes by rank, and for reduce_scatter the output sizes. For
            all_to_all they form a square matrix in row-major order: rank ``s`` sends
            ``splits[s * world + d]`` elements to rank ``d``.
        segment: ``(first element, element count)`` if the operation covers only that range of the flattened
            tensor, or empty.
    """

    kind: OpKind
    reduce: ReduceOp
    dtype: str
    shape: tuple[int, ...]
    root: int = -1
    splits: tuple[int, ...] = ()
    segment: tuple[int, int] | tuple[()] = ()

    def __hash__(self) -> int:  # called for every operation; bytes objects cache their hash
        return hash(self.encoded)

    @cached_property
    def numel(self) -> int:
        return self.segment[1] if self.segment else prod(self.shape)

    @cached_property
    def itemsize(self) -> int:
        return dtype_of(self.dtype).itemsize

    @cached_property
    def nbytes(self) -> int:
        """The size of ``shape`` or the segment in bytes. Without ``splits``, this is one contribution."""
        return self.numel * self.itemsize

    @cached_property
    def encoded(self) -> bytes:
        """The canonical encoding. Equal descriptors have equal bytes."""
        fields = [int(self.kind), int(self.reduce), self.dtype, list(self.shape), self.root]
        if self.splits or self.segment:
            fields.append(list(self.splits))
        if self.segment:
            fields.append(list(self.segment))
        return json.dumps(fields, separators=(",", ":")).encode()

    def digest(self, seq: int, history: bytes = b"") -> Digest:
        """Hash the descriptor together with the operation's sequence number, and any ``history``."""
        hasher = _HASHER.copy()
        hasher.update(seq.to_bytes(8, "little") + self.encoded + history)
        return Digest(hasher.digest())

    def block_sizes(self, rank: int, world: int) -> list[int]:
        """Return the sizes in bytes of the blocks that ``rank``'s input is divided into.

        Scatter, reduce_scatter and all_to_all have one block for each of the ``world`` destination ranks. In
        the other collectives, the whole input is a single block.
        """
        if self.kind == OpKind.SCATTER:
            return [self.nbytes] * world
        if self.kind not in (OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL):
            return [self.input_bytes(rank, world)]
        if not self.splits:
            return [self.nbytes // world] * world
        row = self.splits if self.kind == OpKind.REDUCE_SCATTER else self.splits[rank * world :][:world]
        return [count * self.itemsize for count in row]

    def input_bytes(self, rank: int, world: int) -> int:
        """Return the size of ``rank``'s input in bytes. It is 0 if the input is empty or there is none."""
        if self.kind == OpKind.SCATTER:
            return self.nbytes * world if rank == self.root else 0
        if self.kind == OpKind.BROADCAST:
            return self.nbytes if rank == self.root else 0
        if not self.splits or self.kind == OpKind.REDUCE_SCATTER:
            return self.nbytes
        if self.kind == OpKind.ALL_TO_ALL:
            return sum(self.splits[rank * world : (rank + 1) * world]) * self.itemsize
        return self.splits[rank] * self.itemsize

    def output_bytes(self, rank: int, world: int) -> int:
        """Return the size of ``rank``'s output in bytes, or -1 if it has no output."""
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

    def self_send_range(self, rank: int, world: int) -> tuple[int, int, int]:
        """Return the byte range that ``rank`` sends to itself as ``(input start, input stop, output start)``.

        Returns ``(0, 0, 0)`` if there is no such range, or if other ranks need those bytes too.
        """
        if self.kind == OpKind.SCATTER and rank == self.root:
            return rank * self.nbytes, (rank + 1) * self.nbytes, 0
        if self.kind != OpKind.ALL_TO_ALL:
            return 0, 0, 0
        blocks = self.block_sizes(rank, world)
        start = sum(blocks[:rank])
        output_start = sum(self.splits[rank::world][:rank]) * self.itemsize if self.splits else start
        return start, start + blocks[rank], output_start

    def group_mismatch(self, ranks: Collection[int]) -> str:
        """Return why a group with these ranks cannot run the operation, or "" if it can."""
        world = len(ranks)
        kind = self.kind
        if kind in ROOTED and self.root not in ranks:
            return f"The root is not one of this group's ranks {sorted(ranks)}."
        if self.splits:
            expected = world * world if kind == OpKind.ALL_TO_ALL else world
            if len(self.splits) != expected:
                return f"Got {len(self.splits)} split sizes, but a group of {world} ranks needs {expected}."
        elif kind in (OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL) and self.numel % world:
            return f"{self.numel} elements cannot be divided evenly among {world} ranks. Pass split sizes."
        return ""

    def describe(self) -> str:
        """Describe the operation for messages, as in ``all_reduce(SUM) of float32[100, 2560]``."""
        reduce = f"({self.reduce.name})" if self.reduce else ""
        operand = "" if self.kind == OpKind.BARRIER else f" of {self.dtype}{list(self.shape)}"
        text = f"{self.kind.name.lower()}{reduce}{operand}" + (f" root {self.root}" if self.root >= 0 else "")
        if len(self.splits) > MAX_SPLITS_SHOWN:
            shown = ", ".join(map(str, self.splits[:MAX_SPLITS_SHOWN]))
            tag = blake3(self.encoded).hexdigest()[:8]
            text += f" splits [{shown}, ...] ({len(self.splits)} entries, digest {tag})"
        elif self.splits:
            text += f" splits {list(self.splits)}"
        if self.segment:
            first, count = self.segment
            text += f" (elements {first} to {first + count - 1} of {prod(self.shape)})"
        return text


# ------------------------------------- supported reduce ops by dtype, checked before anything is sent

_ARITHMETIC = frozenset({ReduceOp.SUM, ReduceOp.PRODUCT})
_SCALED = frozenset({ReduceOp.AVG, ReduceOp.PREMUL_SUM})
_EXTREMES = frozenset({ReduceOp.MIN, ReduceOp.MAX})
_BITWISE = frozenset({ReduceOp.BAND, ReduceOp.BOR, ReduceOp.BXOR})

SUPPORTED_REDUCE_OPS: dict[str, frozenset[ReduceOp]] = {
    "float": _ARITHMETIC | _EXTREMES | _SCALED,
    "half": _ARITHMETIC | _EXTREMES | _SCALED,
    "quarter": _ARITHMETIC | _EXTREMES | _SCALED,
    "int": _ARITHMETIC | _EXTREMES | _BITWISE | {ReduceOp.AVG},
    "bool": _ARITHMETIC | _EXTREMES | _BITWISE,
    "complex": _ARITHMETIC | _SCALED,
    "opaque": frozenset(),
}  # keyed by ``DType.kind``

_HINTS = {
    ReduceOp.AVG: " Convert the tensor to an integer or floating-point dtype.",
    ReduceOp.PREMUL_SUM: " Convert the tensor to a floating-point dtype, or scale it yourself and use SUM.",
}


def unsupported_reason(kind: OpKind, reduce: ReduceOp, dtype: DType) -> str | None:
    """Return why this combination of collective, reduce op and dtype is unsupported, or None if it works."""
    if kind not in REDUCING:
        message = f"{kind.name.lower()} does not take a reduce op, but got {reduce.name}."
        return message if reduce != ReduceOp.NONE else None
    return unsupported_reduce_reason(reduce, dtype)


def unsupported_reduce_reason(reduce: ReduceOp, dtype: DType) -> str | None:
    """Return why ``dtype`` cannot be reduced with ``reduce``, or None if it can."""
    supported = SUPPORTED_REDUCE_OPS[dtype.kind]
    if reduce in supported:
        return None
    if not supported:
        hint = "It can only be transferred, for example with broadcast or gather."
        return f"{dtype.name} cannot be reduced with {reduce.name} or any other op. {hint}"
    names = ", ".join(op.name for op in sorted(supported))
    return f"{reduce.name} is not supported for {dtype.name}. Supported ops: {names}.{_HINTS.get(reduce, '')}"


class Closable(ABC):
    """A context manager that calls ``close`` on exit."""

    @abstractmethod
    def close(self) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
