"""Compares the time that training waits for weights with the time that it computes."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass

ADVISED_WAIT_FRACTION = 0.15  # of the time in the blocks
ADVISED_WAIT_S = 0.05  # per micro-batch
MICRO_BATCHES = 2  # so many in a row must have waited, so that a single slow read causes no advice


@dataclass
class _Times:
    computed_s: float = 0.0
    waited_s: float = 0.0


class WaitMeter:
    """Collects the times of each micro-batch, and derives advice from them.

    Attributes:
        advice: How long the latest micro-batch has waited and how to hide that, or "" if it is negligible.
    """

    def __init__(self) -> None:
        self._forward = _Times()
        self._backward = _Times()
        self._has_waited: deque[bool] = deque([False], maxlen=MICRO_BATCHES)
        self.advice = ""

    def record(self, is_backward: bool, computed_s: float, waited_s: float) -> None:
        """Add the time that one block has computed, and the wait for the next one."""
        times = self._backward if is_backward else self._forward
        times.computed_s += computed_s
        times.waited_s += waited_s

    def end_micro_batch(self, samples: int) -> None:
        """Update the advice. ``samples`` is the size of the micro-batch, or 0 if that is unknown."""
        passes = [times for times in (self._forward, self._backward) if times.computed_s > 0]
        self._forward, self._backward = _Times(), _Times()
        waited_s = sum(times.waited_s for times in passes)
        total_s = waited_s + sum(times.computed_s for times in passes)
        self._has_waited.append(waited_s > max(ADVISED_WAIT_FRACTION * total_s, ADVISED_WAIT_S))
        if not all(self._has_waited):
            self.advice = ""
            return
        # Both passes read the same blocks, so the one that computes less decides.
        factor = max(1 + times.waited_s / times.computed_s for times in passes)
        size = f"{factor:.1f} times as large"
        if samples:
            size = f"of {math.ceil(samples * factor)} samples instead of {samples}"
        self.advice = (
            f"Each micro-batch waits {waited_s:.2f} s for weights, which is {waited_s / total_s:.0%} of its "
            f"time in the model's blocks. Micro-batches {size} would hide that."
        )
