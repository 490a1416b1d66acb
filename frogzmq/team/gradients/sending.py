"""Fills buckets with scaled gradients, and sums them over the members.

An accelerator does the arithmetic itself, and a background thread takes the result from pinned memory to the
peer. A bucket leaves the device only when the network has nearly caught up, which bounds that memory.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress

import torch
from torch import Tensor

from frogzmq.backend.buffers import dtype_name
from frogzmq.base.background import BackgroundThread
from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.devices import packing
from frogzmq.devices.conversion import as_bytes
from frogzmq.devices.streams import QueuedWork, Streams, current_streams
from frogzmq.devices.transfers import bounded_groups, download, pinned_buffer
from frogzmq.errors import FrogError
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.client.handles import OpHandle
from frogzmq.fabric.client.progress import progress
from frogzmq.fabric.client.segments import Series
from frogzmq.team.gradients.buckets import ExactBucket, as_real, with_zeros

MAX_BYTES_AHEAD = 40 << 20  # The limit on posted bytes without a result. It exceeds the segments in flight.


def fill(bucket: ExactBucket, gradients: Sequence[Tensor | None], factor: float) -> tuple[Tensor, bool]:
    """Return the gradients times ``factor`` as a flat host tensor, and whether that is finite."""
    flat = bucket.flat
    if all(parameter.is_cpu for parameter in bucket.parameters):
        scale: Tensor | float = factor
        if flat.dtype == torch.float32:  # torch would convert the number again for each parameter
            scale = flat.new_tensor(factor)
        for gradient, view in zip(gradients, bucket.views, strict=True):
            if gradient is None:
                view.zero_()
            else:
                torch.mul(gradient.detach(), scale, out=view)
        return flat, packing.are_finite([flat])
    pinned = pinned_buffer(bucket.device, len(flat), flat.dtype)
    flat = flat if pinned is None else pinned
    is_finite = True
    for span, parts in bounded_groups(with_zeros(gradients, bucket.parameters), packing.MAX_PACKED_BYTES):
        packed = packing.pack(parts, bucket.device).mul_(factor).to(flat.dtype)
        download(packed, flat[span])
        is_finite &= packing.are_finite([packed])
    return flat, is_finite


class BucketSender:
    """Sums buckets of gradients times ``factor``, in the order of ``send``. Errors wait for ``flush``.

    Without a ``thread``, the caller does the work.

    Attributes:
        streams: The streams that compute the gradients.
        is_finite: Whether the buckets that were posted are free of NaN and infinity.
        delay_s: The time for which the host's work has held up the backward pass.
    """

    def __init__(self, group: GroupHandle, factor: float, thread: BackgroundThread | None) -> None:
        self._group = group
        self._factor = factor
        self._thread = thread
        self._waiting: deque[tuple[ExactBucket, list[Tensor | None], QueuedWork]] = deque()
        self._posted: deque[tuple[ExactBucket, OpHandle | Series]] = deque()
        self._arrived: list[ExactBucket] = []
        self.streams: Streams = set()
        self.is_finite = True
        self.delay_s = 0.0

    def send(self, bucket: ExactBucket) -> None:
        """Start summing the gradients that the bucket's parameters have now."""
        self.streams |= current_streams(parameter.device for parameter in bucket.parameters)
        gradients = [parameter.grad for parameter in bucket.parameters] if self._factor else []
        self._waiting.append((bucket, gradients, QueuedWork(self.streams)))
        with suppress(FrogError, torch.OutOfMemoryError):  # the next call tries again
            self._start(self._post_waiting)

    def discard(self) -> None:
        """Release the gradients. The other members are summing the buckets, so they get zeros instead."""
        self._factor = 0.0
        for _, gradients, _ in self._waiting.copy():
            gradients.clear()

    def flush(self) -> None:
        """Wait until all buckets are posted, and start taking their results."""
        started_at = time.monotonic()
        if posting := self._start(self._post_waiting):
            posting.result()  # its waits end with the operations' timeout
            progress.waited_s += time.monotonic() - started_at
            self._start(self._prepare_results)

    def wait(self) -> None:
        """Wait until the buckets hold their sums. Call ``flush`` first."""
        if preparing := self._start(lambda: None):
            preparing.result()
        for _, op in self._posted:
            op.wait()

    def _start(self, job: Callable[[], None]) -> Future[None] | None:
        if self._thread is not None:
            return self._thread.submit(job)
        job()
        return None

    def _post_waiting(self) -> None:
        while self._waiting:
            while self._thread and sum(bucket.flat.nbytes for bucket, _ in self._posted) > MAX_BYTES_AHEAD:
                self._receive_oldest(lambda: None)
            self._post(*self._waiting[0])
            self._waiting.popleft()

    def _post(self, bucket: ExactBucket, gradients: list[Tensor | None], queued: QueuedWork) -> None:
        started_at = time.perf_counter()
        if gradients := gradients.copy():  # `discard` may clear them
            queued.wait()  # the previous step's uploads have then released their pinned memory
            with queued.followed(to_host=True):
                source, is_finite = fill(bucket, gradients, self._factor)
            self.is_finite &= is_finite
        else:
            source = bucket.flat.zero_()
        if bucket.device.type != "cpu":  # the copy has included the wait for the backward pass
            started_at = time.perf_counter()
        if self._group.size == 1:
            bucket.flat.copy_(source)
            return
        result = as_real(bucket.flat)
        descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, dtype_name(result), (len(result),))
        self._posted.append((bucket, self._group.post(descriptor, as_bytes(source), [as_bytes(result)])))
        if self._thread is None:
            self.delay_s += time.perf_counter() - started_at

    def _receive_oldest(self, meanwhile: Callable[[], None]) -> None:
        bucket, op = self._posted[0]
        for segment in op.ops if isinstance(op, Series) else [op]:
            meanwhile()
            self._group.wait_in_background(segment)
            segment.wait()  # raises its error
        self._arrived.append(bucket)
        self._posted.popleft()

    def _prepare_results(self) -> None:
        """Use the pinned memory that the inputs release. ``.grad`` must survive a failed exchange."""

        def prepare() -> None:
            for bucket in self._arrived:
                bucket.upload.prepare()

        while self._posted:
            self._receive_oldest(prepare)
