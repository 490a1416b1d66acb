"""Shows a remote job: each machine's output on stdout, and messages and progress on stderr."""

from __future__ import annotations

import math
import os
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TextIO

from rich.cells import chop_cells

from frogzmq.base.compat import Self
from frogzmq.base.text import format_bytes
from frogzmq.cli.jobs.team_output import OutputMerger
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.local.bar_records import BarExtractor
from frogzmq.fleet.local.output import Log, Terminal, open_display
from frogzmq.fleet.local.screen import RankScreen, Row, plain_text

PROGRESS_INTERVAL_S = 0.1
LOGGED_PROGRESS_INTERVAL_S = 5.0  # if stderr is not a terminal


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


class _MachineLog:
    """Divides a machine's log into lines and progress bars."""

    def __init__(self, prefix: str, *, keeps_snapshots: bool) -> None:
        self._extractor = BarExtractor(keeps_snapshots=keeps_snapshots)
        self._screen = RankScreen(prefix)

    @property
    def bars(self) -> list[Row]:
        return [Row(self._screen.prefix, text) for text in self._extractor.bars]

    def feed(self, data: bytes) -> list[Row]:
        """Return the lines that ``data`` completes."""
        self._screen.feed(self._extractor.feed(data), 0.0)
        return self._screen.take_finished(0.0, hold_s=0.0)

    def close(self) -> list[Row]:
        """Return the unfinished line, and the bars in their last state."""
        self._screen.feed(self._extractor.close(), 0.0)
        self._screen.close(0.0)
        return [*self._screen.take_finished(0.0, hold_s=0.0), *self.bars]


class JobDisplay:
    """Prefixes output with its machine's name, and keeps progress bars below the finished lines.

    Use it as a context manager, from one thread.

    Args:
        merges: Whether a terminal shows the lines that several processes print only once.
    """

    def __init__(self, command: str, *, merges: bool = False) -> None:
        self._command = command
        self._name_width = 0
        self._logs: dict[str, _MachineLog] = {}
        self._tail: deque[Row] | None = None
        self._progress: dict[str, Row] = {}
        self._shown_at = 0.0
        self._log_progress_at = 0.0
        self._stdout = _open(sys.stdout)
        self._stderr = _open(sys.stderr)
        is_terminal = isinstance(self._stderr, Terminal) and sys.stdout.isatty()
        if is_terminal and os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno()):
            self._stdout = self._stderr
        self._merger = OutputMerger()
        self._merges = merges and isinstance(self._stdout, Terminal)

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

    def expect(self, machines: Iterable[str]) -> None:
        """Set the machines that can print now. A line that one of them prints waits for the others."""
        self._merger.expected = set(map(printable, machines))

    def say(self, text: str, *details: str) -> None:
        """Print a message of the command, and a line for each detail."""
        for line in (f"frogzmq {self._command}: {text}", *details):
            self.line(line)

    def result(self, text: str) -> None:
        """Print a line of the command's own on stdout."""
        self.flush()
        print(printable(text), flush=True)

    def line(self, text: str) -> None:
        self._print_merged(math.inf)
        self._stderr.add([Row("", printable(text))])
        self.refresh()

    def output(self, machine: str, data: bytes) -> None:
        """Print the next part of a machine's output. It may end anywhere."""
        log = self._logs.get(machine)
        if log is None:
            prefix = f"[{printable(machine)}] ".ljust(self._name_width + 3)
            log = self._logs[machine] = _MachineLog(prefix, keeps_snapshots=not self._merges)
        self._add_lines(machine, log.feed(data))

    @contextmanager
    def only_last(self, lines: int | None) -> Iterator[None]:
        """Print only the last ``lines`` that the machines complete in the block. None prints all."""
        if lines is None:
            yield
            return
        tail: deque[Row] = deque(maxlen=min(lines, sys.maxsize))
        self._tail = tail
        try:
            yield
        finally:
            self._tail = None
        self._stdout.add(list(tail))
        self.refresh()

    def _add_lines(self, machine: str, rows: list[Row]) -> None:
        if self._tail is not None:
            self._tail.extend(rows)
            return
        if self._merges:
            for row in rows:
                self._merger.add(printable(machine), row.text, time.monotonic())
        else:
            self._stdout.add(rows)
        self.refresh()

    def _print_merged(self, now: float) -> None:
        if lines := self._merger.take(now):
            self._stdout.add([Row("", text) for text in lines])

    def end_output(self, machine: str) -> None:
        """Print a machine's unfinished line."""
        if log := self._logs.pop(machine, None):
            self._add_lines(machine, log.close())

    def progress(self, description: str, done: int, total: int) -> None:
        """Show the progress of this machine's own work, or remove it if it is complete."""
        self.activity("", description if done < total else "", done, total)

    def activity(self, machine: str, text: str, done: int = 0, total: int = 0) -> None:
        """Show what a machine is doing, in a row that is redrawn. An empty ``text`` removes the row."""
        if not text:
            if self._progress.pop(machine, None):
                self.refresh()
            return
        prefix = f"frogzmq {self._command}: {machine}: " if machine else f"frogzmq {self._command}: "
        amount = f": {100 * done // total} % of {format_bytes(total)}" if total else ""
        if not self._progress:
            self._log_progress_at = time.monotonic() + LOGGED_PROGRESS_INTERVAL_S
        row = self._progress.setdefault(machine, Row(prefix))
        row.text = printable(text).rstrip(".") + amount
        if time.monotonic() >= self._shown_at + PROGRESS_INTERVAL_S:
            self.refresh()

    def refresh(self) -> None:
        self._shown_at = time.monotonic()
        self._print_merged(self._shown_at)
        output_rows = self._live_rows()
        if self._stdout is self._stderr:
            self._stdout.show([*output_rows, *self._progress.values()])
            return
        self._stdout.show(output_rows)
        if isinstance(self._stderr, Terminal):
            self._stderr.show(list(self._progress.values()))
        elif self._shown_at >= self._log_progress_at:
            self._log_progress_at = self._shown_at + LOGGED_PROGRESS_INTERVAL_S
            self._stderr.add(list(self._progress.values()))

    def _live_rows(self) -> list[Row]:
        """Return the lines that wait for other processes, and below them the progress bars."""
        if not (self._merges and isinstance(self._stdout, Terminal)):
            return [row for log in self._logs.values() for row in log.bars]
        bars = {printable(name): [row.text for row in log.bars] for name, log in self._logs.items()}
        merged = self._merger.merge_bars(bars)
        columns, lines = self._stdout.size()
        space = max(lines - 1 - len(merged) - len(self._progress), 1)
        held = [part for text in self._merger.held[-space:] for part in chop_cells(plain_text(text), columns)]
        return [Row("", text) for text in (*held[-space:], *merged)]

    def flush(self) -> None:
        """Print all unfinished lines, and remove the progress."""
        self._progress.clear()
        for machine in list(self._logs):
            self.end_output(machine)
        self._print_merged(math.inf)
        self.refresh()
