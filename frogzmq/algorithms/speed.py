"""How a member's speed follows from the duration of its work."""

from __future__ import annotations

from collections.abc import Callable

SpeedSource = Callable[[float, float], float]
"""Takes a number of samples or steps and the seconds that they took, and returns the number per second."""


def measured_speed(count: float, seconds: float) -> float:
    return count / max(seconds, 1e-6)
