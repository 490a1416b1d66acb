"""The training loop of a team that averages gradients.

A step is one iteration of the script's loop, and it has its result when ``backward()`` returns. A step that
the team has already taken is *replayed*: the loop runs on a placeholder batch and gets the team's gradients.
Clipping, schedulers and scalers therefore do what they did on the other members, although the team knows
nothing about them. If the loop allows it, a member without samples is *idle*: it only takes part in the
exchange, and then replays the step without any batch.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, cast

from torch import Tensor

from frogzmq.devices.handoff import Handoff
from frogzmq.devices.streams import wait_for_queued_work
from frogzmq.errors import ConfigError, Mismatch
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.wire.messages.heartbeats import StopRequest
from frogzmq.fabric.wire.team import UNBOUNDED_END, LossForm, MetricTotals, Position, StepReport
from frogzmq.team import schedule
from frogzmq.team.accumulation import Accumulator, scale_gradients
from frogzmq.team.backward_hooks import BackwardHooks
from frogzmq.team.evaluation import Evaluation
from frogzmq.team.gradients.consistency import ReportChecks
from frogzmq.team.gradients.drift import Probe
from frogzmq.team.gradients.exchange import Encoding, Exchanged, GradientExchange
from frogzmq.team.gradients.messages import StepLogger
from frogzmq.team.gradients.optimizers import ALTERNATING_ADVICE, OptimizerWatch
from frogzmq.team.gradients.replica import ACCUMULATION_ADVICE, Replica
from frogzmq.team.gradients.selection import SampleSelector
from frogzmq.team.gradients.timing import TIMED_STEPS, StepTimer
from frogzmq.team.gradients.view import StepResult, ViewSteps, has_gradients
from frogzmq.team.loop import LoopPlan, TrainingLoop
from frogzmq.team.member import TeamMember
from frogzmq.team.metrics import monitor
from frogzmq.team.protocol import events
from frogzmq.team.protocol.encodings import FLOAT32_BITS, GradientSize
from frogzmq.team.protocol.events import View
from frogzmq.team.protocol.planner import FIRST_MEASUREMENTS
from frogzmq.team.protocol.stepping import Stepping
from frogzmq.team.schedule import Spans, count
from frogzmq.team.state.content import Content, LocalResult
from frogzmq.team.totals import add_totals

PROBE_INTERVAL_STEPS = 10  # how often members compare a few values of their parameters
NO_GRADIENT = (
    "No step of this run had a gradient, so the team has trained nothing. In the loop, call backward() on a "
    "finite loss that depends on the model's parameters. If you replay a CUDA graph of the whole step, the "
    "team cannot see its backward pass. Capture only the model's kernels, or only the optimizer's step."
)


class GradientLoop(TrainingLoop):
    """Averages the gradients in every step. They are sent with ``bits`` bits, or exactly if that is None."""

    def __init__(self, plan: LoopPlan, bits: int | None, use_script_settings: bool) -> None:
        super().__init__(plan)
        self._encoding = Encoding.with_bits(bits)
        plan.state.check_schedulers()
        self._replica = Replica(
            plan.state,
            use_script_settings,
            quantized=bool(self._encoding.quantizer),
            broadcast_buffers=plan.broadcast_buffers,
        )
        trainable = [weight for weight in self._model.parameters() if weight.requires_grad]
        self._gradient_size = GradientSize(
            sum(weight.numel() for weight in trainable),
            bits or 8 * max((weight.element_size() for weight in trainable), default=4),
        )
        self._began = Position()  # the position before the current step
        self._view_steps: ViewSteps | None = None
        self._announced = plan.batcher  # the latest one whose division of the steps has been logged
        self._exchange: GradientExchange | None = None
        self._held: Spans = []  # the samples that this member is responsible for in the current step
        self._has_placeholder = False
        self._began_alone = False  # the current step
        self._is_discarded = False  # the current iteration, because the state will be replaced
        self._has_taken_over = False  # samples of an overdue member, in the current step
        self._step_without_idle: int | None = None
        self._diverged = False
        self._empty_steps = 0  # the steps that this member has seen end without a gradient
        self._has_updated = False  # whether an optimizer has begun its step in the current iteration
        self._asks_for_epoch_end: bool | None = None  # whether the script does; None before its first step
        self._before_epoch_end: Content | None = None  # see ``_end_skipped_epoch``
        self._before_undone_step: Content | None = None
        self._timer = StepTimer(plan.context, self._streams, plan.batcher.micro_batch_size)
        self._lone_speed = 0.0  # see ``StepReport``
        self._step_metrics: dict[str, float] = {}
        self._placeholder_weights = ExitStack()

    @property
    def step(self) -> int:
        return self._began.step

    @property
    def epoch(self) -> int:
        return self._began.epoch

    @property
    def is_epoch_end(self) -> bool:
        self._asks_for_epoch_end = True
        if not self._awaits_backward:
            self._undo_placeholder_step()
        elif self.plan.state.is_handwritten:
            raise ConfigError(
                "team.is_epoch_end is known only after the backward pass. Read it at the end of the step."
            )
        return self.position.epoch > self._began.epoch

    @property
    def metrics(self) -> dict[str, float]:
        return dict(self._step_metrics)

    @property
    def _awaits_backward(self) -> bool:
        return self.is_running and self.member.is_computing

    @property
    def _loss_forms(self) -> list[LossForm] | None:
        return None if self.plan.batcher.is_whole or self.position.whole_size else self.position.loss_forms

    def _is_complete(self, position: Position) -> bool:
        return position.epoch >= self.plan.epochs or position.step >= (self.plan.steps or UNBOUNDED_END)

    # -------------------------------------------------------------------------------------- lifecycle
    def _join(self) -> TeamMember:
        options, context = self.plan.options, self.plan.context
        run_plan = self._run_plan(self.source.description)
        handoff = Handoff([*self._model.parameters(), *self._model.buffers()])
        return TeamMember(context, self._replica, run_plan, options, self._is_complete, Stepping(), handoff)

    def _install_hooks(self) -> BackwardHooks:
        hooks = self._create_hooks()
        self._cleanup.enter_context(closing(self._replica)).reject_leftover_gradients()
        self._optimizers = OptimizerWatch(self.plan.state, self._before_update, self._after_update)
        self._cleanup.enter_context(closing(self._optimizers))
        return hooks

    def _leave(self, clean: bool, reason: str) -> None:
        self._placeholder_weights.close()
        self._restore_state()
        if self.member.is_stable:  # the loop ended in a step that has no result
            self._replica.undo_step()
        self._exchange = None
        if self._skipped_samples:
            self.member.log(
                f"Samples skipped or left out of their steps, summed over epochs: {self._skipped_samples}."
            )
        if self.is_finished and self.is_leader:
            self._logger.log_totals()
        self.member.close(clean, reason)

    def stop(self) -> None:
        if self.is_undone:  # the script gets to this point again
            return
        if self._is_discarded and not self.member.stop_request:
            self.member.log(
                f"Ignoring team.stop() in step {self.step}, which the team took without this member. Its "
                "loss and evaluations were not the team's."
            )
            return
        super().stop()

    def _iterate(self) -> Iterator[Any]:
        member = self.member
        member.on_publish = self._deliver_signal
        self._selector = SampleSelector(self._loader, self.feed, self.plan.batcher.allows_idle)
        self._logger = StepLogger(member.log, self.plan.division, self.plan.context.clock)
        self._checks = ReportChecks(member, self.source, self._replica.changes)
        hooks = self._install_hooks()
        while (step := self._next_step()) is not None:
            if isinstance(step, events.ReplayStep) and not cast(Content, step.result).value["updates"]:
                if step.result.position.epoch > self.epoch:
                    yield from self._end_skipped_epoch()
                if self._awaits_backward:
                    self._obtain_result(skipped=False)
                continue
            if isinstance(step, events.RunStep):
                share = self._plan_step(step.view, member.group).assigned[step.view.rank]
                if self._allows_idle and not share:
                    if self.plan.division.announces_idle:
                        yield None
                    self._exchange_while_idle()
                    continue
            hooks.refresh()
            yield self._start_step() if isinstance(step, events.RunStep) else self._start_replay(step)
            if self._awaits_backward:
                self._skip_step()
            else:
                self._asks_for_epoch_end = bool(self._asks_for_epoch_end)

    def _end_skipped_epoch(self) -> Iterator[Any]:
        """Lead the script to its end-of-epoch work, although all members have skipped the epoch's last batch.

        It gets a placeholder without gradients. What it does to the state on its way there, such as a
        scheduler's step, is undone when it reads ``is_epoch_end``.
        """
        if not self.plan.state.is_handwritten or self._asks_for_epoch_end is False:
            return
        self._held, self._has_placeholder = [], True
        self._before_epoch_end = Content.copy_of(self.position, self._replica.read())
        for batch in self._selector.earlier_batches(self.position):
            yield self._start_batch(batch, iter(()), 1.0)
            if not self._awaits_backward:
                self._undo_placeholder_step()
                return
            self._replica.undo_step()
        self._before_epoch_end = None
        if self._asks_for_epoch_end:
            raise ConfigError(
                f"The loop skips the last step of epoch {self.epoch} whichever batch it gets, so its code "
                "under `if team.is_epoch_end:` cannot run. Instead of `continue`, call team.backward(loss, "
                "weight=0) in that step, and pass the number of samples as the weight in the others."
            )

    def _undo_placeholder_step(self) -> None:
        state, self._before_epoch_end = self._before_epoch_end, None
        if state is not None:
            # Loading clears the gradients, but a scaler may still need them.
            gradients = [(weight, weight.grad) for weight in self._model.parameters()]
            self._model.zero_grad()
            self._replica.load(state.value, "the state before the epoch's end")
            for weight, gradient in gradients:
                weight.grad = gradient

    def _restore_state(self) -> None:
        """Take back what the script has done with the gradient of a step that is undone."""
        state, self._before_undone_step = self._before_undone_step, None
        if state is not None:
            self._replica.load(state.value, "the state before the step that is undone")
        if self.is_undone:
            self.is_undone = False
            self._gradients.reset()
            self._metrics.pending = {}

    # ------------------------------------------------------------------------------ before the backward
    def _next_step(self) -> events.RunStep | events.ReplayStep | None:
        self._restore_state()
        self.loaded = []
        self.counted = {}
        self.skipped = []
        self._has_taken_over = self._is_discarded = self._has_updated = False
        self._layout.check()  # before the state is published
        self._optimizers.start_step()
        self.plan.state.extend_schedules()
        self._replica.start_step()
        step = self.member.next_step()
        self._began = self.position
        self._follow_order(step.result.position if isinstance(step, events.ReplayStep) else self.position)
        self._timer.start_step()
        return step

    def _plan_step(self, view: View, group: GroupHandle) -> ViewSteps:
        """Divide the current step among the members of ``view``."""
        steps = self._view_steps
        if steps is None or steps.view is not view:
            steps = self._view_steps = ViewSteps(
                view, group, self.plan.batcher, self.member.suffices, self._gradient_size
            )
        steps.assign(self.position, self._selector.pool(self.position))
        self.feed.batcher = steps.batcher
        self.shares = dict(zip(steps.names, map(count, steps.assigned), strict=True))
        self._exchange = None
        return steps

    @property
    def _allows_idle(self) -> bool:
        return self.plan.batcher.allows_idle and self._step_without_idle != self.step

    @property
    def _idle_members(self) -> list[str]:
        may_be_idle = self._allows_idle or self.feed.batcher.whole_size
        return [name for name, share in self.shares.items() if not share] if may_be_idle else []

    def _exchange_while_idle(self) -> None:
        """Run the exchange without contributing a gradient. The step is then replayed, or started again."""
        self._held = []
        self._timer.end_work(0, 0)
        self._accumulator = Accumulator(self._model, 0, 1.0)
        self._obtain_result(skipped=True)

    def _start_step(self) -> Any:
        position, steps = self.position, self._view_steps
        assert steps is not None
        self._seed("member", position.step, steps.view.rank)
        share = steps.assigned[steps.view.rank]
        batch = self._selector.for_step(position, steps.assigned, steps.view.rank)
        self._began_alone = self.member.is_alone()
        self._held = share or batch.spans
        self._has_placeholder = not schedule.intersection(share, batch.spans)
        upcoming = self._selector.forecast_steps(position, steps, steps.assigned, self._is_complete)
        loaded = self._start_batch(batch, upcoming, steps.weight_per_sample)
        sends_float32 = len(steps.assigned) > 1 and self._gradient_size.bits == FLOAT32_BITS
        if sends_float32 and not self._replica.has_gradient_hooks():
            estimate = steps.estimated_weight
            self._accumulator.sent_unit = lambda: estimate * self._loss_scaling.unshared_scale()
        return loaded

    def _start_replay(self, step: events.ReplayStep) -> Any:
        position = self.position
        self._held = []
        self._has_placeholder = True
        if not self.member.has_view:
            self.shares = {}
        self._seed("replay", position.step, step.attempt, self.member.id)
        batch = self._selector.for_replay(position, cast(Content, step.result), step.attempt)
        # A later attempt reads the weights, because the loop may have skipped the batch for its loss.
        if self._streams and batch.spans and step.attempt == 0:
            self.member.log_once(
                "This member replays steps without reading its streamed weights. In those steps, the loss "
                "that the script computes for its placeholder batch is meaningless."
            )
            for stream in self._streams:
                self._placeholder_weights.enter_context(stream.placeholders())
        return self._start_batch(batch, self._selector.forecast_replays(self.member.results_to_replay), 1.0)

    def _after_micro_batch(self, computed: int) -> None:
        """End an overdue member's step early. What it has computed counts as a measurement."""
        if self._awaits_backward and self.member.is_overdue:
            self._held = self.loaded = self.feed.drop_parts(computed)

    def _discard_gradient(self) -> None:
        if self._exchange is not None:
            self._exchange.discard()
        super()._discard_gradient()
        self._replica.undo_step()
        self._timer.restart_step(self.feed.max_size)

    def _take_over(self, spans: Spans) -> events.SamplesAdded:
        """Continue the step with samples of an overdue member."""
        usable = self._loader.usable(self.epoch, spans)
        self._has_taken_over = True
        self._held = schedule.union(self._held + spans)
        self.loaded = schedule.union(self.loaded + usable)
        self._accumulator.reopen(count(usable))
        self.feed.add_parts(usable)
        return events.SamplesAdded()

    # ---------------------------------------------------------------------------------- in the backward
    def _check_backward_allowed(self) -> None:
        if self.is_running and not self._awaits_backward:
            advice = "Sum the losses and call it once, or run all calls but the last under team.no_sync()."
            raise ConfigError(
                f"backward() was called a second time in step {self.step}. "
                f"{ALTERNATING_ADVICE if self._has_updated else advice} For a gradient that no optimizer "
                "uses, as for an adversarial input, call torch.autograd.grad()."
            )
        super()._check_backward_allowed()

    def _before_pass(self, loss: Tensor) -> Tensor:
        self._optimizers.on_loss(loss)
        return super()._before_pass(loss)

    def _on_gradient(self, name: str) -> None:
        super()._on_gradient(name)
        if self._held and self._is_final_pass and not self._began_alone:
            self._start_exchange(skipped=False).on_gradient(name)

    def _before_update(self) -> None:
        self._has_updated = True
        self._replica.changes.check_not_moved_back()

    def _after_update(self) -> None:
        # This is checked afterward, because a closure runs the backward pass within the step.
        if self._awaits_backward:
            raise ConfigError(
                f"optimizer.step() was called in step {self.step} before the last backward() call, so it did "
                "not use the team's gradients. To skip a batch, use `continue`. With micro-batches, call "
                f"optimizer.step() after the loop over them. {ALTERNATING_ADVICE}"
            )

    def _skip_step(self) -> None:
        if self._accumulator.passes and not (self._accumulator.in_pass or self.plan.has_micro_batches):
            raise ConfigError(
                f"Step {self.step} had no backward() call outside no_sync(), but a Team needs one for each "
                f"batch. {ACCUMULATION_ADVICE}"
            )
        self._gradients.remove()
        self._replica.undo_step()
        self._obtain_result(skipped=True)

    def _complete_gradient(self) -> None:
        self._accumulator.is_complete = True
        if self._held and not self._has_taken_over:
            if self._began_alone:
                self._start_exchange(skipped=False).is_finite()  # as part of the step's time
            elif self._exchange is not None:
                self._timer.exclude(self._exchange.delay_s)
            wait_for_queued_work(self._devices)  # to time the device's work
            batcher = self.feed.batcher
            # As in the plans, a whole micro-batch counts as a full one. A batch sampler's vary in size.
            samples = (
                len(self.feed.parts) * batcher.micro_batch_size if batcher.is_whole else count(self.loaded)
            )
            # A small placeholder understates the speed, so it is timed only until the speed is known.
            is_idle = batcher.whole_size and self._has_placeholder and self._timer.measurements >= TIMED_STEPS
            self._timer.end_work(0 if is_idle else batcher.cost(self.epoch, self.loaded), samples)
        self._check_passes()
        result = self._obtain_result(skipped=False)
        if self._awaits_backward:  # it has taken over samples
            return
        if self.position.undone_steps > self._began.undone_steps:
            self._prepare_to_undo()
            return
        if result is None:  # the state will be replaced, so this iteration has no effect
            self.loss = self._accumulator.mean_loss()
            self._is_discarded = True
        elif not (result["updates"] or self._before_epoch_end):
            self._diverged = True  # the team skipped this step, but this loop will run the optimizer
        if result is not None:
            prepare = partial(self._prepare_for_scaler, has_gradients(result))
            self._loss_scaling.prepare_result(prepare, has_loss=bool(self._accumulator.passes))
        if self._diverged:
            self._diverged = False
            self.member.notify(events.StateDiverged())
        self._seed("team", self.position.step)

    def _prepare_to_undo(self) -> None:
        """Copy the state, and let the script finish its iteration with this member's own gradient."""
        self.is_undone = True
        self.loss = self._accumulator.mean_loss()
        if self.plan.division.finishes_undone_steps:
            self._before_undone_step = Content.copy_of(self.position, self._replica.read())
        if not self._accumulator.passes:
            self._loss_scaling.prepare_result(partial(self._prepare_for_scaler, False), has_loss=False)

    def _check_passes(self) -> None:
        """Refuse what this member's forward and backward passes have done, before the step gets a result."""
        self._accumulator.settle()
        changes, batcher = self._replica.changes, self.plan.batcher
        if changed := changes.measure():
            self._layout.check()
            if not (batcher.is_whole and batcher.micro_batch_size == batcher.batch_size):
                changes.check_alone(changed)

    def _prepare_for_scaler(self, result_has_gradients: bool, scale: float) -> None:
        if not result_has_gradients:
            self._replica.fill_gradients_with_nan()  # a scaler needs gradients, and skips the step for these
        else:
            scale_gradients(self._model, scale)

    # --------------------------------------------------------------------------------------- the result
    def _obtain_result(self, skipped: bool) -> StepResult | None:
        """Exchange or fetch the result of the current step, and apply it if this iteration can."""
        self._placeholder_weights.close()

        def exchange(view: View, group: GroupHandle) -> Content | events.SamplesAdded | None:
            steps = self._view_steps
            if steps is None or steps.view is not view:
                steps = self._plan_step(view, group)
                if added := schedule.without(steps.assigned[view.rank], self._held):
                    return self._take_over(added)
            try:
                return self._run_exchange(skipped)
            except Mismatch:
                if not (group.error() and self._allows_idle) or all(steps.assigned):
                    raise
                # The script may unfreeze layers while it computes a batch, so the idle members compute one.
                self._step_without_idle = self.step
                return None

        member, undone_steps = self.member, self.position.undone_steps
        content = member.result(events.ResultRequested(self._held, skipped), exchange)
        self._exchange = None
        if member.is_computing:
            return None
        self._metrics.pending = {}
        if content is None:
            return None
        arrived_at = time.perf_counter()
        self._core_share.divide(member.computing_teammates())  # idle members run the optimizer too
        result = cast(StepResult, content.value)
        if content.position.undone_steps > undone_steps:
            self._replica.undo_step()
        else:
            self._replica.apply(result["gradients"], result["scale"], result["buffers"])
            # A scaler may skip all steps of a short run, as it would in one process.
            self._empty_steps += not (has_gradients(result) or self._loss_scaling.is_unshared)
        self.counted = result["counted"]
        self.skipped = result["skipped"]
        self.loss = result["loss"]
        self._skipped_samples += count(self.skipped)
        if self._empty_steps == content.position.step and self._is_complete(content.position):
            raise ConfigError(NO_GRADIENT)
        self._report_performance()
        if result["stop"]:
            member.notify(events.StopRequested(StopRequest(result["stop"]), at_once=True))
        self._report_progress(result)
        self._timer.add_overhead(time.perf_counter() - arrived_at)
        return result

    def _report_performance(self) -> None:
        member = self.member
        share = count(self.counted.get(member.id, []))
        speedup = step_s = 0.0
        if self._view_steps and member.has_view:
            estimate = self._view_steps.speedup.estimate
            speedup = estimate.factor if estimate else 0.0
            step_s = self._view_steps.payoff.step_s
        # A new view would leave a member idle because of its slow first step.
        is_known = self._timer.measurements >= FIRST_MEASUREMENTS or not self.plan.batcher.allows_idle
        speed = self._timer.speed if is_known else 0.0
        member.notify(
            events.StatusChanged(speed=speed, share=share, speedup=speedup, step_s=step_s, metrics=b"")
        )

    def _contributed(self, skipped: bool) -> Spans:
        """Return the samples of this member's share that its gradient covers."""
        assert self._view_steps is not None
        share = self._view_steps.assigned[self._view_steps.view.rank]
        if skipped or not share:
            return []
        if share == self.loaded and not self._accumulator.skipped:
            return share
        return schedule.without(schedule.intersection(share, self.loaded), self._accumulator.skipped)

    def _unit(self, skipped: bool) -> float:
        """Return the weight that this member's gradients stand for."""
        if not (self._contributed(skipped) and self._accumulator.weight):
            return 0.0
        return self._accumulator.unit / self._loss_scaling.unshared_scale()

    def _start_exchange(self, skipped: bool) -> GradientExchange:
        steps = self._view_steps
        assert steps is not None
        if self._exchange is None:
            self._replica.refresh(has_slow_link=steps.has_slow_link)
            self._exchange = GradientExchange(
                self._replica,
                steps.group,
                self._encoding,
                [count(spans) for spans in steps.assigned],
                self._unit(skipped),
                steps.estimated_weight,
                self._loss_scaling.shared is None,
            )
        return self._exchange

    def _run_exchange(self, skipped: bool) -> Content | None:
        steps = self._view_steps
        assert steps is not None
        self._timer.start_exchange()
        position = self.position
        epoch_size = self._selector.epoch_size(position)
        after = schedule.advance(position, steps.view.id, steps.assigned, epoch_size)
        check = int(after.lineage[:10], 16) + after.epoch + self.source.order_digest(position.epoch)
        contributed = self._contributed(skipped)
        exchange = self._start_exchange(skipped)  # first, because it updates what the probe covers
        has_probe = after.step % PROBE_INTERVAL_STEPS == 0 or self._is_complete(after)
        probe = self._replica.probe() if has_probe else Probe([], [])
        fields = {
            "check": check,
            "stream_digest": self.source.stream_digest(steps.end(position)),
            "speed": self._timer.speed,
            "pace": self._timer.pace,
            "lone_speed": self._lone_speed,
            "weight": float(self._accumulator.weight) if contributed else 0.0,
            "is_weighted": self._accumulator.is_weighted,
            "loss_forms": sorted(self._accumulator.forms) if contributed else [],
            "changes": self._replica.changes.report if contributed else {},
            "loss": self._accumulator.loss_sum() if contributed else None,
            "skipped": schedule.without(steps.assigned[steps.view.rank], contributed),
            "updates": not skipped,
            "stop": self.member.stop_request,
            "metrics": self._metrics.pending,
            "probe": probe.values,
            "step_s": self._timer.step_s,
            "waited_s": self._timer.waited_s,
            "overhead_s": self._timer.overhead_s,
            "uplink": self.member.uplink,
            "may_follow": self.member.may_follow,
        }
        exchanged = exchange.finish(
            steps.gatherers[has_probe], fields, self._unit(skipped), self.member.is_alone()
        )
        if not self._checks.agree(steps, exchanged.reports):
            return None  # the members that differ leave, as after a failure
        if self.plan.state.is_handwritten:
            self._checks.check_accepts_shares(steps, exchanged.reports)
        if exchanged.weight and not exchanged.reports[steps.view.rank].finite:
            self._loss_scaling.back_off()
        self._timer.end_exchange()
        self.member.exchange_s = self._timer.waited_s
        return self._conclude(steps, exchanged, after, probe)

    def _conclude(self, steps: ViewSteps, exchanged: Exchanged, after: Position, probe: Probe) -> Content:
        """Return the step's result. ``after`` is its position if it goes as planned."""
        position = self.position
        judged, must_undo = steps.judge(position, exchanged.reports)
        if must_undo:
            self._logger.log_undone(self.step, judged.whole_size > position.whole_size)
            return Content(schedule.undone(judged, steps.view.id), steps.undo(exchanged.reports))
        # After a resume, the first step may show that the script now passes weights.
        if steps.batcher is not self._announced and (judged.whole_size or not position.whole_size):
            self._announced = steps.batcher
            self.member.report_idle(self._logger.log_division(steps))
        result = steps.conclude(exchanged)
        if judged is not position or any(steps.retries.retried):
            after = schedule.advance(
                judged, steps.view.id, steps.consumed, self._selector.epoch_size(position)
            )
        is_known = after.epoch == position.epoch and not any(steps.retries.retried)
        digest = self._checks.order_digest(position.epoch, steps.end(position)) if is_known else None
        after = after.model_copy(update={"stream_digest": digest})
        if result["loss"] is not None:
            is_explicit = any(report.is_weighted for report in exchanged.reports)
            weight = exchanged.weight if is_explicit else sum(map(count, result["counted"].values()))
            after = schedule.add_loss(after, position.epoch, result["loss"], weight)
        if self.plan.division.estimates_speedup:
            self._estimate_speedup(steps, exchanged.reports, position.epoch)
        self._inspect_reports(steps, exchanged.reports, after.step, probe)
        return LocalResult(after, result) if exchanged.gradients is None else Content(after, result)

    def _estimate_speedup(self, steps: ViewSteps, reports: list[StepReport], epoch: int) -> None:
        steps.speedup.record([steps.batcher.cost(epoch, spans) for spans in steps.assigned], reports)
        if len(reports) == 1:
            self._lone_speed = steps.speedup.team_speed or self._lone_speed

    def _inspect_reports(
        self, steps: ViewSteps, reports: list[StepReport], next_step: int, probe: Probe
    ) -> None:
        if choice := steps.payoff.record(reports, steps.group.sites):
            self.member.notify(events.FollowersChosen(choice))
        self._logger.log_shares(self.shares, self.step)
        self._logger.log_speed(steps, reports)
        self._logger.log_skipped(
            steps, reports, self.step, lambda spans: self.source.indices(self.epoch, spans)
        )
        for rank in self._checks.diverged(steps, reports, probe):
            if self._empty_steps == self.step and not any(report.weight for report in reports):
                raise ConfigError(NO_GRADIENT)  # the script trains in a way that the team cannot see
            self._logger.log_diverged(steps.names[rank], next_step)
            self._diverged |= rank == steps.view.rank
        if steps.view.rank in steps.retries.refuted and not self._loss_scaling.is_unshared:
            self._checks.count_refuted_gradient()

    # ------------------------------------------------------------------------------------------ metrics
    def _report_progress(self, result: StepResult) -> None:
        position = self.position
        plan = self.plan
        length = self.source.expected_length
        epochs = position.epoch + min(position.pool[-1][0] / length, 1.0) if length else 0.0
        fraction_done = max(epochs / plan.epochs, position.step / plan.steps if plan.steps else 0.0)
        total_steps = max(plan.total_steps, position.step) if plan.total_steps else 0  # failures add steps
        advice = self._advice or (self._logger.tuning_options if self.member.has_view else "")
        self.member.record_step(
            position.step, fraction_done, epoch=self.epoch, total_steps=total_steps, advice=advice
        )
        loss = result["loss"]
        self._step_metrics = metrics = dict(result["metrics"])
        if loss is not None and has_gradients(result):
            metrics["loss"] = loss
        elif loss is not None and result["skipped"]:
            metrics = metrics | {"loss": loss}  # only monitors get this NaN, or the run would look healthy
        if metrics:
            monitor(position.step, metrics)

    def _metric_weight(self) -> int:
        return 0 if self._has_placeholder else super()._metric_weight()

    def _add_metrics(self, totals: MetricTotals) -> None:
        # The next step's reports carry the values. After the last step, the final heartbeats do.
        self._metrics.pending = add_totals([self._metrics.pending, totals])
        self.member.notify(events.StatusChanged(metrics=self._metrics.encoded()))

    def evaluate(self, evaluation: Evaluation) -> dict[str, Any]:
        if not self.is_running or self._awaits_backward or self.is_undone:
            return evaluation.run_alone()
        member = self.member

        def exchange(view: View, group: GroupHandle) -> Content:
            values = evaluation.run_shared(group, self._timer.speed, member.notify)
            return Content(schedule.after_evaluation(self.position, view.id), values)

        result = member.result(events.EvaluationRequested(), exchange)
        values = evaluation.run_alone() if result is None else dict(result.value)
        self._seed("team", self.position.step, self.position.evaluations)
        return values
