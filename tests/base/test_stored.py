"""The one reader of stored files."""

import logging
import math
import os
from typing import Literal

import pytest
from pydantic import BaseModel

from frogzmq.base.stored import StoredFormat, UnreadableFile


class Run(BaseModel, extra="forbid"):
    format: Literal[3] = 3
    name: str
    losses: list[float] = []


STEPS = {
    1: lambda run: {"name": run["title"], "loss": run["loss"]},
    2: lambda run: {"name": run["name"], "losses": [run["loss"]]},
}
RUN = StoredFormat(Run, "record of a run", version=3, steps=STEPS, remedy="Train again.")


@pytest.fixture
def path(tmp_path):
    return tmp_path / "run.json"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "text",
    [
        '{"title": "Größe", "loss": 0.5}',
        '{"format": 1, "title": "Größe", "loss": 0.5}',
        '{"format": 2, "name": "Größe", "loss": 0.5}',
        '{"format": 3,\r\n"name": "Größe", "losses": [0.5]}\r\n',
    ],
)
def test_each_version_opens_and_reading_changes_nothing(path, text, encoding):
    path.write_bytes(text.encode(encoding))
    assert RUN.read(path) == Run(name="Größe", losses=[0.5])
    assert path.read_bytes() == text.encode(encoding)


def test_a_missing_file_is_no_problem(path, caplog):
    assert RUN.read(path) is RUN.read_or_report(path) is None
    assert not caplog.records


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('{"format": 4, "name": "secret"}', "newer release of frogzmq has written it in format 4"),
        ('{"format": 3, "name": "a", "token": "secret"}', "'token': Extra inputs.* Train again"),
        ('{"format": 3, "name": ["secret"]}', "'name': Input should be a valid string"),
        ('{"format": 2, "name": "secret"}', "'loss'.* damaged"),
        ('{"format": "secret"}', "damaged"),
        ('{"format": 3, "name": "secret', "Unterminated string"),
        ('["secret"]', "damaged"),
        ("", "damaged"),
        ("\0" * 40, "binary data"),
        pytest.param("[" * 100_000, "recursion", id="deep"),
    ],
)
def test_an_unreadable_file_raises_or_is_reported_once(path, caplog, text, cause):
    path.write_text(text)
    with pytest.raises(UnreadableFile, match=cause) as caught:
        RUN.read(path)
    assert str(path) in str(caught.value)
    assert "secret" not in str(caught.value)

    assert RUN.read_or_report(path) is RUN.read_or_report(path) is None
    assert [(record.levelno, record.message) for record in caplog.records] == [
        (logging.WARNING, str(caught.value))
    ]
    assert path.read_text() == text


def test_an_error_of_the_system_does_not_count_as_a_missing_file(path):
    path.mkdir()
    with pytest.raises(UnreadableFile, match="Cannot read the record of a run"):
        RUN.read(path)


def test_only_a_complete_line_is_reported(path, caplog):
    lines = [b'{"format": 3, "name": "a"}', b"", b'{"format": 3, "na', b'{"format": 4}', b'{"name": "b"}']
    assert [run.name for run in RUN.parse_lines(lines, path)] == ["a", "b"]
    assert ["format 4" in record.message for record in caplog.records] == [True]


def test_pythons_json_keeps_undecodable_names_and_infinite_numbers(path):
    stored = StoredFormat(Run, "record of a run", version=3, uses_python_json=True)
    run = Run(name=os.fsdecode(b"caf\xed\xb3\xa9"), losses=[math.inf])
    stored.write(path, run)
    assert stored.read(path) == run
