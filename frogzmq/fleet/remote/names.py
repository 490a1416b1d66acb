"""Puts the names of files and jobs into messages, and into commands that the user can paste."""

from __future__ import annotations

import re
from collections.abc import Iterable

from frogzmq.base.platform.shell import quote
from frogzmq.base.text import list_some

MAX_NAMED = 5  # in one message
SHOWN_ID_CHARS = 6
ATTEMPT_ID_CHARS = 10  # The attempts of a job have its first six digits in common.
_CHUNK = re.compile(r"(?:.*/|)chunks/[0-9a-f]{64}")


def join_names(names: Iterable[str]) -> str:
    """List the first few names, and count the rest."""
    return list_some(list(names), MAX_NAMED)


def is_chunk(path: str) -> bool:
    """Return whether ``path`` is one of the many files in which a Team's checkpoint keeps its tensors."""
    return _CHUNK.fullmatch(path) is not None


def job_names(rendezvous_name: str) -> set[str]:
    """Return the full names that a team's or group's job can have. An attempt's name has more digits."""
    name = rendezvous_name.removeprefix("team ")
    return {name, re.sub(r"(-[0-9a-f]{6})[0-9a-f]{4}$", r"\1", name)}


def quote_job(full_name: str) -> str:
    """Return the argument that selects a job. A name that looks like an option is replaced by the id."""
    return full_name[-SHOWN_ID_CHARS:] if full_name.startswith("-") else quote(full_name)
