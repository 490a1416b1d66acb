"""Reads a sweep file, which has the arguments of one job on each line.

Quotes and comments work as in a shell, but nothing is expanded, and a backslash is an ordinary character, so
that Windows paths need no escaping. A backslash that a shell user may mean as an escape is refused.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable
from pathlib import Path, PurePath

from frogzmq.base.files import MAX_QUOTED_CHARS, decode, read_limited
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire import limits
from frogzmq.fleet.remote.names import join_names

_QUOTED = re.compile(r"""'[^']*'|"[^"]*["]""")
# ``\s`` includes the no-break space and the other Unicode spaces.
_TOKEN = re.compile(rf"""#.*|(?P<word>(?:{_QUOTED.pattern}|[^\s'"])+)|(?P<unclosed>['"])""")
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028\u2029]")
_TYPOGRAPHIC = re.compile(r"(?:^-?|=)([\u2010-\u2015\u2212\uff0d\u2018-\u201f«»‹›])")
_ESCAPED_QUOTE = re.compile(r"""\\['"]""")

_PROGRAM = re.compile(r"(python[\d.]*|torchrun|accelerate|deepspeed|frogzmq|uv|bash|sh|nohup|srun)(\.exe)?")
# Other assignments, and interpolations such as ${lr}, may be meant for Hydra.
_SHELL_ASSIGNMENT = re.compile(r"(\w+_VISIBLE_DEVICES|(CUDA_|NCCL_|OMP_|HF_|WANDB_|PYTORCH_|PYTHON)\w+)=")
_SHELL_OPERATOR = re.compile(r"^[12&]?>|^(<|;|\|\|?)$|&&|&$")
_SHELL_EXPANSION = re.compile(r"\$([A-Za-z_]\w*|\(|\{[A-Z_][A-Z\d_]*\})")


def read_sweep(
    path: Path, shown_as: str, script: str = "", report: Callable[[str], None] = lambda text: None
) -> dict[int, list[str]]:
    """Return the arguments of each line that has some, by the line's number in the file, counted from 1.

    Args:
        path: The file, which may be a pipe.
        shown_as: Its name in messages.
        script: The script that receives the arguments.
        report: Receives one warning if any lines look like shell commands.

    Raises:
        ConfigError: If the file cannot be read, has an invalid line, or has no or too many arguments.
    """
    try:
        text = decode(read_limited(path, "sweep"))
    except ValueError as error:
        raise ConfigError(f"Cannot read the sweep {shown_as}: {error}.") from None
    lines: dict[int, list[str]] = {}
    shell_lines = []
    for number, line in enumerate(text.split("\n"), 1):
        try:
            words = _split(line.removeprefix("\ufeff"))  # concatenated files have several BOMs
        except ValueError as error:
            raise ConfigError(f"{shown_as}:{number}: {error}") from None
        if words:
            lines[number] = [_QUOTED.sub(lambda quoted: quoted[0][1:-1], word) for word in words]
        if syntax := _shell_syntax(words, script):
            shell_lines.append(f"{number} (`{syntax[:MAX_QUOTED_CHARS]}`)")
        if len(lines) > limits.SWEEP_LINES:
            raise ConfigError(
                f"{shown_as}:{number}: A sweep can have at most {limits.SWEEP_LINES:,} lines of arguments. "
                "Move this line and the following ones to another sweep."
            )
    if not lines:
        raise ConfigError(
            f"The sweep {shown_as} has no arguments. Write those of one job on each line, such as --lr 3e-4."
        )
    if shell_lines:
        report(
            f"warning: These lines of {shown_as} look like shell commands: {join_names(shell_lines)}. No "
            f"shell runs them, so {script} receives every word as an argument. Write only the script's "
            "arguments, and set variables with --env. If the script should receive such a word, quote it."
        )
    return lines


def _shell_syntax(words: list[str], script: str) -> str:
    """Return a part of a line that seems to be meant for a shell, or an empty string."""
    unquoted = [_QUOTED.sub("''", word) for word in words]
    if unquoted and (assignment := _SHELL_ASSIGNMENT.match(unquoted[0])):
        return assignment[0]
    program = next((PurePath(word).name for word in unquoted if "=" not in word), "")
    if program and (_PROGRAM.fullmatch(program) or program == PurePath(script).name):
        return program
    for word in unquoted:
        if syntax := _SHELL_OPERATOR.search(word) or _SHELL_EXPANSION.search(word):
            return syntax[0]
    return ""


def _split(line: str) -> list[str]:
    """Return a line's words with their quotes, or raise a ``ValueError`` with the problem and its remedy."""
    if control := _CONTROL.search(line):
        raise ValueError(
            f"Column {control.start() + 1} has the control character U+{ord(control[0]):04X}. Remove it, and "
            "save the file as plain UTF-8 text."
        )
    words = []
    for token in _TOKEN.finditer(line):
        if token["unclosed"]:
            raise ValueError(
                f"The quote {token[0]} in column {token.start() + 1} is not closed. Close it on the same "
                """line. To pass a quote, put it in quotes of the other kind, as in "it's"."""
            )
        if word := token["word"]:
            _check_word(word)
            words.append(word)
    return words


def _check_word(word: str) -> None:
    """Refuse a word, as it is written, that would reach the script differently than its author expects."""
    shown = word[:MAX_QUOTED_CHARS]
    unquoted = _QUOTED.sub("''", word)
    if unquoted.endswith("\\"):
        raise ValueError(
            f"A trailing backslash neither continues a line nor escapes a space: {shown} Write all arguments "
            "of a job on one line, and quote an argument that has spaces or ends with a backslash."
        )
    ends_early = any(match[0][-2] == "\\" and match.end() < len(word) for match in _QUOTED.finditer(word))
    if ends_early or _ESCAPED_QUOTE.search(unquoted):
        raise ValueError(
            f"A backslash does not escape a quote, in {shown}. Put the whole argument in quotes of the other "
            """kind, as in '{"rank": 8}'."""
        )
    if typographic := _TYPOGRAPHIC.search(unquoted):
        raise ValueError(
            f"{shown} has the typographic character {typographic[1]}, as word processors insert it. Retype "
            """it as -, --, ' or ". If the script should receive it, put the argument in straight quotes."""
        )
    if unquoted.isascii():
        return
    for char in unquoted:
        if unicodedata.category(char) == "Cf":
            raise ValueError(
                f"{shown!r} has the invisible character U+{ord(char):04X}. Retype the argument. If the "
                "script should receive that character, put the argument in quotes."
            )
