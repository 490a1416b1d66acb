"""Checks the tensors of a collective, and provides their input and output buffers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from frogzmq.backend.errors import BadTensor, UnsupportedType
from frogzmq.base.types import DTYPES
from frogzmq.devices.accelerator import is_accelerator
from frogzmq.devices.conversion import (
    TORCH_DTYPES,
    Bytes,
    as_bytes,
    is_plain,
)
from frogzmq.devices.staging import Staging


class Buffers(NamedTuple):
    """What the peer reads and writes for an operation. ``staging`` is None if all its tensors are plain."""

    src: Bytes | None
    sinks: Sequence[Bytes]
    staging: Staging | None = None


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


def concat_bytes(tensors: Sequence[Tensor], outputs: Sequence[Tensor], safe_address: int = 0) -> Bytes:
    """Return the concatenated bytes of plain tensors.

    The result is a view if they are adjacent in memory, as the results of ``chunk`` and ``split`` are. It is
    a copy if one of ``outputs`` may overlap them, because an op may write its result before it has read all
    of its input. ``safe_address`` is an exception: an all-gather writes this rank's input there unchanged.
    """
    first = tensors[0]  # An empty last tensor would have address 0.
    start = first.data_ptr()
    end = start + sum(tensor.nbytes for tensor in tensors)
    if start == safe_address or not any(may_overlap(output, start, end) for output in outputs):
        if len(tensors) == 1:
            return as_bytes(first)
        if _are_adjacent(tensors):
            return as_bytes(first.detach().as_strided((sum(tensor.numel() for tensor in tensors),), (1,)))
    return np.concatenate([as_bytes(tensor) for tensor in tensors])


def _are_adjacent(tensors: Sequence[Tensor]) -> bool:
    """Return whether the tensors have one dtype, and follow each other in one storage."""
    first = tensors[0]
    if not first.numel() or not all(t.dtype == first.dtype for t in tensors):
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


def buffers_for(
    inputs: Sequence[Tensor], outputs: Sequence[Tensor], *, in_place: bool = False, safe_address: int = 0
) -> Buffers:
    """Return the buffers of an op. With ``in_place``, one staged buffer may serve as input and output."""
    if all(map(is_plain, inputs)) and all(map(is_plain, outputs)):
        src = concat_bytes(inputs, outputs, safe_address) if inputs else None
        return Buffers(src, [as_bytes(tensor) for tensor in outputs])
    for tensor in outputs:
        check_output(tensor)
    staging = Staging([*inputs, *outputs])
    src = staging.add_inputs(inputs) if inputs else None
    sinks = [staging.add_outputs(outputs, src if in_place else None)] if outputs else []
    return Buffers(src, sinks, staging)
