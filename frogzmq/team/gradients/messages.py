"""Logs what happened in a step, without flooding the log."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable

from frogzmq.base.advice import option
from frogzmq.base.text import format_duration, list_some
from frogzmq.fabric.wire.team import StepReport
from frogzmq.team.division import Division
from frogzmq.team.gradients.speedup import Speedup, slow_member
from frogzmq.team.gradients.view import ViewSteps
from frogzmq.team.loop import format_indices
from frogzmq.team.progress_bars import above_progress_bars
from frogzmq.team.protocol.events import LISTED_MEMBERS, LogFunction
from frogzmq.team.schedule import Spans, reported_paces

logger = logging.getLogger(__name__)

ADVICE_AFTER_S = 60.0  # for which a problem must have been present in every step
SHARES_INTERVAL_S = 10.0  # the debug level has the local batch sizes at most this often
# After this many messages about skipped samples, at most one is logged per interval.
SKIP_MESSAGES = 50
SKIP_INTERVAL_S = 10.0
SPEEDUP_INTERVAL_S = 300.0  # the debug level has each view's speedup, and again after this long
LISTED_SHARES = 8
_SLOWDOWN = "slowdown"  # the topic of the advice for a team that is slower than its fastest member


def _debug(text: str) -> None:
    if logger.isEnabledFor(logging.DEBUG):
        with above_progress_bars():
            logger.debug("%s", text)


def _slowdown_cause(speedup: Speedup, names: list[str]) -> str:
    if speedup.bottleneck is not None:
        return f"The others wait for {names[speedup.bottleneck]}."
    if len(speedup.idle) == len(names) - 1:
        idle = list_some([names[rank] for rank in speedup.idle], LISTED_MEMBERS)
        return f"There is no work for {idle}, but the gradients still cross the network."
    return "The members wait for the network."


def _tuning_options(speedup: Speedup, steps: ViewSteps) -> str:
    """Return why a team is slower than its fastest member, and everything that would help."""
    text = f"{_slowdown_cause(speedup, steps.names)} Use a larger global batch."
    if speedup.bottleneck is None:
        for name, saved_s in steps.gradient.savings(speedup.network_s).items():
            text += f" The lossy {option(name)} would save about {format_duration(saved_s)} per step."
    return (
        f"{text} If that is not enough, pass {option('exchange=')} to use DiLoCo, which changes the result."
    )


def _problems(steps: ViewSteps, reports: list[StepReport]) -> dict[str, str]:
    """Return the advice that applies to the latest step, by topic. The most specific comes first."""
    problems = {}
    batcher, speedup = steps.batcher, steps.speedup.estimate
    if steps.speedup.is_warm and not batcher.allows_idle:
        paces = reported_paces(reports)
        if slow := slow_member(paces, batcher.batch_size, batcher.smallest_share, steps.payoff.step_s):
            name = steps.names[slow[0]]
            problems[name] = (
                f"{name} makes the steps {slow[1]:.1f} times as long as they would be without it, because "
                "this loop computes a batch on every member. Stop that member."
            )
    if speedup is not None and speedup.is_slowdown and batcher.whole_size < batcher.batch_size:
        problems[_SLOWDOWN] = (
            "The team is slower than its fastest member would be alone. "
            f"{_slowdown_cause(speedup, steps.names)} Use a larger global batch."
        )
    return problems


class StepLogger:
    """Logs the steps of one member's loop. ``clock`` decides when a message is due.

    Attributes:
        tuning_options: What monitors show about a lasting slowdown. Only the first rank of a view has any.
    """

    def __init__(
        self, log: LogFunction, division: Division, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self._log = log
        self._division = division
        self._clock = clock
        self.tuning_options = ""
        self._problem_since: dict[str, float] = {}  # by topic
        self._has_advised = False  # in the current view
        self._topics: set[str] = set()  # of the messages that are logged only once
        self._speedup_due_at = 0.0
        self._logged_shares: dict[str, int] = {}
        self._shares_due_at = 0.0
        self._totals: Counter[str] = Counter()  # the samples by member
        self._idle_advice = ""
        self._skip_messages = 0
        self._omitted_messages = 0
        self._skip_due_at = 0.0

    def _log_once(self, topic: str, text: str, *, routine: bool = False) -> None:
        if text and topic not in self._topics:
            self._topics.add(topic)
            self._log(text, routine=routine)

    def log_division(self, steps: ViewSteps) -> str:
        """Log what follows from a new way to divide the steps. Return the run's advice about idle members."""
        batcher, division = steps.batcher, self._division
        self._speedup_due_at = self._shares_due_at = 0.0
        self._problem_since = {}
        self._has_advised = False
        batches = len(batcher.typical_sizes())
        cause = division.small_step_advice
        if batcher.is_whole or batcher.whole_size:
            advice = division.idle_advice
            if batcher.whole_size:
                advice = (
                    f"{division.weight_advice} Otherwise, accumulate a micro-batch of the current size for "
                    "each member, which enlarges the global batch."
                )
            cause = f"a step has {batches} whole {'batches' if batches > 1 else 'batch'}. {advice}"
            if batches > 1 and batcher.min_size > 1:
                self._log_once(
                    "statistics",
                    "The running statistics of BatchNorm follow only the batches of the member with the "
                    "largest share, so they differ from a single process's. The gradients do not.",
                )
        if 0 < batcher.whole_size < batcher.batch_size:
            self._log_once(str(batcher.whole_size), division.explain_accumulation(batcher.whole_size))
        if batches < batcher.members and cause:
            self._idle_advice = (
                f"Only {batches} of {batcher.members} members can work at a time, because {cause}"
            )
            self._log_once("idle", self._idle_advice)
        return self._idle_advice

    def log_undone(self, step: int, is_unknown: bool) -> None:
        cause = "its loss cannot be recombined" if is_unknown else "its loss must be measured again"
        self._log(f"Step {step} is undone and repeated, because {cause}.", routine=True)

    def log_totals(self) -> None:
        """Log each member's part of the samples in the steps that this member has taken."""
        if len(self._totals) > 1 and (total := self._totals.total()):
            listed = [f"{samples / total:.0%} on {name}" for name, samples in self._totals.most_common()]
            self._log(f"Shares of the samples: {list_some(listed, LISTED_SHARES)}.", routine=True)

    def log_speed(self, steps: ViewSteps, reports: list[StepReport]) -> None:
        """Log the team's speed, and advice about a problem that has lasted."""
        now, speedup = self._clock(), steps.speedup.estimate
        if speedup is not None and now >= self._speedup_due_at:
            self._speedup_due_at = now + SPEEDUP_INTERVAL_S
            self._log_speedup(speedup, steps)
        problems = _problems(steps, reports)
        self._problem_since = {topic: self._problem_since.get(topic, now) for topic in problems}
        lasting = [topic for topic, since in self._problem_since.items() if now - since >= ADVICE_AFTER_S]
        if lasting and not self._has_advised:
            self._has_advised = True
            self._log_once(lasting[0], problems[lasting[0]])
        self.tuning_options = ""
        if speedup is not None and _SLOWDOWN in lasting and steps.view.rank == 0:
            self.tuning_options = _tuning_options(speedup, steps)

    def _log_speedup(self, speedup: Speedup, steps: ViewSteps) -> None:
        text = (
            f"The team is at most {speedup.factor:.2f} times as fast as its fastest member, "
            f"{steps.names[speedup.fastest]}, would be alone."
        )
        if "speed" in self._topics:
            _debug(text)
        self._log_once("speed", text, routine=True)
        if speedup.is_slowdown:
            _debug(_tuning_options(speedup, steps))

    def log_shares(self, shares: dict[str, int], step: int) -> None:
        self._totals.update(shares)
        now = self._clock()
        if now >= self._shares_due_at and shares != self._logged_shares:
            self._logged_shares = shares
            self._shares_due_at = now + SHARES_INTERVAL_S
            listed = list_some([f"{share} on {name}" for name, share in shares.items()], LISTED_SHARES)
            _debug(f"Local batch sizes in step {step}: {listed}.")

    def log_skipped(
        self, steps: ViewSteps, reports: list[StepReport], step: int, indices: Callable[[Spans], list[int]]
    ) -> None:
        for rank, (name, spans, report) in enumerate(zip(steps.names, steps.assigned, reports, strict=True)):
            if not report.finite:
                outcome = (
                    "Another member tries them next." if steps.retries.retried[rank] else "They are skipped."
                )
                self._log_skip(
                    f"The gradient of {name} in step {step} contained NaN or infinity and was left out. Its "
                    f"samples had the dataset indices {format_indices(indices(spans))}. {outcome}"
                )
            elif report.skipped:
                self._log_skip(
                    f"{name} skipped the samples with the dataset indices "
                    f"{format_indices(indices(report.skipped))} in step {step}."
                )

    def _log_skip(self, text: str) -> None:
        now = self._clock()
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
            "state."
        )
