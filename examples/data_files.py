"""Reads the rows of text, JSON, CSV and Parquet files for ``finetune_lora.py``, a little at a time.

The loaders of ``datasets`` are not used here. They load a JSON array or a long line whole, turn cells such as
``007`` and ``NA`` into numbers, and cannot name the line of a broken row.
"""

from __future__ import annotations

import codecs
import csv
import json
import re
import unicodedata
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, ClassVar, TextIO

import pyarrow
import pyarrow.parquet

BLOCK_SIZE = 1 << 16
MAX_ROW_SIZE = 1 << 25  # in characters, so that an unclosed quote does not load the rest of a file
MAX_HEADER_LINE = 20
JSON_SUFFIXES = {".json", ".jsonl", ".ndjson"}
CSV_SUFFIXES = {".csv", ".tsv"}
SUFFIXES = {".txt", ".text", ".md", ".markdown", ".rst", ".parquet"} | JSON_SUFFIXES | CSV_SUFFIXES

_BYTE_ORDER_MARKS = {  # UTF-32 is first, because its mark begins with that of UTF-16
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}
# A word in another script, or a common character in UTF-8.
_NOT_CP1252 = re.compile(rb"[\x80-\xff]{5}|[\xc2\xc3][\x80-\xbf]|\xe2\x80[\x80-\xbf]")
# Office documents, PDF and gzip.
_BINARY_SIGNATURES = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0", b"%PDF-", b"\x1f\x8b")
_JSON_START = re.compile(r"""[\[\s]*\{\s*["']|\s*\[\s*"[^\n]*"\s*[,\]]""")
_JSON_GAP = re.compile(r"[\s,\ufeff]*")

Row = tuple[str, dict[str, Any]]  # a location such as "a.csv, line 3", and the values by column name
HeaderTest = Callable[[list[str]], bool]


class DataError(Exception):
    """The data cannot be used. The message says where and why."""


def column_name(name: str) -> str:
    """Return the form in which column names are compared."""
    return unicodedata.normalize("NFC", name).strip().lower()


def _column_names(names: list[str], location: str) -> list[str]:
    columns = [column_name(name) for name in names]
    for name in columns:
        if name and columns.count(name) > 1:
            raise DataError(f"{location}: Several columns are named {name!r}. Rename all but one.")
    return columns


@dataclass
class TextFile:
    """A file of prose or code. Every kind of line break is read as a line feed."""

    path: Path
    encoding: str
    format: ClassVar[str] = "text"

    def open(self) -> TextIO:
        return self.path.open(encoding=self.encoding)

    def rows(self) -> Iterator[Row]:
        """Yield one row, whose text is an iterator of blocks."""
        yield str(self.path), {"text": self._blocks()}

    def _blocks(self) -> Iterator[str]:
        with self.open() as stream:
            yield from iter(partial(stream.read, BLOCK_SIZE), "")


class JsonFile(TextFile):
    """A sequence of JSON objects, either in an array or one after another."""

    format = "JSON"

    def rows(self) -> Iterator[Row]:
        with self.open() as stream:
            scanner = _JsonScanner(stream)
            in_array = False
            while character := scanner.peek():
                location = f"{self.path}, line {scanner.line}"
                if character == "{":
                    row = scanner.read_object(location)
                    yield location, dict(zip(_column_names(list(row), location), row.values(), strict=True))
                elif (character, in_array) in (("[", False), ("]", True)):
                    in_array = not in_array
                    scanner.advance(scanner.position + 1)
                else:
                    raise DataError(f'{location}: Each row must be a JSON object, such as {{"text": "Hi"}}.')
            if in_array:
                raise DataError(f"{self.path}, line {scanner.line}: The file ends before the array's ']'.")


class _JsonScanner:
    """A position and a line number in a stream of JSON values."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._decoder = json.JSONDecoder(parse_float=Decimal)  # 1.50 keeps its digits
        self._buffer = ""
        self.position = 0
        self.line = 1

    def advance(self, position: int) -> None:
        self.line += self._buffer.count("\n", self.position, position)
        self.position = position

    def peek(self) -> str:
        """Skip spaces and commas. Return the next character, or "" at the end."""
        while True:
            self.advance(_JSON_GAP.match(self._buffer, self.position).end())
            if self.position < len(self._buffer) or not self._read_more():
                return self._buffer[self.position : self.position + 1]

    def read_object(self, location: str) -> dict[str, Any]:
        while True:
            try:
                value, end = self._decoder.raw_decode(self._buffer, self.position)
            except json.JSONDecodeError as error:
                line = self.line + self._buffer.count("\n", self.position, error.pos)
                problem = f"{error.msg.removesuffix(' at')}, noticed at line {line}"
                if len(self._buffer) - self.position > MAX_ROW_SIZE:
                    problem += f", or the row has more than {MAX_ROW_SIZE:,} characters"
                elif self._read_more():
                    continue
                raise DataError(
                    f"{location}: This row is not valid JSON ({problem}). Fix or remove it."
                ) from None
            self.advance(end)
            return value

    def _read_more(self) -> bool:
        rest = self._buffer[self.position :]
        block = self._stream.read(max(BLOCK_SIZE, len(rest)))
        self._buffer, self.position = rest + block, 0
        return bool(block)


@dataclass
class CsvFile(TextFile):
    """A table whose cells are all read as text."""

    delimiter: str
    lines_above_header: int
    is_padded: bool  # whether a space follows each delimiter
    format: ClassVar[str] = "CSV"

    def rows(self) -> Iterator[Row]:
        columns: list[str] = []
        for location, cells in self._records():
            if not columns:
                while not cells[-1].strip():
                    cells.pop()
                header, columns = cells, _column_names(cells, location)
            elif "".join(cells[len(columns) :]).strip():
                raise DataError(
                    f"{location}: This row has {len(cells)} cells, but the header has {len(columns)}. Put "
                    f"double quotes around each cell that contains {self.delimiter!r}."
                )
            elif cells[: len(header)] != header:  # concatenated files repeat it
                yield location, dict(zip(columns, cells, strict=False))

    def _records(self) -> Iterator[tuple[str, list[str]]]:
        csv.field_size_limit(MAX_ROW_SIZE)
        with self.open() as stream:
            lines = islice(stream, self.lines_above_header, None)
            reader = csv.reader(lines, delimiter=self.delimiter, skipinitialspace=self.is_padded, strict=True)
            while True:
                location = f"{self.path}, line {self.lines_above_header + reader.line_num + 1}"
                try:
                    cells = next(reader)
                except StopIteration:
                    return
                except csv.Error as error:
                    raise DataError(
                        f"{location}: This row is not valid CSV ({error}). Close each quoted cell, and write "
                        'a quote inside it as "".'
                    ) from None
                if "".join(cells).strip():
                    yield location, cells


@dataclass
class ParquetFile:
    """A Parquet table. It has no lines, so locations are row numbers."""

    path: Path
    encoding: ClassVar[str] = "utf-8"
    format: ClassVar[str] = "Parquet"

    def rows(self) -> Iterator[Row]:
        try:
            # The default options read a whole row group at once, which can be the whole file.
            with pyarrow.parquet.ParquetFile(self.path, buffer_size=BLOCK_SIZE, pre_buffer=False) as table:
                columns = _column_names(table.schema_arrow.names, str(self.path))
                batches = table.iter_batches(batch_size=64, use_threads=False)
                for number, row in enumerate((row for batch in batches for row in batch.to_pylist()), 1):
                    yield f"{self.path}, row {number}", dict(zip(columns, row.values(), strict=True))
        except (pyarrow.ArrowException, OSError) as error:
            raise DataError(f"Cannot read {self.path} as Parquet: {error}") from None


DataFile = TextFile | ParquetFile


def find_files(path: Path) -> tuple[list[Path], list[Path]]:
    """Return the files to read and those to skip, in the same order on every operating system."""
    if not path.is_dir():
        return [path], []
    files = list(_walk(path, set()))
    return (
        [file for file in files if file.suffix.lower() in SUFFIXES],
        [file for file in files if file.suffix.lower() not in SUFFIXES],
    )


def _walk(directory: Path, visited: set[Path]) -> Iterator[Path]:
    visited.add(directory.resolve())
    for path in sorted(directory.iterdir(), key=lambda path: unicodedata.normalize("NFC", path.name)):
        if path.name.startswith((".", "~$")):  # Office names its lock files ~$NAME
            continue
        if not path.is_dir():
            yield path
        elif path.resolve() not in visited:
            yield from _walk(path, visited)


def open_file(path: Path, encoding: str | None, is_header: HeaderTest) -> DataFile:
    """Return the reader for a file. Its content takes precedence over its suffix.

    Args:
        path: The file.
        encoding: The user's choice, if any. A byte order mark overrides it.
        is_header: Returns whether these column names are usable. This identifies a CSV file's delimiter.
    """
    with path.open("rb") as stream:
        start = stream.read(8)
    suffix = path.suffix.lower()
    if suffix == ".parquet" or start.startswith(b"PAR1\x15"):
        return ParquetFile(path)
    if start.startswith(_BINARY_SIGNATURES):
        raise DataError(f"{path} is a document or an archive. Save or unpack it as text, CSV or JSON.")
    marked = next((name for mark, name in _BYTE_ORDER_MARKS.items() if start.startswith(mark)), None)
    text_file = TextFile(path, _check_encoding(path, marked or encoding))
    with text_file.open() as stream:
        head = stream.read(BLOCK_SIZE)
    if "\0" in head:
        line = head.partition("\0")[0].count("\n") + 1
        raise DataError(
            f"{path}, line {line}: Text cannot have NUL characters. If the file is UTF-16, pass --encoding "
            "utf-16-le."
        )
    if suffix in JSON_SUFFIXES or _resembles_json(head):
        return JsonFile(path, text_file.encoding)
    lines = head.split("\n")[:MAX_HEADER_LINE]
    if suffix in CSV_SUFFIXES or re.fullmatch(r'"?sep=."?', lines[0]):
        return _open_csv(text_file, lines, is_header)
    if re.fullmatch(r'[\w "]*(\t[\w "]*)+|[\w"]*([,;][\w"]+)+', lines[0]):  # Excel saves tables as .txt too
        table = _open_csv(text_file, lines[:1], is_header)
        if is_header(_split_header(lines[0], table.delimiter)):
            return table
    return text_file


def _resembles_json(head: str) -> bool:
    lines = [line.lstrip() for line in head.split("\n") if line.strip()]
    objects = sum(line.startswith('{"') for line in lines)
    return bool(_JSON_START.match(head)) or objects > len(lines) / 2


def _split_header(line: str, delimiter: str) -> list[str]:
    return [
        column_name(cell) for cell in next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
    ]


def _open_csv(file: TextFile, lines: list[str], is_header: HeaderTest) -> CsvFile:
    """Find the header, which may be below a title. Without a usable one, take the first line."""
    delimiters, first = ",;\t|", 0
    if declared := re.match(r'"?sep=(.)', lines[0]):
        delimiters, first = declared[1], 1
    candidates = [
        (number, line, max(delimiters, key=lambda delimiter: len(_split_header(line, delimiter))))
        for number, line in enumerate(lines)
        if number >= first and line.strip()
    ] or [(first, "", ",")]
    header, title_width = candidates[0], 0
    for candidate in candidates:
        names = _split_header(*candidate[1:])
        width = sum(map(bool, names))
        if is_header(names) and width > title_width:  # otherwise it is a row with a cell such as "text"
            header = candidate
            break
        title_width = max(title_width, width)
    number, line, delimiter = header
    if delimiter not in line:  # in a single column, commas are text even without quotes
        delimiter = "\x1f"
    return CsvFile(file.path, file.encoding, delimiter, number, is_padded=f"{delimiter} " in line)


def byte_blocks(path: Path) -> Iterator[bytes]:
    with path.open("rb") as stream:
        yield from iter(partial(stream.read, BLOCK_SIZE), b"")


def _check_encoding(path: Path, encoding: str | None) -> str:
    """Return an encoding that decodes the whole file. The default is UTF-8, or else Western Windows text."""
    line = _first_undecodable_line(path, encoding or "utf-8")
    if line is None:
        return encoding or "utf-8"
    may_be_cp1252 = encoding is None and not any(map(_NOT_CP1252.search, byte_blocks(path)))
    if may_be_cp1252 and _first_undecodable_line(path, "cp1252") is None:
        return "cp1252"
    raise DataError(
        f"{path}, line {line}: This is not {encoding or 'UTF-8'} text. Save the file as UTF-8, or name its "
        "encoding, as in --encoding cp1251."
    )


def _first_undecodable_line(path: Path, encoding: str) -> int | None:
    try:
        decoder = codecs.getincrementaldecoder(encoding)()
    except LookupError:
        raise DataError(f"--encoding {encoding} is unknown. Examples are cp1251 and shift_jis.") from None
    line = 1
    try:
        for block in byte_blocks(path):
            line += decoder.decode(block).count("\n")
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        return line + error.object[: error.start].count(b"\n")
    except UnicodeError:  # UTF-16 without a byte order mark
        return line
    return None
