"""Builds and compares recipes: the digests of a launch's arguments, code, configuration and data."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from itertools import islice
from pathlib import Path

from blake3 import blake3

from frogzmq.fabric.client.script import DIGEST_CHARS, digest_words
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.reports import printable

HASHED_BYTES = 64 << 20  # of a larger file, the rest counts only by its size
SHARE_PREFIX = "the shared "  # starts the name of an entry for the data of --share
_LISTED_ENTRIES = limits.RECIPE_ENTRIES - 3  # leaves room for the other files, the program and its arguments
_RESUME_OPTION = re.compile(r"[-+]*resume([-_][\w-]*)?")
_LOCAL_RANK_ARGUMENT = re.compile(r"--local[-_]rank=\d+")  # torch.distributed.launch adds it


def experiment_arguments(arguments: Sequence[str]) -> list[str]:
    """Leave out a script's own option to resume, with its value, and its local rank."""
    kept = []
    expects_value = False
    for word in arguments:
        is_option = word[:1] == "-" or "=" in word
        is_resume = is_option and bool(_RESUME_OPTION.fullmatch(word.partition("=")[0]))
        is_value = expects_value and not word.startswith("-")
        if not (is_resume or is_value or _LOCAL_RANK_ARGUMENT.fullmatch(word)):
            kept.append(word)
        expects_value = is_resume and word != "--resume" and "=" not in word
    return kept


def describe_command(program: str, arguments: Sequence[str]) -> dict[str, str]:
    """Return the entries for a command line."""
    return {
        "the program": digest_words([Path(program).name]),
        "the arguments": digest_words(experiment_arguments(arguments)),
    }


def identify_command(program: str, arguments: Sequence[str]) -> str:
    """Return the digest by which a command line finds its unfinished run."""
    return digest_words(list(describe_command(program, arguments).values()))


def bounded(entries: Mapping[str, str]) -> dict[str, str]:
    """Return entries that fit into a recipe. The last ones are combined if there are too many."""
    listed = islice(entries.items(), _LISTED_ENTRIES)
    recipe = {limits.clip(printable(name), limits.RECIPE_NAME_CHARS): digest for name, digest in listed}
    if rest := list(entries.values())[_LISTED_ENTRIES:]:
        recipe["other files"] = digest_words(rest)
    return recipe


def differences(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    """Name the entries that differ. A file that was added or removed rarely matters without another edit."""
    return [name for name, digest in new.items() if old.get(name, digest) != digest]


def file_digests(path: Path) -> tuple[str, str]:
    """Return the digests of a file with LF as its line ending, and as it is. Both are empty if it is gone."""
    try:
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            data = file.read(min(size, HASHED_BYTES))
    except OSError:  # the program reports that, if it needs the file
        return "", ""
    with_lf, unchanged = (
        f"{size - len(data) + len(text)} {blake3(text).hexdigest(DIGEST_CHARS)}"
        for text in (data.replace(b"\r\n", b"\n"), data)
    )
    return with_lf, unchanged
