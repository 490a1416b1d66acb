"""The form in which a worker's log carries progress bars. This module does no I/O.

Between lines of output, the log has *bar records*. Each replaces the previous one, and lists the current
bars, separated by carriage returns. At longer intervals, each bar is also written as a *snapshot*, which is a
marked line. A reader that knows neither sees a row that is redrawn, and ordinary lines.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.local.screen import MAX_LIVE_ROWS, MAX_ROW_CHARS, plain_text

_MARK = "\x1b[K"  # A rank's own output never contains this, because RankScreen drops it.
MAX_BAR_CHARS = 300
_TERMINATOR = re.compile(rb"(\n|" + re.escape(_MARK.encode()) + rb"[\r\n])")


def encode_bars(bars: Iterable[str]) -> str:
    return "\r".join(plain_text(bar)[:MAX_BAR_CHARS] for bar in bars) + f"{_MARK}\r"


def encode_snapshots(bars: Iterable[str]) -> str:
    return "".join(f"{bar}{_MARK}\n" for bar in bars)


class BarExtractor:
    """Removes the bar records from a log, and the snapshots unless it ``keeps_snapshots``.

    Attributes:
        bars: Those of the latest record.
    """

    def __init__(self, *, keeps_snapshots: bool) -> None:
        self._keeps_snapshots = keeps_snapshots
        self.bars: list[str] = []
        self._incomplete = b""

    def feed(self, data: bytes) -> bytes:
        """Return the lines that ``data`` completes. It may end anywhere."""
        *parts, self._incomplete = _TERMINATOR.split(self._incomplete + data)
        lines = []
        for text, terminator in zip(parts[::2], parts[1::2], strict=True):
            if terminator.endswith(b"\r"):
                bars = text.decode(errors="replace").split("\r")[:MAX_LIVE_ROWS]
                self.bars = [printable(bar) for bar in bars if bar]
            elif terminator == b"\n" or self._keeps_snapshots:
                lines.append(text + b"\n")
        if len(self._incomplete) > 4 * MAX_ROW_CHARS:
            lines.append(self.close())
        return b"".join(lines)

    def close(self) -> bytes:
        """Return the unfinished line."""
        rest, self._incomplete = self._incomplete, b""
        return rest
