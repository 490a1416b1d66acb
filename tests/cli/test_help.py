"""What people read who ask a command for help."""

from __future__ import annotations

import re

import pytest
from rich.table import Table
from typer.testing import CliRunner

import frogzmq
from frogzmq.cli import run
from frogzmq.cli.main import app
from frogzmq.commands import console

OTHERS = ("bench", "campaign", "lab", "service")
"""Commands with options or commands of their own."""


def said(*args: str) -> str:
    done = CliRunner().invoke(app, list(args), prog_name="frogzmq", catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.output


def commands(*group: str) -> list[list[str]]:
    """The names of a group's commands, as its help lists them."""
    listed = said(*group, "--help").partition("Commands:\n")[2]
    return [[*group, name] for name in re.findall(r"^  (\w+)  ", listed, re.MULTILINE)]


@pytest.mark.parametrize("group", [(), *((name,) for name in OTHERS)])
def test_every_command_explains_itself_in_whole_sentences(group: tuple[str, ...]) -> None:
    found = [list(group), *commands(*group)]
    assert len(found) > 2 or group == ("bench",)
    for command in found:
        text = said(*command, "-h")
        assert text == said(*command, "--help")
        assert text.startswith(f"Usage: {' '.join(['frogzmq', *command])} ")
        assert "`" not in text
        assert not re.search(r"\w\.\.\.$", text, re.MULTILINE), text
        assert said(*command, "--version").startswith(f"frogzmq {frogzmq.__version__} (protocol ")


def test_what_follows_the_script_belongs_to_it(monkeypatch: pytest.MonkeyPatch) -> None:
    orders = []

    class Launcher:
        def __init__(self, order: run.LaunchSpec, runtime: object) -> None:
            orders.append(order)

        def run(self) -> int:
            return 0

    monkeypatch.setattr(run, "Launcher", Launcher)
    assert said("run", "--nproc-per-node", "2", "train.py", "--version", "-h", "--", "--nnodes", "3") == ""
    assert orders[0].command[1:] == ["train.py", "--version", "-h", "--", "--nnodes", "3"]
    assert (orders[0].nproc, orders[0].nnodes) == (2, 1)


def test_tables_are_whole_where_nobody_would_wrap_them(capsys: pytest.CaptureFixture[str]) -> None:
    table = Table("name", "way")
    table.add_row("beta", "x" * 500)
    console().print(table)
    assert "x" * 500 in capsys.readouterr().out
