"""Fills host buckets with scaled gradients, and checks that those are finite.

An accelerator does the arithmetic itself, so the host only copies each value once, out of pinned memory.
"""

from __future__ import annotations

import cmath
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby, islice
from operator import attrgetter
from typing import NamedTuple

import torch
from torch import Tensor, nn

from frogzmq.devices.packing import MAX_COPIES_IN_FLIGHT, bounded_groups, unpack
from frogzmq.devices.staging import HostTransfer, ProducerStreams


class FiniteSums:
    """Finds NaN and infinity in tensors on any devices. Only ``are_finite`` waits, once for each device."""

    def __init__(self, tensors: Iterable[Tensor] = ()) -> None:
        self._sums: dict[torch.device, list[Tensor]] = {}
        for tensor in tensors:
            self.add(tensor)

    def add(self, tensor: Tensor) -> None:
        # A sum is much faster than `isfinite`, and overflows only for values that would ruin a model.
        dtype = torch.float32 if tensor.dtype == torch.float16 else None
        self._sums.setdefault(tensor.device, []).append(tensor.sum(dtype=dtype))

    def are_finite(self) -> bool:
        return all(cmath.isfinite(torch.stack(sums).sum().item()) for sums in self._sums.values())


class _Copy(NamedTuple):
    """A part of a bucket that is on its way from an accelerator."""

    bucket_index: int
    target: Tensor
    transfer: HostTransfer


class BucketFiller:
    """Multiplies gradients by ``factor``, and passes the buckets to ``send`` in the order of ``fill``.

    Attributes:
        streams: The streams that compute the gradients.
        sums: Covers the buckets that were sent, if ``checks`` is true.
        delay_s: The time that this has taken while no accelerator was computing.
    """

    def __init__(self, factor: float, send: Callable[[Tensor], None], *, checks: bool) -> None:
        self._factor = factor
        self._send = send
        self._checks = checks
        self._buckets: list[Tensor] = []
        self._sent = 0
        self._copies: deque[_Copy] = deque()
        self.streams = ProducerStreams()
        self.sums = FiniteSums()
        self.delay_s = 0.0

    def fill(self, bucket: Tensor, parameters: Sequence[nn.Parameter], views: Sequence[Tensor] = ()) -> None:
        """Start copying the parameters' gradients to a flat tensor. If this raises, it can be repeated.

        ``views`` saves the time of unpacking ``bucket``.
        """
        remaining_views = iter(views or unpack(bucket, parameters))
        start = 0
        for device, run in groupby(parameters, attrgetter("device")):
            on_device = list(run)
            parts = list(islice(remaining_views, len(on_device)))
            target = bucket.narrow(0, start, sum(map(Tensor.numel, parts)))
            start += len(target)
            with torch.no_grad():
                if not self._factor:
                    target.zero_()
                elif device.type == "cpu":
                    self._copy_on_host(target, parts, on_device)
                else:
                    self._start_copies(target, on_device)
        self._buckets.append(bucket)
        self._send_full_buckets()

    def _copy_on_host(self, target: Tensor, parts: list[Tensor], parameters: Sequence[nn.Parameter]) -> None:
        started_at = time.perf_counter()
        factor: Tensor | float = self._factor
        if target.dtype == torch.float32:  # torch would convert the number again for each parameter
            factor = target.new_tensor(factor)
        for parameter, part in zip(parameters, parts, strict=True):
            if (gradient := parameter.grad) is None:
                part.zero_()
            else:
                torch.mul(gradient, factor, out=part)
        if self._checks:
            self.sums.add(target)
        self._count_delay(started_at)

    def _start_copies(self, target: Tensor, parameters: Sequence[nn.Parameter]) -> None:
        self.streams.add(parameters[0])
        # On the stream of the copies, each group can reuse the device memory of the previous one.
        with self.streams.on_copy_stream(parameters[0].device):
            gradients = [
                weight.new_zeros(()).expand(weight.numel()) if weight.grad is None else weight.grad
                for weight in parameters
            ]
            for span, parts in bounded_groups(gradients):
                transfer = self._start_copy(parts, target[span])
                self._copies.append(_Copy(len(self._buckets), target[span], transfer))
                self.advance()

    def _start_copy(self, parts: list[Tensor], target: Tensor) -> HostTransfer:
        packed = torch.cat(parts, out=parts[0].new_empty(len(target)))
        packed = packed.mul_(self._factor).to(target.dtype)
        if self._checks:
            self.sums.add(packed)
        return HostTransfer(packed, is_from_copy_stream=True)

    def advance(self, max_in_flight: int = MAX_COPIES_IN_FLIGHT) -> None:
        """Take the copies that have arrived, and wait until at most ``max_in_flight`` remain."""
        while self._copies and (len(self._copies) > max_in_flight or self._copies[0].transfer.is_done()):
            copy = self._copies.popleft()
            pinned = copy.transfer.wait()
            started_at = time.perf_counter()
            copy.target.copy_(pinned)
            self._count_delay(started_at)
            self._send_full_buckets()

    def _send_full_buckets(self) -> None:
        full = self._copies[0].bucket_index if self._copies else len(self._buckets)
        for bucket in self._buckets[self._sent : full]:
            started_at = time.perf_counter()
            self._sent += 1
            self._send(bucket)
            self._count_delay(started_at)

    def _count_delay(self, started_at: float) -> None:
        if self.streams.are_idle():
            self.delay_s += time.perf_counter() - started_at
