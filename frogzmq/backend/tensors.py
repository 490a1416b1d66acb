"""Between tensors and bytes, on CPU and GPU."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
import torch

from frogzmq.backend.errors import BadTensor, UnsupportedType
from frogzmq.types import DTYPES, DType

Tensor = torch.Tensor
Bytes: TypeAlias = npt.NDArray[np.uint8]
"""Elements in logical (row-major) order, whatever the strides: ranks may differ in them."""

_DTYPES: dict[torch.dtype, DType] = {
    getattr(torch, name): row for name, row in DTYPES.items() if hasattr(torch, name)
}
_CARRIERS: dict[torch.dtype, torch.dtype] = {
    dtype: {1: torch.uint8, 2: torch.int16, 4: torch.int32}[row.itemsize]
    for dtype, row in _DTYPES.items()
    if row.kind == "opaque"
}
"""torch stores these and cannot copy all of them between strides: their bits travel as integers."""


# ------------------------------------------------------------------------------------ on a GPU
class Gpu:
    """What staging needs of a GPU; tests put one together without.

    Tensors go through pinned host memory, in step with the streams of whoever calls: a contribution has
    arrived on the host before the op is posted, and a result on the GPU before the op is done. So whoever
    waited for the op may use the tensor on any stream.
    """

    def pinned(self, like: Tensor) -> Tensor:
        """A contiguous host tensor of that shape and dtype, from torch's cache of page-locked memory."""
        return torch.empty(like.shape, dtype=like.dtype, pin_memory=True)

    def mark(self, device: torch.device) -> Any:
        """An event: the end of all that the caller's current stream has been given so far."""
        return torch.cuda.current_stream(device).record_event()

    def side(self, device: torch.device) -> Any:
        """A stream apart from the caller's; torch keeps a pool of them."""
        return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]

    def using(self, stream: Any) -> AbstractContextManager[object]:
        return torch.cuda.stream(stream)


GPU = Gpu()


def fetch(tensor: Tensor, gpu: Gpu = GPU) -> Tensor:
    """A copy in pinned memory. It runs on the caller's current stream, so after what computes the tensor."""
    # Resolved there: copying would conjugate on the host, which does not wait for the transfer.
    tensor = tensor.detach().resolve_conj().resolve_neg()
    staged = gpu.pinned(tensor)
    staged.copy_(tensor, non_blocking=True)
    gpu.mark(tensor.device).synchronize()
    return staged


class Landing:
    """Where a result for ``tensor`` is collected (``staged``), and the way from there."""

    def __init__(self, tensor: Tensor, gpu: Gpu = GPU) -> None:
        self._tensor = tensor.detach()
        self._gpu = gpu
        # What the caller has queued may still use the old contents.
        self._before = gpu.mark(tensor.device)
        self.staged = gpu.pinned(tensor)

    def put(self) -> None:
        """Copy to the GPU, and return when it is there. Any thread."""
        # A stream apart: the thread that completes the op has none of the caller's.
        stream = self._gpu.side(self._tensor.device)
        stream.wait_event(self._before)
        with self._gpu.using(stream):
            self._tensor.copy_(self.staged, non_blocking=True)
        stream.synchronize()


# --------------------------------------------------------------------------- from tensor to bytes
def dtype_name(tensor: Tensor) -> str:
    """Our name of the tensor's dtype; ``UnsupportedType`` where it has none, or is not dense."""
    if tensor.is_nested:
        raise UnsupportedType(
            "nested tensors are not supported; pass their parts (.unbind()) or .to_padded_tensor()"
        )
    if tensor.layout is not torch.strided:
        raise UnsupportedType(
            f"{tensor.layout} tensors are not supported; call .to_dense() before the collective"
        )
    row = _DTYPES.get(tensor.dtype)
    if tensor.is_quantized:
        raise UnsupportedType(
            f"quantised tensors ({tensor.dtype}) are not supported: their scale is not among their "
            "bytes; pass .int_repr() or .dequantize()"
        )
    if row is None:
        raise UnsupportedType(f"dtype {tensor.dtype} is not supported; known: {', '.join(DTYPES)}")
    if tensor.device.type not in ("cpu", "cuda"):
        raise UnsupportedType(f"tensors on {tensor.device} are not supported, only cpu and cuda")
    return row.name


def is_plain(tensor: Tensor) -> bool:
    """Whether the tensor's memory, read from start to end, is its elements in order."""
    return tensor.is_cpu and tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg()


class _Memory:
    """Lends a tensor's memory to numpy, and keeps the tensor."""

    __slots__ = ("__array_interface__", "tensor")

    def __init__(self, tensor: Tensor, size: int) -> None:
        self.tensor = tensor
        data = tensor.data_ptr(), False
        self.__array_interface__ = {"shape": (size,), "typestr": "|u1", "data": data, "version": 3}


def as_bytes(plain: Tensor) -> Bytes:
    """The memory of a plain CPU tensor as a one-dimensional byte array (no copy; keeps it alive)."""
    size = plain.nbytes
    if not size:
        return np.empty(0, np.uint8)
    # Not `.numpy()`: it takes three times as long, knows fewer dtypes, and forbids the storage to be resized
    # ever after, which FSDP does to its parameters.
    return np.asarray(_Memory(plain, size))


def read(tensor: Tensor) -> Bytes:
    """The tensor's elements in order, as bytes: its own memory if plain, else a copy made now."""
    if is_plain(tensor):
        return as_bytes(tensor)
    tensor = carried(tensor.detach())
    if tensor.is_cuda:
        return as_bytes(fetch(tensor))
    return as_bytes(tensor.resolve_conj().resolve_neg().contiguous())


def touches(output: Tensor, start: int, end: int) -> bool:
    """Whether the output may be written anywhere in the memory ``start:end``."""
    if output.is_contiguous():
        return output.data_ptr() < end and start < output.data_ptr() + output.nbytes
    storage = output.untyped_storage()
    return storage.data_ptr() < end and start < storage.data_ptr() + storage.nbytes()


def apart(tensor: Tensor, outputs: Sequence[Tensor], place: int = 0) -> Bytes:
    """``read``, but a copy made now where an output may be written into the tensor's own memory: the front
    of a result may stand there before the last of the tensor has been read.

    At ``place`` the tensor may stand: the same bytes are written there.
    """
    data = read(tensor)
    start = tensor.data_ptr()
    if start == place or not is_plain(tensor):
        return data
    return data.copy() if any(touches(out, start, start + tensor.nbytes) for out in outputs) else data


def joined(tensors: Sequence[Tensor], output: Tensor) -> Bytes:
    """The tensors' bytes one after the other: their own memory where it lies so, as views of one tensor do
    (``chunk``, ``split``), and ``output`` is elsewhere; else a copy made now."""
    start = tensors[0].data_ptr()  # the last one's would be 0 where that is empty
    if _adjacent(tensors) and not touches(output, start, start + sum(tensor.nbytes for tensor in tensors)):
        return read(tensors[0].detach().as_strided((sum(tensor.numel() for tensor in tensors),), (1,)))
    pieces = [read(tensor) for tensor in tensors]
    return pieces[0] if len(pieces) == 1 else np.concatenate(pieces)


def _adjacent(tensors: Sequence[Tensor]) -> bool:
    """Whether plain tensors of one dtype lie end to start in one storage, in this order."""
    first = tensors[0]
    if not first.numel() or not all(is_plain(t) and t.dtype == first.dtype for t in tensors):
        return False
    storage = first.untyped_storage().data_ptr()
    at = first.storage_offset()
    for tensor in tensors:
        if tensor.untyped_storage().data_ptr() != storage or tensor.storage_offset() != at:
            return False
        at += tensor.numel()
    return True


def premultiplied(tensor: Tensor, opts: Any) -> Tensor:
    """A new tensor: this one times the factor that the options (or the ``ReduceOp``) of a PREMUL_SUM carry.

    A factor is the rank's own business, others may have others, and a plain sum follows, as in NCCL. The
    factor is rounded to the tensor's dtype, and so is the product, once.
    """
    try:
        factor: Any = getattr(opts, "reduceOp", opts).factor
    except (AttributeError, RuntimeError):
        raise BadTensor(
            "PREMUL_SUM without a factor; make the op by torch.distributed._make_nccl_premul_sum(factor)"
        ) from None
    if not isinstance(factor, Tensor):
        factor = torch.tensor(factor, dtype=torch.float64)
    if factor.numel() != 1 or factor.is_complex():
        raise BadTensor(
            f"the factor of PREMUL_SUM must be one real number, got a tensor of shape "
            f"{tuple(factor.shape)} and {factor.dtype}"
        )
    tensor = tensor.detach()
    parts = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
    scale = factor.detach().reshape(()).to(tensor.device, parts.dtype)
    if parts.dtype in (torch.float32, torch.float64):
        product = parts * scale
    else:
        # Both are narrow enough for float32 to hold the product exactly; torch cannot multiply float8.
        product = (parts.float() * scale.float()).to(parts.dtype)
    return torch.view_as_complex(product) if tensor.is_complex() else product


# --------------------------------------------------------------------------- from bytes to tensor
def carried(tensor: Tensor) -> Tensor:
    carrier = _CARRIERS.get(tensor.dtype)
    return tensor if carrier is None else tensor.view(carrier)


def check_output(tensor: Tensor) -> None:
    """``BadTensor`` where elements (may) share memory, as expanded ones do: writing them has no meaning."""
    reach = 0
    axes = sorted((s, n) for n, s in zip(tensor.shape, tensor.stride(), strict=True) if n > 1)
    for stride, count in axes if tensor.numel() else ():
        # Smaller strides first: each axis must step beyond everything that the ones before it reach.
        if stride <= reach:
            raise BadTensor(
                f"the output tensor of shape {tuple(tensor.shape)} and strides "
                f"{tuple(tensor.stride())} has elements that share memory (an expanded tensor?); pass a "
                ".clone() or .contiguous() of it"
            )
        reach += stride * (count - 1)


def write_into(tensors: Sequence[Tensor]) -> tuple[list[Bytes], Callable[[], None] | None]:
    """Where result bytes for ``tensors`` go, and what puts them into place afterwards (None: nothing)."""
    sinks: list[Bytes] = []
    later: list[Callable[[], None]] = []
    for tensor in tensors:
        if is_plain(tensor):
            sinks.append(as_bytes(tensor))
            continue
        check_output(tensor)
        target = carried(tensor.detach())
        landing = Landing(target) if target.is_cuda else HostLanding(target)
        later.append(landing.put)
        sinks.append(as_bytes(landing.staged))
    if not later:
        return sinks, None

    def finish() -> None:
        for put in later:
            put()

    return sinks, finish


class HostLanding:
    """Where a result for a tensor with gaps or in another order is collected, and the way from there."""

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = tensor
        self.staged = torch.empty(tensor.shape, dtype=tensor.dtype)

    def put(self) -> None:
        with torch.inference_mode(self._tensor.is_inference()):  # only there may such a tensor be written
            self._tensor.copy_(self.staged)
