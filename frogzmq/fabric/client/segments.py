"""Splits a large collective into smaller operations, called *segments*, and limits how many are in flight."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from math import prod

from frogzmq.base.platform import forks
from frogzmq.base.types import SEGMENTED, Descriptor, Order
from frogzmq.errors import FrogError
from frogzmq.fabric.client.handles import HandleGroup, OpHandle
from frogzmq.fabric.memory.client import Bytes
from frogzmq.fabric.wire.messages.groups import JoinGroup

SEGMENT_BYTES = 128 << 20  # smaller segments were no faster: 8 to 32 MiB cost up to 10% on one machine
MAX_SEGMENTS_IN_FLIGHT = 2  # per group, so that one segment is copied while the other is being transferred
# Between machines, 64 MiB in flight keep the links busy. More would only be a second copy of the gradients.
NETWORK_SEGMENT_BYTES = 16 << 20
NETWORK_SEGMENTS_IN_FLIGHT = 4


def needs_segments(descriptor: Descriptor, order: Order, segment_bytes: int | None = None) -> bool:
    """Return whether an op is split into segments of at most ``segment_bytes``, or else ``SEGMENT_BYTES``.

    Ops in ``gloo`` order are never split, because their result depends on each element's position in the
    tensor.
    """
    splittable = descriptor.kind in SEGMENTED and not descriptor.segment
    return splittable and descriptor.nbytes > (segment_bytes or SEGMENT_BYTES) and order != Order.GLOO


def split_descriptor(descriptor: Descriptor, segment_bytes: int | None = None) -> Iterator[Descriptor]:
    """Split an op into segments of nearly equal size, and yield their descriptors."""
    count = -(-descriptor.nbytes // (segment_bytes or SEGMENT_BYTES))
    segment_numel = -(-descriptor.numel // count)
    common_fields = descriptor.kind, descriptor.reduce, descriptor.dtype, descriptor.shape, descriptor.root
    for start in range(0, descriptor.numel, segment_numel):
        segment = (start, min(segment_numel, descriptor.numel - start))
        yield Descriptor(*common_fields, segment=segment)


def split_sinks(sinks: Sequence[Bytes], sizes: Sequence[int]) -> list[list[Bytes]]:
    """Split ``sinks`` into consecutive lists of views, with ``sizes[i]`` bytes in list ``i``."""
    remaining_sinks = [sink for sink in reversed(sinks) if len(sink)]
    out: list[list[Bytes]] = []
    for size in sizes:
        views: list[Bytes] = []
        remaining_bytes = size
        while remaining_bytes:
            sink = remaining_sinks.pop()
            views.append(sink[:remaining_bytes])
            if len(sink) > remaining_bytes:
                remaining_sinks.append(sink[remaining_bytes:])
            remaining_bytes -= len(views[-1])
        out.append(views)
    return out


class SegmentRules:
    """The default size of a group's segments, and how many of them its peer gets at a time."""

    def __init__(self, join: JoinGroup) -> None:
        # Each segment has its own receipt, so groups with receipts split as few operations as possible.
        spans_machines = len({member.who.peer for member in join.members}) > 1
        self._allows_network_segments = spans_machines and not join.options.keeps_receipts
        # By sequence number: whether the segment is a small network segment. Each kind has its own limit.
        self.in_flight: dict[int, bool] = {}
        self.last_rooted_seq = 0  # of the latest op that has a root rank

    def max_bytes(self, descriptor: Descriptor) -> int:
        return NETWORK_SEGMENT_BYTES if self.uses_network_segments(descriptor) else SEGMENT_BYTES

    def uses_network_segments(self, descriptor: Descriptor) -> bool:
        # Queued segments wait for the other ranks, and block the operations behind them. An all-reduce needs
        # every rank anyway. The sender of a broadcast or reduce does not, which `fresh_only` relies on.
        return self._allows_network_segments and descriptor.root < 0

    def must_wait(self, op: OpHandle, max_in_flight: int | None) -> bool:
        descriptor = op.descriptor
        if not descriptor.segment:
            return False
        if max_in_flight:
            return len(self.in_flight) >= max_in_flight
        is_small = self.uses_network_segments(descriptor)
        in_flight = list(self.in_flight.values()).count(is_small)
        if not is_small:
            return in_flight >= MAX_SEGMENTS_IN_FLIGHT
        # A broadcast or reduce behind this op may be able to complete without the other ranks. Small segments
        # must not block it if large ones would not.
        total_bytes = prod(descriptor.shape) * descriptor.itemsize
        if self.last_rooted_seq > op.seq and total_bytes <= MAX_SEGMENTS_IN_FLIGHT * SEGMENT_BYTES:
            return False
        return in_flight >= NETWORK_SEGMENTS_IN_FLIGHT


class Series:
    """A large collective that runs as several smaller operations, called segments.

    It is done when all segments are done, and its error is that of the first segment that failed.

    An elementwise collective can be split anywhere. A rank then needs arena blocks for only a few segments,
    however large the tensor is. The peers also hold only a few segments at a time, which keeps the data in
    the CPU caches. Each segment's descriptor describes the whole tensor, so a mismatch between ranks is
    detected in the first segment.

    Attributes:
        ops: The handles of the segments, in order.
    """

    def __init__(
        self,
        group: HandleGroup,
        descriptors: Sequence[Descriptor],
        src: Bytes | None,
        sinks: Sequence[Bytes],
        timeout_s: float,
        finish: Callable[[], None] | None,
    ) -> None:
        sizes = [segment.nbytes for segment in descriptors]
        sinks_by_segment = split_sinks(sinks, sizes) if sinks else [[] for _ in descriptors]
        self.ops: list[OpHandle] = []
        start = 0
        for segment, size, segment_sinks in zip(descriptors, sizes, sinks_by_segment, strict=True):
            segment_src = None if src is None else src[start : start + size]
            self.ops.append(OpHandle(group, segment, segment_src, segment_sinks, timeout_s))
            start += size
        if finish is not None:
            countdown = self._make_countdown(finish)
            for op in self.ops:
                op.finish = countdown

    def _make_countdown(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Return a thread-safe countdown for each segment to call once. The last call runs ``callback``."""
        remaining = len(self.ops)
        lock = forks.lock()

        def countdown() -> None:
            nonlocal remaining
            with lock:
                remaining -= 1
                is_last = remaining == 0
            if is_last:
                callback()

        return countdown

    @property
    def done(self) -> bool:
        """Whether all segments have completed or failed."""
        return all(op.done for op in self.ops)

    @property
    def error(self) -> FrogError | None:
        """The error of the first segment that failed, or None."""
        return next((op.error for op in self.ops if op.error is not None), None)

    def wait(self, timeout_s: float | None = None) -> None:
        """Block until all segments are done, like `OpHandle.wait()`. `timeout_s` limits the total wait."""
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        for op in self.ops:
            op.wait(None if deadline is None else max(deadline - time.monotonic(), 1e-3))

    def is_done(self) -> bool:
        """Process pending replies without blocking, and return whether all segments are done."""
        return all([op.is_done() for op in self.ops])

    def add_done_callback(self, watcher: Callable[[Series], None], *, waited: bool = False) -> None:
        """Call `watcher(self)` once all segments are done, like `OpHandle.add_done_callback()`."""
        countdown = self._make_countdown(lambda: watcher(self))
        for op in self.ops:
            op.add_done_callback(lambda _: countdown(), waited=waited)
