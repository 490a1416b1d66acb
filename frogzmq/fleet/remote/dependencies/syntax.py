"""Parses lines of requirements files, inline script metadata and TOML tables. Errors are ``ValueError``."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from packaging.markers import Marker
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from frogzmq.base.files import MAX_SCRIPT_BYTES, MAX_TOML_BYTES, decode, parse_toml, read_limited, read_toml
from frogzmq.fleet.remote.dependencies.requirements import Dependency

MAX_LOCATION_CHARS = 4096
_SCRIPT_BLOCK = re.compile(r"^# /// script[ \t]*\n((?:#(?: .*)?\n)*)# ///[ \t]*$", re.MULTILINE)
_OPTION = re.compile(r"(--[\w-]+|-\w)[ \t=]*(.*)")
# A line is split before each option, unless that is quoted. Unlike in pip, a path may have unquoted spaces.
_PART = re.compile(r"""(?:"[^"]*"|'[^']*'|(?!\s-(?:-\w|[rcefi])).)+""")
_HASH = re.compile(r"(?<!\s)\s+--hash[=\s]\s*(\S+)")
_URL = re.compile(r"[a-zA-Z][\w+.-]+://|\$\{|git\+")
_LOCATION = re.compile(r"(?:([\w.-]+)\s*(?:\[([^\]]*)\])?\s*@\s*)?(.+?)(?:\[([^\]]*)\])?\s*(?:;\s*(.+))?")
_FROZEN_EDITABLE = re.compile(r"(?m)^# Editable .*\(([\w.-]+)==.*\)\s*\n((?:#.*\n)*)-e (?!\S+ @)")
_CONDA_EXPORT = re.compile(r"@EXPLICIT|[\w.-]+=[^=\s]+=[^=\s]+")
_ARCHIVES = (".whl", ".tar.gz", ".zip")
_SHORT_OPTIONS = {
    "-r": "--requirement",
    "-c": "--constraint",
    "-e": "--editable",
    "-f": "--find-links",
    "-i": "--index-url",
}
_OPTIONS = (*_SHORT_OPTIONS.values(), "--extra-index-url", "--trusted-host", "--no-binary", "--only-binary")
_FLAGS = ("--no-index", "--pre", "--prefer-binary", "--require-hashes")


def logical_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield the numbered lines of a requirements file, joined at backslashes and without comments."""
    text = _FROZEN_EDITABLE.sub(r"\n\2-e \1 @ ", text)  # pip freeze puts the name in a comment
    joined = ""
    for number, line in enumerate([*text.split("\n"), ""], 1):
        joined += re.sub(r"(^|\s)#.*", "", line).rstrip()
        if joined.endswith("\\"):
            joined = joined[:-1]
        elif joined:
            yield number, joined.strip()
            joined = ""


def parse_line(line: str) -> list[tuple[str, str]]:
    """Return the long names and the values of a line's options. A requirement has the name "".

    As in pip, a line with a requirement, ``-e``, ``-r`` or ``-c`` has no other effect.
    """
    hashes = "".join(match[0] for match in _HASH.finditer(line))
    options = [_parse_option(part.strip()) for part in _PART.findall(_HASH.sub("", line))]
    for exclusive in ("", "--editable", "--requirement", "--constraint"):
        for name, value in options:
            if name == exclusive:
                return [(name, value if name else value + hashes)]
    return options


def _parse_option(line: str) -> tuple[str, str]:
    match = _OPTION.fullmatch(line)
    if match is None:
        return "", line
    name, value = _SHORT_OPTIONS.get(match[1], match[1]), match[2]
    if name in _FLAGS:
        return name, ""
    if name not in _OPTIONS:
        raise ValueError(f"The option {name} is not supported. Remove it")
    if not value:
        raise ValueError(f"{name} needs a value")
    return name, shlex.split(value)[0] if value[0] in "\"'" else value


def parse_requirement(line: str) -> Dependency:
    """Parse a requirement. Its location stays as it was written."""
    hashes, line = tuple(_HASH.findall(line)), _HASH.sub("", line)
    head = line.partition(";")[0].strip()
    if _CONDA_EXPORT.fullmatch(head):
        raise ValueError(
            "This is the output of `conda list --export`, which pip cannot read either. Replace the file "
            "with the output of `pip freeze` in the conda environment"
        )
    if head.startswith(".") or re.search(r"[/\\@]", head) or head.partition("[")[0].endswith(_ARCHIVES):
        return parse_location(line)._replace(hashes=hashes)
    try:
        return Dependency.of(Requirement(line))._replace(hashes=hashes)
    except ValueError as error:
        reason = str(error).partition("\n")[0]
        raise ValueError(f"{line!r} is not a valid requirement, such as numpy>=2: {reason}") from None


def parse_location(line: str) -> Dependency:
    if len(line) > MAX_LOCATION_CHARS:
        raise ValueError(f"The path or URL is longer than the limit of {MAX_LOCATION_CHARS:,} characters")
    match = _LOCATION.fullmatch(line)
    if match is None:
        raise ValueError(f"{line!r} is not a path or a URL")
    name, target = match[1] or "", match[3]
    if not name and (egg := re.search(r"[#&]egg=([\w.-]+)", target)):
        name = egg[1]
    if not name and (archive := re.search(r"(?<![^/\\])([^/\\]+?)-\d[^/\\]*\.(whl|tar\.gz)(#.*)?$", target)):
        name = archive[1] if archive[2] == "whl" or not is_remote(target) else ""
    extras = frozenset(re.findall(r"[\w.-]+", match[2] or match[4] or ""))
    markers = (Marker(match[5]),) if match[5] else ()
    return Dependency(canonicalize_name(name), extras=extras, markers=markers, location=target)


def is_remote(location: str) -> bool:
    return bool(_URL.match(location)) and not location.startswith("file:")


def script_metadata(script: Path) -> dict[str, Any] | None:
    """Return a script's inline metadata (PEP 723), if it has any."""
    if not os.path.isfile(script):  # the launcher reports a missing script
        return None
    text = decode(read_limited(script, "script", MAX_SCRIPT_BYTES), lenient=True).replace("\r\n", "\n")
    start = re.search(r"^# /// script[ \t]*$", text, re.MULTILINE)
    if start is None:
        return None
    blocks = _SCRIPT_BLOCK.findall(text, start.start(), start.start() + MAX_TOML_BYTES)
    if len(blocks) != 1:
        raise ValueError("there must be one block of comment lines from '# /// script' to '# ///'")
    return parse_toml(re.sub(r"(?m)^# ?", "", blocks[0]), script)


def pyproject(directory: Path) -> dict[str, Any]:
    path = directory / "pyproject.toml"
    return read_toml(path, "project's metadata") if path.is_file() else {}


def table(document: Any, *keys: str) -> dict[str, Any]:
    for key in keys:
        document = document.get(key, {})
        if not isinstance(document, dict):
            raise ValueError(f"{'.'.join(keys)} must be a table")
    return dict(document)


def strings(document: dict[str, Any], key: str) -> list[str]:
    value = document.get(key, [])
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise ValueError(f"{key} must be a list of strings")
    return value


def tables(document: dict[str, Any], key: str) -> list[dict[str, Any]]:
    """Return an array of tables. A single table counts as an array of one."""
    value = document.get(key, [])
    items = value if isinstance(value, list) else [value]
    if not all(isinstance(item, dict) for item in items):
        raise ValueError(f"{key} must be a table or a list of tables")
    return items
