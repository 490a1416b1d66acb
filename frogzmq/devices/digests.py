"""Hashes and samples a tensor without copying all of it."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor

from frogzmq.devices.conversion import Bytes, as_bytes, is_plain
from frogzmq.devices.transfers import download

PIECE_BYTES = 4 << 20  # of a tensor that is on a GPU or not contiguous
DIGEST_BYTES = 16


def _pieces(tensor: Tensor) -> Iterator[Bytes]:
    if type(tensor) is not Tensor:  # a subclass may have no memory of its own, and may not support slicing
        yield as_bytes(download(tensor))
    elif is_plain(tensor):
        yield as_bytes(tensor)
    elif tensor.nbytes <= PIECE_BYTES:
        yield as_bytes(download(tensor))
    else:
        rows = PIECE_BYTES * len(tensor) // tensor.nbytes
        for part in torch.split(tensor, rows) if rows else tensor.unbind():
            yield from _pieces(part)


def tensor_digest(tensor: Tensor) -> str:
    """Return a digest of a tensor's dtype, shape and values. Its device and strides do not matter."""
    hasher = blake3(f"{tensor.dtype} {list(tensor.shape)}".encode())
    for piece in _pieces(tensor.detach()):
        hasher.update(piece.data)
    return hasher.hexdigest(DIGEST_BYTES)


def sample_values(tensor: Tensor, count: int) -> Tensor:
    """Return up to ``count`` evenly spaced elements of a tensor."""
    tensor = tensor.detach()
    stride = tensor.numel() // count + 1
    if tensor.is_contiguous():
        return tensor.reshape(-1)[::stride]
    indices = np.unravel_index(np.arange(0, tensor.numel(), stride), tensor.shape)
    return tensor[tuple(map(torch.from_numpy, indices))]
