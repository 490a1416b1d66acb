"""Keeps what depends on the step number right with DiLoCo, where `team.step` advances by several steps."""

from __future__ import annotations

import warnings
from typing import Any

from torch.optim.lr_scheduler import OneCycleLR


def advance_scheduler(scheduler: Any, step: int) -> None:
    """Step a per-step scheduler until it has the learning rate for ``step``. It never moves backward."""
    if isinstance(scheduler, OneCycleLR):
        step = min(step, scheduler.total_steps - 1)
    with warnings.catch_warnings():  # a joining member has not run its optimizer yet, which torch warns of
        warnings.filterwarnings("ignore", message=r".*`lr_scheduler\.step\(\)`")
        for _ in range(step - scheduler.last_epoch):
            scheduler.step()


def passed_multiple(previous: int, current: int, interval: int) -> bool:
    """Return whether a multiple of ``interval`` lies after ``previous`` and at or before ``current``."""
    return interval > 0 and current // interval > previous // interval
