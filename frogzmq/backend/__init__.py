"""The ``torch.distributed`` backend: the process group, its collectives, ``Work`` handles and errors.

``rendezvous`` has ``init_process_group``, ``new_group``, PyTorch's ``Store`` and torchrun's handler.
``tensors`` turns tensors into bytes, and copies them to and from GPUs, also for teams. Importing this package
does not import torch.
"""

from __future__ import annotations

import sys
from datetime import timedelta
from types import FrameType
from typing import Any, TypeAlias

NAME = "frogzmq"
# Backend names that create a frogzmq group in this process. `backend.gloo_alias` adds "gloo".
backend_names = {NAME}

Duration: TypeAlias = timedelta | float  # a timeout, as torch's C++ bindings accept it


def to_seconds(timeout: Duration) -> float:
    """Convert a timeout argument to seconds."""
    if isinstance(timeout, timedelta):
        return timeout.total_seconds()
    if isinstance(timeout, int | float) and not isinstance(timeout, bool):
        return float(timeout)
    raise TypeError(f"timeout must be a datetime.timedelta or a number of seconds, not {timeout!r}")


def caller_local(function: str, name: str) -> Any:
    """Read the local variable ``name`` from the nearest frame of ``function`` on the call stack.

    This recovers values that torch does not pass to a backend. Returns None if there is no such frame or
    variable.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name != function:
        frame = frame.f_back
    return frame.f_locals.get(name) if frame is not None else None
