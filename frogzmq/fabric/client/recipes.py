"""Builds and compares recipes: the digests of a launch's arguments, code, configuration and data."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from pathlib import Path

from blake3 import blake3

from frogzmq.fabric.client.script import DIGEST_CHARS, digest_words
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.reports import printable

HASHED_BYTES = 64 << 20  # of a larger file, the rest counts only by its size
NAME_CHARS = 64
PASS_NEW = "pass --new to `frogzmq run`"
_LISTED_ENTRIES = limits.RECIPE_ENTRIES - 3  # leaves room for the other files, the program and its arguments
_NOTES = (".md", ".rst", ".log", ".out", ".ipynb")
# A file of another kind that an argument names, such as `model.pt`, may be a result of the program.
_INPUTS = (".py", ".yaml", ".yml", ".toml", ".json", ".jsonl", ".txt", ".csv", ".tsv", ".parquet", ".arrow")
_RESUME_OPTION = re.compile(r"[-+]*resume[\w-]*")


def describe_command(program: str, arguments: Sequence[str]) -> dict[str, str]:
    """Return the entries for a command line. A script's own option to resume, and its value, are left out."""
    kept = []
    expects_value = False
    for word in arguments:
        is_option = bool(_RESUME_OPTION.fullmatch(word.partition("=")[0]))
        if not is_option and not (expects_value and not word.startswith("-")):
            kept.append(word)
        expects_value = is_option and word != "--resume" and "=" not in word
    return {"the program": digest_words([Path(program).name]), "the arguments": digest_words(kept)}


def describe_files(root: Path, paths: Iterable[str]) -> dict[str, str]:
    """Return an entry for each of these files in ``root``, and one for each directory that has the others."""
    groups: defaultdict[str, list[str]] = defaultdict(list)
    for path in sorted(paths):
        if not path.startswith(".") and not path.endswith(_NOTES):
            top, separator, _ = path.partition("/")
            groups[top + separator] += [path, _file_digest(root / path)]
    return {name: digest_words(words) for name, words in groups.items()}


def describe_named_files(words: Iterable[str]) -> dict[str, str]:
    """Return an entry for each script, configuration file and data file among the words of a command."""
    paths = [os.path.normpath(word.rpartition("=")[2]) for word in words]
    named = [Path(path).as_posix() for path in paths if path.endswith(_INPUTS) and os.path.isfile(path)]
    return {path: digest_words([path, _file_digest(Path(path))]) for path in named}


def bounded(entries: Mapping[str, str]) -> dict[str, str]:
    """Return entries that fit into a recipe. The last ones are combined if there are too many."""
    listed = islice(entries.items(), _LISTED_ENTRIES)
    recipe = {limits.clip(printable(name), NAME_CHARS): digest for name, digest in listed}
    if rest := list(entries.values())[_LISTED_ENTRIES:]:
        recipe["other files"] = digest_words(rest)
    return recipe


def differences(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    """Name the entries that differ. A file that was added or removed rarely matters without another edit."""
    return [name for name, digest in new.items() if old.get(name, digest) != digest]


def describe_changes(changed: Sequence[str], *, has_trained: bool, remedy: str = PASS_NEW) -> str:
    """Return the warning about a run that continues with a ``changed`` recipe, or trains no step, if any.

    The latter needs one even without a change, because a recipe cannot cover everything.
    """
    if has_trained and not changed:
        return ""
    although = f", although the following has changed: {', '.join(changed)}" if changed else ""
    if has_trained:
        text = (
            f"This launch continues an earlier run{although}. Its earlier steps were trained without that "
            "change."
        )
    else:
        text = (
            "No step was trained, because the checkpoint's run was already complete. The model is that of "
            f"the earlier run{although}."
        )
    return f"{text} To train from the start, {remedy}."


def _file_digest(path: Path) -> str:
    try:
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            return f"{size} {blake3(file.read(min(size, HASHED_BYTES))).hexdigest(DIGEST_CHARS)}"
    except OSError:  # the program reports that, if it needs the file
        return ""
