"""A sender's guesses of what other machines have. Performs no I/O."""

from __future__ import annotations

import threading
from collections.abc import Sequence

import numpy as np

from frogzmq.base.types import Descriptor

HISTORY_BUCKETS = 1 << 17
BUCKET_ENTRIES = 8  # The history has a million entries, which take 4 MiB and cover 32 GiB of blocks.
MIN_USEFUL_FRACTION = 1 / 16  # A broadcast's references have failed if they saved less than this.
WHOLE_BROADCASTS = 8  # After two such broadcasts in a row, this many are sent whole.
MAX_DESCRIPTORS = 1024


class GatherHistory:
    """The blocks that this machine has recently sent in a group's all-gathers, which every machine receives.

    This is a hash table of 32-bit fingerprints, in which each bucket drops its oldest entry. It is
    thread-safe.
    """

    def __init__(self) -> None:
        self._table = np.zeros((HISTORY_BUCKETS, BUCKET_ENTRIES), np.uint32)
        self._lock = threading.Lock()

    def add(self, digests: Sequence[bytes]) -> list[int]:
        """Record blocks, and return the indices of those that are new."""
        words = np.frombuffer(b"".join(digests), "<u4").reshape(len(digests), -1)
        buckets = words[:, 0] % HISTORY_BUCKETS
        fingerprints = words[:, 1:2]
        with self._lock:
            rows = self._table[buckets]
            is_new = (rows != fingerprints).all(axis=1)
            self._table[buckets[is_new]] = np.hstack([fingerprints, rows[:, :-1]])[is_new]
        return [index for index, new in enumerate(is_new.tolist()) if new]


class BroadcastBackoff:
    """Spares a loop that broadcasts new data the extra round trip.

    Each descriptor has its own backoff, so a program's batches do not affect the broadcast of its model.
    """

    def __init__(self) -> None:
        # For each descriptor whose latest references saved too little, the broadcasts still to be sent whole.
        self._remaining: dict[Descriptor, int] = {}

    def should_try(self, descriptor: Descriptor) -> bool:
        """Count a broadcast, and return whether it is to be sent as references."""
        if not self._remaining.get(descriptor):
            return True
        self._remaining[descriptor] -= 1
        return False

    def record(self, descriptor: Descriptor, saved_fraction: float) -> None:
        """Record the outcome of a broadcast that was sent as references."""
        if saved_fraction >= MIN_USEFUL_FRACTION:
            self._remaining.pop(descriptor, None)
        elif descriptor in self._remaining:
            self._remaining[descriptor] = WHOLE_BROADCASTS
        elif len(self._remaining) < MAX_DESCRIPTORS:
            self._remaining[descriptor] = 0
