"""Shows a remote job: each machine's output on stdout, and messages and progress on stderr."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterable, Sequence
from typing import TextIO

from frogzmq.compat import Self
from frogzmq.local_launcher.output import Log, Terminal, open_display
from frogzmq.local_launcher.screen import RankScreen, Row
from frogzmq.text import format_bytes
from frogzmq.wire.reports import printable

PROGRESS_INTERVAL_S = 0.1
LOGGED_PROGRESS_INTERVAL_S = 5.0  # if stderr is not a terminal
RECENT_OUTPUT_BYTES = 32 << 10


class _Pipe(Log):
    """A log that discards its output after its reader has exited, if ``may_close`` is set."""

    may_close = False

    def add(self, rows: Sequence[Row]) -> None:
        try:
            super().add(rows)
        except BrokenPipeError:
            if not self.may_close:
                raise
            with open(os.devnull, "wb") as null:
                os.dup2(null.fileno(), self._target.fileno())


def _open(target: TextIO) -> Terminal | _Pipe:
    display = open_display(target)
    return display if isinstance(display, Terminal) else _Pipe(target)


class JobDisplay:
    """Prefixes output with its machine's name, and keeps progress bars below the finished lines.

    Use it as a context manager, from one thread.
    """

    def __init__(self, command: str) -> None:
        self._command = command
        self._name_width = 0
        self._screens: dict[str, RankScreen] = {}
        self._recent: dict[str, bytes] = {}
        self._progress: dict[str, Row] = {}
        self._shown_at = 0.0
        self._log_progress_at = 0.0
        self._stdout = _open(sys.stdout)
        self._stderr = _open(sys.stderr)
        is_terminal = isinstance(self._stderr, Terminal) and sys.stdout.isatty()
        if is_terminal and os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno()):
            self._stdout = self._stderr

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not BrokenPipeError:
            self.flush()

    def ignore_closed_pipes(self) -> None:
        """From now on, discard output instead of raising ``BrokenPipeError``."""
        for display in (self._stdout, self._stderr):
            if isinstance(display, _Pipe):
                display.may_close = True

    def align(self, names: Iterable[str]) -> None:
        """Make the prefixes of these machines equally wide."""
        self._name_width = max(map(len, names), default=0)

    def say(self, text: str) -> None:
        """Print a message of the command."""
        self.line(f"frogzmq {self._command}: {text}")

    def line(self, text: str) -> None:
        self._stderr.add([Row("", printable(text))])
        self.refresh()

    def output(self, machine: str, data: bytes) -> None:
        """Print the next part of a machine's output. It may end anywhere."""
        self._recent[machine] = (self._recent.get(machine, b"") + data)[-RECENT_OUTPUT_BYTES:]
        screen = self._screens.get(machine)
        if screen is None:
            screen = self._screens[machine] = RankScreen(
                f"[{printable(machine)}] ".ljust(self._name_width + 3)
            )
        screen.feed(data, time.monotonic())
        if reopened := screen.take_reopened():
            self._stdout.remove(reopened)
        self.refresh()

    def recent_output(self, machine: str) -> str:
        return self._recent.get(machine, b"").decode(errors="replace")

    def end_output(self, machine: str) -> None:
        """Print a machine's unfinished line."""
        if screen := self._screens.pop(machine, None):
            screen.close(time.monotonic())
            self._stdout.add(screen.take_finished(time.monotonic(), hold_s=0.0))
            self.refresh()

    def progress(self, description: str, done: int, total: int) -> None:
        """Show the progress of this machine's own work, or remove it if it is complete."""
        self.activity("", description if done < total else "", done, total)

    def activity(self, machine: str, text: str, done: int = 0, total: int = 0) -> None:
        """Show what a machine is doing, in a row that is redrawn. An empty ``text`` removes the row."""
        if not text:
            if self._progress.pop(machine, None):
                self.refresh()
            return
        prefix = f"frogzmq {self._command}: " + f"{machine}: " * bool(machine)
        amount = f": {100 * done // total} % of {format_bytes(total)}" if total else ""
        if not self._progress:
            self._log_progress_at = time.monotonic() + LOGGED_PROGRESS_INTERVAL_S
        row = self._progress.setdefault(machine, Row(prefix))
        row.text = printable(text).rstrip(".") + amount
        if time.monotonic() >= self._shown_at + PROGRESS_INTERVAL_S:
            self.refresh()

    def refresh(self) -> None:
        self._shown_at = time.monotonic()
        for screen in self._screens.values():
            self._stdout.add(screen.take_finished(self._shown_at))
        output_rows = [row for screen in self._screens.values() for row in screen.live_rows]
        if self._stdout is self._stderr:
            self._stdout.show([*output_rows, *self._progress.values()])
            return
        self._stdout.show(output_rows)
        if isinstance(self._stderr, Terminal):
            self._stderr.show(list(self._progress.values()))
        elif self._shown_at >= self._log_progress_at:
            self._log_progress_at = self._shown_at + LOGGED_PROGRESS_INTERVAL_S
            self._stderr.add(list(self._progress.values()))

    def flush(self) -> None:
        """Print all unfinished lines, and remove the progress."""
        self._progress.clear()
        for machine in list(self._screens):
            self.end_output(machine)
        self.refresh()
