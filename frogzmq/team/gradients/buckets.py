"""Reuses the host memory of gradient buckets from one step to the next."""

from __future__ import annotations

import mmap
import weakref
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from frogzmq.base.platform.shared_memory import map_private
from frogzmq.devices.packing import unpack

SAMPLED_VALUES = 1000


@dataclass
class _Block:
    memory: mmap.mmap
    dtype: torch.dtype
    views: list[Tensor] | None = None


class BucketMemory:
    """Allocates buckets, and keeps the memory of at most one unused copy of each.

    A bucket becomes part of a step's result, which other threads may send to a joining member for any length
    of time. Its memory is therefore reused only after the last tensor or array that refers to it is gone.

    The memory does not come from ``malloc``. Buckets outlive the activations that are allocated around them,
    so they would fragment the heap.
    """

    def __init__(self) -> None:
        self._unused: dict[int, _Block] = {}  # by bucket index
        self._latest = weakref.WeakValueDictionary[int, _Block]()

    def empty(self, index: int, numel: int, dtype: torch.dtype) -> Tensor:
        """Return an uninitialized flat tensor for the bucket with this index."""
        nbytes = numel * dtype.itemsize
        if not nbytes:
            return torch.empty(0, dtype=dtype, device="cpu")
        block = self._unused.pop(index, None)
        if block is None or (len(block.memory), block.dtype) != (nbytes, dtype):
            block = _Block(map_private(nbytes), dtype)
        self._latest[index] = block
        owner = np.frombuffer(block.memory, np.uint8)  # the tensor's storage keeps it alive
        weakref.finalize(owner, self._unused.__setitem__, index, block).atexit = False
        return torch.frombuffer(owner, dtype=dtype)

    def borrow_views(self, index: int, bucket: Tensor, parameters: Sequence[Tensor]) -> list[Tensor]:
        """Return a view for each parameter of the latest ``bucket``. They are valid only while that exists.

        They are reused with the memory, because creating thousands of them takes longer than filling them.
        """
        if not bucket.numel():
            return unpack(bucket, parameters)
        block = self._latest[index]
        if block.views is None:
            block.views = unpack(torch.frombuffer(block.memory, dtype=block.dtype), parameters)
        return block.views


class BucketedGradients(Mapping[str, Tensor]):
    """Gradients by name. Each keeps its bucket alive, whereas those in ``borrowed`` need this mapping."""

    def __init__(self, borrowed: dict[str, Tensor], buckets: dict[str, Tensor]) -> None:
        self.borrowed = borrowed
        self._buckets = buckets  # by the name of each of their gradients

    @property
    def nbytes(self) -> int:
        return sum(view.nbytes for view in self.borrowed.values())

    def come_from_autocast(self) -> bool:
        """Return whether most float32 values end in a zero byte, judging by a sample of one bucket."""
        bucket = max(set(self._buckets.values()), key=len, default=None)
        if bucket is None or bucket.dtype != torch.float32:
            return False
        bits = bucket.numpy().view(np.uint32)[:: len(bucket) // SAMPLED_VALUES | 1]
        return bool(2 * np.count_nonzero(bits & 0xFF) < np.count_nonzero(bits))

    def __getitem__(self, name: str) -> Tensor:
        view = self.borrowed[name]
        return self._buckets[name].as_strided(view.shape, view.stride(), view.storage_offset())

    def __iter__(self) -> Iterator[str]:
        return iter(self.borrowed)

    def __len__(self) -> int:
        return len(self.borrowed)
