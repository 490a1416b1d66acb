"""Reading a sweep file, as people write and save it."""

from __future__ import annotations

import codecs
import os
import sys
from pathlib import Path

import pytest

from frogzmq.base.files import MAX_TEXT_BYTES
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.limits import SWEEP_LINES
from frogzmq.fleet.remote.launcher.sweep_file import read_sweep


def read(directory: Path, content: str | bytes) -> dict[int, list[str]]:
    path = directory / "file"
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return read_sweep(path, "rates.txt")


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("encoding", "bom"),
    [("utf-8", ""), ("utf-8", "\ufeff"), ("utf-16-le", "\ufeff"), ("utf-16-be", "\ufeff")],
)
def test_lines_keep_their_numbers_in_any_encoding(tmp_path, encoding, bom, newline):
    text = bom + newline.join(["# it's a test", "--lr 1", "", " \t", "--name é"])
    assert read(tmp_path, text.encode(encoding)) == {2: ["--lr", "1"], 5: ["--name", "é"]}


@pytest.mark.parametrize(
    ("line", "arguments"),
    [
        ("--tag=a#b '#c' # it's “fine” \\", ["--tag=a#b", "#c"]),
        ("$HOME * ~ a;b `c` {n} | >x", ["$HOME", "*", "~", "a;b", "`c`", "{n}", "|", ">x"]),
        (r'data\new\x.txt \\host\a "C:\my data\"', [r"data\new\x.txt", r"\\host\a", "C:\\my data\\"]),
        (r"""--json '{"a": "b\"c\n"}'""", ["--json", r'{"a": "b\"c\n"}']),
        ("""--name="a b" "it's" '' a'b'"c" """, ["--name=a b", "it's", "", "abc"]),
        ("--lr\u00a01\t--a\u30002 'x\u00a0y'", ["--lr", "1", "--a", "2", "x\u00a0y"]),
        ("'“a”' 1\u20132 '\u200b'", ["“a”", "1\u20132", "\u200b"]),
    ],
)
def test_no_shell_interprets_a_line(tmp_path, line, arguments):
    assert read(tmp_path, line) == {1: arguments}


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("--name 'a\nb'", "quote ' in column 8 is not closed"),
        ('--name a"b', 'quote " in column 9 is not closed'),
        ("--lr 1 \\", "trailing backslash"),
        ("--lr 1\\  # more", "trailing backslash"),
        (r"my\ file", "trailing backslash"),
        (r'"{\"a\": 1}"', "does not escape a quote"),
        (r"{\"a\":1}", "does not escape a quote"),
        ("--lr\a 1", r"U\+0007"),
        ("--lr 1\u2028--lr 2", r"U\+2028"),
        ("\u2013lr 1", "typographic"),
        ("--name “a b”", "typographic"),
        ("--name=“a b”", "typographic"),
        ("--lr\u200b 1", r"invisible character U\+200B"),
    ],
)
def test_an_invalid_line_is_named(tmp_path, line, problem):
    with pytest.raises(ConfigError, match=rf"^rates.txt:3: .*{problem}"):
        read(tmp_path, f"--lr 1\n\n{line}\n")


@pytest.mark.parametrize(
    "data",
    [b"a\nb\n\xe9", b"a\rb\r\xe9", codecs.BOM_UTF8 + b"a\nb\n\xe9", "上\r\nb\r\nc".encode("utf-16")[:-1]],
)
def test_an_invalid_encoding_is_refused_with_its_line(tmp_path, data):
    with pytest.raises(ConfigError, match=r"rates.txt: line 3 is not valid .* Save the file as UTF-8"):
        read(tmp_path, data)


def test_only_lines_with_arguments_count_toward_the_limit(tmp_path):
    full = "# a\n--lr 1\n" * SWEEP_LINES
    assert len(read(tmp_path, full)) == SWEEP_LINES
    with pytest.raises(ConfigError, match=rf"rates.txt:{2 * SWEEP_LINES + 1}: .* at most"):
        read(tmp_path, full + "--lr 2")


def test_a_file_that_is_no_sweep_is_refused(tmp_path):
    for content, problem in [("", "no arguments"), ("# a\n", "no arguments")]:
        with pytest.raises(ConfigError, match=f"rates.txt has {problem}"):
            read(tmp_path, content)
    with pytest.raises(ConfigError, match="larger than"):
        read(tmp_path, b"a" * (MAX_TEXT_BYTES + 1))
    with pytest.raises(ConfigError, match="Cannot read the sweep"):
        read_sweep(tmp_path, "rates")
    with pytest.raises(ConfigError, match="missing: No such file"):
        read_sweep(tmp_path / "missing", "rates")


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no /dev/fd")
def test_a_pipe_is_read():
    reader, writer = os.pipe()
    with open(reader, "rb"):
        with open(writer, "wb") as file:
            file.write(b"--lr 1\n")
        assert read_sweep(Path(f"/dev/fd/{reader}"), "pipe") == {1: ["--lr", "1"]}
