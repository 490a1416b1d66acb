"""The training loop of a ``Team`` with DiLoCo. Batches are numbered through all epochs, and leased."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import torch
from blake3 import blake3
from torch import Tensor

from frogzmq.algorithms.diloco.non_finite import clear_non_finite_state
from frogzmq.algorithms.diloco.settings import OuterSettings
from frogzmq.algorithms.diloco.state import OuterState
from frogzmq.algorithms.report import Report
from frogzmq.devices.conversion import as_bytes
from frogzmq.devices.packing import with_moved_sources
from frogzmq.devices.transfers import download
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import LossForm, MetricTotals, Position
from frogzmq.team import schedule
from frogzmq.team.accumulation import scale_gradients
from frogzmq.team.data.feed import LocalBatch
from frogzmq.team.data.screening import Batch
from frogzmq.team.diloco.exchange import DiLoCoExchange
from frogzmq.team.diloco.member import DiLoCoMember
from frogzmq.team.loop import LoopPlan, TrainingLoop, format_indices
from frogzmq.team.member import TeamMember
from frogzmq.team.metrics import heartbeat_means, monitor, weigh
from frogzmq.team.protocol import events, splitting
from frogzmq.team.schedule import Spans


class DiLoCoLoop(TrainingLoop):
    """Each member trains on global batches at its own pace.

    An epoch's batches differ by at most one sample, unless micro-batches are kept whole. ``previous`` is
    the team's interrupted loop, if there is one.

    Attributes:
        number: The number of the current batch.
    """

    def __init__(
        self, plan: LoopPlan, settings: OuterSettings, report: Report, previous: TrainingLoop | None
    ) -> None:
        if not plan.batcher.source.length:
            raise ConfigError("batches(): DiLoCo needs a non-empty dataset with __getitem__ and __len__.")
        if plan.batcher.source.batch_ends(0) is not None:
            raise ConfigError("batches(): DiLoCo does not support a batch sampler. Use a fixed batch size.")
        super().__init__(replace(plan, batcher=replace(plan.batcher, min_size=1)))
        self._own = Position()  # what this member has learned about the loss
        self._per_epoch = plan.batcher.steps_per_epoch
        self._state = OuterState(self._model, settings)
        if isinstance(previous, DiLoCoLoop) and plan.interrupted is not None and plan.interrupted.step:
            self._state.load(previous._state.read(), "the interrupted loop")
        self._exchange = DiLoCoExchange(
            self._state,
            report,
            timeout_s=plan.options.timeout_s + plan.context.timeouts.withdrawal_margin_s,
            speed=plan.context.speed,
            batches=plan.total_steps,
            on_reset=self._on_reset,
        )
        self._assigned: Spans = []  # the current batch, including samples that cannot be loaded
        self._trained: Spans = []  # the part of it that the script has trained on so far
        self._may_update_by_hand = not plan.has_micro_batches  # until the hooks have seen the script train
        self._metrics_due_at = 0.0
        self.number = 0

    @property
    def step(self) -> int:
        if self.is_finished:  # batches that came too late for the last exchange do not count
            total = self.plan.total_steps
            return total - schedule.count(schedule.intersection(self.position.pool, [(0, total)]))
        return self._exchange.finished_batches() if self.has_joined else 0

    @property
    def epoch(self) -> int:
        return self.number // self._per_epoch

    @property
    def is_epoch_end(self) -> bool:
        return (self.number + 1) % self._per_epoch == 0

    @property
    def metrics(self) -> dict[str, float]:
        return heartbeat_means(self.member.active_members())

    @property
    def _loss_forms(self) -> list[LossForm] | None:
        is_split = self.plan.has_micro_batches and not (self.plan.batcher.is_whole or self._own.whole_size)
        return self._own.loss_forms if is_split else None

    def _join(self) -> TeamMember:
        plan = self.plan
        data = f"{self.source.description}, {plan.batcher.batch_size} at a time"
        self._background = DiLoCoMember(
            plan.context, self._exchange, self._run_plan(data), plan.options, plan.state.base
        )
        return self._background.member

    def _leave(self, clean: bool, reason: str) -> None:
        if self._skipped_samples:
            self.member.log(f"Samples that this member skipped, summed over epochs: {self._skipped_samples}.")
        self._background.close(clean, reason)

    def stop(self) -> None:
        super().stop()
        self._background.forward_stop_request()

    def _install_hooks(self) -> None:
        """Observe which batches and micro-batches the script trains on."""
        self._create_hooks()
        register = getattr(self.plan.state.parts["optimizer"], "register_step_post_hook", None)
        if register is not None and not self.plan.has_micro_batches:
            # A script can get its gradients without a backward pass, as with `torch.autograd.grad`.
            self._cleanup.enter_context(register(lambda *_: self._set_trained(self.loaded)))

    def _iterate(self) -> Iterator[Any]:
        member = self.member
        self._install_hooks()
        while (number := self._exchange.next_batch()) is not None:
            self.number = number
            self._follow_order(self.position)
            member.notify(events.BusyChanged(True))
            epoch, self._assigned = self._positions(number)
            usable = self._loader.usable(epoch, self._assigned)
            self._set_trained([])
            self.shares = self._exchange.shares
            self._seed("batch", number)
            if usable:
                yield from self._train_on(epoch, usable)
            self._layout.check()
            member.notify(events.BusyChanged(False))
            self._skipped_samples += schedule.count(self.skipped)
            if self._trained:
                self._exchange.step()
            else:
                self._exchange.skip_batch()
            self._report_progress()
            self._deliver_signal()
        self._exchange.streaming.finish()
        self.loaded = self._assigned = []
        self._set_trained([])
        self.number = self.step
        self.shares = self._exchange.shares
        self._report_progress()

    def _train_on(self, epoch: int, spans: Spans) -> Iterator[Any]:
        """Yield one batch. A script that changes the parameters by hand has also trained on it."""
        digest = self._parameter_digest() if self._may_update_by_hand else None
        upcoming = self._forecast(self._exchange.queued_batches)
        yield self._start_batch(LocalBatch(epoch, spans, spans), upcoming, 1.0)
        if self._trained:
            self._may_update_by_hand = False
        elif digest and self._parameter_digest() != digest:
            self._set_trained(spans)

    def _parameter_digest(self) -> bytes:
        hasher = blake3()
        host = torch.empty(0, device="cpu")
        trainable = [weight.detach() for weight in self._model.parameters() if weight.requires_grad]
        for _, values in with_moved_sources((host, weight) for weight in trainable):
            hasher.update(as_bytes(download(values)).data)
        return hasher.digest()

    def _positions(self, number: int) -> Batch:
        epoch, index = divmod(number, self._per_epoch)
        samples, batcher = self.source.length, self.plan.batcher
        if batcher.is_whole:
            return epoch, [(index * batcher.batch_size, min((index + 1) * batcher.batch_size, samples))]
        return epoch, [(samples * index // self._per_epoch, samples * (index + 1) // self._per_epoch)]

    def _forecast(self, numbers: Spans) -> Iterator[LocalBatch]:
        for span in numbers:
            for epoch, spans in map(self._positions, range(*span)):
                if usable := self._loader.usable(epoch, spans):
                    yield LocalBatch(epoch, usable, usable)

    def _set_trained(self, spans: Spans) -> None:
        """Record the samples of the current batch that were trained on. All others count as skipped."""
        self._trained = spans
        self.counted = {self.member.id: spans}
        self.skipped = schedule.without(self._assigned, spans)

    def _before_pass(self, loss: Tensor) -> Tensor:
        return super()._before_pass(loss) if self.plan.has_micro_batches else loss

    def _on_gradient(self, name: str) -> None:
        if self.plan.has_micro_batches:  # otherwise a plain backward pass needs no weight
            super()._on_gradient(name)

    def _end_pass(self) -> None:
        accumulator = self._accumulator
        trained = schedule.union(self._trained + accumulator.part)
        self._set_trained(schedule.without(trained, accumulator.skipped))
        super()._end_pass()

    def _complete_gradient(self) -> None:
        """Turn the accumulated gradient into the mean over this member's batch."""
        accumulator = self._accumulator
        accumulator.is_complete = True
        accumulator.settle()
        size = self.plan.batcher.micro_batch_size
        decision = splitting.decide(list(accumulator.forms), self._own, schedule.count(self.loaded), size)
        self._own = decision.applied_to(self._own, size)
        if decision.is_unknown and size < self.plan.batcher.batch_size:
            self.member.log_once(self.plan.division.explain_accumulation(size))
        if decision.must_undo and self.plan.state.is_handwritten:  # a framework has counted its batches
            self._own = schedule.undone(self._own, "")
            self._discard_gradient()  # the micro-batches begin again
            return
        if accumulator.weight and accumulator.unit != accumulator.divisor:
            scale_gradients(self._model, accumulator.unit / accumulator.divisor)
            accumulator.unit = accumulator.divisor
        self._set_trained(schedule.without(self.loaded, accumulator.skipped))
        self.loss = accumulator.mean_loss()
        if self.loss is not None and accumulator.weight:
            self._add_metrics(weigh({"loss": self.loss}, accumulator.weight, "team.backward()"))

    def _add_metrics(self, totals: MetricTotals) -> None:
        # Members are at different steps, so their heartbeats carry the latest value of each metric.
        self._metrics.pending = self._metrics.pending | totals
        self.member.notify(events.StatusChanged(metrics=self._metrics.encoded()))

    def _report_progress(self) -> None:
        step = self.step
        epoch = min(self.epoch, self.plan.epochs - 1)
        self.member.record_step(step, epoch=epoch, total_steps=self.plan.total_steps, advice=self._advice)
        now = time.monotonic()
        if self._metrics.pending and now >= self._metrics_due_at:
            self._metrics_due_at = now + self.plan.context.timeouts.heartbeat_interval_s
            monitor(step, self.metrics)

    def _on_reset(self, numbers: list[int]) -> None:
        """Recover from parameters that became non-finite in the batches with these numbers."""
        clear_non_finite_state(self.plan.state.parts["optimizer"])
        indices = [index for number in numbers for index in self.source.indices(*self._positions(number))]
        self.member.log(
            f"The parameters of this member, {self.member}, contained NaN or infinity. Its "
            "progress was left out, and its model was reset to the team's. Since its last contribution, it "
            f"had trained on the samples with the dataset indices {format_indices(indices)}."
        )
