"""A discrete-event scheduler with a virtual clock, named random streams, and a digest of all traced events.

Three rules make a run reproducible from its seed. Each purpose has its own random stream, seeded by a string.
Events at the same time run in the order in which they were scheduled. Sets are never iterated. Two runs with
the same seed therefore have the same ``trace`` digest, regardless of ``PYTHONHASHSEED``.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from heapq import heappop, heappush

from blake3 import blake3

from frogzmq.errors import DeadlineExceeded


class World:
    """A virtual clock, in seconds, and the actions scheduled on it."""

    def __init__(self, seed: str = "0") -> None:
        self.seed = seed
        self.now = 0.0
        self.steps = 0
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._sequence = 0
        self._trace = blake3()

    def rng(self, purpose: str) -> random.Random:
        return random.Random(f"{self.seed}:{purpose}")

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        self._sequence += 1
        heappush(self._heap, (self.now + max(delay_s, 0.0), self._sequence, action))

    def add_to_trace(self, text: str) -> None:
        """Add an event and the current time to the trace."""
        self._trace.update(f"{self.now:.9f} {text}\n".encode())

    @property
    def trace(self) -> str:
        """The digest of all events traced so far."""
        return self._trace.hexdigest()

    def step(self) -> bool:
        """Run the next scheduled action. Return False if there is none."""
        if not self._heap:
            return False
        self.now, _, action = heappop(self._heap)
        self.steps += 1
        action()
        return True

    def run(self, until: Callable[[], bool], limit_s: float = 60.0, max_steps: int = 2_000_000) -> None:
        """Run actions until ``until()`` is true.

        Raises:
            DeadlineExceeded: If ``limit_s`` virtual seconds pass, ``max_steps`` actions have run, or no
                actions remain.
        """
        end = self.now + limit_s
        last_step = self.steps + max_steps
        while not until():
            if self.now > end or self.steps > last_step or not self.step():
                raise DeadlineExceeded(
                    f"The simulation did not reach the expected state by t={self.now:.3f} s "
                    f"({self.steps} steps, seed {self.seed!r})."
                )

    def advance(self, seconds: float) -> None:
        """Advance the clock by ``seconds``, running all actions that become due."""
        end = self.now + seconds
        while self._heap and self._heap[0][0] <= end:
            self.step()
        self.now = end
