"""Reads blocks from disk and copies them to an accelerator, each in a background thread."""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import islice
from typing import TypeAlias

import torch
from torch import Tensor

from frogzmq.base.background import BackgroundThread
from frogzmq.base.platform import forks
from frogzmq.devices.accelerator import accelerator_of
from frogzmq.devices.streams import QueuedWork, current_streams
from frogzmq.devices.transfers import upload
from frogzmq.streaming.buffers import BufferPool
from frogzmq.streaming.files import Region
from frogzmq.streaming.placement import DEVICE_BUFFER_BLOCKS, Tier


@dataclass(eq=False)
class Weight:
    """A tensor that is not kept on the device.

    Attributes:
        block: The index of its block among the streamed ones.
        source: Its place on disk, or its values in RAM.
        derived_digests: The digests of its casts and views, by a description of them.
    """

    name: str
    block: int
    shape: torch.Size
    dtype: torch.dtype
    digest: str
    source: Region | Tensor
    derived_digests: dict[str, str] = field(default_factory=dict)

    @property
    def nbytes(self) -> int:
        return self.shape.numel() * self.dtype.itemsize


@dataclass(eq=False)
class Block:
    """The weights that are read together."""

    name: str
    tier: Tier
    weights: list[Weight] = field(default_factory=list)


Values: TypeAlias = dict[Weight, Tensor]


class Prefetcher:
    """Keeps the current block and the next one, and starts whatever transfers they need.

    Attributes:
        uploads: Whether values arrive on an accelerator. Otherwise they are in host memory, because the
            device is the CPU or allows no other thread.
        pid: The process that owns the threads and the buffers.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.uploads = device.type != "cpu" and accelerator_of(device).allows_threads
        self.pid = forks.current_pid()
        self._pool = BufferPool()
        self._reader = BackgroundThread("frogzmq-read")
        self._uploader = BackgroundThread("frogzmq-upload") if self.uploads else None
        self._window: dict[Block, Future[Values]] = {}
        self._read_ahead: dict[Block, Future[Values]] = {}  # in host memory, beyond the window
        self.bytes_read = 0
        self.read_s = 0.0
        self.upload_s = 0.0

    def advance(self, upcoming: Sequence[Block]) -> Future[Values]:
        """Return the values of the first block, and prepare for the following ones."""
        window = upcoming[:DEVICE_BUFFER_BLOCKS]
        # The disk is slower than the bus, so it must also work while blocks from RAM are computed.
        on_disk = (block for block in upcoming[DEVICE_BUFFER_BLOCKS:] if block.tier is Tier.DISK)
        read_ahead = list(islice(on_disk, 1)) if self.uploads else []
        _keep_only(self._window, window)
        _keep_only(self._read_ahead, [*window, *read_ahead])
        for block in window:
            if block not in self._window:
                self._window[block] = self._start(block)
        for block in read_ahead:
            if block not in self._read_ahead:
                self._read_ahead[block] = self._reader.submit(self._read, block)
        return self._window[window[0]]

    def clear(self) -> None:
        _keep_only(self._window, ())
        _keep_only(self._read_ahead, ())

    def _start(self, block: Block) -> Future[Values]:
        if block.tier is Tier.DISK:
            on_host = self._read_ahead.pop(block, None) or self._reader.submit(self._read, block)
        else:
            on_host = Future()
            on_host.set_result(
                {weight: weight.source for weight in block.weights if isinstance(weight.source, Tensor)}
            )
        if self._uploader is None:
            return on_host
        # The tensors belong to this thread's stream, so their memory is not reused while its kernels read it.
        with torch.inference_mode(False):
            targets = {
                weight: torch.empty(weight.shape, dtype=weight.dtype, device=self._device)
                for weight in block.weights
            }
        queued = QueuedWork(current_streams([self._device]))
        return self._uploader.submit(self._upload, on_host, targets, queued)

    def _read(self, block: Block) -> Values:
        started = time.perf_counter()
        values = {
            weight: weight.source.read(weight.shape, weight.dtype, weight.digest, self._pool.take)
            for weight in block.weights
            if isinstance(weight.source, Region)
        }
        self.bytes_read += sum(weight.nbytes for weight in values)
        self.read_s += time.perf_counter() - started
        return values

    def _upload(self, on_host: Future[Values], targets: Values, queued: QueuedWork) -> Values:
        values = on_host.result()
        queued.wait()  # those kernels may still use the targets' memory, which is not the bus's time
        started = time.perf_counter()
        with queued.followed(to_host=False):
            for weight, target in targets.items():
                upload([values[weight]], target)
        self.upload_s += time.perf_counter() - started
        return targets


def _keep_only(futures: dict[Block, Future[Values]], wanted: Sequence[Block]) -> None:
    for block in futures.keys() - wanted:
        futures.pop(block).cancel()
