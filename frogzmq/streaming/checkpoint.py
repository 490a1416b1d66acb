"""Reads a safetensors checkpoint one tensor at a time, and remembers where each tensor came from.

The ``safetensors`` library does not report offsets, and the pages of its memory map stay resident.
"""

from __future__ import annotations

import json
import os
import weakref
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import EllipsisType
from typing import TypeAlias

import torch
from torch import Tensor

from frogzmq.base.platform import files
from frogzmq.errors import ConfigError
from frogzmq.fabric.store.states import SAFETENSORS_DTYPES
from frogzmq.streaming.buffers import new_buffer
from frogzmq.streaming.files import Region, WeightFile

_LENGTH_BYTES = 8
_MAX_HEADER_BYTES = 100_000_000  # the format's limit
STREAMABLE_DTYPES = {code: getattr(torch, name) for name, code in SAFETENSORS_DTYPES.items()}

_Origins: TypeAlias = dict[int, tuple["weakref.ref[torch.UntypedStorage]", Region]]
"""The storage and the place of each tensor that has been read, by its address."""


class StoredTensor:
    """A tensor that has not been read. A loader can use it in place of a safetensors slice."""

    def __init__(self, region: Region, shape: list[int], dtype: str, origins: _Origins) -> None:
        self._region = region
        self._shape = torch.Size(shape)
        self._dtype = dtype
        self._origins = origins
        self.nbytes = self._shape.numel() * STREAMABLE_DTYPES[dtype].itemsize

    def get_dtype(self) -> str:
        return self._dtype

    def get_shape(self) -> list[int]:
        return list(self._shape)

    def __getitem__(self, index: EllipsisType) -> Tensor:
        region = self._region
        tensor = region.file.read(region.offset, self._shape, STREAMABLE_DTYPES[self._dtype], new_buffer)
        if region.version is not None and region.file.version()[:2] != region.version[:2]:
            raise region.file.error("was modified")
        storage = tensor.untyped_storage()
        self._origins[storage.data_ptr()] = weakref.ref(storage), region
        return tensor[index]


class SafetensorsCheckpoint:
    """The files of a checkpoint.

    Attributes:
        tensors: The tensors of all files, by name. ``tensors[name][...]`` reads one.

    Raises:
        ConfigError: If a file is missing, incomplete or not in the safetensors format.
    """

    def __init__(self, paths: Iterable[str]) -> None:
        self._origins: _Origins = {}
        self.tensors: dict[str, StoredTensor] = {}
        for path in paths:
            try:
                self.tensors.update(self._list(WeightFile(files.open_file(Path(path), os.O_RDONLY), path)))
            except OSError as error:
                raise ConfigError(
                    f"Cannot read {path}: {error.strerror}. Check the file and its permissions."
                ) from None
            except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
                raise ConfigError(
                    f"{path} is incomplete, or is not a safetensors file. Download or copy it again."
                ) from None

    def _list(self, file: WeightFile) -> Iterator[tuple[str, StoredTensor]]:
        version = file.version()
        length = int.from_bytes(files.read_at(file.fd, _LENGTH_BYTES, 0), "little")
        header = json.loads(files.read_at(file.fd, min(length, _MAX_HEADER_BYTES), _LENGTH_BYTES))
        header.pop("__metadata__", None)
        files.bypass_cache(file.fd)
        for name, entry in header.items():
            if entry["dtype"] not in STREAMABLE_DTYPES:
                raise ConfigError(
                    f"Cannot stream from {file.name}, because {name} has the dtype {entry['dtype']}. Use an "
                    "unquantized checkpoint, or one with bitsandbytes' 4-bit weights."
                )
            start, end = (_LENGTH_BYTES + length + offset for offset in entry["data_offsets"])
            tensor = StoredTensor(Region(file, start, version), entry["shape"], entry["dtype"], self._origins)
            if end - start != tensor.nbytes or end > version[0]:
                raise ValueError(name)
            yield name, tensor

    def locate(self, tensor: Tensor) -> Region | None:
        """Return the place of a tensor in the files, or None if the loader has converted it."""
        if not tensor.is_cpu or not tensor.is_contiguous() or tensor._version:
            return None
        storage = tensor.untyped_storage()
        known = self._origins.get(storage.data_ptr())
        if known is None or known[0]() is not storage:  # the address may have been reused
            return None
        origin = known[1]
        return Region(origin.file, origin.offset + tensor.data_ptr() - storage.data_ptr(), origin.version)
