"""Finds out whether a job's processes have worked with others."""

from __future__ import annotations

import os
from pathlib import Path

from frogzmq.integrations.programs.cooperation import ALONE_FILE


def ran_alone(job_dir: Path) -> bool:
    """Return whether no process of a job that has ended has joined a team or a process group."""
    return os.path.exists(job_dir / ALONE_FILE)
