"""Lets one process act as several machines that mount the same directories."""

from __future__ import annotations

import platform
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from frogzmq.fabric.runtime import directories


@contextmanager
def on_host(name: str, machine_id: str | None = None) -> Iterator[None]:
    """Give all threads this host name and machine ID. By default, each host has a distinct ID."""
    with (
        patch.object(platform, "node", lambda: name),
        patch.object(directories, "machine_id", lambda: machine_id or f"id of {name}"),
    ):
        yield
