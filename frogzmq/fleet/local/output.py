"""Forwards the output of the ranks of ``frogzmq run``, with the rank as a prefix.

On a terminal, each rank writes to a pseudo-terminal, and the progress bars of all ranks are redrawn below the
finished lines. Otherwise, the ranks write to pipes, and a progress bar is logged only occasionally. On
Windows, which has no pseudo-terminals, the ranks always write to pipes. A worker's log gets the bars as
``bar_records``, so that the launching machine can redraw them.
"""

from __future__ import annotations

import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple, TextIO

from frogzmq.base.platform import terminal
from frogzmq.base.text import printable_lines
from frogzmq.fabric.config import environment
from frogzmq.fleet.local.bar_records import encode_bars, encode_snapshots
from frogzmq.fleet.local.screen import MAX_LIVE_ROWS, RankScreen, Row, visible_width

LOG_INTERVAL_S = 30.0  # between the lines that a log gets for a progress bar
# A worker's log gets the bars less often as the job ages, so that they do not displace other output.
MIN_BAR_INTERVAL_S = 0.5
MAX_BAR_INTERVAL_S = 10.0  # once the job has run for hours
BAR_INTERVAL_PER_AGE = 0.001
TAIL_ROWS = 500  # of each rank, in which the cause of its failure is searched
TAIL_CHARS = 2000  # of one such row
# The space keeps tmux from copying the screen to its history if the cursor is in the first row.
_ERASE_BELOW = "\r \x1b[J\r"
_WRAP_OFF = "\x1b[?7l"
_WRAP_ON = "\x1b[?7h"
_RESET_STYLE = "\x1b[0m"


def _write(target: TextIO, text: str) -> None:
    target.buffer.write(text.encode("utf-8", "surrogateescape"))
    target.buffer.flush()


def _as_lines(rows: Sequence[Row]) -> str:
    """Return the lines to print for ``rows``, and record that they were printed."""
    for row in rows:
        row.printed_text = row.text
    return "".join(f"{row.prefix}{row.text}\n" for row in rows)


class Log:
    """A file or a pipe, where nothing can be redrawn."""

    def __init__(self, target: TextIO) -> None:
        self._target = target
        self._log_bars_at = time.monotonic() + LOG_INTERVAL_S

    def add(self, rows: Sequence[Row]) -> None:
        """Write the rows that have changed since they were last written."""
        if changed := [row for row in rows if row.text != row.printed_text]:
            _write(self._target, _as_lines(changed))

    def remove(self, rows: Sequence[Row]) -> None:
        """Do nothing, because a log cannot take back a line."""

    def show(self, live_rows: Sequence[Row]) -> None:
        """Write the progress bars among ``live_rows``, at most once per ``LOG_INTERVAL_S``."""
        if time.monotonic() >= self._log_bars_at:
            self._log_bars_at = time.monotonic() + LOG_INTERVAL_S
            self.add([row for row in live_rows if row.redrawn])


class BarLog:
    """Writes the progress bars of all ranks to a worker's log."""

    def __init__(self, target: TextIO) -> None:
        self._target = target
        self._bars: list[str] = []
        self._started_at = self._due_at = time.monotonic()
        self._snapshots: list[str] = []
        self._snapshots_due_at = self._started_at + LOG_INTERVAL_S

    def show(self, live_rows: Sequence[Row]) -> None:
        now = time.monotonic()
        bars = [f"{row.prefix}{row.text}" for row in live_rows if row.redrawn]
        if now >= self._snapshots_due_at:
            _write(self._target, encode_snapshots(bar for bar in bars if bar not in self._snapshots))
            self._snapshots, self._snapshots_due_at = bars, now + LOG_INTERVAL_S
        if bars != self._bars and (now >= self._due_at or len(bars) < len(self._bars)):
            interval_s = BAR_INTERVAL_PER_AGE * (now - self._started_at)
            self._due_at = now + min(max(interval_s, MIN_BAR_INTERVAL_S), MAX_BAR_INTERVAL_S)
            self._bars = bars
            _write(self._target, encode_bars(bars))


class Terminal:
    """A terminal that shows the finished rows, and below them the live rows of all ranks.

    The cursor rests at the end of the first live row, as it does with tqdm. Lines from other programs, such
    as ``tee``, then push the live rows down instead of being erased with them.
    """

    def __init__(self, target: TextIO) -> None:
        self._target = target
        self._lock = threading.RLock()  # the launcher's client reports from another thread
        self._finished: deque[Row] = deque(maxlen=MAX_LIVE_ROWS)
        self._pending = ""  # written by the next call of show()
        self._live_lines: list[str] = []

    def size(self) -> os.terminal_size:
        with suppress(OSError):
            if all(size := os.get_terminal_size(self._target.fileno())):
                return size
        return os.terminal_size((80, 24))

    def add(self, rows: Sequence[Row]) -> None:
        """Append finished rows."""
        with self._lock:
            self._finished.extend(rows)
            self._pending += _as_lines(rows)

    def remove(self, rows: Sequence[Row]) -> None:
        """Erase finished rows that have become live again, unless they have scrolled off the screen."""
        with self._lock:
            columns, lines = self.size()
            tail: list[Row] = []  # the finished rows that are still on the screen, bottom first
            count = height = tail_height = 0
            for row in reversed(self._finished):
                height += math.ceil(visible_width(f"{row.prefix}{row.printed_text}") / columns)
                if height > lines - max(1, len(self._live_lines)):
                    break
                tail.append(row)
                if row in rows:
                    count, tail_height = len(tail), height
            if count:
                for _ in range(count):
                    self._finished.pop()
                self._pending += f"\x1b[{tail_height}A{_ERASE_BELOW}"
                self.add([row for row in reversed(tail[:count]) if row not in rows])

    def show(self, live_rows: Sequence[Row]) -> None:
        """Update the screen. Live rows are cut off at its right edge, and at its bottom."""
        self._paint([f"{row.prefix}{row.text}{_RESET_STYLE}" for row in live_rows[: self.size().lines - 1]])

    def print(self, line: str) -> None:
        """Show a line of the launcher's own, above the live rows."""
        with self._lock:
            self.add([Row("", line)])
            self._paint(self._live_lines)

    def _paint(self, lines: list[str]) -> None:
        with self._lock:
            if not self._pending and lines == self._live_lines:
                return
            text = (_ERASE_BELOW if self._live_lines else "") + self._pending
            if lines:
                back = f"\x1b[{len(lines) - 1}A\r{lines[0]}" if len(lines) > 1 else ""
                text += _WRAP_OFF + "\n".join(lines) + back + _WRAP_ON
            self._pending = ""
            self._live_lines = lines
            with suppress(OSError):  # the terminal was closed, and the ranks may still need time to exit
                _write(self._target, text)


_active_terminal: Terminal | None = None  # set while the ranks' progress bars may be on stderr


def print_status(text: str) -> None:
    """Print a message of the launcher to stderr, without disturbing the progress bars."""
    line = f"frogzmq run: {printable_lines(text)}"
    if display := _active_terminal:
        display.print(line)
    else:
        print(line, file=sys.stderr, flush=True)


def open_display(target: TextIO) -> Log | Terminal:
    can_redraw = environment().get("TERM") != "dumb" and terminal.enable_escape_sequences(target)
    return Terminal(target) if can_redraw else Log(target)


class RankFiles(NamedTuple):
    """The file descriptors and the environment with which to start a rank."""

    stdout: int
    stderr: int
    env: dict[str, str]
    tail: deque[str]  # receives the last lines that it writes


@dataclass(eq=False, slots=True)
class _Stream:
    """The launcher's end of a rank's pipe or pseudo-terminal."""

    fd: int
    screen: RankScreen
    display: Log | Terminal
    tail: deque[str]  # the last lines of all the rank's streams
    size: tuple[int, int] = (0, 0)  # the lines and columns of a pseudo-terminal

    def add(self, rows: Sequence[Row]) -> None:
        self.tail.extend(f"{row.prefix}{row.text[:TAIL_CHARS]}" for row in rows)
        self.display.add(rows)

    def follow_terminal_size(self) -> None:
        if isinstance(self.display, Terminal):
            columns, lines = self.display.size()
            self.screen.columns = max(1, columns - len(self.screen.prefix))
            if self.size != (lines, self.screen.columns):
                self.size = (lines, self.screen.columns)
                terminal.resize_pseudo_terminal(self.fd, *self.size)


class RankOutput:
    """Reads the output of all local ranks, and forwards it to the launcher's stdout and stderr."""

    def __init__(self, *, for_worker: bool = False) -> None:
        global _active_terminal
        self._bar_log = BarLog(sys.stdout) if for_worker else None
        self._reader = terminal.create_output_reader()
        self._streams: dict[int, _Stream] = {}  # by file descriptor
        self._stdout = open_display(sys.stdout)
        self._stderr = open_display(sys.stderr)
        if isinstance(self._stderr, Terminal):
            _active_terminal = self._stderr
            if sys.stdout.isatty() and os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno()):
                self._stdout = self._stderr  # tqdm.write() depends on the order between the two streams

    @property
    def is_open(self) -> bool:
        """Whether any process can still write output."""
        return bool(self._streams)

    @contextmanager
    def connect(self, prefix: str, env: Mapping[str, str]) -> Iterator[RankFiles]:
        """Create the streams of a rank. Start the rank inside the ``with`` block."""
        with ExitStack() as stack:
            fds = {}
            tail = deque[str](maxlen=TAIL_ROWS)
            for display in dict.fromkeys((self._stdout, self._stderr)):
                fds[display] = self._open_stream(prefix, display, tail)
                stack.callback(os.close, fds[display])
            rank_env = dict(env)
            if any(map(os.isatty, fds.values())) and env.get("COLUMNS", "").isdecimal():
                rank_env["COLUMNS"] = str(max(1, int(env["COLUMNS"]) - len(prefix)))  # rich prefers it
            yield RankFiles(fds[self._stdout], fds[self._stderr], rank_env, tail)

    def _open_stream(self, prefix: str, display: Log | Terminal, tail: deque[str]) -> int:
        """Create a stream, and return the rank's end of it."""
        ours, theirs = terminal.open_pseudo_terminal() if isinstance(display, Terminal) else os.pipe()
        stream = _Stream(ours, RankScreen(prefix), display, tail)
        stream.follow_terminal_size()
        self._streams[ours] = stream
        self._reader.add(ours)
        return theirs

    def forward(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for output from any rank, and print it."""
        for fd, data in self._reader.read(timeout_s):
            self._receive(self._streams[fd], data)
        for stream in self._streams.values():
            stream.follow_terminal_size()
            stream.add(stream.screen.take_finished(time.monotonic()))
        self._show_live_rows()

    def close(self) -> None:
        """Print the unfinished rows, and close all streams."""
        global _active_terminal
        _active_terminal = None
        for stream in list(self._streams.values()):
            self._close_stream(stream)
        self._show_live_rows()
        self._reader.close()

    def _receive(self, stream: _Stream, data: bytes) -> None:
        if not data:
            self._close_stream(stream)
            return
        now = time.monotonic()
        stream.screen.feed(data, now)
        if reopened := stream.screen.take_reopened():
            stream.display.remove(reopened)
        if rows := stream.screen.take_finished(now):
            # A bar that has ended on the rank's other stream comes first.
            for other in self._streams.values():
                if other is not stream and other.screen.prefix == stream.screen.prefix:
                    other.add(other.screen.take_finished(now, hold_s=0.0))
            stream.add(rows)

    def _close_stream(self, stream: _Stream) -> None:
        del self._streams[stream.fd]
        self._reader.remove(stream.fd)
        now = time.monotonic()
        stream.screen.close(now)
        stream.add(stream.screen.take_finished(now, hold_s=0.0))

    def _show_live_rows(self) -> None:
        if self._bar_log is not None:
            self._bar_log.show([row for stream in self._streams.values() for row in stream.screen.live_rows])
            return
        for display in dict.fromkeys((self._stdout, self._stderr)):
            screens = [stream.screen for stream in self._streams.values() if stream.display is display]
            display.show([row for screen in screens for row in screen.live_rows])
