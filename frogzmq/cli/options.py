"""Options that several commands share, and the readers of durations and sizes."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

import typer

from frogzmq.errors import ConfigError
from frogzmq.fabric.config import as_seconds, bytes_in

Yes = Annotated[
    bool, typer.Option("--yes", "-y", help="Do not ask before acting on a job that another machine launched.")
]


def read_duration(flag: str, text: str, shortest: str = "1s", longest: str = "1000d") -> float:
    """Return the seconds in the value of ``flag``, which must be from ``shortest`` to ``longest``."""
    with suppress(ValueError):
        if as_seconds(shortest) <= as_seconds(text) <= as_seconds(longest):
            return as_seconds(text)
    raise ConfigError(
        f"{flag} {text}: Give a duration from {shortest} to {longest} with its unit, such as 2s, 90min or "
        "1h30m."
    )


def read_gpu_memory(text: str) -> int:
    """Return the bytes in a size. A small number without a unit is refused, because it means gigabytes."""
    with suppress(ValueError):
        size = bytes_in(text)
        if size == 0 or 10**6 <= size < 1 << 50:
            return size
    raise ConfigError(
        f"--gpu-memory {text}: Give a size with its unit, such as 20GB or 512MiB, or 0 for any GPU."
    )
