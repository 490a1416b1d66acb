"""Converts tensors to byte arrays, copying device and non-contiguous tensors to host memory.

A tensor is *plain* if its memory can be used directly as its bytes (see ``is_plain``).
"""

from __future__ import annotations

from typing import TypeAlias

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from frogzmq.base.types import DTYPES, DType
from frogzmq.devices.transfers import download

Bytes: TypeAlias = npt.NDArray[np.uint8]
"""A tensor's elements in logical (row-major) order. Strides are ignored, since they may differ by rank."""

TORCH_DTYPES: dict[torch.dtype, DType] = {
    getattr(torch, name): row for name, row in DTYPES.items() if hasattr(torch, name)
}
_CARRIER_DTYPES: dict[torch.dtype, torch.dtype] = {
    dtype: {1: torch.uint8, 2: torch.int16, 4: torch.int32}[row.itemsize]
    for dtype, row in TORCH_DTYPES.items()
    if row.kind == "opaque"
}
"""Maps each opaque dtype to the integer dtype of the same size that carries its bits.

An *opaque* dtype, such as ``bits8`` or ``uint4``, is one that torch can store but not compute with. For some
of them, torch cannot even copy between tensors with different strides.
"""


def is_plain(tensor: Tensor) -> bool:
    """Return whether the tensor is in host memory that holds exactly its elements, in logical order."""
    return tensor.is_cpu and tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg()


class _TensorMemory:
    """Exposes a tensor's memory to numpy through the array interface, and keeps the tensor alive."""

    __slots__ = ("__array_interface__", "tensor")

    def __init__(self, tensor: Tensor, size: int) -> None:
        self.tensor = tensor
        data = tensor.data_ptr(), False  # (address, read-only)
        self.__array_interface__ = {"shape": (size,), "typestr": "|u1", "data": data, "version": 3}


def as_bytes(plain: Tensor) -> Bytes:
    """Return a zero-copy, one-dimensional byte view of a plain tensor. The view keeps the tensor alive."""
    size = plain.nbytes
    if not size:
        return np.empty(0, np.uint8)
    # `.numpy()` would take three times as long and supports fewer dtypes. It also permanently prevents the
    # storage from being resized, which FSDP does to its parameters.
    return np.asarray(_TensorMemory(plain, size))


def read_bytes(tensor: Tensor) -> Bytes:
    """Return the tensor's elements as bytes: a view if the tensor is plain, and a copy otherwise."""
    return as_bytes(tensor if is_plain(tensor) else download(as_carrier_dtype(tensor.detach())))


def as_carrier_dtype(tensor: Tensor) -> Tensor:
    """View a tensor with an opaque dtype as integers of the same size. Other tensors are returned as is."""
    carrier = _CARRIER_DTYPES.get(tensor.dtype)
    return tensor if carrier is None else tensor.view(carrier)
