"""Interprets one output stream of a rank, to tell finished lines from progress bars that are being redrawn.

This is a small terminal emulator that works on whole rows. Text after a carriage return replaces its row, and
the cursor can move up and down. That covers tqdm, rich and hand-written progress lines. Colors and hyperlinks
are kept, and all other escape sequences are dropped. The module does no I/O.
"""

from __future__ import annotations

import codecs
import re
from collections import deque
from dataclasses import dataclass

from rich.cells import cell_len

MAX_ROW_CHARS = 64 << 10  # longer output without a newline is split into several rows
MAX_LIVE_ROWS = 200  # also how far the cursor can move up
# tqdm reaches a nested bar by printing a newline, and moves back up afterward. A redrawn row therefore counts
# as finished only after the cursor has stayed below it for this long, or when ordinary output follows.
HOLD_S = 0.5

_ESCAPE = (
    r"\x1b\[[0-?]{0,64}[ -/]?[@-~]|\x1b\][^\x07\x1b\n]{0,2048}(?:\x07|\x1b\\)|\x1b[()][0-~]|\x1b[0-Z\\^-~]"
)
_TOKEN = re.compile(rf"([\r\n\x08]|{_ESCAPE})")
_INCOMPLETE_ESCAPE = re.compile(r"\x1b(?:\[[0-?]{0,64}[ -/]?|\][^\x07\x1b\n]{0,2048}\x1b?|[()])?\Z")
_CURSOR_COMMAND = re.compile(r"\x1b\[(\d*)([ABEFGJK])")
_HIDE_CURSOR = "\x1b[?25l"
_SHOW_CURSOR = "\x1b[?25h"


def visible_width(text: str) -> int:
    """Return the number of terminal columns that ``text`` occupies."""
    return cell_len(_TOKEN.sub("", text).expandtabs())


@dataclass(eq=False, slots=True)
class Row:
    """One row of output, with its rank's prefix."""

    prefix: str
    text: str = ""
    redrawn: bool = False  # it was written after a carriage return, or erased
    left_at: float = 0.0  # when the cursor last moved below it
    printed_text: str | None = None  # its text when it was last printed as a whole line

    @property
    def is_blank(self) -> bool:
        return not self.text.strip()


class RankScreen:
    """The rows that a rank has written to one stream.

    A row is *live* while the rank may still redraw it, and *finished* afterward. A finished row becomes live
    again if the cursor moves back up to it.

    Attributes:
        columns: The width of the rank's terminal, or 0 if the stream is a pipe.
    """

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.columns = 0
        self._decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
        self._unparsed = ""  # the beginning of an escape sequence
        self._rows = [Row(prefix)]  # the live rows
        self._finished: deque[Row] = deque(maxlen=MAX_LIVE_ROWS)
        self._reopened: list[Row] = []
        self._cursor = 0  # an index into _rows
        self._at_start = True  # the next text replaces the row
        self._styles = ""  # color codes that wait for that text
        self._cursor_hidden = False  # rich hides it while it animates the rows above it
        self._rows_climbed = 0  # how far the cursor has moved up since the last text
        self._frame_rows = 0  # how far it moved up for the last redraw

    @property
    def live_rows(self) -> list[Row]:
        """The live rows, without blank ones."""
        return [row for row in self._rows if not row.is_blank]

    def feed(self, data: bytes, now: float) -> None:
        """Interpret the next bytes of the stream. They may end in the middle of a character or a sequence."""
        text = self._unparsed + self._decoder.decode(data)
        incomplete = _INCOMPLETE_ESCAPE.search(text)
        end = incomplete.start() if incomplete else len(text)
        self._unparsed = text[end:]
        for index, token in enumerate(_TOKEN.split(text[:end])):
            if index % 2:
                self._control(token, now)
            elif token:
                self._write(token, now)

    def close(self, now: float) -> None:
        """End the stream, so that ``take_finished`` with ``hold_s=0`` returns all remaining rows."""
        if rest := self._decoder.decode(b"", final=True):
            self._write(rest, now)
        while len(self._rows) > self._cursor and self._rows[-1].is_blank:
            self._rows.pop()
        self._cursor = len(self._rows)
        self._rows.append(Row(self.prefix))
        self._cursor_hidden = False

    def take_finished(self, now: float, hold_s: float = HOLD_S) -> list[Row]:
        """Return the rows that have been finished since the last call."""
        count = max(0, self._cursor - (self._frame_rows if self._cursor_hidden else 0))
        while count and self._cursor - count < MAX_LIVE_ROWS:
            row = self._rows[count - 1]
            if not (row.redrawn or row.is_blank) or now - row.left_at >= hold_s:
                break
            count -= 1
        rows = self._rows[:count]
        del self._rows[:count]
        self._cursor -= count
        self._finished.extend(rows)
        return rows

    def take_reopened(self) -> list[Row]:
        """Return the finished rows that have become live again since the last call."""
        rows, self._reopened = self._reopened, []
        return rows

    def _write(self, text: str, now: float) -> None:
        row = self._rows[self._cursor]
        if not self._at_start and self._is_full(row):
            self._move_down(now)  # a message that is printed while a bar is showing gets its own row
            row = self._rows[self._cursor]
        row.text = self._styles + text if self._at_start else row.text + text
        self._styles = ""
        self._at_start = False
        self._rows_climbed = 0
        if len(row.text) >= MAX_ROW_CHARS:
            self._move_down(now)

    def _is_full(self, row: Row) -> bool:
        # tqdm leaves the last column empty. rich fills it, but with many small writes.
        is_bar = row.redrawn and not self._cursor_hidden
        return is_bar and self.columns > 0 and visible_width(row.text) == self.columns - 1

    def _control(self, token: str, now: float) -> None:
        row = self._rows[self._cursor]
        if token == "\n":
            self._move_down(now)
        elif token == "\r":
            self._at_start = row.redrawn = True
        elif token == "\b":
            row.text = row.text if self._at_start or row.text.endswith("\x1b[0m") else row.text[:-1]
        elif token in (_HIDE_CURSOR, _SHOW_CURSOR):
            self._cursor_hidden = token == _HIDE_CURSOR
            self._frame_rows = 0
        elif command := _CURSOR_COMMAND.fullmatch(token):
            self._cursor_command(command[2], min(int(command[1] or 0), MAX_LIVE_ROWS), now)
        elif token.startswith("\x1b]8;") or (token.startswith("\x1b[") and token.endswith("m")):
            if self._at_start:
                self._styles = (self._styles + token)[-MAX_ROW_CHARS:]
            else:
                row.text += token

    def _cursor_command(self, letter: str, number: int, now: float) -> None:
        if letter in "AF":
            for _ in range(number or 1):
                self._move_up()
        elif letter in "BE":
            for _ in range(min(number or 1, len(self._rows) - 1 - self._cursor)):
                self._move_down(now)
        row = self._rows[self._cursor]
        if letter == "F" or (letter == "G" and number <= 1):
            self._at_start = row.redrawn = True
        elif letter in "JK" and (self._at_start or number):
            row.text = ""
            row.redrawn = True
        if letter == "J":
            del self._rows[self._cursor + 1 :]

    def _move_down(self, now: float) -> None:
        row = self._rows[self._cursor]
        row.text += self._styles
        row.left_at = now
        self._styles = ""
        self._cursor += 1
        self._at_start = True
        if self._cursor == len(self._rows):
            self._rows.append(Row(self.prefix))

    def _move_up(self) -> None:
        if self._cursor:
            self._cursor -= 1
        elif self._finished and len(self._rows) < MAX_LIVE_ROWS:
            self._rows.insert(0, self._finished.pop())
            self._reopened.append(self._rows[0])
        self._rows_climbed += 1
        self._frame_rows = self._rows_climbed
