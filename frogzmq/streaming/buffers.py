"""Page-aligned host memory for direct reads. It is outside the heap, where freed buffers would accumulate."""

from __future__ import annotations

import mmap
import weakref

import numpy as np

from frogzmq.platform.shared_memory import map_private
from frogzmq.tensors.conversion import Bytes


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
