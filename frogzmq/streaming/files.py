"""The files from which weights are read: a checkpoint's own, and a temporary one for converted weights."""

from __future__ import annotations

import os
import tempfile
import weakref
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from frogzmq.base.files import explain_os_errors
from frogzmq.base.platform import files
from frogzmq.base.platform.files import DIRECT_READ_ALIGNMENT
from frogzmq.base.platform.shared_memory import is_memory_backed
from frogzmq.devices.conversion import Bytes, as_bytes
from frogzmq.devices.digests import tensor_digest
from frogzmq.errors import ConfigError, IntegrityError, StoreFull

Version = tuple[int, int, int]  # a file's size, and the times of its last modification and status change
Allocator = Callable[[int], Bytes]
_OTHER_FOLDER = "To use another disk, pass offload_folder= or set HF_HOME."


def _round_up(size: int) -> int:
    return -(-size // DIRECT_READ_ALIGNMENT) * DIRECT_READ_ALIGNMENT


class WeightFile:
    """An open file. It owns the descriptor ``fd``, and ``name`` appears in messages."""

    def __init__(self, fd: int, name: str) -> None:
        weakref.finalize(self, os.close, fd)
        self.fd = fd
        self.name = name
        self._has_name = os.fstat(fd).st_nlink > 0

    def error(self, problem: str) -> IntegrityError:
        return IntegrityError(
            f"The file {self.name} {problem} while the model was streaming its weights from it. Restore the "
            "file, keep it unchanged during training, and start the script again."
        )

    def version(self) -> Version:
        """Return a value that changes with the file's content.

        Raises:
            IntegrityError: If the file has been deleted or replaced.
        """
        try:
            status = os.fstat(self.fd)
        except OSError as error:
            raise self.error(f"became unreadable ({error.strerror})") from None
        if self._has_name and not status.st_nlink:
            raise self.error("was deleted or replaced")
        return status.st_size, status.st_mtime_ns, status.st_ctime_ns

    def read(self, offset: int, shape: Sequence[int], dtype: torch.dtype, allocate: Allocator) -> Tensor:
        """Read a contiguous tensor into a buffer from ``allocate``, which the tensor keeps alive.

        Raises:
            IntegrityError: If the file is too short, or cannot be read.
        """
        count = torch.Size(shape).numel()
        if not count:
            return torch.empty(tuple(shape), dtype=dtype, device="cpu")
        size = count * dtype.itemsize
        start = offset % DIRECT_READ_ALIGNMENT
        buffer = allocate(_round_up(size) + DIRECT_READ_ALIGNMENT)
        self._fill(buffer.data[: _round_up(start + size)], offset - start, start + size)
        if start % dtype.itemsize:  # older safetensors files do not align their tensors
            buffer[:size], start = buffer[start : start + size], 0
        return torch.frombuffer(buffer, dtype=dtype, count=count, offset=start).view(tuple(shape))

    def _fill(self, view: memoryview, offset: int, needed: int) -> None:
        filled = 0
        while filled < needed:
            if self.version()[0] < offset + needed:
                raise self.error("was truncated")
            try:
                count = files.read_into(self.fd, view[filled:], offset + filled)
            except OSError as error:
                raise self.error(f"became unreadable ({error.strerror})") from None
            if not count:
                raise self.error("was truncated")
            filled += count


@dataclass(eq=False)
class Region:
    """The place of one tensor in a file. ``version`` is the file's when it had the tensor's ``digest``."""

    file: WeightFile
    offset: int
    version: Version | None  # None if no other process can change the file

    def read(self, shape: Sequence[int], dtype: torch.dtype, digest: str, allocate: Allocator) -> Tensor:
        """Read the tensor. It is hashed only if the file shows signs of a change.

        Raises:
            IntegrityError: If its values have changed, or cannot be read.
        """
        tensor = self.file.read(self.offset, shape, dtype, allocate)
        if self.version is not None and (version := self.file.version()) != self.version:
            if tensor_digest(tensor) != digest:
                raise self.file.error("was modified")
            self.version = version
        return tensor


class OffloadFile:
    """Holds the weights that the loader has converted. The system deletes it when the process ends."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.size = 0
        self._file: WeightFile | None = None

    def append(self, tensor: Tensor) -> Region:
        """Write a contiguous tensor that is in host memory.

        Raises:
            StoreFull: If the disk is full.
            ConfigError: If the directory is in RAM, or cannot be written.
        """
        with self._explaining_errors():
            file = self._file = self._file or self._create()
            files.write_at(file.fd, as_bytes(tensor).data, self.size)
        region = Region(file, self.size, None)
        self.size += _round_up(tensor.nbytes)
        return region

    def finish(self) -> None:
        """Prepare the file for reading. Nothing can be appended afterward."""
        if self._file is not None:
            with self._explaining_errors():
                os.fsync(self._file.fd)  # a network file system reports a full disk only now
            files.bypass_cache(self._file.fd)

    def _create(self) -> WeightFile:
        self.directory.mkdir(parents=True, exist_ok=True)
        if is_memory_backed(self.directory):
            raise ConfigError(
                f"The converted weights that exceed the budget cannot be kept in {self.directory}, because "
                f"that directory is itself in RAM. {_OTHER_FOLDER}"
            )
        with tempfile.TemporaryFile(dir=self.directory, prefix="frogzmq-weights-") as file:
            return WeightFile(os.dup(file.fileno()), f"of converted weights in {self.directory}")

    def _explaining_errors(self) -> AbstractContextManager[None]:
        problem = f"Cannot write the converted weights to {self.directory}"
        return explain_os_errors(problem, self.directory, _OTHER_FOLDER, if_full=StoreFull)
