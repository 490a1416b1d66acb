"""The one way in which tests poll for something that has no event to wait on."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

DEADLINE_S = 90.0  # only ends a test that has already failed, so it is far above any normal wait
HOUR_S = 3600.0  # for a timeout of the product that must not be what ends a wait
POLL_INTERVAL_S = 0.02
MAX_POLL_INTERVAL_S = 0.1  # A long wait polls less often, because many conditions ask another process.


def wait_until(
    condition: Callable[[], T],
    description: str | Callable[[], str] = "",
    timeout_s: float = DEADLINE_S,
    *,
    pause: Callable[[], object] | None = None,
) -> T:
    """Poll ``condition`` until it returns a true value, and return that value.

    ``description`` says what is awaited. If it is a function, it is called only on failure, so it can add
    logs or the last observed state. ``pause`` runs between two checks. A test that drives an event loop
    passes one iteration of that loop.
    """
    __tracebackhide__ = True
    started_at = time.monotonic()
    while not (value := condition()):
        if (waited_s := time.monotonic() - started_at) > timeout_s:
            text = description() if callable(description) else description
            raise AssertionError(f"Timed out after {timeout_s:g} s while waiting for {text or 'a condition'}")
        if pause:
            pause()
        else:
            time.sleep(min(max(POLL_INTERVAL_S, waited_s / 20), MAX_POLL_INTERVAL_S))
    return value
