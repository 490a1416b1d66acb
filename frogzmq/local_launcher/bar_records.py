"""The form in which a worker's log carries progress bars. This module does no I/O.

Between its lines, the log has *bar records*. Each replaces the previous one, and lists all current bars,
separated by carriage returns. A reader that does not know them sees a row that is redrawn.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from frogzmq.local_launcher.screen import MAX_LIVE_ROWS, MAX_ROW_CHARS, plain_text
from frogzmq.wire.reports import printable

END = "\x1b[K\r"  # A rank's own output never contains this, because RankScreen drops it.
MAX_BAR_CHARS = 300
_TERMINATOR = re.compile(rb"(\n|" + re.escape(END.encode()) + rb")")


def encode_bars(bars: Iterable[str]) -> str:
    return "\r".join(plain_text(bar)[:MAX_BAR_CHARS] for bar in bars) + END


class BarExtractor:
    """Removes the bar records from a log.

    Attributes:
        bars: Those of the latest record.
    """

    def __init__(self) -> None:
        self.bars: list[str] = []
        self._incomplete = b""

    def feed(self, data: bytes) -> bytes:
        """Return the lines that ``data`` completes. It may end anywhere."""
        *parts, self._incomplete = _TERMINATOR.split(self._incomplete + data)
        lines = []
        for text, terminator in zip(parts[::2], parts[1::2], strict=True):
            if terminator == b"\n":
                lines.append(text + terminator)
            else:
                bars = text.decode(errors="replace").split("\r")[:MAX_LIVE_ROWS]
                self.bars = [printable(bar) for bar in bars if bar]
        if len(self._incomplete) > 4 * MAX_ROW_CHARS:
            lines.append(self.close())
        return b"".join(lines)

    def close(self) -> bytes:
        """Return the unfinished line."""
        rest, self._incomplete = self._incomplete, b""
        return rest
