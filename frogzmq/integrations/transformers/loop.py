"""Runs a Trainer's steps on the batches of a team. It replaces the Trainer's loop over an epoch."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import Any

from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau
from transformers.optimization import GreedyLR

from frogzmq.errors import ConfigError
from frogzmq.fabric.client.progress import progress as monitored
from frogzmq.integrations.attributes import replaced
from frogzmq.integrations.epochs import Epochs, advance_scheduler, passed_multiple
from frogzmq.integrations.transformers.metrics import StepMetrics
from frogzmq.integrations.transformers.progress import TrainerProgress
from frogzmq.integrations.transformers.workload import Workload
from frogzmq.team.batches import MicroBatches
from frogzmq.team.state.checkpoint.stops import keep_stop
from frogzmq.team.team import Team


class TrainerLoop:
    """One call of ``train()``. Creating it joins the team, which may load a state into the trainer."""

    def __init__(self, trainer: Any, team: Team, progress: TrainerProgress, workload: Workload) -> None:
        args, data = trainer.args, workload.data
        division = replace(workload.division(), allows_idle=True, announces_idle=True)
        self._trainer = trainer
        self._team = team
        self._progress = progress
        self._uses_diloco: bool = trainer.team_options.uses_diloco
        self._workload = workload
        self._has_batch_sampler = data.batch_size is None
        self._micro_batch_size = data.batch_size or 1  # a batch sampler's epoch is counted in batches
        self._global_batch_size = self._micro_batch_size * workload.micro_batches
        self._grad_norm: Any = None
        self._learning_rate: float | None = None
        self._announced_step: int | None = None
        self._has_ended_epoch = False  # with the latest step
        self.metrics = StepMetrics(trainer, team, progress)
        batches = team.batches(
            **data.batches_arguments(workload.micro_batches, division),
            # A batch sampler may yield fewer batches than its length, from which max_steps derives.
            epochs=trainer.state.num_train_epochs if self._has_batch_sampler else None,
            steps=trainer.state.max_steps,
            seed=args.seed if args.data_seed is None else args.data_seed,
        )
        self._epochs = Epochs(team, batches, self._uses_diloco)
        self._epochs.upcoming()
        trainer.state.global_step = trainer._initial_global_step = team.step
        trainer._initial_num_input_tokens_seen = trainer.state.num_input_tokens_seen

    def run(self, model: nn.Module, batches_per_epoch: int, ignored_keys: Any, start_time: float) -> None:
        """Train until the team's run is over. The trainer has already announced the first epoch."""
        trainer = self._trainer
        self._model = model
        self._micro_batches_per_epoch = batches_per_epoch // self._workload.passes
        self._ignored_keys = ignored_keys  # in evaluations
        self._start_time = start_time
        self._gradients = self._workload.gradients(model, self._team, self.metrics)
        self._progress.modules.discover()  # callbacks may have created some when training began
        is_announced = True
        while (epoch := self._epochs.upcoming()) is not None:
            if not is_announced:
                self._notify("on_epoch_begin")
            is_announced = False
            for step in self._epochs.batches(epoch):
                self._run_step(step)
            if self._uses_diloco and self._epochs.is_finished:
                self._count_steps(self._team.step)  # the last evaluation and save see the final model
            # Otherwise a state transfer has moved this member past an end that the others have handled.
            if self._has_ended_epoch or self._epochs.is_finished or self._uses_diloco:
                self._notify("on_epoch_end")
                self._report()
        trainer.control.should_training_stop = True

    @contextmanager
    def keeping_explicit_stop(self) -> Iterator[None]:
        """Keep the run finished if the script calls ``team.stop()`` instead of using the control."""
        team, was_called = self._team, False

        def stop() -> None:
            nonlocal was_called
            was_called = True
            Team.stop(team)

        with replaced(team, stop=stop):
            yield
        if was_called and team._options.checkpoint is not None:
            keep_stop(team._options.checkpoint.folder, team._running.position.step)

    def _notify(self, event: str) -> None:
        trainer = self._trainer
        call_callbacks = getattr(trainer.callback_handler, event)
        trainer.control = call_callbacks(trainer.args, trainer.state, trainer.control)

    # -------------------------------------------------------------------------------------- gradients
    def _run_step(self, step: MicroBatches | None) -> None:
        """Run a step. None announces one in which this member is idle, and which follows with its result."""
        trainer = self._trainer
        team = self._team
        self._has_ended_epoch = False
        if self._uses_diloco and self._is_scheduled_by_step:
            advance_scheduler(trainer.lr_scheduler, team.step)
        if not self._uses_diloco:
            trainer.state.global_step = team.step
        if self._announced_step != team.step:
            self._notify("on_step_begin")
        self._announced_step = team.step if step is None else None
        if step is None:
            return
        is_shared = len(step) > 0 and not self._uses_diloco
        with self._progress.modules.watched() if is_shared else nullcontext():
            for _ in self._gradients.compute(step):
                self._notify("on_substep_end")
        consumed = len(team.global_indices) + len(team.skipped_indices)
        if not consumed:  # the step was discarded, and this member's state is about to be replaced
            self._model.zero_grad()
            return
        self._update_model()
        self._end_step(step, consumed)

    @property
    def _is_scheduled_by_step(self) -> bool:
        return not isinstance(self._trainer.lr_scheduler, ReduceLROnPlateau | GreedyLR)

    def _update_model(self) -> None:
        trainer = self._trainer
        grad_norm = trainer._clip_grad_norm(self._model) if trainer.args.max_grad_norm > 0 else None
        self._grad_norm = trainer._get_grad_norm(self._model, grad_norm=grad_norm)
        self._notify("on_pre_optimizer_step")
        trainer.optimizer.step()
        self._notify("on_optimizer_step")
        self._learning_rate = trainer._get_learning_rate()
        monitored.record_metrics(self._team.step + 1, {"learning_rate": float(self._learning_rate)})
        was_skipped = trainer.accelerator.optimizer_step_was_skipped
        if self._is_scheduled_by_step and not (was_skipped or self._uses_diloco):
            trainer.lr_scheduler.step()
        self._model.zero_grad()

    # ------------------------------------------------------------------------------- after the update
    def _end_step(self, step: MicroBatches, samples: int) -> None:
        state = self._trainer.state
        team = self._team
        if self._uses_diloco:  # only the last exchange completes the last step
            self._count_steps(min(team.step + 1, state.max_steps - 1))
        else:
            counters = self._progress.counters
            self._has_ended_epoch = team.is_epoch_end
            counters.epoch_samples += step.count_consumed() if self._has_batch_sampler else samples
            micro_batches = math.ceil(counters.epoch_samples / self._micro_batch_size)
            state.epoch = team.epoch + micro_batches / self._micro_batches_per_epoch
            if team.is_epoch_end:
                counters.epoch_samples = 0
            state.global_step = team.step + 1
            self.metrics.end_step(1, samples)
            self._notify("on_step_end")
            self._report()

    def _count_steps(self, global_step: int) -> None:
        """Move on to DiLoCo's ``global_step``, and do the periodic work of the steps in between."""
        trainer = self._trainer
        args, state = trainer.args, trainer.state
        previous = state.global_step
        if global_step <= previous:
            return
        state.global_step = global_step
        state.epoch = global_step / math.ceil(self._micro_batches_per_epoch / self._workload.micro_batches)
        self.metrics.end_step(global_step - previous, (global_step - previous) * self._global_batch_size)
        trainer.control._new_step()
        self._notify("on_step_end")

        def is_due(strategy: Any, interval: int) -> bool:
            return bool(strategy == "steps") and passed_multiple(previous, global_step, interval)

        control = trainer.control
        control.should_log |= is_due(args.logging_strategy, state.logging_steps)
        if is_due(args.eval_strategy, state.eval_steps) and global_step >= args.eval_delay:
            control.should_evaluate = True
        control.should_save |= is_due(args.save_strategy, state.save_steps)
        self._report()

    def _report(self) -> None:
        """Log, evaluate and save as the trainer's control asks."""
        trainer = self._trainer
        self.metrics.prepare_log()
        loss, epoch, rate = trainer._tr_loss, int(trainer.state.epoch), self._learning_rate
        trainer._maybe_log_save_evaluate(
            loss, self._grad_norm, self._model, None, epoch, self._ignored_keys, self._start_time, rate
        )
        if trainer.control.should_training_stop:
            if trainer.state.global_step < trainer.state.max_steps:
                Team.stop(self._team)  # not an explicit stop
        elif trainer.control.should_epoch_stop:
            raise ConfigError(
                "A callback set control.should_epoch_stop, but a team cannot skip the rest of an epoch. Use "
                "control.should_training_stop, or a shorter dataset."
            )
