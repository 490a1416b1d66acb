"""Machines and job statuses for the launcher's tests that need no peers."""

from __future__ import annotations

from typing import Any

from frogzmq.remote.launcher.machines import Machine
from frogzmq.wire.launch import JobState, JobStatus

A, B, C = (Machine(name * 40, name) for name in "abc")


def status(state: JobState, **fields: Any) -> JobStatus:
    defaults = {
        "id": "1" * 32,
        "name": "train.py",
        "launcher": A.peer,
        "launcher_name": "laptop",
        "created_at": 1.0,
        "elastic": True,
        "workers": [A.peer, B.peer, C.peer],
    }
    return JobStatus(state=state, **(defaults | fields))
