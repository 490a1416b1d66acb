"""The help texts and argument parsing of the commands."""

from __future__ import annotations

import functools
import re

import pytest
import typer
from rich.table import Table
from typer.testing import CliRunner

import frogzmq
from frogzmq.cli.main import app
from frogzmq.fleet.commands import console
from frogzmq.fleet.local import launcher

COMMAND_GROUPS = ("bench", "campaign", "checkpoint", "lab", "model", "service")
"""Commands that have their own options or subcommands."""


@pytest.fixture(autouse=True)
def _build_the_commands_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Typer would convert the whole application again for each invocation."""
    get_command = functools.cache(typer.main.get_command)
    monkeypatch.setattr("typer.main.get_command", get_command)
    monkeypatch.setattr("typer.testing._get_command", get_command)


def output_of(*args: str) -> str:
    result = CliRunner().invoke(app, list(args), prog_name="frogzmq", catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def commands(*group: str) -> list[list[str]]:
    """Return the subcommands that a group's help lists."""
    listed = output_of(*group, "--help").partition("\nOptions:\n")[2]
    return [[*group, name] for name in re.findall(r"^  (\w+)  ", listed, re.MULTILINE)]


@pytest.mark.parametrize("group", [(), *((name,) for name in COMMAND_GROUPS)])
def test_every_command_has_untruncated_plain_text_help(group: tuple[str, ...]) -> None:
    all_commands = [list(group), *commands(*group)]
    assert len(all_commands) > 2 or group == ("bench",)
    for command in all_commands:
        text = output_of(*command, "-h")
        assert text == output_of(*command, "--help")
        assert text.startswith(f"Usage: {' '.join(['frogzmq', *command])} ")
        assert "`" not in text
        assert not re.search(r"\w\.\.\.$", text, re.MULTILINE), text
        assert output_of(*command, "--version").startswith(f"frogzmq {frogzmq.__version__} (protocol ")


def test_the_help_groups_all_commands_by_task_and_begins_with_the_first_steps() -> None:
    names = [name for (name,) in commands()]
    assert names[:5] == ["add", "invite", "join", "worker", "run"]
    assert sorted(names) == sorted(typer.main.get_command(app).commands)
    assert "Commands:" not in output_of("--help")  # the section for commands that have none


def test_the_help_of_run_begins_with_examples_and_groups_all_options_by_task() -> None:
    introduction, _, sections = output_of("run", "--help").partition("\nArguments:\n")
    command = typer.main.get_command(app).commands["run"]
    examples = re.findall(r"^    frogzmq run (.*)", introduction, re.MULTILINE)
    scripts = [command.make_context("run", example.split()).params["script"] for example in examples]
    assert scripts == ["train.py", "train.py", "trl"]

    option = re.compile(r"^  (?:-\w, )?(--[\w-]+)", re.MULTILINE)
    flags = {flag for param in command.params for flag in param.opts if flag.startswith("--")}
    assert sorted(option.findall(sections)) == sorted(flags | {"--version", "--help"})
    ungrouped = sections.partition("\nOther options:\n")[2]
    assert option.findall(ungrouped) == ["--runtime-dir", "--version", "--help"]


def test_arguments_after_the_script_are_passed_to_the_script(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    specs = []

    class Launcher:
        def __init__(self, spec: launcher.LaunchSpec, trainings: object) -> None:
            specs.append(spec)

        def run(self) -> launcher.Ending:
            return launcher.Ending(0)

    monkeypatch.setattr(launcher, "Launcher", Launcher)
    assert (
        output_of("run", "--nproc-per-node", "2", "train.py", "--version", "-h", "--", "--nnodes", "3") == ""
    )
    assert specs[0].command[1:] == ["train.py", "--version", "-h", "--", "--nnodes", "3"]
    assert (specs[0].nproc, specs[0].nnodes) == (2, 1)


def test_tables_are_not_wrapped_if_output_is_not_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    table = Table("name", "route")
    table.add_row("beta", "x" * 500)
    console().print(table)
    assert "x" * 500 in capsys.readouterr().out


def test_names_in_tables_are_not_markup(capsys: pytest.CaptureFixture[str]) -> None:
    table = Table("name", title="[/title]")
    table.add_row("[red]:frog:[/nothing]")
    console().print(table)
    assert capsys.readouterr().out.count("[red]:frog:[/nothing]") == 1
