"""Finds a script's tqdm progress bars, and keeps log messages from running into them."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any


def bar_around(iterable: object, total: int) -> Any:
    """Return the tqdm bar that iterates over ``iterable`` from 0 to ``total``, or None."""
    with suppress(Exception):  # tqdm is absent, or another thread is opening or closing a bar
        for bar in sys.modules["tqdm.std"].tqdm._instances:
            if bar.iterable is iterable and (bar.n, bar.total) == (0, total):
                return bar
    return None


@contextmanager
def above_progress_bars() -> Iterator[None]:
    """Erase the visible bars for the duration of the block, and then draw them again.

    tqdm's lock is not taken, because signal handlers and the heartbeat thread log too, and must never wait.
    """
    bars: list[Any] = []
    with suppress(Exception):  # tqdm is absent, or another thread is opening or closing a bar
        tqdm = sys.modules["tqdm.std"].tqdm
        bars = [
            bar for bar in tqdm._instances if type(bar).display is tqdm.display and hasattr(bar, "start_t")
        ]
        for bar in bars:
            bar.clear(nolock=True)
    try:
        yield
    finally:
        with suppress(Exception):
            for bar in bars:
                bar.refresh(nolock=True)
