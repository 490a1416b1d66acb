"""Compares the members' reports of a step, and decides who must leave if they do not fit together."""

from __future__ import annotations

from collections import deque

from frogzmq.errors import ConfigError, IntegrityError, Mismatch
from frogzmq.fabric.wire.team import StepReport
from frogzmq.team.data.base import Source
from frogzmq.team.gradients.changes import EarlyChanges, differently_changed, sample_dependence
from frogzmq.team.gradients.drift import Probe, diverged_ranks, most_different
from frogzmq.team.gradients.view import ViewSteps
from frogzmq.team.member import TeamMember
from frogzmq.team.protocol.samples import LIKELY_CAUSES, NOT_COMPARED, digests_differ

REPEATED_DRIFT_STEPS = 50  # rounding does not make a member diverge twice within so many steps
# A member is broken if others have had this many finite gradients in place of its NaN, within so many steps.
BROKEN_GRADIENTS = 3
BROKEN_WINDOW_STEPS = 100
MAX_SKIPPED_SPLIT_STEPS = 10  # before a member has seen the first split batch that was not skipped


class ReportChecks:
    """One member's checks. All members get the same reports, so they reach the same verdicts."""

    def __init__(self, member: TeamMember, source: Source, changes: EarlyChanges) -> None:
        self._member = member
        self._source = source
        self._changes = changes
        self._diverged_at: int | None = None
        self._refuted_at: deque[int] = deque(maxlen=BROKEN_GRADIENTS)
        self._accepts_shares = False  # whether the script has trained on a part of a batch
        self._skipped_split_steps = 0

    def agree(self, steps: ViewSteps, reports: list[StepReport]) -> bool:
        """Return whether the step may count. If it may not, the members that are at fault raise an error."""
        self._changes.watch(name for report in reports for name in report.changes)
        if not (
            (self._source.length or self._labels_agree(steps, reports)) and self._orders_agree(steps, reports)
        ):
            return False
        position = self._member.position
        if digests_differ(position.stream_digest, self.order_digest(position.epoch, position.pool[-1][0])):
            self._member.report_other_stream()
        return self._loops_agree(steps, reports)

    def order_digest(self, epoch: int, end: int) -> int | None:
        """Return a digest of a sampler's order, or of a stream's labels up to ``end``."""
        return self._source.order_digest(epoch) or self._source.stream_digest(end)

    def _labels_agree(self, steps: ViewSteps, reports: list[StepReport]) -> bool:
        digests = [report.stream_digest for report in reports]
        if digests_differ(digests[0], digests[steps.view.rank]):
            raise Mismatch(
                f"This process does not match the team of {steps.names[0]}: its iterable dataset yields "
                f"other labels or token ids, so samples would be missed or repeated. {LIKELY_CAUSES} If "
                "the dataset has its own generator, create it in __iter__, so that a late member gets the "
                "same order."
            )
        if None in digests and len(digests) > 1 and steps.view.rank == 0:
            self._member.log_once(NOT_COMPARED)
        return not any(digests_differ(digests[0], digest) for digest in digests)

    def _orders_agree(self, steps: ViewSteps, reports: list[StepReport]) -> bool:
        if reports[steps.view.rank].check != reports[0].check:
            raise Mismatch(
                f"This process does not match the team of {steps.names[0]}: their datasets have different "
                f"lengths or sample orders in epoch {self._member.position.epoch}. Use the same dataset on "
                f"all members, and a sampler whose order depends only on its seed. {LIKELY_CAUSES}"
            )
        return all(report.check == reports[0].check for report in reports)

    def _loops_agree(self, steps: ViewSteps, reports: list[StepReport]) -> bool:
        """End all members if the script cannot be divided, or only the new ones if the others still agree."""
        if not (problem := self._problem(reports)):
            return True
        earlier = [rank for rank, member in enumerate(steps.view.members) if member.status.since >= 0]
        if steps.view.rank in earlier and not self._problem([reports[rank] for rank in earlier]):
            return False
        raise ConfigError(problem)

    def _problem(self, reports: list[StepReport]) -> str:
        counted = [report for report in reports if report.weight and report.finite]
        if name := differently_changed([report.changes for report in counted if not report.skipped]):
            return sample_dependence(name, is_buffer=name in self._changes.buffers)
        is_mixed = len({report.is_weighted for report in counted}) > 1
        return "Pass weight= to team.backward() on all members, or on none." if is_mixed else ""

    def check_accepts_shares(self, steps: ViewSteps, reports: list[StepReport]) -> None:
        """Refuse a loop that trains on a global batch, but on no part of one."""
        if self._accepts_shares or steps.batcher.is_whole or sum(map(bool, steps.assigned)) < 2:
            return
        self._accepts_shares = [report.skipped for report in reports] != steps.assigned
        self._skipped_split_steps += not self._accepts_shares
        if self._skipped_split_steps == MAX_SKIPPED_SPLIT_STEPS:
            raise ConfigError(
                f"All members have skipped the first {MAX_SKIPPED_SPLIT_STEPS} batches that were split among "
                "them. A member gets only a share of each batch, so remove any check of the batch's "
                "size. To skip these steps on purpose, call team.backward(loss, weight=0) instead of "
                "`continue`."
            )

    def diverged(self, steps: ViewSteps, reports: list[StepReport], probe: Probe) -> list[int]:
        """Return the ranks that must fetch the state. Raise if this member has only just done so."""
        if not reports[0].probe or len(reports) == 1:
            return []
        ranks = diverged_ranks([report.probe for report in reports], probe.parameters)
        step = self._member.position.step
        if steps.view.rank in ranks:
            if self._diverged_at is not None and step - self._diverged_at <= REPEATED_DRIFT_STEPS:
                team = next(report.probe for rank, report in enumerate(reports) if rank not in ranks)
                raise ConfigError(
                    f"{most_different(probe, team)} differs from the team's again at step {step}, so the "
                    "script or a callback updates the members differently. Update the state only after the "
                    "backward pass, and not from a member's own samples. In your own loop, pass every object "
                    "that changes during training to Team(), and use team.step instead of a step counter."
                )
            self._diverged_at = step
        return ranks

    def count_refuted_gradient(self) -> None:
        """Note that another member has had a finite gradient from samples that gave this one NaN."""
        step = self._member.position.step
        self._refuted_at.append(step)
        if len(self._refuted_at) == BROKEN_GRADIENTS and step - self._refuted_at[0] <= BROKEN_WINDOW_STEPS:
            raise IntegrityError(
                f"This member's gradient contained NaN or infinity {BROKEN_GRADIENTS} times, for samples "
                "whose gradient was finite on another member. The team continues without it, and has trained "
                "on those samples. Check this machine's GPU, driver and copy of the data. With float16, use "
                "a GradScaler."
            )
