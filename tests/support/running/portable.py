"""Runs the tests against the portable implementation, if pytest is started with FROGZMQ_PLATFORM=portable.

Linux's own facilities are then hidden from frogzmq, in pytest and in every process that it starts.
"""

from __future__ import annotations

import functools
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from support.running.portable_site import sitecustomize  # noqa: F401  hides the facilities in this process

SITE = os.fspath(Path(__file__).with_name("portable_site"))


def environment(env: Mapping[str, str]) -> dict[str, str]:
    """Return ``env`` with variables that select the portable implementation, unless it has another."""
    paths = [path for path in env.get("PYTHONPATH", "").split(os.pathsep) if path and path != SITE]
    return {"FROGZMQ_PLATFORM": "portable", **env, "PYTHONPATH": os.pathsep.join([*paths, SITE])}


def extend_to_subprocesses() -> None:
    """Add the variables to every subprocess, because many tests build an environment without FROGZMQ_*."""
    start = subprocess.Popen.__init__

    @functools.wraps(start)
    def start_portable(self, *args, env=None, **options) -> None:
        start(self, *args, env=environment(os.environ if env is None else env), **options)

    subprocess.Popen.__init__ = start_portable
