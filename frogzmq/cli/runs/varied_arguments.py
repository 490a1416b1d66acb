"""Finds the arguments that differ between the lines of a sweep. This module does no I/O."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import count

from frogzmq.cli.runs.model import Run, RunGroup
from frogzmq.fleet.remote.launcher.sweeps import NUMBER

NUMERIC = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)(e[-+]?\d+)?", re.ASCII | re.IGNORECASE)
_OPTION = re.compile(r"(--\w|-[a-zA-Z])[^\s=]*")
_OVERRIDE = re.compile(r"[+~]*\w[\w./@-]*")  # the name in Hydra's a.b=c


def varied_arguments(sweep: RunGroup) -> dict[str, dict[int, str]]:
    """Return each such argument's values by line number."""
    visible = {number: run for number, run in sweep.lines.items() if run.arguments is not None}
    columns = defaultdict[str, dict[int, str]](dict)
    literal: set[str] = set()
    for number, run in visible.items():
        literal |= _literal_names(run)
        for name, value in _parse(run.arguments or []).items():
            columns[name][number] = value

    def differs(name: str, values: dict[int, str]) -> bool:
        if len(values) < len(visible):
            return True
        return len(set(values.values())) > 1 and (name in literal or not _follows_line_numbers(values))

    return {name: values for name, values in columns.items() if differs(name, values)}


def _parse(words: Sequence[str]) -> dict[str, str]:
    """Name the arguments without the script's parser. An option takes one word, or several numbers."""
    found: dict[str, list[str]] = {}
    positions = count(1)
    option = ""  # that the next word may belong to
    for index, word in enumerate(words):
        name, equals, value = word.partition("=")
        if _OPTION.fullmatch(word):
            option = word
            found.setdefault(option, [])
            continue
        if equals and _OPTION.fullmatch(name):
            option = ""
        elif equals and _OVERRIDE.fullmatch(name):
            name, option = f"{name}=", ""
        elif option and (words[index - 1] == option or all(map(NUMERIC.fullmatch, (words[index - 1], word)))):
            name, value = option, word
        else:
            name, value, option = f"argument {next(positions)}", word, ""
        found.setdefault(name, []).append(value)
    return {name: " ".join(values) if values else "yes" for name, values in found.items()}


def _literal_names(run: Run) -> set[str]:
    """Return the arguments that a line sets without ``{n}``. ``--layers 2`` may well be on line 2."""
    arguments, written = run.arguments or [], run.written
    if written is None:  # only the output directory is known to be numbered
        return {name for name, value in _parse(arguments).items() if not (run.output and run.output in value)}
    common = arguments[: len(arguments) - len(written)]
    own = _parse([*common, *written]).items() - _parse(common).items()
    return {name for name, value in own if NUMBER not in value}


def _follows_line_numbers(values: Mapping[int, str]) -> bool:
    last = max(values)
    parts = [re.escape(part) for part in values[last].split(str(last))]
    return all(re.fullmatch(f"(?:{last}|{number})".join(parts), value) for number, value in values.items())
