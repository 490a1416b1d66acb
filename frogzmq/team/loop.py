"""What all training loops of a team share: joining and leaving, micro-batches, ``backward`` and metrics."""

from __future__ import annotations

import os
import secrets
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm

from frogzmq.client.lifecycle import summarize_error
from frogzmq.client.progress import progress
from frogzmq.errors import ConfigError
from frogzmq.team import schedule
from frogzmq.team.accumulation import Accumulator
from frogzmq.team.batches import MicroBatches
from frogzmq.team.context import TeamContext
from frogzmq.team.data.base import Source
from frogzmq.team.data.padding import has_padded_labels
from frogzmq.team.data.screening import Batch, ScreenedLoader
from frogzmq.team.data.seeding import derive_seed, seed_generators
from frogzmq.team.evaluation import Evaluation
from frogzmq.team.member import MemberOptions, RunPlan, TeamMember
from frogzmq.team.metrics import MetricLog, heartbeat_means, means
from frogzmq.team.protocol import events
from frogzmq.team.protocol.setups import make_setup
from frogzmq.team.scaler import LossScaling, find_enabled_scaler
from frogzmq.team.schedule import Spans
from frogzmq.team.signals import SignalGuard
from frogzmq.team.state.shared import SharedState
from frogzmq.text import list_some
from frogzmq.wire.messages.heartbeats import StopRequest
from frogzmq.wire.team import RUN_ID_BYTES, UNBOUNDED_END, MetricTotals, Position

NOT_JOINED = "This process has not joined the team yet. Use this inside or after the `team.batches()` loop."
LOGGED_INDICES = 32
MIN_METRIC_WEIGHT = 1e-9  # lets a value count if it is the only one, even from a member without samples


@dataclass(frozen=True)
class LoopPlan:
    """The arguments of ``Team`` and ``Team.batches`` that define a loop.

    Attributes:
        settings: The fields that must be equal on all members.
        interrupted: The position of an earlier loop of the same ``Team`` that did not finish.
    """

    state: SharedState
    source: Source
    batch_size: int
    micro_batch_size: int | None
    epochs: int
    steps: int | None
    settings: dict[str, str]
    options: MemberOptions
    context: TeamContext
    interrupted: Position | None

    @property
    def total_steps(self) -> int:
        """The number of steps without failures, or 0 if that is unknown."""
        by_epochs = self.epochs * -(-self.source.expected_length // self.batch_size)
        return min(filter(None, (by_epochs, self.steps)), default=0)


def format_indices(indices: list[int]) -> str:
    return list_some(indices, LOGGED_INDICES)


class TrainingLoop(ABC):
    """The generator behind ``Team.batches``, and the current values of the team's attributes.

    Attributes:
        loaded: The positions of the samples in the current local batch.
        counted: The positions that contributed to the current step, by member ID.
        skipped: The positions that the current step consumed without using them.
        shares: The size of each member's local batch, by name.
        loss: The loss of the latest global batch, if it is known.
        syncs: False inside ``Team.no_sync``.
    """

    def __init__(self, plan: LoopPlan) -> None:
        self.plan = plan
        self.source = plan.source
        self._model = model = plan.state.model
        self._devices = {each.device for each in model.parameters() if not each.is_cpu}
        self._scaler = find_enabled_scaler(plan.state.parts.values())
        self._loss_scaling = LossScaling(self._scaler)
        has_batch_norm = any(isinstance(layer, _BatchNorm) for layer in model.modules())
        self._min_batch_size = min(plan.batch_size, 2 if has_batch_norm else 1)
        self._metrics = MetricLog()
        self._accumulator = Accumulator(model, 0, 1.0)
        self._is_last_part = True
        self._in_team_backward = False
        self._warns_about_padding = True
        self._batch: Any = None  # the current batch, until it has been checked for padding
        self._member: TeamMember | None = None
        self._signals: SignalGuard | None = None
        self.is_running = False
        self.loaded: Spans = []
        self.counted: dict[str, Spans] = {}
        self.skipped: Spans = []
        self.shares: dict[str, int] = {}
        self.loss: float | None = None
        self.syncs = True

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

    @abstractmethod
    def _join(self) -> TeamMember: ...

    @abstractmethod
    def _iterate(self) -> Iterator[Any]:
        """Yield this member's batches until the run is over."""

    @abstractmethod
    def _complete_gradient(self) -> None:
        """Called when the local gradient is complete, and the script is about to run the optimizer."""

    @abstractmethod
    def _add_metrics(self, totals: MetricTotals) -> None: ...

    def _leave(self, clean: bool, reason: str) -> None:
        self.member.close(clean, reason)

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

    @property
    def run_id(self) -> str:
        return self.member.position.run_id

    def resumable_position(self) -> Position | None:
        """Return the position from which another loop can continue with the state in memory."""
        return self._member.resumable_position() if self._member else self.plan.interrupted

    def _run_plan(self, data: str) -> RunPlan:
        plan = self.plan
        seed = derive_seed(torch.initial_seed())
        setup = make_setup(plan.settings, self.source.probe(), seed, secrets.token_hex(RUN_ID_BYTES))
        return RunPlan(setup, data, (plan.epochs, plan.steps or UNBOUNDED_END), plan.interrupted)

    def run(self) -> Generator[Any, None, None]:
        """Join the team, yield this member's batches, and leave."""
        pid = os.getpid()
        self._model.zero_grad()  # an interrupted loop, even of another Team, can leave gradients behind
        try:
            self._member = member = self._join()
        except BaseException:
            self.source.close()
            raise
        self._loader = ScreenedLoader(self.source, member)
        self._signals = signals = SignalGuard(member)
        clean = True
        reason = "it exited its training loop"
        try:
            self.is_running = True
            signals.install()
            # A backward pass in a device thread could not be interrupted while it waits for other members.
            with torch.autograd.set_multithreading_enabled(False):
                for batch in self._iterate():
                    signals.interrupted = False
                    yield batch
            self._finish()
        except (Exception, KeyboardInterrupt) as error:
            clean = False
            reason = summarize_error(error)
            raise
        finally:
            self.is_running = False
            self._batch = None
            if os.getpid() == pid:  # a forked child, such as a DataLoader worker, is not a member
                self._close(signals, clean, reason)

    def _close(self, signals: SignalGuard, clean: bool, reason: str) -> None:
        try:
            self._loader.report_worker_crash()
            self._leave(clean, reason)
        finally:
            self.source.close()
            signals.uninstall()

    def _deliver_signal(self) -> None:
        assert self._signals is not None
        self._signals.deliver_deferred()

    def _finish(self) -> None:
        member = self.member
        progress.record_metrics(self.step, heartbeat_means(member.finishers))
        self._seed("end")

    # ---------------------------------------------------------------------------------------- members
    @property
    def is_leader(self) -> bool:
        member = self._member
        if member is None or not (member.finishers or member.has_view):
            return False
        return member.rank_and_size()[0] == 0

    def stop(self) -> None:
        member = self.member
        if self.is_running:
            member.notify(events.StopRequested(StopRequest.FINISH, at_once=True))

    # ---------------------------------------------------------------------------------------- batches
    def _seed(self, *parts: int | str) -> None:
        """Seed the global generators from the run's seed. Equal ``parts`` give equal numbers."""
        setup = self.position.setup
        seed_generators(derive_seed(setup.seed if setup else 0, *parts), self._devices)

    def padded(self, spans: Spans) -> Spans:
        """Repeat a single sample, which a failure can leave, if batch normalization would reject it."""
        return spans if schedule.count(spans) >= self._min_batch_size else spans * self._min_batch_size

    def _loads(self, epoch: int, spans: Spans) -> list[Batch]:
        """Return the loader's batches for one local batch."""
        size = self.plan.micro_batch_size
        return [(epoch, self.padded(part)) for part in (schedule.split(spans, size) if size else [spans])]

    def _start_batch(
        self, epoch: int, spans: Spans, upcoming: Iterator[Batch], weight_per_sample: float
    ) -> Any:
        """Return what the loop receives for ``spans``. ``upcoming`` forecasts the following local batches."""
        self.loaded = spans
        self._accumulator = accumulator = Accumulator(self._model, schedule.count(spans), weight_per_sample)
        loads = (load for batch in upcoming for load in self._loads(*batch))
        if self.plan.micro_batch_size:
            self._is_last_part = False
            parts = schedule.split(spans, self.plan.micro_batch_size)
            return MicroBatches(self._micro_batches(epoch, parts, loads, accumulator), len(parts))
        accumulator.start_part(spans)
        return self._load((epoch, self.padded(spans)), loads)

    def _micro_batches(
        self, epoch: int, parts: list[Spans], upcoming: Iterator[Batch], accumulator: Accumulator
    ) -> Iterator[Any]:
        for index, part in enumerate(parts):
            if accumulator is not self._accumulator or not self.is_running:
                raise ConfigError(
                    "These micro-batches belong to an earlier step. Use them within their step."
                )
            self._is_last_part = index == len(parts) - 1
            rest = ((epoch, self.padded(each)) for each in parts[index + 1 :])
            accumulator.start_part(part)
            yield self._load((epoch, self.padded(part)), chain(rest, upcoming))
            accumulator.end_part()
        if not accumulator.is_complete:  # the loop skipped the last micro-batch
            self._complete_gradient()

    def _load(self, batch: Batch, upcoming: Iterator[Batch]) -> Any:
        loaded = self._loader.load(batch, upcoming)
        self._batch = loaded if self._warns_about_padding else None
        return loaded

    # --------------------------------------------------------------------------------------- backward
    def backward(self, loss: Tensor, weight: float | None) -> None:
        """Implement ``Team.backward``."""
        self._check_backward_allowed()
        accumulator = self._accumulator
        scaled, unscaled = self._loss_scaling.scaled_and_unscaled(loss)
        factor = self._start_pass(weight)
        accumulator.add_loss(unscaled)
        if factor:  # with a weight of 0, the mean loss is usually NaN
            self._in_team_backward = True
            try:
                torch.autograd.backward(scaled if factor == 1 else scaled * factor)
            finally:
                self._in_team_backward = False
        self._end_pass()

    def _check_backward_allowed(self) -> None:
        if not self.is_running:
            raise ConfigError("Call team.backward() inside the `team.batches()` loop.")
        if not self._accumulator.part:
            raise ConfigError(
                "With micro_batch_size, batches() yields the micro-batches of each step. Iterate over them, "
                "and call backward() once for each."
            )

    def _start_pass(self, weight: float | None) -> float:
        if weight is not None:
            self._warns_about_padding = False
        elif self._warns_about_padding and has_padded_labels(self._batch):
            self._warns_about_padding = False
            self.member.log(
                "This batch has padded labels, but its gradient is weighted by samples. If the loss is a "
                "mean over tokens, the result differs from a single process's. Use "
                "`team.backward(loss, weight=(labels != -100).sum())`, or with a framework, pass that "
                "weight as its guide describes."
            )
        self._batch = None
        return self._accumulator.start_pass(weight)

    def _on_gradient(self, name: str) -> None:
        if not self._accumulator.in_pass:
            self._check_backward_allowed()
            self._start_pass(None)

    @property
    def _is_final_pass(self) -> bool:
        return self.syncs and self._is_last_part

    def _end_pass(self) -> None:
        # team.backward() ends its own pass, because Ctrl-C cannot interrupt a wait in a device thread.
        if self._accumulator.in_pass and not self._in_team_backward:
            self._accumulator.end_pass()
            if self._is_final_pass:
                self._complete_gradient()

    # ---------------------------------------------------------------------------------------- metrics
    def log(self, values: Mapping[str, Any]) -> None:
        """Implement ``Team.log``."""
        totals = self._metrics.check(values, max(self._metric_weight(), MIN_METRIC_WEIGHT))
        if self.is_running:
            self._add_metrics(totals)
        else:
            progress.record_metrics(self.step, means([totals]))

    def _metric_weight(self) -> int:
        """Return the number of samples that a value logged now stands for."""
        accumulator = self._accumulator
        return schedule.count(accumulator.part if accumulator.in_part else self.loaded)

    def evaluate(self, evaluation: Evaluation) -> dict[str, float]:
        """Implement ``Team.evaluate``."""
        return evaluation.run_alone()
