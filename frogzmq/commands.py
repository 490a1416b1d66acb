"""What all commands share: help in whole sentences, errors in one line, tables that fit where they go.

Exit codes: 0 done, 1 something differs or is bad, 2 the command could not do what was asked (one line on
stderr says why), 130 Ctrl-C.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperGroup

import frogzmq
from frogzmq.errors import FrogError
from frogzmq.files import naming_full_disks

if TYPE_CHECKING:
    from rich.console import Console

COULD_NOT = 2
DIFFERENT = 1
INTERRUPTED = 130
HELP = {"help_option_names": ["-h", "--help"]}
_NO_END = 100_000  # columns of a file or pipe


class Commands(TyperGroup):
    """A command group: what is raised on purpose becomes one line, never a traceback."""

    def invoke(self, ctx: Any) -> Any:
        try:
            with naming_full_disks(Path()):
                return super().invoke(ctx)
        except FrogError as error:
            print(f"frogzmq: {error}", file=sys.stderr)
            raise typer.Exit(COULD_NOT) from None
        except KeyboardInterrupt:
            raise typer.Exit(INTERRUPTED) from None
        except BrokenPipeError:
            # `frogzmq peek | head`: the reader has what it wanted. Nothing may be flushed to it at exit.
            sys.stdout = None
            raise typer.Exit(0) from None

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        found = super().get_command(ctx, cmd_name)
        if found is not None:
            version = [each for each in self.params if each.name == "version"]
            found.params += [each for each in version if each not in found.params]
        return found

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        rows = [
            (name, self.get_command(ctx, name).get_short_help_str(1000)) for name in self.list_commands(ctx)
        ]
        with formatter.section("Commands"):
            formatter.write_dl(rows)


def new_app(text: str) -> typer.Typer:
    app = typer.Typer(
        cls=Commands,
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings=HELP,
    )
    app.callback(help=text)(_every_command)
    return app


def show_version() -> None:
    """Print the release and the protocol that it speaks."""
    from frogzmq.wire.messages import PROTOCOL

    print(f"frogzmq {frogzmq.__version__} (protocol {PROTOCOL})")


def _tell_version(asked: bool) -> None:
    if asked:
        show_version()
        raise typer.Exit


_VERSION = typer.Option(
    "--version", callback=_tell_version, is_eager=True, expose_value=False, help="Print the release and end."
)


def _every_command(version: Annotated[bool, _VERSION] = False) -> None:
    """What every command understands."""


def console() -> Console:
    from rich.console import Console

    return Console(width=None if sys.stdout.isatty() else _NO_END, highlight=False)
