"""Streams the rows of text, JSON, CSV and Parquet files. ``datasets`` would load a JSON array whole."""

import codecs
import csv
import io
import json
import re
import unicodedata
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TextIO

import pyarrow.parquet

BLOCK_SIZE = 1 << 16
MAX_ROW_SIZE = 1 << 25  # in characters
MAX_HEADER_LINE = 20
JSON_SUFFIXES = {".json", ".jsonl", ".ndjson"}
SUFFIXES = {".txt", ".text", ".md", ".markdown", ".rst", ".csv", ".tsv", ".parquet", *JSON_SUFFIXES}
_BYTE_ORDER_MARKS = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_JSON_START = re.compile(r"""[\[\s]*\{\s*["']|\s*\[\s*"[^\n]*"\s*[,\]]""")
_JSON_GAP = re.compile(r"[\s,\ufeff]*")
_TABLE_START = re.compile(r'"?sep=."?|[\w "]*(\t[\w "]*)+|[\w"]*([,;][\w"]+)+')
_QUOTED_TSV_CELL = re.compile(r'"(?<![^\t]")(.*?)"(?![^\t\n])', re.DOTALL)
_TOO_LONG = f"it has more than {MAX_ROW_SIZE:,} characters"
_QUOTE_CELLS = 'Put quotes around each cell that has the delimiter or a quote, and write a quote in it as "".'
csv.field_size_limit(MAX_ROW_SIZE)

Row = tuple[str, dict[str, Any]]  # a location such as "a.csv, line 3", and the values by column name
Records = Iterator[tuple[str, list[str], str]]  # the location, cells and source text of each row of a table
HeaderTest = Callable[[list[str]], Any]  # whether these column names are usable


class DataError(Exception):
    """The data cannot be used. The message says where and why."""


class DataFile(NamedTuple):
    path: Path
    format: str
    rows: Callable[[], Iterator[Row]]


def find_files(path: Path, visited: set[Path]) -> Iterator[Path]:
    """Yield the files at or below a path, in the same order on every operating system."""
    if not path.is_dir():
        yield path
    elif path.resolve() not in visited:
        visited.add(path.resolve())
        for child in sorted(path.iterdir(), key=lambda child: unicodedata.normalize("NFC", child.name)):
            if not child.name.startswith((".", "~$")):  # Office names its lock files ~$NAME
                yield from find_files(child, visited)


def open_file(path: Path, encoding: str | None, is_header: HeaderTest, quotes: str | None = None) -> DataFile:
    """Choose a file's format by its content, or else by its suffix. ``quotes`` is ``--tsv-quotes``."""
    with path.open("rb") as stream:
        start, suffix = stream.read(8), path.suffix.lower()
    if suffix == ".parquet" or start.startswith(b"PAR1\x15"):
        return DataFile(path, "Parquet", partial(_parquet_rows, path))
    encoding = json.detect_encoding(start) if start.startswith(_BYTE_ORDER_MARKS) else encoding or "utf-8"
    with open_text(path, encoding) as stream:
        head = stream.read(BLOCK_SIZE)
        if "\0" in head or head.startswith("%PDF-"):
            raise UnicodeError("it is a PDF or has NUL bytes, like an archive or unmarked utf-16-le")
    lines = head.split("\n")[:MAX_HEADER_LINE]
    if suffix in JSON_SUFFIXES or _JSON_START.match(head) or 2 * head.count('\n{"') > head.count("\n"):
        return DataFile(path, "JSON", partial(_json_rows, path, encoding))
    number, delimiter, names = _find_header(lines, is_header)
    is_table = is_header(names) and _TABLE_START.fullmatch(lines[0]) and _TABLE_START.fullmatch(lines[number])
    if suffix not in (".csv", ".tsv") and not is_table:  # Excel saves tables as .txt too
        return DataFile(path, "text", lambda: iter([(str(path), {"text": _text_blocks(path, encoding)})]))
    if len(names) < 2:  # in a single column, commas are text even without quotes
        delimiter = "\t" if suffix == ".tsv" else "\x1f"
    is_padded = f"{delimiter} " in lines[number]
    records = partial(_records, path, encoding, number, delimiter=delimiter, skipinitialspace=is_padded)
    if delimiter == "\t" and (quotes or _tsv_quotes(records(), names)) == "text":
        records = partial(records, quoting=csv.QUOTE_NONE)
    return DataFile(path, "CSV", lambda: _table_rows(records()))


def column_name(name: str) -> str:
    return unicodedata.normalize("NFC", name).strip().lower()


def _column_names(names: list[str], location: str) -> list[str]:
    columns = [column_name(name) for name in names]
    if len(set(columns) - {""}) < len(columns) - columns.count(""):
        raise DataError(f"{location}: Several columns have the same name. Rename all but one.")
    return columns


@contextmanager
def open_text(path: Path, encoding: str) -> Iterator[TextIO]:
    try:
        with path.open(encoding=encoding) as stream:
            yield stream
    except (UnicodeError, LookupError) as error:
        cause = f"see {error.object[: error.end][-40:]}" if isinstance(error, UnicodeDecodeError) else error
        raise DataError(
            f"{path} is not {encoding} text ({cause}). Save it as UTF-8 text, or name the encoding of all "
            "your files with --encoding, such as cp1252 for Western or cp1250 for Central European Windows."
        ) from None


def _text_blocks(path: Path, encoding: str) -> Iterator[str]:
    with open_text(path, encoding) as stream:
        yield from iter(partial(stream.read, BLOCK_SIZE), "")


def _json_rows(path: Path, encoding: str) -> Iterator[Row]:
    """Yield objects that are in an array, or follow one another."""
    decoder = json.JSONDecoder(parse_float=Decimal)  # 1.50 keeps its digits
    text, start, end, line, in_array = "", 0, 0, 1, False
    with open_text(path, encoding) as stream:
        while True:
            previous_start, start = start, _JSON_GAP.match(text, end).end()
            line += text.count("\n", previous_start, start)
            location = f"{path}, line {line}"
            if text.startswith("]" if in_array else "[", start):
                in_array, end = not in_array, start + 1
                continue
            try:
                row, end = decoder.raw_decode(text, start)
            except (ValueError, ArithmeticError, RecursionError) as error:
                rest = text[start:]  # the row may continue in the next block
                if block := stream.read(min(max(BLOCK_SIZE, len(rest)), MAX_ROW_SIZE - len(rest))):
                    text, start, end = rest + block, 0, 0
                    continue
                if not rest and not in_array:
                    return
                cause = getattr(error, "msg", "it is nested too deeply, or has a huge number")
                cause += f", or {_TOO_LONG}" if len(rest) == MAX_ROW_SIZE else ""
                raise DataError(f"{location}: This row is not valid JSON ({cause}).") from None
            if not isinstance(row, dict):
                raise DataError(f'{location}: Each row must be a JSON object, such as {{"text": "Hi"}}.')
            yield location, dict(zip(_column_names(list(row), location), row.values(), strict=True))


def _parquet_rows(path: Path) -> Iterator[Row]:
    try:
        # The default options read a whole row group at once, which can be the whole file.
        with pyarrow.parquet.ParquetFile(path, buffer_size=BLOCK_SIZE, pre_buffer=False) as table:
            columns = _column_names(table.schema_arrow.names, str(path))
            batches = table.iter_batches(batch_size=64, use_threads=False)
            for number, row in enumerate((row for batch in batches for row in batch.to_pylist()), 1):
                yield f"{path}, row {number}", dict(zip(columns, row.values(), strict=True))
    except (pyarrow.ArrowException, OSError, ValueError, OverflowError, MemoryError) as error:
        raise DataError(f"Cannot read {path} as Parquet: {error}") from None


def _find_header(lines: list[str], is_header: HeaderTest) -> tuple[int, str, list[str]]:
    """Return the index, delimiter and names of the header. Without a usable one, take the first line."""
    declared = re.match(r'"?sep=([^"])', lines[0])
    delimiters = declared[1] if declared else ",;\t|"
    first, max_width = (0, ",", []), 0
    for number, line in enumerate(lines):
        splits = {
            mark: next(csv.reader([line], delimiter=mark, skipinitialspace=True)) for mark in delimiters
        }
        delimiter = max(splits, key=lambda mark: len(splits[mark]))
        names = [column_name(name) for name in splits[delimiter]]
        width = sum(1 for name in names if name and not name.startswith("sep="))
        # A title is narrower than the header, or has no cells. Below other lines, "text" is just a cell.
        is_below_title = width == 1 and not re.search(r'[,;\t|][\w"]', "\n".join(lines[:number]))
        if is_header(names) and (width > max_width or is_below_title):
            return number, delimiter, names
        if not max_width:
            first = number, delimiter, names
        max_width = max(max_width, width)
    return first


def _records(path: Path, encoding: str, title_lines: int, **dialect: Any) -> Records:
    def lines() -> Iterator[str]:
        while line := stream.readline(MAX_ROW_SIZE + 1):
            source.write(line)
            if source.tell() > MAX_ROW_SIZE:
                raise csv.Error(_TOO_LONG)
            yield line

    source, start = io.StringIO(), title_lines + 1
    with open_text(path, encoding) as stream:
        for _ in range(title_lines):
            stream.readline()
        reader = csv.reader(lines(), strict=True, **dialect)
        try:
            for cells in reader:
                if "".join(cells).strip():
                    yield f"{path}, line {start}", cells, source.getvalue()
                source, start = io.StringIO(), title_lines + reader.line_num + 1
        except csv.Error as error:
            raise DataError(f"{path}, line {start}: Cannot read this row ({error}). {_QUOTE_CELLS}") from None


def _table_rows(records: Records) -> Iterator[Row]:
    location, header, _ = next(records, ("", [], ""))
    while header and not header[-1].strip():
        header.pop()
    columns = _column_names(header, location)
    for location, cells, _ in records:
        if "".join(cells[len(header) :]).strip():
            raise DataError(f"{location}: This row has more cells than the header. {_QUOTE_CELLS}")
        if cells[: len(header)] != header:  # concatenated files repeat it
            yield location, dict(zip(columns, cells, strict=False))


def _tsv_quotes(records: Records, names: list[str]) -> str:
    """Return whether a TSV file's quotes "enclose" cells, as those of Excel and pandas do, or are "text"."""
    first_quote, is_text, is_like_excel = "", False, True
    try:
        for index, (location, _, source) in enumerate(records):
            if '"' not in source:
                is_like_excel &= "," not in source
                continue
            quoted, rest = _QUOTED_TSV_CELL.findall(source), _QUOTED_TSV_CELL.sub("", source)
            lines = [line for line in source.split("\n") if line.strip()]
            spans_cells = any("\t" in cell or "\n" in cell for cell in quoted)
            lines_are_rows = all(line.count("\t") == len(names) - 1 for line in lines)
            if any(index == 0 or '"' in cell for cell in quoted) or (spans_cells and not lines_are_rows):
                return "enclose"  # only quoting explains a quoted header, a doubled quote or a partial row
            if quoted and not first_quote:
                first_quote = location
            is_text |= '"' in rest or (len(lines) > 1 and all(re.match(r"\d+\t", line) for line in lines))
            is_like_excel &= not spans_cells and "," not in rest and all("," in cell for cell in quoted)
    except DataError:
        return "text"
    if first_quote and not is_text and not is_like_excel:
        raise DataError(f"{first_quote}: Do these quotes enclose a cell? Pass --tsv-quotes enclose or text.")
    return "text" if is_text else "enclose"
