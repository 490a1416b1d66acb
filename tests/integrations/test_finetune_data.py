"""How ``examples/finetune_lora.py`` reads data: formats, encodings, errors, splitting, caching and memory."""

from __future__ import annotations

import csv
import importlib
import io
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.frameworks import large_data
from support.frameworks.tiny_llama import make_byte_tokenizer
from support.peers.processes import ROOT

pytest.importorskip("pyarrow")  # the tables of files below need it during collection

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.skipif(not find_spec("trl"), reason="TRL is not installed"),
]

PAIRS = [("What does the café sell?", 'Crêpes; "thin" ones, for 3 €.\n\n  Enjoy!'), ("007", "NA")]
PAIRS += [("null", "1.50")]
PAIR_ROWS = [{"prompt": prompt, "completion": completion} for prompt, completion in PAIRS]


def turn(role, content):
    return {"role": role, "content": content}


CHATS = [[turn("user", prompt), turn("assistant", completion)] for prompt, completion in PAIRS]
CHAT_ROWS = [{"messages": chat} for chat in CHATS]


def json_lines(rows, separator="\n"):
    return separator.join(json.dumps(row, ensure_ascii=False) for row in rows)


def table(header, rows=PAIRS, delimiter=","):
    output = io.StringIO()
    csv.writer(output, delimiter=delimiter).writerows([header, *rows])
    return output.getvalue()


def parquet(rows):
    import pyarrow.parquet

    output = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), output)
    return output.getvalue()


def write(name, content):
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content if isinstance(content, bytes) else content.encode())


@pytest.fixture
def training_data(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(ROOT / "examples")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / ".cache")
    return importlib.import_module("training_data")


@pytest.fixture
def load(training_data):
    def load_file(name, content=None, tokenizer=None, **options):
        if content is not None:
            write(name, content)
        return training_data.load(Path(name), tokenizer or make_byte_tokenizer(), **options)

    return load_file


def chats_of(data):
    return [row.get("messages") or row["prompt"] + row["completion"] for row in data.train]


HEADER = ["prompt", "completion"]
SHAREGPT = [
    {"conversations": [{"from": "human", "value": prompt}, {"from": "gpt", "value": completion}]}
    for prompt, completion in PAIRS
]
SAME_CHATS = {
    "chats.jsonl": json_lines(CHAT_ROWS),
    "blank-lines.jsonl": ("\n" + json_lines(CHAT_ROWS, "\r\n \r\n")).encode("utf-8-sig"),
    "array.json": json.dumps(CHAT_ROWS, indent=2).encode("utf-16"),
    "array.jsonl": json.dumps(CHAT_ROWS),
    "lines.json": json_lines(CHAT_ROWS),
    "json.txt": json_lines(CHAT_ROWS),
    "array.txt": json.dumps(CHAT_ROWS, indent=2),
    "sharegpt.json": json.dumps(SHAREGPT),
    "alpaca.json": json.dumps([{"instruction": a, "output": b, "text": "formatted"} for a, b in PAIRS]),
    "numbers.jsonl": json_lines(PAIR_ROWS).replace('"1.50"', "1.50"),
    "turns.jsonl": json_lines({"prompt": chat[:1], "completion": chat[1:]} for chat in CHATS),
    "chats.parquet": parquet(CHAT_ROWS),
    "pairs.parquet": parquet(PAIR_ROWS),
    "excel.csv": table(HEADER).encode("utf-8-sig"),
    "windows.CSV": table(HEADER, delimiter=";").replace("\n\n", "\r\n\r\n").encode("utf-32"),
    "declared.csv": "sep=;\r\n" + table(HEADER, delimiter=";"),
    "tabs.tsv": table(HEADER, delimiter="\t"),
    "unicode-text.txt": table(HEADER, delimiter="\t").encode("utf-16"),
    "padded.csv": table([" Prompt", "COMPLETION ", ""], [(), PAIRS[0], ("", ""), *PAIRS[1:]]),
    "title.csv": "Our questions,\n\n" + table(HEADER),
    "json-cells.csv": table(["messages"], [[json.dumps(chat)] for chat in CHATS]),
    "pandas.csv": table(["", "messages"], enumerate(CHATS)),
}


@pytest.mark.parametrize("name", SAME_CHATS)
def test_all_formats_of_the_same_chats_make_the_same_samples(load, name):
    data = load(name, SAME_CHATS[name])
    assert chats_of(data) == CHATS
    assert data.eval is None
    assert importlib.import_module("data_samples").example_prompt(data.train[0]) == CHATS[0][:1]


BROKEN = {
    "cut.jsonl": ('{"text": "a"}\n\n{"text": "b"\n{"text": "c"}', "cut.jsonl, line 3: .* not valid JSON"),
    "comma.json": ('[\n{"text": "a"},\n{"text": "b",}\n]', "line 3: .* not valid JSON"),
    "open.json": ('[\n{"text": "a"},\n', "line 3: .* not valid JSON"),
    "late.jsonl": ('{"text": "' + "a" * 70_000 + '"}\n{"txt": "b"}', "line 2: This row has no 'text'"),
    "strings.txt": ('["a", "b"]', "line 1: Each row must be a JSON object"),
    "titled.txt": ("My chats\n" + json_lines(CHAT_ROWS), "line 1: .* not valid JSON"),
    "unknown.txt": ('{"body": "a", "id": 1}', "columns are .'body', 'id'.. Pass --columns text=NAME"),
    "unknown.csv": ("id,type,body\n1,text,a\n2,text,b\n", "columns are .'id', 'type', 'body'"),
    "cells.csv": ('prompt,completion\na,"b\nc"\nd,e,f\n', "line 4: This row has more cells"),
    "short.csv": ("sep=,\nprompt,completion\na,b\nc\n", "line 4: This row has no 'completion'"),
    "quote.csv": ('prompt,completion\na,"b\nc,d\n', "line 2: .* Put quotes around"),
    "twice.csv": ("text,Text\na,b\n", "Several columns have the same name"),
    "chat-as-text.csv": (table(["text"], [[json.dumps(CHATS[0])]]), "line 2: .* --columns messages=NAME"),
    "object.jsonl": ('{"text": {"a": 1}}', "line 1: Expected text"),
    "role.jsonl": (json_lines([{"messages": [turn("Bob", "a")]}]), "line 1: .*Bob.* a role in"),
    "content.parquet": (
        parquet([CHAT_ROWS[0], {"messages": [turn("user", None)]}]),
        "row 2: .* needs content",
    ),
    "template.jsonl": (json_lines([{"messages": [turn("tool", "a"), CHATS[0][1]]}]), "line 1: .* No tools"),
    "emoji.jsonl": ('{"text": "a\\ud83d"}', "line 1: The text has half of a character"),
    "russian.txt": ("a\nПривет".encode("cp1251"), "is not utf-8 text .* --encoding"),
    "polish.csv": ("id;text\n1;Zażółć".encode("cp1250"), "is not utf-8 text .*1;Za.* --encoding"),
    "mixed.txt": ("é\n".encode() * 40_000 + "café!".encode("cp1252"), "is not utf-8 text .*caf"),
    "unmarked.txt": ("abc".encode("utf-16-le"), "utf-16-le.* --encoding"),
    "book.xlsx": (b"PK\x03\x04\x14\x00", "like an archive"),
    "long-chat.csv": (table(HEADER, [("a", "b" * 2**22)]), "line 2: This row has more than 4,194,304 char"),
    "nested-cell.csv": (table(["messages"], [["[" * 100_000]]), "nested-cell.csv, line 2"),
    "nested-python.csv": (table(["messages"], [["-" * 100_000 + "x"]]), "line 2: "),
    "cut.parquet": (parquet(PAIR_ROWS)[:-9], "Cannot read cut.parquet as Parquet"),
    "blank.txt": (" \n", "no samples"),
    "empty.csv": ("", "no samples"),
}


@pytest.mark.parametrize("name", BROKEN)
def test_unusable_data_is_refused_with_its_location(training_data, load, name):
    content, message = BROKEN[name]
    with pytest.raises(training_data.DataError, match=message):
        load(name, content)


def test_options_choose_the_columns_and_the_encoding(training_data, load):
    write("a.csv", table(["Frage", "Antwort"]))
    assert chats_of(load("a.csv", columns="prompt=Frage,completion=antwort")) == CHATS
    assert load("a.csv", columns="text=Frage").train["text"][:] == [prompt for prompt, _ in PAIRS]
    assert load("b.txt", "Привет".encode("cp1251"), encoding="cp1251").train[0] == {"text": "Привет"}
    with pytest.raises(training_data.DataError, match="--columns prompt=Frage does not name"):
        load("a.csv", columns="prompt=Frage")
    with pytest.raises(training_data.DataError, match="unknown encoding: klingon"):
        load("a.csv", encoding="klingon")


def test_the_cache_tells_the_readings_of_a_tsv_file_apart(load):
    write("a.tsv", 'id\ttext\n1\t"Hello."\n')
    assert load("a.tsv", tsv_quotes="text").train["text"][:] == ['"Hello."']
    assert load("a.tsv", tsv_quotes="enclose").train["text"][:] == ["Hello."]


def test_the_digest_of_the_samples_is_that_of_earlier_checkpoints(load):
    assert load("a.csv", table(HEADER)).team_options == {"config": {"samples": "9b9a46f95ec333e7-1024-3"}}


def test_a_single_column_keeps_its_commas(load):
    assert load("a.csv", 'Text\none, two\n"three\nfour"\n').train["text"][:] == ["one, two", "three\nfour"]


def test_system_turns_inputs_and_tool_calls_are_kept(load):
    rows = [{"instruction": "Greet", "output": "Hi"}]
    rows.append({"system": "Be brief", "instruction": "Add", "input": "1, 2", "output": 3})
    assert chats_of(load("alpaca.jsonl", json_lines(rows))) == [
        [turn("user", "Greet"), turn("assistant", "Hi")],
        [turn("system", "Be brief"), turn("user", "Add\n\n1, 2"), turn("assistant", "3")],
    ]
    call = turn("assistant", "") | {"tool_calls": [{"name": "add", "arguments": {"x": 1.5}}]}
    chats = [[turn("system", "Be brief"), *CHATS[0]], [CHATS[0][0], call]]
    assert chats_of(load("chats.jsonl", json_lines({"messages": chat} for chat in chats))) == chats


def test_a_model_without_a_chat_template_takes_pairs_but_not_chats(training_data, load):
    tokenizer = make_byte_tokenizer()
    tokenizer.chat_template = None
    assert load("a.csv", table(HEADER), tokenizer).train[1] == {"prompt": "007\n", "completion": "NA"}
    with pytest.raises(training_data.DataError, match="no chat template. Pass a --model"):
        load("a.jsonl", json_lines(CHAT_ROWS), tokenizer)


TEXTS = {
    "code": "".join(f"def f{n}():\n    if x:\n\t\treturn {n}\n \n\n" for n in range(2000)),
    "words": "the café sells crêpes " * 200,
    "no spaces": "青蛙🐸" * 200,
    "markdown": '[A link](b), text\n\n```\n{"a": 1}\n```\n' + "More.\n" * 40,
}


@pytest.mark.parametrize("kind", TEXTS)
def test_long_text_is_split_without_losing_a_character(load, kind):
    text, tokenizer = TEXTS[kind], make_byte_tokenizer()
    data = load("a.md", text.replace("\n", "\r\n"), max_length=100, eval_samples=0)
    pieces = data.train["text"][:]
    assert "".join(pieces) == text
    lengths = [len(ids) for ids in tokenizer([piece + tokenizer.eos_token for piece in pieces])["input_ids"]]
    assert 70 < min(lengths[:-1]) <= max(lengths) <= 100
    assert data.summary == f"Read a.md as text (text): {len(pieces):,} samples, {sum(lengths):,} tokens."
    if "\n" in text:
        assert all(piece.endswith("\n") for piece in pieces)
    elif " " in text:
        assert all(piece.startswith(" ") for piece in pieces[1:])
    cell = load("a.jsonl", json_lines([{"text": text}]), max_length=100, eval_samples=0)
    assert cell.train["text"][:] == pieces


def test_a_directory_is_read_in_a_fixed_order_without_hidden_files(training_data, load):
    for name in ("b.md", "a/z.txt", "a.txt", "C.TXT", ".hidden.txt", ".git/x.txt", "~$b.md", "photo.png"):
        write(f"notes/{name}", name)
    data = load("notes")
    assert data.train["text"][:] == ["C.TXT", "a/z.txt", "a.txt", "b.md"]
    assert "skipped for their suffix: 1, such as notes/photo.png" in data.summary
    write("notes/chats.jsonl", json_lines(CHAT_ROWS))
    with pytest.raises(training_data.DataError, match="b.md and notes/chats.jsonl have different kinds"):
        load("notes")


def test_the_summary_counts_truncated_and_skipped_rows_also_from_the_cache(load):
    write("a.csv", table(HEADER, [("a", "b"), ("a", "b" * 99), ("a" * 99, "b"), ("a", "")]))
    for _ in range(2):
        assert load("a.csv", max_length=50).summary.splitlines() == [
            "Read a.csv as CSV (prompt, completion): 2 samples, 71 tokens.",
            "Samples truncated to --max-length 50: 1. The first is a.csv, line 3.",
            "Rows skipped because the prompt fills --max-length 50: 1. The first is a.csv, line 4.",
            "Rows skipped because the text, prompt or answer is empty: 1. The first is a.csv, line 5.",
        ]


def test_text_and_large_chat_files_hold_out_samples(load):
    assert len(load("a.csv", table(HEADER, [(n, n) for n in range(500)])).eval) == 50
    assert len(load("a.txt", "0123456789\n" * 30, max_length=12).eval) == 3


def test_an_edit_is_seen_even_if_the_size_and_time_are_the_same(load):
    before = load("a.txt", "old")
    status = os.stat("a.txt")
    write("a.txt", "new")
    os.utime("a.txt", ns=(status.st_atime_ns, status.st_mtime_ns))
    after = load("a.txt")
    assert after.train[0] == {"text": "new"}
    assert after.team_options != before.team_options


def test_members_get_the_same_samples_whatever_their_paths_line_ends_and_caches(load):
    text = "".join(f"Line {n}\n" for n in range(500))
    write("a.txt", text)
    with ThreadPoolExecutor() as pool:  # both fill the same cache entry
        results = list(pool.map(load, ["a.txt", "a.txt"]))
    results += [load("a.txt"), load("windows/b.txt", text.replace("\n", "\r\n").encode("utf-16"))]
    views = [(data.train[:], data.eval[:], data.team_options) for data in results]
    assert all(view == views[0] for view in views)


@pytest.mark.table("data", in_ci=["rows.jsonl"])
@pytest.mark.parametrize("name", large_data.NAMES)
def test_readers_hold_a_small_part_of_a_file(training_data, tmp_path, name):
    import tracemalloc

    import pyarrow

    large_data.write_file(tmp_path / name, megabytes=12)
    arrow_before, arrow_peak, size = pyarrow.total_allocated_bytes(), 0, 0
    tracemalloc.start()
    try:
        file = training_data.data_files.open_file(tmp_path / name, None, lambda names: "text" in names)
        for _, row in file.rows():
            size += len(row["text"]) if isinstance(row["text"], str) else sum(map(len, row["text"]))
            arrow_peak = max(arrow_peak, pyarrow.total_allocated_bytes() - arrow_before)
        python_peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert size >= 12 * 10**6
    assert python_peak + arrow_peak < size / 2


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("name", large_data.NAMES)
def test_reading_a_gigabyte_needs_less_than_a_gigabyte(name):
    from tempfile import TemporaryDirectory

    env = os.environ | {"PYTHONPATH": os.pathsep.join(str(ROOT / part) for part in ("tests", "examples"))}
    with TemporaryDirectory() as directory:  # pytest would keep its own
        command = [sys.executable, "-m", "support.frameworks.large_data", directory, name, "1000"]
        peaks = json.loads(subprocess.run(command, env=env, stdout=subprocess.PIPE, check=True).stdout)
    assert peaks["resident"] < 1000
