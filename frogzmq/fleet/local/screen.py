"""Interprets one output stream of a rank, to tell finished lines from progress bars that are being redrawn.

This is a small terminal emulator that works on whole rows. Text after a carriage return replaces its row, and
the cursor can move up and down. That covers tqdm, rich and hand-written progress lines. Colors and hyperlinks
are kept, and all other control codes are dropped. The module does no I/O.
"""

from __future__ import annotations

import codecs
import re
from collections import deque
from dataclasses import dataclass
from enum import Enum, auto

from rich.cells import cell_len

MAX_ROW_CHARS = 64 << 10  # longer output without a newline is split into several rows
MAX_LIVE_ROWS = 200  # also how far the cursor can move up
# tqdm reaches a nested bar by printing a newline, and moves back up afterward. A redrawn row therefore counts
# as finished only after the cursor has stayed below it for this long, or when ordinary output follows.
HOLD_S = 0.5

_MAX_ESCAPE_CHARS = 2052  # the longest match of _ESCAPE
_ESCAPE = (
    r"\x1b\[[0-?]{0,64}[ -/]?[@-~]|\x1b\][^\x07\x1b\n]{0,2048}(?:\x07|\x1b\\)|\x1b[()][0-~]|\x1b[0-Z\\^-~]"
)
_CONTROLS = r"\x00-\x08\x0a-\x1f\x7f-\x9f\udc80-\udc9f"  # all but the tab; the last are undecoded bytes
_TOKEN = re.compile(rf"(\r\n|{_ESCAPE}|[{_CONTROLS}])")
# A color or a hyperlink. No other token becomes part of a row.
_FINAL_STYLE = re.compile(rf"\x1b(?:\[[0-9;:]*m|\]8;[^{_CONTROLS}]*(?:\x07|\x1b\\))\Z")
_INCOMPLETE_ESCAPE = re.compile(r"\x1b(?:\[[0-?]{0,64}[ -/]?|\][^\x07\x1b\n]{0,2048}\x1b?|[()])?\Z")
_CURSOR_COMMAND = re.compile(r"\x1b\[(\d*)([ABEFGJK])")
_TQDM_TIMES = r"\[[\d:]+(?:<[\d:?]+)?, [^\[\]]*\]"  # such as "[00:04<00:03, 1.88s/it]"
_BAR_ENDING = re.compile(rf"{_TQDM_TIMES} *\Z")
_BAR_BEFORE_MESSAGE = re.compile(rf"{_TQDM_TIMES}(?=[\w\[{{/])")
_HIDE_CURSOR = "\x1b[?25l"
_SHOW_CURSOR = "\x1b[?25h"


def plain_text(text: str) -> str:
    """Remove the escape sequences from a row's text, and expand its tabs."""
    return _TOKEN.sub("", text).expandtabs()


def visible_width(text: str) -> int:
    """Return the number of terminal columns that ``text`` occupies."""
    return cell_len(plain_text(text))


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


class _Column(Enum):
    """Where the cursor is in its row."""

    AFTER_RETURN = auto()  # the next text replaces the row
    AFTER_NEWLINE = auto()  # the same, unless the row is a progress bar
    AFTER_TEXT = auto()  # the next text is appended, unless the row is a progress bar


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
        self._column = _Column.AFTER_NEWLINE
        self._styles = ""  # color codes that wait for the next text
        self._in_message = False  # the cursor is in a row that was inserted above a bar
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
            elif self._column is _Column.AFTER_RETURN and (bar := _BAR_BEFORE_MESSAGE.search(token)):
                self._write(token[: bar.end()], now)  # two writes of the rank have arrived together
                self._write(token[bar.end() :], now)
            elif token:
                self._write(token, now)

    def close(self, now: float) -> None:
        """End the stream, so that ``take_finished`` with ``hold_s=0`` returns all remaining rows."""
        if rest := self._decoder.decode(b"", final=True):
            self._write(rest, now)
        while len(self._rows) > self._cursor and self._rows[-1].is_blank:
            self._rows.pop()
        if len(self._rows) > self._cursor:
            self._rows[-1].text += self._styles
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
        if self._column is not _Column.AFTER_RETURN and text.strip() and self._is_bar(row):
            row = Row(self.prefix)  # a message that is printed while a bar is showing goes above the bar
            self._rows.insert(self._cursor, row)
            self._in_message = True
        row.text = (row.text if self._column is _Column.AFTER_TEXT else "") + self._styles + text
        self._styles = ""
        self._column = _Column.AFTER_TEXT
        self._rows_climbed = 0
        if len(row.text) >= MAX_ROW_CHARS:
            self._move_down(now)

    def _is_bar(self, row: Row) -> bool:
        """Return whether ``row`` holds a complete tqdm bar, which may have a custom format."""
        if not row.redrawn or self._cursor_hidden:
            return False
        # tqdm leaves the terminal's last column empty.
        return bool(_BAR_ENDING.search(row.text)) or 0 < self.columns - 1 == visible_width(row.text)

    def _return(self) -> None:
        if self._in_message:  # it was the rest of the bar after all
            del self._rows[self._cursor]
            self._in_message = False
        self._rows[self._cursor].redrawn = True
        self._column = _Column.AFTER_RETURN

    def _control(self, token: str, now: float) -> None:
        row = self._rows[self._cursor]
        if token in ("\n", "\r\n"):
            self._move_down(now)
        elif token == "\r":
            self._return()
        elif token == "\b" and self._column is _Column.AFTER_TEXT:
            # The rest of a shortened color code could become another sequence.
            while style := _FINAL_STYLE.search(row.text, len(row.text) - _MAX_ESCAPE_CHARS):
                row.text, self._styles = row.text[: style.start()], style[0] + self._styles
            row.text = row.text[:-1]
        elif token in (_HIDE_CURSOR, _SHOW_CURSOR):
            self._cursor_hidden = token == _HIDE_CURSOR
            self._frame_rows = 0
        elif command := _CURSOR_COMMAND.fullmatch(token):
            self._cursor_command(command[2], min(int(command[1] or 0), MAX_LIVE_ROWS), now)
        elif _FINAL_STYLE.match(token):
            self._styles = self._styles + token if len(self._styles) < MAX_ROW_CHARS else token

    def _cursor_command(self, letter: str, number: int, now: float) -> None:
        if letter in "AF":
            for _ in range(number or 1):
                self._move_up()
        elif letter in "BE":
            for _ in range(min(number or 1, len(self._rows) - 1 - self._cursor)):
                self._move_down(now)
        row = self._rows[self._cursor]
        if letter == "F" or (letter == "G" and number <= 1):
            self._return()
        elif letter in "JK" and (self._column is not _Column.AFTER_TEXT or number):
            row.text = ""
            row.redrawn = True
        if letter == "J":
            del self._rows[self._cursor + 1 :]
            self._in_message = False

    def _move_down(self, now: float) -> None:
        row = self._rows[self._cursor]
        row.text += self._styles
        row.left_at = now
        self._in_message = False
        self._styles = ""
        self._cursor += 1
        self._column = _Column.AFTER_NEWLINE
        if self._cursor == len(self._rows):
            self._rows.append(Row(self.prefix))

    def _move_up(self) -> None:
        self._in_message = False
        if self._cursor:
            self._cursor -= 1
        elif self._finished and len(self._rows) < MAX_LIVE_ROWS:
            self._rows.insert(0, self._finished.pop())
            self._reopened.append(self._rows[0])
        self._rows_climbed += 1
        self._frame_rows = self._rows_climbed
