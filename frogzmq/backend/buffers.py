"""Checks the tensors of a collective, and provides their input and output buffers."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from frogzmq.backend.errors import BadTensor, UnsupportedType
from frogzmq.base.types import DTYPES
from frogzmq.devices.accelerator import is_accelerator, need_one_thread
from frogzmq.devices.conversion import (
    TORCH_DTYPES,
    Bytes,
    as_bytes,
    as_carrier_dtype,
    is_plain,
    read_bytes,
)
from frogzmq.devices.staging import OutputStaging

_deferred_write_backs: deque[Callable[[], None]] = deque()


def dtype_name(tensor: Tensor) -> str:
    """Return frogzmq's name for the tensor's dtype.

    Raises:
        UnsupportedType: If the tensor is not dense, is quantized, or has an unsupported dtype or device.
    """
    if tensor.is_nested:
        raise UnsupportedType(
            "Nested tensors are not supported. Pass the result of .unbind() or .to_padded_tensor() instead."
        )
    if tensor.layout is not torch.strided:
        raise UnsupportedType(
            f"Tensors with layout {tensor.layout} are not supported. Call .to_dense() before the collective."
        )
    dtype = TORCH_DTYPES.get(tensor.dtype)
    if tensor.is_quantized:
        raise UnsupportedType(
            f"Quantized tensors ({tensor.dtype}) are not supported, because their scale is not part of "
            "their data. Pass the result of .int_repr() or .dequantize() instead."
        )
    if dtype is None:
        raise UnsupportedType(
            f"The dtype {tensor.dtype} is not supported. The supported dtypes are {', '.join(DTYPES)}."
        )
    if not (tensor.is_cpu or is_accelerator(tensor.device)):
        raise UnsupportedType(
            f"Tensors on {tensor.device} are not supported. Use a tensor on the CPU or on an accelerator."
        )
    return dtype.name


def may_overlap(output: Tensor, start: int, end: int) -> bool:
    """Return whether writing to ``output`` may modify the address range ``start:end``."""
    if output.is_contiguous():
        return output.data_ptr() < end and start < output.data_ptr() + output.nbytes
    storage = output.untyped_storage()
    return storage.data_ptr() < end and start < storage.data_ptr() + storage.nbytes()


def read_unaliased(tensor: Tensor, outputs: Sequence[Tensor], safe_address: int = 0) -> Bytes:
    """Return the tensor's bytes, as a copy if one of ``outputs`` may overlap the tensor.

    The copy is needed because an op may start writing its result before it has read all of its input.

    ``safe_address`` is the address in the output to which the op writes this rank's input unchanged, as an
    all-gather does, or 0 if there is none. A tensor that already starts at that address needs no copy.
    """
    data = read_bytes(tensor)
    start = tensor.data_ptr()
    if start == safe_address or not is_plain(tensor):
        return data
    return data.copy() if any(may_overlap(out, start, start + tensor.nbytes) for out in outputs) else data


def concat_bytes(tensors: Sequence[Tensor], output: Tensor) -> Bytes:
    """Return the concatenated bytes of ``tensors``.

    The result is a view if the tensors are adjacent in memory, as the results of ``chunk`` and ``split`` are,
    and do not overlap ``output``. Otherwise they are copied into a new array, unless there is only one.
    """
    start = tensors[0].data_ptr()  # Use the first tensor, because an empty last tensor would have address 0.
    end = start + sum(tensor.nbytes for tensor in tensors)
    if _are_adjacent(tensors) and not may_overlap(output, start, end):
        return read_bytes(tensors[0].detach().as_strided((sum(tensor.numel() for tensor in tensors),), (1,)))
    pieces = [read_bytes(tensor) for tensor in tensors]
    return pieces[0] if len(pieces) == 1 else np.concatenate(pieces)


def _are_adjacent(tensors: Sequence[Tensor]) -> bool:
    """Return whether the tensors are plain, have one dtype, and follow each other in one storage."""
    first = tensors[0]
    if not first.numel() or not all(is_plain(t) and t.dtype == first.dtype for t in tensors):
        return False
    storage = first.untyped_storage().data_ptr()
    expected_offset = first.storage_offset()
    for tensor in tensors:
        if tensor.untyped_storage().data_ptr() != storage or tensor.storage_offset() != expected_offset:
            return False
        expected_offset += tensor.numel()
    return True


def premultiplied(tensor: Tensor, opts: Any) -> Tensor:
    """Return a new tensor that is ``tensor`` times the PREMUL_SUM factor in ``opts`` (or in a ``ReduceOp``).

    As in NCCL, each rank applies its own factor, which may differ between ranks, and an ordinary sum follows.
    The factor is rounded to the tensor's dtype, and the product is rounded once.
    """
    op = getattr(opts, "reduceOp", opts)
    try:
        # Older releases of torch expose the factor only for pickling.
        factor: Any = op.factor if hasattr(type(op), "factor") else op.__getstate__()[1]
    except (AttributeError, RuntimeError, TypeError):
        raise BadTensor(
            "PREMUL_SUM requires a factor. Create the reduce op with "
            "torch.distributed._make_nccl_premul_sum(factor)."
        ) from None
    if not isinstance(factor, Tensor):
        factor = torch.tensor(factor, dtype=torch.float64, device="cpu")
    if factor.numel() != 1 or factor.is_complex():
        raise BadTensor(
            f"The PREMUL_SUM factor must be a single real number, but got a tensor of shape "
            f"{tuple(factor.shape)} and dtype {factor.dtype}."
        )
    tensor = tensor.detach()
    real_view = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
    # Round the factor before moving it, because MPS has no float64.
    scale = factor.detach().reshape(()).to(real_view.dtype).to(tensor.device)
    if real_view.dtype in (torch.float32, torch.float64):
        product = real_view * scale
    else:
        # Multiply in float32, which holds the product of two narrow floats exactly. torch cannot multiply
        # float8 directly.
        product = (real_view.float() * scale.float()).to(real_view.dtype)
    return torch.view_as_complex(product) if tensor.is_complex() else product


def check_output(tensor: Tensor) -> None:
    """Raise ``BadTensor`` if the tensor's elements may share memory, as those of an expanded tensor do.

    Writing a result to such a tensor has no defined outcome.
    """
    if not tensor.numel():
        return
    max_offset = 0
    axes = sorted((s, n) for n, s in zip(tensor.shape, tensor.stride(), strict=True) if n > 1)
    for stride, count in axes:
        # The axes are sorted by stride. Each stride must exceed the largest offset that earlier axes reach.
        if stride <= max_offset:
            raise BadTensor(
                f"The output tensor with shape {tuple(tensor.shape)} and strides {tuple(tensor.stride())} "
                "has elements that share memory, as an expanded tensor does. Pass the result of .clone() "
                "or .contiguous() instead."
            )
        max_offset += stride * (count - 1)


def output_buffers(
    tensors: Sequence[Tensor], *, keep_contents: bool = False
) -> tuple[list[Bytes], Callable[[], None] | None]:
    """Prepare ``tensors`` to receive a result. With ``keep_contents``, the buffers start with their data.

    Returns one byte buffer per tensor, and a function to call once the buffers are filled. That function
    copies staged results into the tensors that are not plain. It is None if all tensors are plain. Any thread
    may call it. If the device does not allow that, it leaves the copy to ``run_deferred_write_backs``.
    """
    sinks: list[Bytes] = []
    write_backs: list[Callable[[], None]] = []
    for tensor in tensors:
        if is_plain(tensor):
            sinks.append(as_bytes(tensor))
            continue
        check_output(tensor)
        staging = OutputStaging(as_carrier_dtype(tensor.detach()), keep_contents=keep_contents)
        write_backs.append(staging.write_back)
        sinks.append(as_bytes(staging.staged))
    if not write_backs:
        return sinks, None

    def finish() -> None:
        for write_back in write_backs:
            write_back()

    if not need_one_thread(tensors):
        return sinks, finish
    run_deferred_write_backs(tensors)  # bounds the queue if the caller never waits
    return sinks, partial(_deferred_write_backs.append, finish)


def run_deferred_write_backs(outputs: Sequence[Tensor]) -> None:
    """Copy the results that have reached the host to their devices, if this thread may use those.

    ``outputs`` are the tensors that the caller is dealing with. The main thread also copies the results when
    it deals with others, so that a barrier completes earlier operations as it does on the CPU.
    """
    if _deferred_write_backs and (
        threading.current_thread() is threading.main_thread() or need_one_thread(outputs)
    ):
        while _deferred_write_backs:
            _deferred_write_backs.popleft()()
