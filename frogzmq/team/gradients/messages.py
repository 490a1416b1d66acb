"""Logs what happened in a step, without flooding the log."""

from __future__ import annotations

import time
from collections.abc import Callable

from frogzmq.team.gradients.view import ViewSteps
from frogzmq.team.loop import format_indices
from frogzmq.team.schedule import Spans
from frogzmq.wire.team import StepReport

# Local batch sizes are logged at most this often, and only if one changed by this fraction of the batch.
SHARES_INTERVAL_S = 30.0
SHARES_MIN_CHANGE = 0.1
# After this many messages about skipped samples, at most one is logged per interval.
SKIP_MESSAGES = 50
SKIP_INTERVAL_S = 10.0


class StepLogger:
    def __init__(self, log: Callable[[str], None], batch_size: int) -> None:
        self._log = log
        self._batch_size = batch_size
        self._logged_shares: dict[str, int] = {}
        self._shares_due_at = 0.0
        self._skip_messages = 0
        self._omitted_messages = 0
        self._skip_due_at = 0.0

    def log_shares(self, steps: ViewSteps, step: int) -> None:
        now = time.monotonic()
        members_changed = list(self._logged_shares) != steps.names
        if not members_changed and now < self._shares_due_at:
            return
        shares = dict(zip(steps.names, steps.planner.shares(), strict=True))
        threshold = SHARES_MIN_CHANGE * self._batch_size
        if members_changed or any(
            abs(shares[name] - self._logged_shares[name]) >= threshold for name in shares
        ):
            self._logged_shares = shares
            # The first steps of a new member are slow, so its share changes again soon.
            self._shares_due_at = now + SHARES_INTERVAL_S / (10 if members_changed else 1)
            listed = ", ".join(f"{share} on {name}" for name, share in shares.items())
            self._log(f"Local batch sizes from step {step}: {listed}.")

    def log_skipped(
        self, steps: ViewSteps, reports: list[StepReport], step: int, indices: Callable[[Spans], list[int]]
    ) -> None:
        for name, spans, report in zip(steps.names, steps.assigned, reports, strict=True):
            if not report.finite:
                self._log_skip(
                    f"The gradient of {name} in step {step} contained NaN or infinity and was left out. Its "
                    f"samples had the dataset indices {format_indices(indices(spans))}."
                )
            elif report.skipped:
                self._log_skip(
                    f"{name} skipped the samples with the dataset indices "
                    f"{format_indices(indices(report.skipped))} in step {step}."
                )

    def _log_skip(self, text: str) -> None:
        now = time.monotonic()
        self._skip_messages += 1
        if self._skip_messages > SKIP_MESSAGES and now < self._skip_due_at:
            self._omitted_messages += 1
            return
        omitted, self._omitted_messages = self._omitted_messages, 0
        self._skip_due_at = now + SKIP_INTERVAL_S
        self._log(text + (f" {omitted} similar messages were omitted." if omitted else ""))

    def log_diverged(self, name: str, step: int) -> None:
        self._log(
            f"The parameters of {name} differ from the team's at step {step}, so it will fetch the team's "
            "state. If this happens again, pass every object that changes during training to Team(), and use "
            "team.step instead of your own step counter."
        )
