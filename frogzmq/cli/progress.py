"""Progress of transfers on stderr: bars on a terminal, and occasional plain lines otherwise."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeAlias

from frogzmq.base.compat import Self
from frogzmq.base.text import format_bytes, printable_lines

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID

Report: TypeAlias = Callable[[int, int], None]
"""Called with the bytes done and the total."""

LINE_INTERVAL_S = 5.0


class ProgressBars:
    """A context manager that shows one bar per description. The bars disappear when it exits. Thread-safe.

    Example:
        ```python
        with ProgressBars() as bars:
            client.fetch(digest, progress=bars.reporter("Fetching data"))
        ```
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._display = _new_display() if sys.stderr.isatty() else None
        self._tasks: dict[str, TaskID] = {}
        self._next_line_at: dict[str, float] = {}

    def __enter__(self) -> Self:
        if self._display is not None:
            self._display.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._display is not None:
            self._display.stop()

    def reporter(self, description: str) -> Report:
        return lambda done, total: self.update(description, done, total)

    def update(self, description: str, done: int, total: int) -> None:
        """Update a bar, which appears on its first update."""
        with self._lock:
            if self._display is not None:
                if description not in self._tasks:
                    self._tasks[description] = self._display.add_task(description, total=None)
                self._display.update(self._tasks[description], completed=done, total=total or None)
                return
            now = time.monotonic()
            if now >= self._next_line_at.setdefault(description, now + LINE_INTERVAL_S):
                self._next_line_at[description] = now + LINE_INTERVAL_S
                amount = f"{format_bytes(done)} of {format_bytes(total)} ({done / max(total, 1):.0%})"
                print(f"{description}: {amount if total else 'starting'}", file=sys.stderr, flush=True)

    def note(self, text: str) -> None:
        """Print a line on stderr, above the bars."""
        if self._display is not None:
            self._display.console.print(printable_lines(text), markup=False, emoji=False, soft_wrap=True)
        else:
            print(printable_lines(text), file=sys.stderr, flush=True)


def _new_display() -> Progress:
    from rich import progress
    from rich.console import Console

    return progress.Progress(
        progress.TextColumn("{task.description}", markup=False),
        progress.BarColumn(),
        progress.DownloadColumn(binary_units=True),
        progress.TransferSpeedColumn(),
        progress.TimeRemainingColumn(),
        console=Console(stderr=True, highlight=False),
        transient=True,
        redirect_stdout=sys.stdout.isatty(),  # otherwise output for a pipe would go to the terminal
    )
