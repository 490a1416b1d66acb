"""``support.running.tables``: each case of a table runs either in CI or with ``make exhaustive``."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.running.tables import TABLES

CASES = """
import pytest

def test_plain(): pass

@pytest.mark.table("merges", in_ci=["lora"])
@pytest.mark.parametrize("method", ["lora", "dora", pytest.param("huge", marks=pytest.mark.soak)])
def test_merge(method): pass

@pytest.mark.table("ssh")
def test_upgrade(): pass
"""


@pytest.fixture
def project(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> pytest.Pytester:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini(
        "[pytest]\naddopts = -p support.running.tables --co -q\nmarkers = table\n exhaustive\n soak"
    )
    return pytester


@pytest.mark.integration
@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("-m=not exhaustive", ["test_plain", "test_merge[lora]", "test_merge[huge]"]),
        ("--table=merges", ["test_merge[dora]"]),
        ("--table=all", ["test_merge[dora]", "test_upgrade"]),
    ],
)
def test_cases_are_selected(project: pytest.Pytester, option: str, expected: list[str]) -> None:
    project.makepyfile(test_cases=CASES)
    lines = project.runpytest_subprocess(option).outlines
    assert [line.partition("::")[2] for line in lines if "::" in line] == expected


@pytest.mark.integration
@pytest.mark.parametrize("name", ["merges", "lora"])
def test_an_unknown_table_or_case_is_an_error(project: pytest.Pytester, name: str) -> None:
    project.makepyfile(test_cases=CASES.replace(name, "renamed", 1))
    result = project.runpytest_subprocess()
    assert result.ret == pytest.ExitCode.INTERRUPTED
    result.stdout.fnmatch_lines(["test_merge *'renamed'*"])


def test_each_table_has_its_command_in_the_documentation() -> None:
    text = (Path(__file__).parents[3] / "CONTRIBUTING.md").read_text("utf-8")
    assert [table for table in TABLES if f"`make exhaustive TABLES={table}`" not in text] == []
