"""Counts the contributions that a communication hook or DiLoCo used and skipped."""

# Reports are pickled in users' checkpoints. See `frogzmq.pickles` before you rename anything.

from collections import deque
from typing import NamedTuple

MAX_STEP_REPORTS = 4096  # number of per-step reports that are kept; the totals cover all steps


class StepReport(NamedTuple):
    """How many contributions one rank used in one step.

    A contribution is one rank's input to one exchange: a gradient bucket, or a DiLoCo pseudo-gradient.

    Attributes:
        step: The step number, starting at 1. For DiLoCo, this counts exchanges.
        used: The number of contributions in the result, including this rank's own.
        skipped: The number of contributions that plain DDP would have included but this step left out.
        missing: The group ranks with at least one skipped contribution.
    """

    step: int
    used: int
    skipped: int
    missing: tuple[int, ...]


class Report:
    """Counts the contributions that a hook or `DiLoCo` used and skipped on this rank.

    It is available as the `report` attribute of `FreshState`, `EveryKState` and `DiLoCo`. Printing it gives a
    one-line summary.

    Attributes:
        steps: A `StepReport` for each of the last 4096 steps, oldest first.
        count: The total number of steps.
        used: The total number of contributions that were used.
        skipped: The total number of contributions that were left out.

    Example:
        ```python
        print(state.report)  # 100 steps: 380 contributions used (95.0%), 20 skipped
        stragglers = state.report.steps[-1].missing
        ```
    """

    def __init__(self) -> None:
        self.steps: deque[StepReport] = deque(maxlen=MAX_STEP_REPORTS)
        self.used = self.skipped = self.count = 0

    def add(self, used: int, skipped: int, missing: tuple[int, ...] = ()) -> None:
        """Record one step. The hooks call this, and the arguments are the fields of `StepReport`."""
        self.count += 1
        self.used += used
        self.skipped += skipped
        self.steps.append(StepReport(self.count, used, skipped, missing))

    def __str__(self) -> str:
        total = self.used + self.skipped
        percentage = f" ({self.used / total:.1%})" if total else ""
        return f"{self.count} steps: {self.used} contributions used{percentage}, {self.skipped} skipped"
