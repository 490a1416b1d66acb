"""How the LoRA example parses tables and JSON: quotes, titles, and malformed or oversized files."""

from __future__ import annotations

import csv
import importlib
import io
import json
import random
from contextlib import suppress

import pytest
from support.peers.processes import ROOT

pytest.importorskip("pyarrow")


@pytest.fixture
def data_files(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "examples")
    return importlib.import_module("data_files")


@pytest.fixture
def read(data_files, tmp_path):
    def read_texts(name, content, quotes=None):
        path = tmp_path / name
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        file = data_files.open_file(path, None, lambda names: "text" in names, quotes)
        texts = (row.get("text") for _, row in file.rows())
        return ["".join(text) if file.format == "text" else text for text in texts]

    return read_texts


def written_by_csv(rows, **dialect):
    output = io.StringIO()
    csv.writer(output, **dialect).writerows(rows)
    return output.getvalue()


@pytest.mark.parametrize("title", ["Frogs\n", "\nFrogs\n\n", "Frogs, by pond\nSpring\n\n", "sep=;\nFrogs\n"])
@pytest.mark.parametrize("name", ["a.csv", "a.tsv"])
def test_a_title_above_one_column_is_skipped(read, name, title):
    assert read(name, title + "text\n007\n\nNA\nGreen, wet\n") == ["007", "NA", "Green, wet"]


@pytest.mark.parametrize(
    "texts",
    [
        ['"Jump," said the frog.', "It did."],
        ['"It is far.', "It is wet.", 'Jump anyway."'],
        ['"Jump."', 'A 5" frog'],
        ['"It never ends.', "No."],
    ],
)
def test_quotations_in_a_tsv_file_are_text(read, texts):
    assert read("a.tsv", "id\ttext\n" + "".join(f"{n}\t{text}\n" for n, text in enumerate(texts))) == texts


@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
@pytest.mark.parametrize("text", ['"Jump," it said.', '"Jump."', "a\nb", "a\tb", "a\tb\n\nc", '"a"\n2\tb'])
def test_a_tsv_file_with_quoting_is_read_back(read, text, quoting):
    rows = [("id", "text"), (1, "Plain, green"), (2, text), (3, "Last")]
    content = written_by_csv(rows, delimiter="\t", quoting=quoting)
    assert read("a.tsv", content) == ["Plain, green", text, "Last"]


def test_excel_quotes_the_cells_of_a_tsv_file_that_have_commas(read):
    assert read("a.tsv", 'id\ttext\r\n1\t"Green, wet"\r\n2\tDry\r\n') == ["Green, wet", "Dry"]


@pytest.mark.parametrize(
    ("rows", "as_text", "as_cells"),
    [
        ('a\t"Jump."\n', ['"Jump."'], ["Jump."]),
        ('a\t"Go, frog."\nb\tNo, toad\n', ['"Go, frog."', "No, toad"], ["Go, frog.", "No, toad"]),
        ('a\t"if wet:\n\tjump()"\n', ['"if wet:', 'jump()"'], ["if wet:\n\tjump()"]),
    ],
)
def test_ambiguous_quotes_need_the_option(data_files, read, rows, as_text, as_cells):
    content = "id\ttext\n" + rows
    with pytest.raises(data_files.DataError, match="line 2: .* --tsv-quotes"):
        read("a.tsv", content)
    assert read("a.tsv", content, "text") == as_text
    assert read("a.tsv", content, "enclose") == as_cells


@pytest.mark.parametrize("delimiter", ",;|\t")
def test_what_the_csv_module_writes_is_read_back_or_called_ambiguous(data_files, read, delimiter):
    generator = random.Random(0)
    for _ in range(200):
        texts = ["x" + "".join(generator.choices('ab ",;\t\n', k=generator.randrange(5))) for _ in range(3)]
        content = written_by_csv([("id", "text"), *enumerate(texts)], delimiter=delimiter)
        try:
            found = read("a.csv", content)
        except data_files.DataError:
            assert delimiter == "\t"
            found = read("a.csv", content, "enclose")
        assert found == texts


@pytest.mark.parametrize("indent", [None, 1])
def test_json_rows_keep_their_lines_across_blocks(data_files, monkeypatch, tmp_path, indent):
    monkeypatch.setattr(data_files, "BLOCK_SIZE", 7)
    rows = [{"text": "]{" * number} for number in range(30)]
    content = "[\n" + ",\n".join(json.dumps(row, indent=indent) for row in rows) + "\n]\n"
    (path := tmp_path / "a.json").write_text(content)
    lines = [number for number, line in enumerate(content.split("\n"), 1) if line.startswith("{")]
    expected = [(f"{path}, line {line}", row) for line, row in zip(lines, rows, strict=True)]
    assert list(data_files.open_file(path, None, bool).rows()) == expected


OVERSIZED = {
    "line.csv": ("text\n", "a", "more than"),
    "cells.csv": ("id,text\n", '"a\n",', "more than"),
    "quote.csv": ('id,text\n1,"', "a\n", "more than"),
    "line.tsv": ('id\ttext\n1\t"', "a", "more than"),
    "string.jsonl": ('{"text": "', "a", "more than"),
    "arrays.jsonl": ('{"text": ', "[", "nested too deeply"),
    "objects.json": ("[", '{"a":', "nested too deeply"),
    "exponent.jsonl": ('{"text": 1e', "9", "huge number"),
}


@pytest.mark.parametrize("name", OVERSIZED)
def test_an_oversized_row_is_refused_before_its_end(data_files, read, monkeypatch, name):
    monkeypatch.setattr(data_files, "MAX_ROW_SIZE", 200_000)
    start, filler, message = OVERSIZED[name]
    with pytest.raises(data_files.DataError, match=rf"{name}, line \d: .*{message}"):
        read(name, start + filler * 400_000)


@pytest.mark.parametrize("suffix", [".csv", ".tsv", ".jsonl", ".txt", ".parquet"])
def test_malformed_files_raise_only_data_errors(data_files, read, monkeypatch, suffix):
    monkeypatch.setattr(data_files, "MAX_ROW_SIZE", 20_000)
    starts = [b"", b"text\n", b"id,text\n", b"id\ttext\n", b"sep=", b'{"text": ', b'[{"text": "a"},']
    starts += [b"\xff\xfe", b"\xef\xbb\xbf", b"PAR1\x15"]
    pieces = [bytes([byte]) for byte in b'""\t\t\n\n\r,;|[]{}:\\ 9ea\'\x1f']
    pieces += [b"text", b'{"text": "a"}', b'{"a":', b"\\ud83d", b"\xc3\xa9", b"\xc3", b"\0"]
    generator = random.Random(0)
    for _ in range(200):
        parts = generator.choices(pieces, k=generator.randrange(12))
        repeats = generator.choices([1, 2, 30_000], weights=[30, 5, 1], k=len(parts))
        body = b"".join(part * count for part, count in zip(parts, repeats, strict=True))
        with suppress(data_files.DataError):
            read(f"a{suffix}", generator.choice(starts) + body)
