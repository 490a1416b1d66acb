"""What all training loops of a team share: joining and leaving, micro-batches, ``backward`` and metrics."""

from __future__ import annotations

import atexit
import os
import secrets
import sys
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from frogzmq.base.text import list_some
from frogzmq.devices.accelerator import describe_devices
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import WORKER_JOB_VARIABLE, environment
from frogzmq.fabric.wire.messages.heartbeats import StopRequest
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fabric.wire.team import (
    RUN_ID_BYTES,
    UNBOUNDED_END,
    LossForm,
    MetricTotal,
    MetricTotals,
    Position,
)
from frogzmq.streaming.tensor import streams_of
from frogzmq.team import losses, out_of_memory, schedule
from frogzmq.team.accumulation import Accumulator
from frogzmq.team.backward_hooks import BackwardHooks
from frogzmq.team.batches import Batches, MicroBatches
from frogzmq.team.context import TeamContext
from frogzmq.team.cores import CoreShare
from frogzmq.team.data.batching import Batcher
from frogzmq.team.data.feed import BatchFeed, LocalBatch
from frogzmq.team.data.screening import ScreenedLoader
from frogzmq.team.data.seeding import derive_seed, seed_generators
from frogzmq.team.division import Division
from frogzmq.team.evaluation import Evaluation
from frogzmq.team.launch.exits import has_failed
from frogzmq.team.launch.training import begin_training
from frogzmq.team.member import MemberOptions, RunPlan, TeamMember
from frogzmq.team.metrics import MetricLog, heartbeat_means, monitor
from frogzmq.team.protocol import events
from frogzmq.team.protocol.setups import make_setup
from frogzmq.team.scaler import LossScaling
from frogzmq.team.schedule import Spans
from frogzmq.team.session import ENDED_EARLY, describe_crash
from frogzmq.team.signals import SignalGuard
from frogzmq.team.state.layout import Layout
from frogzmq.team.state.shared import SharedState
from frogzmq.team.totals import reduce_totals

NOT_JOINED = "This process has not joined the team yet. Use this inside or after the `team.batches()` loop."
LOGGED_INDICES = 32
MIN_METRIC_WEIGHT = 1e-9  # lets a value count if it is the only one, even from a member without samples


@dataclass(frozen=True)
class LoopPlan:
    """The arguments of ``Team`` and ``Team.batches`` that define a loop.

    Attributes:
        has_micro_batches: Whether each item of the loop is an iterable of micro-batches.
        settings: The fields that must be equal on all members.
        has_own_seed: Whether the script has passed the seed of the sample order.
        initial: The position of the script's own state, which applies unless there is a checkpoint.
        interrupted: The position of an earlier loop of the same ``Team`` that did not finish.
    """

    state: SharedState
    batcher: Batcher
    division: Division
    has_micro_batches: bool
    epochs: int
    steps: int | None
    settings: dict[str, str]
    has_own_seed: bool
    broadcast_buffers: bool
    options: MemberOptions
    context: TeamContext
    initial: Position
    interrupted: Position | None

    @property
    def total_steps(self) -> int:
        """The number of steps without failures, or 0 if that is unknown."""
        by_epochs = self.epochs * self.batcher.steps_per_epoch
        return min(filter(None, (by_epochs, self.steps)), default=0)


def format_indices(indices: list[int]) -> str:
    return list_some(indices, LOGGED_INDICES)


def _multiplied(loss: Tensor, factor: Tensor | float) -> Tensor:
    with torch.enable_grad():
        return loss * factor if isinstance(factor, Tensor) or factor != 1 else loss


class TrainingLoop(ABC):
    """The generator behind ``Team.batches``, and the current values of the team's attributes.

    Attributes:
        feed: Loads the current local batch.
        loaded: The positions of the samples in the current local batch.
        counted: The positions that contributed to the current step, by member ID.
        skipped: The positions that the current step consumed without using them.
        shares: The size of each member's local batch, by name.
        loss: The loss of the latest global batch, if it is known.
        syncs: False inside ``Team.no_sync``.
        is_undone: Whether the current step will be undone and repeated. It is known after its backward pass.
    """

    def __init__(self, plan: LoopPlan) -> None:
        self.plan = plan
        self.source = plan.batcher.source
        self._model = model = plan.state.model
        self._gradients = plan.state.gradients
        self._layout = Layout(model)
        self._streams = streams_of(model)
        self._devices = {weight.device for weight in model.parameters() if not weight.is_cpu}
        self._core_share = CoreShare(is_on_cpu=not self._devices)
        self._loss_scaling = LossScaling(
            plan.state.parts.values(), min(self._devices, key=str, default=torch.device("cpu"))
        )
        self._metrics = MetricLog()
        self._cleanup = ExitStack()  # removes the hooks
        self._skipped_samples = 0
        self._order_seed = 0
        self._accumulator = Accumulator(model, 0, 1.0)
        self._is_last_part = True
        self._in_team_backward = False
        self._is_split = False  # whether the current step has several parts
        self._member: TeamMember | None = None
        self._signals: SignalGuard | None = None
        self._iterator: Callable[[], Batches | None] = lambda: None
        self.is_running = False
        self.loaded: Spans = []
        self.counted: dict[str, Spans] = {}
        self.skipped: Spans = []
        self.shares: dict[str, int] = {}
        self.loss: float | None = None
        self.syncs = True
        self.is_undone = False

    # --------------------------------------------------------------------- provided by each kind of loop
    @property
    @abstractmethod
    def step(self) -> int: ...

    @property
    @abstractmethod
    def epoch(self) -> int: ...

    @property
    @abstractmethod
    def is_epoch_end(self) -> bool: ...

    @property
    @abstractmethod
    def metrics(self) -> dict[str, float]: ...

    @property
    @abstractmethod
    def _loss_forms(self) -> list[LossForm] | None:
        """The forms that the loss has had, or None if it need not be read, because nothing is split."""

    @abstractmethod
    def _join(self) -> TeamMember: ...

    @abstractmethod
    def _iterate(self) -> Iterator[Any]:
        """Yield this member's batches until the run is over."""

    @abstractmethod
    def _complete_gradient(self) -> None:
        """Turn the complete local gradient into the one that the script's optimizer uses."""

    @abstractmethod
    def _add_metrics(self, totals: MetricTotals) -> None: ...

    @abstractmethod
    def _leave(self, clean: bool, reason: str) -> None: ...

    # -------------------------------------------------------------------------------------- lifecycle
    @property
    def member(self) -> TeamMember:
        if self._member is None:
            raise ConfigError(NOT_JOINED)
        return self._member

    @property
    def has_joined(self) -> bool:
        return self._member is not None

    @property
    def is_finished(self) -> bool:
        return self._member is not None and bool(self._member.finishers)

    @property
    def was_interrupted(self) -> bool:
        """Whether Ctrl-C was pressed during the current step."""
        return self._signals is not None and self._signals.interrupted

    @property
    def position(self) -> Position:
        return self._member.position if self._member else Position()

    def resumable_position(self) -> Position | None:
        """Return the position from which another loop can continue with the state in memory."""
        return self._member.resumable_position() if self._member else self.plan.interrupted

    def _run_plan(self, data: str) -> RunPlan:
        plan = self.plan
        seed = derive_seed(torch.initial_seed())
        assert plan.options.launch is not None
        process, name = plan.context.process, plan.options.launch.name
        launch = begin_training(process, name)
        checkpoint, project = plan.options.checkpoint, process.files(launch)
        project.search(checkpoint.folder if checkpoint else None)
        is_named = name.is_chosen or WORKER_JOB_VARIABLE in environment()
        seed_setting = {} if launch.seed is None else {"--seed": str(launch.seed)}
        probe = self.source.probe()
        setup = make_setup(
            seed_setting | plan.settings,
            probe.stable,
            seed,
            secrets.token_hex(RUN_ID_BYTES),
            augmented=probe.augmented,
            training_id=launch.training_id,
            is_new=launch.choice is RunChoice.NEW,
            command=process.command(launch),
            code={} if is_named else project.describe_code(),
            order_seed=0 if plan.has_own_seed else torch.initial_seed() % (1 << 63),
        )
        limits = plan.epochs, plan.steps or UNBOUNDED_END
        return RunPlan(
            setup,
            data,
            limits,
            plan.interrupted,
            plan.initial,
            plan.batcher.describe(),
            launch,
            is_probed=bool(self.source.length),
            state_bytes=plan.state.expected_bytes(),
            cores=self._core_share.cores,
        )

    def iterator(self) -> Batches:
        """Return the iterator that runs this loop. Dropping it, as ``break`` does, leaves the team."""
        iterator = Batches(self.run(), self.plan.total_steps, lambda: self.was_interrupted, lambda: self.step)
        self._iterator = weakref.ref(iterator)
        return iterator

    def close_iterator(self) -> None:
        """Leave a loop that a variable has kept alive."""
        if (iterator := self._iterator()) is not None:
            iterator.close()

    def run(self) -> Generator[Any, None, None]:
        """Join the team, yield this member's batches, and leave."""
        pid = os.getpid()
        losses.are_nodes_readable()  # not within a step, whose time is measured
        self._gradients.reset()  # an interrupted loop, even of another Team, leaves some
        try:
            self._member = member = self._join()
        except BaseException:
            self.source.close()
            raise
        self._loader = ScreenedLoader(self.source, member)
        self.feed = BatchFeed(self._loader, self.plan.batcher, self._seed)
        self._signals = signals = SignalGuard(member)
        clean = True
        reason = ENDED_EARLY
        earlier_error = sys.exc_info()[1]
        try:
            self.is_running = True
            signals.install()
            if threading.current_thread() is threading.main_thread():
                atexit.register(self.close_iterator)  # while the connections and the modules still work
            out_of_memory.set_remedy(out_of_memory.remedy_for(self.plan.division))
            member.log(f"This member trains on {describe_devices(self._model.parameters())}.", routine=True)
            # A backward pass in a device thread could not be interrupted while it waits for other members.
            with torch.autograd.set_multithreading_enabled(False):
                for batch in self._iterate():
                    signals.interrupted = False
                    yield batch
            monitor(self.step, heartbeat_means(member.finishers))
            self._seed("end")
            out_of_memory.set_remedy("")
        except GeneratorExit as closing:
            handled = closing.__context__  # set if the script leaves as in `finally: team.leave()`
            while isinstance(handled, GeneratorExit):
                handled = handled.__context__
            if isinstance(handled, Exception) and handled is not earlier_error and not signals.interrupted:
                reason = describe_crash(handled)  # it still leaves cleanly, because the script may recover
                out_of_memory.explain(handled)
            elif os.getpid() == pid and not (signals.interrupted or has_failed()):
                member.warn_about_unsaved_steps()
            raise
        except (Exception, KeyboardInterrupt) as error:
            clean = False
            reason = describe_crash(error)
            raise
        finally:
            atexit.unregister(self.close_iterator)
            self.is_running = False
            self._loss_scaling.close()
            if os.getpid() == pid:  # a forked child, such as a DataLoader worker, is not a member
                self._close(signals, clean, reason)

    def _close(self, signals: SignalGuard, clean: bool, reason: str) -> None:
        try:
            self._loader.report_worker_crash()
            self._cleanup.close()
            self._leave(clean, reason)
        finally:
            self.source.close()
            self._core_share.close()
            signals.uninstall()

    def _deliver_signal(self) -> None:
        assert self._signals is not None
        self._signals.deliver_deferred()

    # ---------------------------------------------------------------------------------------- members
    @property
    def is_leader(self) -> bool:
        return self._member is not None and self._member.is_leader

    def stop(self) -> None:
        member = self.member
        if self.is_running:
            member.notify(events.StopRequested(StopRequest.FINISH, at_once=True))

    # ---------------------------------------------------------------------------------------- batches
    def _seed(self, *parts: int | str) -> None:
        """Seed the global generators from the run's seed. Equal ``parts`` give equal seeds."""
        setup = self.position.setup
        seed_generators(derive_seed(setup.seed if setup else 0, *parts), self._devices)

    def _follow_order(self, position: Position) -> None:
        """Take the sample order from the run at ``position``, which another process may have begun."""
        if position.setup is not None and position.setup.order_seed != self._order_seed:
            self._order_seed = position.setup.order_seed
            self.source.add_to_seed(self._order_seed)

    @property
    def indices(self) -> list[int]:
        """The dataset indices of the current local batch."""
        spans = self.loaded if self.plan.has_micro_batches else self.plan.batcher.padded(self.loaded)
        return self.source.indices(self.epoch, spans)

    def _start_batch(
        self, batch: LocalBatch, upcoming: Iterator[LocalBatch], weight_per_sample: float
    ) -> Any:
        """Return what the loop receives for ``batch``. ``upcoming`` forecasts the following local batches."""
        self.loaded = batch.spans
        self._gradients.start_step()
        self._loss_scaling.start_step()
        self.feed.start(batch, upcoming)
        self._is_split = (
            batch.spans != batch.step or len(self.feed.parts) > 1 or self.plan.division.may_shrink
        )
        accumulator = Accumulator(self._model, schedule.count(batch.spans), weight_per_sample)
        self._accumulator = accumulator
        if self.plan.has_micro_batches:
            self._is_last_part = False
            return MicroBatches(self._micro_batches(accumulator, self.feed.parts), self)
        accumulator.start_part(batch.spans)
        return self._load(0)

    def _micro_batches(self, accumulator: Accumulator, parts: list[Spans]) -> Iterator[Any]:
        """Yield the micro-batches. ``parts`` can change meanwhile, as ``MicroBatches`` describes."""
        index = 0
        earlier_metrics = self._metrics.pending
        while not accumulator.is_complete:
            if accumulator is not self._accumulator or not self.is_running:
                raise ConfigError(
                    "These micro-batches belong to an earlier step. Use them within their step."
                )
            if index < len(parts):
                self._is_last_part = index == len(parts) - 1
                accumulator.start_part(parts[index])
                yield self._load(index)
                if not accumulator.in_part:  # ``shrink_micro_batches`` has reset it
                    self._metrics.pending = earlier_metrics
                    index = 0
                    continue
                accumulator.end_part()
                index += 1
                self._after_micro_batch(index)
                if index == 1 and accumulator.may_be_sum:
                    self._vary_sizes(parts)
            else:  # no backward pass has ended the step
                if not parts:
                    self._loss_scaling.initialize()
                self._gradients.remove_spares()
                self._complete_gradient()

    def _vary_sizes(self, parts: list[Spans]) -> None:
        """Give a loss a second size, which tells a sum from a mean. Frameworks have counted their batches."""
        sizes = {*map(schedule.count, parts), *(form.samples for form in self._loss_forms or ())}
        if len(parts) > 1 and len(sizes) == 1 and self.plan.state.is_handwritten:
            self.feed.halve(1)

    def shrink_micro_batches(self) -> bool:
        """Start this member's share again in smaller micro-batches, after the current one ran out of memory.

        Returns False if that is impossible, or would change the result.
        """
        batcher, failed = self.feed.batcher, schedule.count(self._accumulator.part)
        if failed == 1:
            out_of_memory.set_remedy(f"It was computing one sample. {out_of_memory.ONE_SAMPLE_REMEDY}")
            return False
        size = (failed + 1) // 2
        may_shrink = self.plan.division.may_shrink and not (batcher.is_whole or batcher.whole_size)
        if not may_shrink or self._accumulator.is_complete or size < batcher.min_size:
            return False
        self.member.log(
            f"This member's GPU ran out of memory with {failed} samples in step {self.step}. It computes its "
            f"share again, and from now on in micro-batches of at most {size}. The global batch is unchanged."
        )
        self.feed.shrink(size)
        self._discard_gradient()
        return True

    def _discard_gradient(self) -> None:
        """Undo all micro-batches of the step. A backward pass that raised has added to some gradients."""
        self._model.zero_grad()
        self._accumulator.reset()

    @property
    def _idle_members(self) -> list[str]:
        """The names of the members that compute no batch in the current step."""
        return []

    def _after_micro_batch(self, computed: int) -> None:  # noqa: B027  most loops have nothing to do
        """Adjust the step after the script has had ``computed`` of its micro-batches."""

    def _load(self, index: int) -> Any:
        idle = self._idle_members
        self._core_share.divide(
            other for other in self.member.computing_teammates() if str(other) not in idle
        )
        return self.feed.load(index)

    # --------------------------------------------------------------------------------------- backward
    def backward(self, loss: Tensor, weight: float | None) -> None:
        """Implement ``Team.backward``."""
        self._check_backward_allowed()
        accumulator = self._accumulator
        scaled, unscaled = self._loss_scaling.scaled_and_unscaled(loss)
        factor = accumulator.start_pass(weight, self._read(scaled) if weight is None else None)
        accumulator.add_loss(unscaled)
        if isinstance(factor, Tensor) or factor:  # with a weight of 0, the mean loss is usually NaN
            self._in_team_backward = True
            try:
                torch.autograd.backward(_multiplied(scaled, factor))
            finally:
                self._in_team_backward = False
        self._end_pass()

    def accumulate(
        self, compute: Callable[[float], Tensor], weight: float, unit: float, may_scale: bool
    ) -> None:
        """Let ``compute`` run any backward passes for the current micro-batch, and return its loss.

        The gradient and the loss are multiplied by ``unit``, and divided by the team's total ``weight``.
        Gradients are sent during the last micro-batch, so ``compute`` may modify them only after backward
        passes that have run under ``Team.no_sync``. The exchange ends with the next call of ``backward``.
        ``compute`` gets a factor for the losses of its passes, which is 1 unless ``may_scale`` is true.
        """
        self._check_backward_allowed()
        factor = self._accumulator.start_passes(weight, unit, may_scale=may_scale)
        before, self._in_team_backward = self.syncs, True
        try:
            self._accumulator.add_loss(compute(factor))
            self.syncs = self._in_team_backward = False
            self._end_pass()
        finally:
            self.syncs, self._in_team_backward = before, False

    def _check_backward_allowed(self) -> None:
        if not self.is_running:
            raise ConfigError("Call team.backward() inside the `team.batches()` loop.")
        if not self._accumulator.part:
            raise ConfigError(
                "With micro_batch_size, batches() yields the micro-batches of each step. Iterate over them, "
                "and call backward() once for each."
            )

    def _read(self, loss: Tensor | None) -> losses.Reading | None:
        """Read a loss if its step needs that. It is unknown if it is None, or not the first of its batch."""
        earlier, accumulator = self._loss_forms, self._accumulator
        if earlier is None or (earlier and not self._is_split):
            return None
        node = None if loss is None or accumulator.part_passes else self._loss_scaling.unscaled_node(loss)
        samples = schedule.count(self.feed.batcher.padded(accumulator.part))
        return losses.read_loss(node, samples, earlier, self._is_split)

    def _before_pass(self, loss: Tensor) -> Tensor:
        """Return the loss that a backward pass through the model starts from."""
        if self._in_team_backward:
            return loss
        self._check_backward_allowed()
        return _multiplied(loss, self._accumulator.start_pass(None, self._read(loss), is_plain=True))

    def _before_other_pass(self) -> None:
        self._accumulator.prepare_unscaled_pass()

    def _create_hooks(self) -> BackwardHooks:
        hooks = BackwardHooks(
            self._model,
            self._before_pass,
            self._before_other_pass,
            self._on_gradient,
            self._end_pass,
        )
        return self._cleanup.enter_context(closing(hooks))

    def _on_gradient(self, name: str) -> None:
        if not self._accumulator.in_pass:
            self._check_backward_allowed()
            self._accumulator.notice_pass(self._read(None))

    @property
    def _is_final_pass(self) -> bool:
        return self.syncs and self._is_last_part

    def _end_pass(self) -> None:
        # team.backward() ends its own pass, because Ctrl-C cannot interrupt a wait in a device thread.
        if self._accumulator.in_pass and not self._in_team_backward:
            self._accumulator.end_pass()
            if self._is_final_pass:
                self._gradients.remove_spares()
                self._complete_gradient()

    # ---------------------------------------------------------------------------------------- metrics
    def log(self, values: Mapping[str, Any]) -> None:
        """Implement ``Team.log``. The integrations may pass a ``MetricTotal`` in place of a number."""
        samples = self._metric_weight()
        if not samples:  # a placeholder batch must not give the minimum or maximum
            values = {name: value for name, value in values.items() if not isinstance(value, MetricTotal)}
        totals = self._metrics.check(values, max(samples, MIN_METRIC_WEIGHT))
        if self.is_running:
            self._add_metrics(totals)
        else:
            monitor(self.step, reduce_totals([totals]))

    @property
    def _advice(self) -> str:
        """What to do about this member's waits for streamed weights, or "" if it hardly waits."""
        return next((stream.advice for stream in self._streams if stream.advice), "")

    def _metric_weight(self) -> int:
        """Return the number of samples that a value logged now stands for."""
        accumulator = self._accumulator
        return schedule.count(accumulator.part if accumulator.in_part else self.loaded)

    def evaluate(self, evaluation: Evaluation) -> dict[str, Any]:
        """Implement ``Team.evaluate``."""
        return evaluation.run_alone()
