"""Digests of a job's main script, used to warn if machines run different versions of it.

Launchers of a fixed-size job exchange digests through its key-value store, and team members send theirs in
heartbeats. Only the main file is compared, not the modules that it imports.
"""

from __future__ import annotations

import hashlib
import importlib.util
import os
import sys
from collections.abc import Iterable, Sequence
from importlib.machinery import PathFinder

from frogzmq.base.text import list_some
from frogzmq.fabric.config import HOOKS_VARIABLE, environment

DIGEST_CHARS = 12
MAX_NAMED_MACHINES = 8
_CONFIGURATION_SUFFIXES = (".yaml", ".yml", ".toml", ".json")


def command_digest(command: Sequence[str]) -> str:
    """Digest of the file that ``python SCRIPT ...`` or ``python -m MODULE ...`` runs. Empty if unknown."""
    if command[1] == "-m":
        return _file_digest(_find_module(command[2]))
    script = command[1]
    return _file_digest(os.path.join(script, "__main__.py") if os.path.isdir(script) else script)


def main_script_digest() -> str:
    """Digest of this process's main script. Empty if there is none, as in a notebook.

    For an unedited program, it also covers the configuration files among the arguments.
    """
    digest = _file_digest(getattr(sys.modules.get("__main__"), "__file__", None))
    if HOOKS_VARIABLE in environment():
        return digest_words([digest, *configuration_digests(sys.argv[1:])])
    return digest


def configuration_digests(arguments: Sequence[str]) -> list[str]:
    """Return the digests of the configuration files that a program's arguments name."""
    paths = [argument.rpartition("=")[2] for argument in arguments]
    return [_file_digest(path) for path in paths if path.endswith(_CONFIGURATION_SUFFIXES)]


def digest_words(words: Sequence[str]) -> str:
    return hashlib.sha256(ascii(list(words)).encode()).hexdigest()[:DIGEST_CHARS]


def describe_difference(own_digest: str, others: Iterable[tuple[str, str]]) -> str:
    """Return a warning that names the machines whose script differs from this one, or an empty string.

    Args:
        own_digest: This machine's digest.
        others: Pairs of machine name and digest. Unknown (empty) digests are not compared.
    """
    different = [
        f"{name} ({digest})" for name, digest in dict.fromkeys(others) if digest not in ("", own_digest)
    ]
    if not own_digest or not different:
        return ""
    names = list_some(different, MAX_NAMED_MACHINES)
    subject = "program or its configuration" if HOOKS_VARIABLE in environment() else "script"
    return (
        f"The {subject} here (digest {own_digest}) differs from the {subject} on {names}. "
        "If this is not intended, copy the same version to every machine and restart the job."
    )


def _file_digest(path: str | None) -> str:
    if path is None or not os.path.isfile(path):  # reading a pipe would consume the script before Python does
        return ""
    digest = hashlib.sha256()
    try:
        # Text mode turns CRLF and CR into LF, and latin-1 leaves every other byte as it is.
        with open(path, encoding="latin-1") as file:
            while block := file.read(1 << 20):
                digest.update(block.encode("latin-1"))
    except OSError:
        return ""
    return digest.hexdigest()[:DIGEST_CHARS]


def _find_module(name: str) -> str | None:
    """Find the file that ``python -m name`` runs. Imports nothing, because parent packages are user code."""
    top, *rest = parts = name.split(".")
    if not all(parts):
        return None
    search_path = sys.path if environment().get("PYTHONSAFEPATH") else [os.getcwd(), *sys.path]
    try:
        # The second lookup finds editable installs, which have their own import hook.
        spec = PathFinder.find_spec(top, search_path) or importlib.util.find_spec(top)
    except (ImportError, ValueError):
        return None
    for part in [*rest, "__main__"]:
        if spec is None or spec.submodule_search_locations is None:
            break
        spec = PathFinder.find_spec(part, list(spec.submodule_search_locations))
    return spec.origin if spec is not None and spec.has_location else None
