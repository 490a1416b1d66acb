"""The buckets that hold a step's gradients, and the reuse of their memory from one step to the next."""

from __future__ import annotations

import mmap
import weakref
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from frogzmq.algorithms.quantize import decode_into
from frogzmq.base.platform.shared_memory import map_private
from frogzmq.devices.packing import copy_all, pack, unpack
from frogzmq.devices.transfers import CPU, PreparedUpload, moved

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


def as_real(flat: Tensor) -> Tensor:
    return torch.view_as_real(flat).view(-1) if flat.is_complex() else flat


def with_zeros(gradients: Sequence[Tensor | None], parameters: Sequence[Tensor]) -> list[Tensor]:
    """Replace missing gradients with zeros that take no memory."""
    return [
        parameter.new_zeros(()).expand(parameter.numel()) if gradient is None else gradient
        for gradient, parameter in zip(gradients, parameters, strict=True)
    ]


class Bucket(ABC):
    """The summed gradients of some parameters. ``device`` is an accelerator if any of them is on one."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self.parameters = parameters
        self.device = next((parameter.device for parameter in parameters if not parameter.is_cpu), CPU)

    @abstractmethod
    def on_device(self) -> list[Tensor]:
        """Return each parameter's gradient on ``device``. They are valid only while this bucket exists."""

    @abstractmethod
    def on_host(self, index: int) -> Tensor:
        """Return one gradient, which stays valid. Any thread may call this."""


class ExactBucket(Bucket):
    """Has the values in ``flat``, which is the bucket with this ``index`` in ``memory``."""

    def __init__(self, parameters: Sequence[Tensor], dtype: torch.dtype, memory: BucketMemory, index: int):
        super().__init__(parameters)
        self.flat = memory.empty(index, sum(map(Tensor.numel, parameters)), dtype)
        self.views = memory.borrow_views(index, self.flat, parameters)
        self.upload = PreparedUpload(self.flat, self.device)

    def on_device(self) -> list[Tensor]:
        if self.device == CPU:
            return self.views
        return unpack(pack(self.upload.take_sources(), self.device), self.parameters)

    def on_host(self, index: int) -> Tensor:
        view = self.views[index]
        return self.flat.as_strided(view.shape, view.stride(), view.storage_offset())


class QuantizedBucket(Bucket):
    """Has the values as they have arrived. The host decodes them only for a member that replays the step.

    Attributes:
        terms: For consecutive ranges of the values, the encoded rows whose sum they are.
    """

    def __init__(self, parameters: Sequence[Tensor], bits: int) -> None:
        super().__init__(parameters)
        self._bits = bits
        self.terms: list[tuple[slice, list[Tensor]]] = []

    def _decode(self, device: torch.device) -> list[Tensor]:
        size, dtype = sum(map(Tensor.numel, self.parameters)), self.parameters[0].dtype
        flat = torch.empty(size, dtype=dtype, device=device)
        for span, terms in self.terms:
            decode_into(as_real(flat[span]), [moved(rows, device) for rows in terms], self._bits)
        return unpack(flat, self.parameters)

    def on_device(self) -> list[Tensor]:
        return self._decode(self.device)

    @cached_property
    def _on_host(self) -> list[Tensor]:
        return self._decode(CPU)

    def on_host(self, index: int) -> Tensor:
        return self._on_host[index]


class BucketedGradients(Mapping[str, Tensor]):
    """Gradients in host memory, by name. ``buckets`` has the names of each bucket's parameters."""

    def __init__(self, buckets: dict[Bucket, list[str]], used: Iterable[str]) -> None:
        self._buckets = buckets
        self._used = dict.fromkeys(used)

    @cached_property
    def _places(self) -> dict[str, tuple[Bucket, int]]:
        return {name: (bucket, n) for bucket, names in self._buckets.items() for n, name in enumerate(names)}

    @property
    def nbytes(self) -> int:
        return sum(parameter.nbytes for bucket in self._buckets for parameter in bucket.parameters)

    def copy_to(self, targets: Mapping[str, Tensor], factor: float) -> None:
        """Overwrite the targets with the gradients times ``factor``, one bucket at a time."""
        for bucket, names in self._buckets.items():
            pairs = zip(names, bucket.on_device(), strict=True)
            copy_all(((targets[name], source) for name, source in pairs if name in targets), factor)
            del pairs  # the next bucket can reuse the device's memory

    def come_from_autocast(self) -> bool:
        """Return whether most float32 values end in a zero byte, judging by a sample of one bucket."""
        exact = [bucket.flat for bucket in self._buckets if isinstance(bucket, ExactBucket)]
        flat = max(exact, key=len, default=None)
        if flat is None or flat.dtype != torch.float32:
            return False
        bits = flat.numpy().view(np.uint32)[:: len(flat) // SAMPLED_VALUES | 1]
        return bool(2 * np.count_nonzero(bits & 0xFF) < np.count_nonzero(bits))

    def __getitem__(self, name: str) -> Tensor:
        if name not in self._used:
            raise KeyError(name)
        bucket, index = self._places[name]
        return bucket.on_host(index)

    def __iter__(self) -> Iterator[str]:
        return iter(self._used)

    def __len__(self) -> int:
        return len(self._used)
