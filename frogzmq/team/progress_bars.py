"""Keeps log messages from running into a script's tqdm progress bars."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any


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
