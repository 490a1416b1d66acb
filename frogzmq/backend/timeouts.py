"""Timeouts as torch's C++ bindings accept them: a ``timedelta``, or a number of seconds."""

from __future__ import annotations

from datetime import timedelta
from typing import TypeAlias

Duration: TypeAlias = timedelta | float


def to_seconds(timeout: Duration) -> float:
    """Convert a timeout argument to seconds.

    Raises:
        TypeError: If ``timeout`` is neither a ``timedelta`` nor a number.
    """
    if isinstance(timeout, timedelta):
        return timeout.total_seconds()
    if isinstance(timeout, int | float) and not isinstance(timeout, bool):
        return float(timeout)
    raise TypeError(f"timeout must be a datetime.timedelta or a number of seconds, not {timeout!r}")
