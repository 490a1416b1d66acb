"""Plans the steps of one view, and combines the members' reports into results."""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import chain
from typing import Any, TypedDict

from torch import Tensor

from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.wire.team import Position, StepReport, Weighting
from frogzmq.team import schedule
from frogzmq.team.data.batching import Batcher
from frogzmq.team.gather import ReportGatherer
from frogzmq.team.gradients.buckets import BucketedGradients
from frogzmq.team.gradients.exchange import Exchanged
from frogzmq.team.gradients.retries import Retries
from frogzmq.team.gradients.speedup import SpeedupMeter
from frogzmq.team.protocol import splitting
from frogzmq.team.protocol.encodings import BFLOAT16_BITS, FLOAT32_BITS, GradientSize
from frogzmq.team.protocol.events import View
from frogzmq.team.protocol.payoff import Payoff, Suffices
from frogzmq.team.schedule import Spans
from frogzmq.team.totals import reduce_totals

# The peer gets the gradients in a few small segments at a time. Otherwise the shared memory and the peer
# would each hold further copies of them.
SEGMENT_BYTES = 4 << 20
SEGMENTS_IN_FLIGHT = 4
SLOW_UPLINK_BPS = 400e6  # Below this, a small model is divided into more buckets.


class StepResult(TypedDict):
    """Everything that a member needs to apply or replay a step. It is equal on all members."""

    gradients: Mapping[str, Tensor] | None  # None if a lone member has left them on its device
    scale: float  # the factor that the gradients still need
    buffers: dict[str, Tensor]
    counted: dict[str, Spans]  # by member ID
    skipped: Spans
    updates: bool  # False if all loops skipped their batches, or if the step is undone
    loss: float | None  # None if a member called loss.backward() instead of team.backward()
    metrics: dict[str, float]
    stop: int  # a StopRequest


def has_gradients(result: StepResult) -> bool:
    return result["gradients"] is None or bool(result["gradients"])


class ViewSteps:
    """What the members of a view have learned from its steps. It is equal on all of them.

    See ``Payoff`` for ``suffices``.

    Attributes:
        assigned: Each rank's samples in the current step.
        weight_per_sample: The ratio in the last step, which estimates the next step's total weight.
        has_slow_link: Whether any member reported a slow uplink in the last step.
    """

    def __init__(
        self, view: View, group: GroupHandle, batcher: Batcher, suffices: Suffices, gradient: GradientSize
    ) -> None:
        self.view = view
        self.group = group
        self._has_seen_gradients = False
        group.segment_bytes = SEGMENT_BYTES
        group.max_segments_in_flight = SEGMENTS_IN_FLIGHT
        self.names = [str(member) for member in view.members]
        self._sizes = [member.beat.batching.micro_batch_size for member in view.members]
        self._held = [member.status.held for member in view.members]  # in the first step
        self._paces: schedule.Paces = []  # of the last step
        self.batcher = batcher.for_view(view, 0)
        self.planner = self.batcher.planner(view)
        self.speedup = SpeedupMeter(len(view.members))
        self.payoff = Payoff(view, self.batcher.typical_sizes(), suffices, gradient)
        self.assigned: list[Spans] = []
        self.retries = Retries(len(view.members))
        self.weight_per_sample = 1.0
        self.has_slow_link = False
        # Reports with a probe are larger, and would make all reports as large if they shared a capacity.
        self.gatherers = {has_probe: ReportGatherer(group) for has_probe in (False, True)}

    @property
    def gradient(self) -> GradientSize:
        return self.payoff.gradient

    def assign(self, position: Position, pool: Spans) -> None:
        """Divide the step at ``position``, whose samples come from ``pool``."""
        if bool(position.whole_size) != bool(self.batcher.whole_size) and not self.batcher.is_whole:
            self.batcher = self.batcher.for_view(self.view, position.whole_size)
            self.planner = self.batcher.planner(self.view)
            self.payoff.sizes = self.batcher.typical_sizes()
            if self._paces:
                self.planner.complete_step(self._paces)
        self.assigned = self.planner.assign(position.epoch, pool)
        if self.batcher.whole_size:
            self._keep_whole(position.epoch, pool)
        elif self._needs_second_size(position):
            self.assigned = schedule.made_unequal(self.assigned, self.batcher.min_size, position.undone_steps)

    def _needs_second_size(self, position: Position) -> bool:
        """Return whether the shares are equal, and the loss has yet to be measured at another size."""
        if self.batcher.is_whole or self.batcher.allows_idle or any(self._held) or min(self._sizes) == 1:
            return False
        shares = [schedule.count(spans) for spans in self.assigned if spans]
        sizes = {*shares, *(form.samples for form in position.loss_forms)}
        # Without forms after the first step, the script passes weights.
        return len(shares) > 1 and len(sizes) == 1 and bool(position.loss_forms or not position.step)

    def _keep_whole(self, epoch: int, pool: Spans) -> None:
        """Leave out the placeholders that members hold. A loop without micro-batches gets only one."""
        batcher, assigned = self.batcher, self.assigned
        if any(self._held):
            step = schedule.union(chain(*batcher.next_pieces(epoch, pool)))
            batches = batcher.micro_batches(epoch, step)
            for rank, spans in enumerate(assigned):
                if any(part not in batches for part in batcher.micro_batches(epoch, spans)):
                    assigned[rank] = []
        smallest = self._sizes.index(min(self._sizes))
        for rank, spans in enumerate(assigned):
            if self._sizes[rank] == batcher.batch_size and spans != self._held[rank]:
                assigned[rank] = schedule.first(spans, batcher.whole_size)
                if not any(self._held):
                    assigned[smallest] = schedule.union(
                        assigned[smallest] + schedule.without(spans, assigned[rank])
                    )

    def judge(self, position: Position, reports: list[StepReport]) -> tuple[Position, bool]:
        """Return ``position`` with what the step has shown about the loss, and whether to undo the step."""
        self._held = [[] for _ in reports]
        self._paces = schedule.reported_paces(reports)
        if position.whole_size:
            counted = [report.is_weighted for report in reports if report.weight]
            # A resumed script may have begun to pass weights.
            size = 0 if counted and all(counted) else self.batcher.whole_size
            return position.model_copy(update={"whole_size": size}), not any(self.assigned)
        forms = [form for report in reports for form in report.loss_forms]
        shares = zip(self.assigned, reports, strict=True)
        samples = sum(schedule.count(schedule.without(spans, r.skipped)) for spans, r in shares if r.finite)
        decision = splitting.decide(forms, position, samples, min(self._sizes))
        return decision.applied_to(position, min(self._sizes)), decision.must_undo

    def undo(self, reports: list[StepReport]) -> dict[str, Any]:
        """Return the ``StepResult`` of a step that does not count."""
        self.planner.complete_step(self._paces)
        self.retries = Retries(len(reports))
        return dict(self._result(reports))

    def _result(self, reports: list[StepReport]) -> StepResult:
        return StepResult(
            gradients={},
            scale=1.0,
            buffers={},
            counted={},
            skipped=[],
            updates=False,
            loss=None,
            metrics=reduce_totals(report.metrics for report in reports),
            stop=int(max(report.stop for report in reports)),
        )

    def _note_precision(self, gradients: BucketedGradients) -> None:
        """Keep the advice from promising a saving by bfloat16 that compression has already made."""
        self._has_seen_gradients = True
        if self.gradient.bits == FLOAT32_BITS and gradients.come_from_autocast():
            self.payoff.gradient = self.gradient._replace(bits=BFLOAT16_BITS)

    @property
    def estimated_weight(self) -> float:
        """The expected total weight of the current step. The members send their gradients in this unit."""
        return max(sum(map(schedule.count, self.assigned)), 1) * self.weight_per_sample

    def end(self, position: Position) -> int:
        """Return how far the epoch's order has been used after the current step, which is at ``position``."""
        return max([position.pool[-1][0], *(end for spans in self.assigned for _, end in spans)])

    @property
    def consumed(self) -> list[Spans]:
        """Each rank's samples that leave the pool with the step that was concluded last."""
        return list(map(schedule.without, self.assigned, self.retries.retried))

    def conclude(self, exchanged: Exchanged) -> dict[str, Any]:
        """Return the ``StepResult`` of the current step, and prepare for the next one."""
        reports = exchanged.reports
        if isinstance(exchanged.gradients, BucketedGradients) and not self._has_seen_gradients:
            self._note_precision(exchanged.gradients)
        self.retries.record(self.assigned, reports)
        counted = {
            member.beat.id: schedule.without(spans, report.skipped) if report.finite else []
            for member, spans, report in zip(self.view.members, self.assigned, reports, strict=True)
        }
        skipped = [
            span
            for spans, used in zip(self.consumed, counted.values(), strict=True)
            for span in schedule.without(spans, used)
        ]
        losses = [report.loss for report in reports if report.weight and report.finite]
        is_sum = any(form.weighting == Weighting.SUM for report in reports for form in report.loss_forms)
        loss = None
        if None not in losses:
            divisor = 1.0 if is_sum else exchanged.weight
            loss = sum(value or 0.0 for value in losses) / divisor if exchanged.weight else math.nan
        if exchanged.weight:
            self.weight_per_sample = exchanged.weight / sum(map(schedule.count, counted.values()))
        self.has_slow_link = any(0 < report.uplink < SLOW_UPLINK_BPS for report in reports)
        self.planner.complete_step(self._paces, self.retries.pinned)
        return dict(
            self._result(reports),
            gradients=exchanged.gradients,
            scale=exchanged.scale * exchanged.weight if is_sum else exchanged.scale,
            buffers=exchanged.buffers,
            counted=counted,
            skipped=schedule.union(skipped),
            updates=any(report.updates for report in reports),
            loss=loss,
        )
