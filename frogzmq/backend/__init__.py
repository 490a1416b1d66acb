"""The torch side: process group, collectives, work handles. Importing this package imports no torch."""

from __future__ import annotations

import sys
from types import FrameType
from typing import Any

NAME = "frogzmq"
names = {NAME}  # names for which torch gets groups of ours in this process; `backend.gloo_alias` adds "gloo"


def seen_in(function: str, name: str) -> Any:
    """A variable of the function of torch's that has called us, where torch does not hand it on."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name != function:
        frame = frame.f_back
    return frame.f_locals.get(name) if frame is not None else None
