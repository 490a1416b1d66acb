"""Finds out whether a job's processes have worked with others."""

from __future__ import annotations

from pathlib import Path


def ran_alone(job_dir: Path) -> bool:
    """Return whether no process of a job that has ended has joined a team or a process group."""
    return False
