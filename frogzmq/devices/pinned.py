"""The process's bounded pool of pinned memory, which a device can copy to and from at full speed."""

from __future__ import annotations

import weakref
from collections import deque

import torch
from torch import Tensor

from frogzmq.base.platform import forks
from frogzmq.devices.accelerator import Accelerator, Event

# A slab is pinned when the earlier ones are full. torch would round any other size up to a power of two.
SLAB_BYTES = (1 << 20, *[32 << 20] * 4)
PAGE_BYTES = 16 << 10


class PinnedPool:
    """Lends pinned memory, which returns when the last tensor or array that refers to it is gone."""

    def __init__(self) -> None:
        self._lock = forks.lock()
        self._slabs: dict[int, Tensor] = {}
        self._used_pages = [bytearray(nbytes // PAGE_BYTES) for nbytes in SLAB_BYTES]
        self._in_flight: deque[tuple[Event, Tensor]] = deque()

    def take(self, accelerator: Accelerator, numel: int, dtype: torch.dtype) -> Tensor | None:
        """Return an uninitialized flat tensor, or None if there is no room. This never waits for a copy."""
        nbytes = numel * dtype.itemsize
        pages = bytes(-(-nbytes // PAGE_BYTES))
        with self._lock:
            while self._in_flight and self._in_flight[0][0].query():
                self._in_flight.popleft()
            for index, used in enumerate(self._used_pages):
                if not nbytes or (first := used.find(pages)) < 0:
                    continue
                if index not in self._slabs:
                    self._slabs[index] = accelerator.empty_pinned(SLAB_BYTES[index])
                span = slice(first, first + len(pages))
                used[span] = b"\1" * len(pages)
                owner = self._slabs[index].numpy()[first * PAGE_BYTES :][:nbytes]
                weakref.finalize(owner, used.__setitem__, span, pages).atexit = False
                return torch.frombuffer(owner, dtype=dtype)
        return None

    def holds(self, tensor: Tensor) -> bool:
        return any(0 <= tensor.data_ptr() - slab.data_ptr() < len(slab) for slab in [*self._slabs.values()])

    def keep_until(self, event: Event, tensor: Tensor) -> None:
        """Do not reuse the memory of ``tensor`` before the copy from it has completed ``event``."""
        self._in_flight.append((event, tensor))

    def wait(self) -> None:
        """Wait for the latest copy from the pool, to make room."""
        with self._lock:
            latest = self._in_flight[-1][0] if self._in_flight else None
        if latest is not None:
            latest.synchronize()


pool = PinnedPool()
