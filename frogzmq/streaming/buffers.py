"""Keeps freed memory from accumulating in the heap. Direct reads get page-aligned buffers outside it."""

from __future__ import annotations

import mmap
import weakref

import numpy as np

from frogzmq.base.platform.memory import resident_memory
from frogzmq.base.platform.processes import trim_heap
from frogzmq.base.platform.shared_memory import map_private
from frogzmq.devices.conversion import Bytes

ALLOWED_GROWTH_BYTES = 32 << 20


def new_buffer(size: int) -> Bytes:
    """Return memory that goes back to the system when its last reference is dropped."""
    return np.frombuffer(map_private(size), np.uint8)


class BufferPool:
    """Reuses buffers, because new pages cost more CPU time than reading into them.

    A buffer returns to the pool only when nothing refers to it. bitsandbytes, for example, keeps weights
    outside autograd's saved tensors, so refilling a buffer any earlier would give wrong gradients.

    One thread calls ``take``. A forked child must create its own pool: the mappings are shared, because a
    fork can corrupt a direct read into private memory.
    """

    def __init__(self) -> None:
        self._mappings: dict[mmap.mmap, weakref.ref[Bytes]] = {}  # with the buffer that uses each

    def take(self, size: int) -> Bytes:
        free = [memory for memory, user in self._mappings.items() if user() is None]
        memory = next((mapping for mapping in free if len(mapping) == size), None)
        if memory is None:
            while free:  # blocks of different shapes must not each keep their buffers
                del self._mappings[free.pop()]
            memory = mmap.mmap(-1, size)
        buffer: Bytes = np.frombuffer(memory, np.uint8)
        self._mappings[memory] = weakref.ref(buffer)
        return buffer


class HeapTrimmer:
    """Returns free pages to the system only when the process grows, because using them again takes time.

    glibc often cannot reuse a freed tensor's memory for another of the same size, and keeps its pages. With
    DoRA or 4-bit weights on a CPU, that adds up to more than the whole model.
    """

    def __init__(self) -> None:
        self._limit = 0
        self._has_trimmed = False

    def check(self) -> None:
        """Call this between two blocks."""
        resident = resident_memory()
        if self._has_trimmed:  # one block has run since then, so this is what the computation needs
            self._limit = max(self._limit, resident + ALLOWED_GROWTH_BYTES)
        self._has_trimmed = resident > self._limit
        if self._has_trimmed:
            trim_heap()
