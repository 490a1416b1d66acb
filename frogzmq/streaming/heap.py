"""Keeps the temporary tensors of many blocks from accumulating in the heap.

glibc often cannot reuse a freed tensor's memory for another of the same size, and keeps its pages. With DoRA
or 4-bit weights on a CPU, that adds up to more than the whole model.
"""

from __future__ import annotations

from frogzmq.platform.memory import resident_memory
from frogzmq.platform.processes import trim_heap

ALLOWED_GROWTH_BYTES = 32 << 20


class HeapTrimmer:
    """Returns free pages to the system only when the process grows, because using them again takes time."""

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
