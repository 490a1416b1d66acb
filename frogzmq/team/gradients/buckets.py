"""Reuses the host memory of gradient buckets from one step to the next."""

from __future__ import annotations

import mmap
import weakref

import numpy as np
import torch
from torch import Tensor

from frogzmq.base.platform.shared_memory import map_private


class BucketMemory:
    """Allocates buckets, and keeps the memory of at most one unused copy of each.

    A bucket becomes part of a step's result, which other threads may send to a joining member for any length
    of time. Its memory is therefore reused only after the last tensor or array that refers to it is gone.

    The memory does not come from ``malloc``. Buckets outlive the activations that are allocated around them,
    so they would fragment the heap.
    """

    def __init__(self) -> None:
        self._unused: dict[int, mmap.mmap] = {}  # by bucket index

    def empty(self, index: int, numel: int, dtype: torch.dtype) -> Tensor:
        """Return an uninitialized flat tensor for the bucket with this index."""
        nbytes = numel * dtype.itemsize
        if not nbytes:
            return torch.empty(0, dtype=dtype, device="cpu")
        memory = self._unused.pop(index, None)
        if memory is None or len(memory) != nbytes:
            memory = map_private(nbytes)
        owner = np.frombuffer(memory, np.uint8)  # the tensor's storage keeps it alive
        weakref.finalize(owner, self._unused.__setitem__, index, memory).atexit = False
        return torch.frombuffer(owner, dtype=dtype)
