"""Unique names for the labs that tests create."""

from __future__ import annotations

import os
from itertools import count

_numbers = count(1)


def lab_name() -> str:
    """Return a lab name that no other test uses, in this process or another."""
    return f"test-{os.getpid()}-{next(_numbers)}"
