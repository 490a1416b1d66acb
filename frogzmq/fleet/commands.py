"""Shared behavior of all CLI commands: untruncated help, one-line errors, and console output.

The exit code is 0 on success, 1 if a check found a difference or a problem, 2 if the command failed (one line
on stderr gives the reason), and 130 after Ctrl-C.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import typer
from typer.core import TyperGroup

import frogzmq
from frogzmq.base.files import expand_path, translate_disk_full_errors
from frogzmq.base.platform import check_selection, terminal
from frogzmq.base.text import printable_lines
from frogzmq.errors import FrogError
from frogzmq.fabric.config import RUNTIME_DIR_VARIABLE, mutable_environment, unknown_variables

if TYPE_CHECKING:
    from rich.console import Console

EXIT_ERROR = 2
EXIT_CHECK_FAILED = 1
EXIT_INTERRUPTED = 130
DEFAULT_MAX_RESTARTS = 3  # for each process of an elastic job on workers
CONTEXT_SETTINGS = {"help_option_names": ["-h", "--help"]}
_UNLIMITED_WIDTH = 100_000  # console width for files and pipes, so that lines are never wrapped


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Turn a ``FrogError``, Ctrl-C or a closed pipe into an exit code instead of a traceback."""
    try:
        check_selection()
        with translate_disk_full_errors(Path()):
            yield
    except FrogError as error:
        print(f"frogzmq: {printable_lines(str(error))}", file=sys.stderr)
        sys.exit(EXIT_ERROR)
    except KeyboardInterrupt:
        sys.exit(EXIT_INTERRUPTED)
    except BrokenPipeError:
        # The reader exited, as in `frogzmq peek | head`. Prevent a failing flush at interpreter exit.
        sys.stdout = None
        sys.exit(0)


def print_note(text: str) -> None:
    """Print a command's progress or warning on stderr."""
    with suppress(OSError):  # the terminal may be closed
        print(printable_lines(f"{text}\n"), end="", file=sys.stderr, flush=True)


def report_unknown_variables() -> None:
    for text in unknown_variables():
        print_note(f"frogzmq: warning: {text}")


class Commands(TyperGroup):
    """A command group that prints a ``FrogError`` as one line instead of a traceback."""

    sections: ClassVar[Mapping[str, Sequence[str]]] = {}

    def main(self, *args: Any, **kwargs: Any) -> Any:
        terminal.use_utf8_output()
        return super().main(*args, **kwargs)

    def invoke(self, ctx: Any) -> Any:
        with exit_on_error():
            return super().invoke(ctx)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Look up a subcommand, and add the group's options that no function receives, such as --version."""
        command = super().get_command(ctx, cmd_name)
        if command is not None:
            shared = [param for param in self.params if not param.expose_value]
            command.params += [param for param in shared if param not in command.params]
        return command

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """List the subcommands by section, without truncating their summaries."""
        listed = {name for names in self.sections.values() for name in names}
        others = [name for name in self.list_commands(ctx) if name not in listed]
        width = max(map(len, self.list_commands(ctx)), default=0)
        for title, names in {**self.sections, "Commands": others}.items():
            rows = [
                (name.ljust(width), self.get_command(ctx, name).get_short_help_str(1000)) for name in names
            ]
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)


def new_app(
    help_text: str, sections: Mapping[str, Sequence[str]] | None = None, *, uses_peer: bool = False
) -> typer.Typer:
    """Create a command group.

    ``sections`` has the subcommands to list under each title in its help. With ``uses_peer``, all of them
    accept ``--runtime-dir``.
    """
    app = typer.Typer(
        cls=type("Commands", (Commands,), {"sections": sections or {}}),
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings=CONTEXT_SETTINGS,
    )
    app.callback(help=help_text)(_peer_options if uses_peer else _common_options)
    return app


def show_version() -> None:
    """Print the release and its protocol version."""
    from frogzmq.fabric.wire.messages import PROTOCOL

    print(f"frogzmq {frogzmq.__version__} (protocol {PROTOCOL})")


def _version_callback(requested: bool) -> None:
    if requested:
        show_version()
        raise typer.Exit


def _select_runtime_dir(ctx: typer.Context, directory: str | None) -> None:
    """Set the variable that ``locate_runtime_dir`` reads and child processes inherit, for this command."""
    if directory is None:
        return
    env, command = mutable_environment(), ctx.find_root()
    if (previous := env.get(RUNTIME_DIR_VARIABLE)) is None:
        command.call_on_close(lambda: env.pop(RUNTIME_DIR_VARIABLE, None))
    else:
        command.call_on_close(lambda: env.update({RUNTIME_DIR_VARIABLE: previous}))
    env[RUNTIME_DIR_VARIABLE] = str(expand_path(directory, env, "--runtime-dir").absolute())


Version = Annotated[
    bool,
    typer.Option(
        "--version",
        callback=_version_callback,
        is_eager=True,
        expose_value=False,
        help="Print the version and exit.",
    ),
]
RuntimeDir = Annotated[
    str | None,
    typer.Option(
        "--runtime-dir",
        metavar="DIR",
        callback=_select_runtime_dir,
        expose_value=False,
        help="Runtime directory of the peer to use, as with FROGZMQ_RUNTIME_DIR. Default: that variable, "
        "else the directory of this user's default peer.",
    ),
]


def _common_options(version: Version = False) -> None:
    """Declare the options that all commands accept."""


def _peer_options(runtime_dir: RuntimeDir = None, version: Version = False) -> None:
    """Declare the options of all commands that use this machine's peer."""


def console() -> Console:
    """Return a console that prints strings as they are, because they may contain the user's names."""
    from rich.console import Console

    width = None if sys.stdout.isatty() else _UNLIMITED_WIDTH
    return Console(width=width, highlight=False, markup=False, emoji=False)
