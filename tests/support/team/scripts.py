"""Lets a test's own thread play several runs of a script, one after the other."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from frogzmq.team.context import current_context, use_context
from frogzmq.team.launch.process import ScriptProcess


@contextmanager
def new_script() -> Iterator[None]:
    """Run the block as a new process would. Without this, the loops of a test are the folds of one script."""
    process = ScriptProcess(time.time())
    with use_context(replace(current_context(), process=process)):
        yield
    if not process.stopped:
        process.finish_runs()
