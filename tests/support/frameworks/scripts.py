"""Lets one process stand for several runs of a script."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from frogzmq.team.context import current_context, use_context
from frogzmq.team.launch.process import ScriptProcess


@contextmanager
def as_new_script() -> Iterator[None]:
    """Treat the block as a process of its own, whose runs have finished unless it raises."""
    process = ScriptProcess(time.time())
    with use_context(replace(current_context(), process=process)):
        yield
    process.finish_runs()
