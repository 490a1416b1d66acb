"""Lightning's fit loop for a team, in which the team and not a counter decides where the run is.

Other members may copy the state from the moment a batch is taken until its backward pass ends. All hooks
between two steps, including the next epoch's ``on_train_epoch_start``, therefore run before taking a batch.
"""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from copy import deepcopy
from dataclasses import replace
from typing import Any

import torch
from torch.utils.data import DataLoader

from frogzmq.base.advice import option
from frogzmq.fabric.config import environment
from frogzmq.integrations.epochs import passed_multiple
from frogzmq.integrations.lightning.checkpoints import ModelFiles, continue_if_time_was_raised
from frogzmq.integrations.lightning.checks import unsupported
from frogzmq.integrations.lightning.cli import ConfigFiles
from frogzmq.integrations.lightning.loggers import LeaderLogger
from frogzmq.integrations.lightning.progress import Progress, SharedProgress, set_counters, set_epoch
from frogzmq.integrations.lightning.sigterm import ending_waits, raise_if_terminated
from frogzmq.integrations.lightning.step import StepDiscarded, StepRunner
from frogzmq.integrations.lightning.validation import restore_metrics, validate
from frogzmq.integrations.loaders import take_apart
from frogzmq.integrations.options import TeamOptions

logger = logging.getLogger(__name__)

_ACCUMULATION_FLAG = "--batches-per-step"


class FitLoop:
    """One call of ``Trainer.fit`` with averaged gradients.

    Batch numbers are those of a single process. A member's last micro-batch in a step has the number of the
    step's last batch.
    """

    def __init__(
        self,
        trainer: Any,
        options: TeamOptions,
        loggers: Sequence[LeaderLogger],
        files: Sequence[ModelFiles],
        configs: ConfigFiles,
    ) -> None:
        self._trainer = trainer
        self._options = options
        self._loggers = loggers
        self._files = files
        self._configs = configs
        self._progress = Progress()
        self._shared = SharedProgress(trainer, self._progress)
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        self.team = team = options.create_team(
            trainer.lightning_module,
            trainer.optimizers[0],
            scaler=trainer.scaler,
            trainer=self._shared,
            **{f"scheduler{index or ''}": scheduler for index, scheduler in enumerate(schedulers)},
        )
        team._add_settings(_settings(trainer))
        self.runner = StepRunner(trainer, team, self._progress, self._ends_epoch, options.uses_diloco)
        self._epoch_loop = trainer.fit_loop.epoch_loop
        self._open_epoch: int | None = None  # the epoch that this member's hooks have seen start but not end
        self._step = 0  # the number of steps before the current one

    # ----------------------------------------------------------------------- where the run is
    def _current_epoch(self) -> int:
        return self.team.epoch

    def _batches_before_step(self) -> int:
        return self._progress.batches

    def _ends_epoch(self) -> bool:
        return self.team.is_epoch_end

    def _total_batches(self, batches: int, step: int) -> int:
        trainer = self._trainer
        if trainer.num_training_batches == math.inf:
            return int(step * trainer.accumulate_grad_batches)
        return int((self._progress.started_epoch or 0) * trainer.num_training_batches + batches)

    # ------------------------------------------------------------------------------- the loop
    def run(self) -> None:
        trainer = self._trainer
        if (checkpoint := self.team._options.checkpoint) is not None:
            continue_if_time_was_raised(trainer, checkpoint.folder)
        steps = self.team.batches(**_batches_arguments(trainer, self._options))
        trainer.fit_loop._data_fetcher.teardown()  # ends the workers of the script's own loader
        trainer.fit_loop._data_fetcher = None
        trainer.fit_loop.reset()
        with self.runner.installed():
            with ending_waits(trainer, self.team):
                try:
                    has_trained = self._train(steps)
                finally:
                    self.team.leave()
            self._finish(has_trained)

    def _train(self, steps: Iterator[Any]) -> bool:
        """Run all steps, and return whether there were any."""
        trainer = self._trainer
        step = next(steps, None)
        for leader_logger in self._loggers:
            leader_logger.join(self.team)
        for files in self._files:
            files.join(self.team.run_id)
        if step is None:
            return False
        self._configs.save(self.team)
        self._follow_team()
        set_epoch(trainer, self._current_epoch())
        trainer.fit_loop.on_run_start()
        while step is not None:
            raise_if_terminated(trainer)
            with suppress(StepDiscarded):
                self._run_step(step)
            step = next(steps, None)
        return True

    def _follow_team(self) -> None:
        """Update Lightning's counters, which are wrong after a state was loaded or a step was discarded."""
        self._step = self.team.step
        batches = self._progress.batches
        set_counters(self._trainer, self._step, batches, self._total_batches(batches, self._step))
        if self._shared.was_loaded:
            self._shared.was_loaded = False
            restore_metrics(self._trainer, self._progress.validation)
            self._trainer.should_stop = self._progress.stop_is_deferred

    def _run_step(self, step: Any) -> None:
        trainer = self._trainer
        progress = self._progress
        self._follow_team()
        epoch = self._current_epoch()
        if progress.started_epoch != epoch:
            self._start_epoch(epoch)
        elif self._open_epoch != epoch:
            self._enter_started_epoch(epoch)
        before = progress.batches
        end = min(self._batches_before_step() + trainer.accumulate_grad_batches, trainer.num_training_batches)

        def set_batch_number(remaining: int) -> None:
            batches = max(0, end - remaining - 1)
            total = self._total_batches(end, self._step + 1) - end + batches
            set_counters(trainer, self._step, batches, total)

        with self._scheduling():
            self.runner.run(step, set_batch_number)
        self._after_optimizer()
        self.runner.zero_grad()
        # Failures can add steps to an epoch. Only its last step reaches the number of its last batch.
        is_last = trainer.is_last_batch
        progress.batches = end if is_last else min(end, trainer.num_training_batches - 1)
        if self._is_validation_due(before, is_last):
            self._validate()
        self._epoch_loop.update_lr_schedulers("step", update_plateau_schedulers=True)
        self._epoch_loop._batches_that_stepped += 1
        if is_last:
            self._end_epoch()
        self._prepare_next_step(epoch)

    def _scheduling(self) -> AbstractContextManager[None]:
        return nullcontext()

    def _after_optimizer(self) -> None:
        """Do the periodic work that Lightning has missed. It misses none if steps are consecutive."""

    def _prepare_next_step(self, epoch: int) -> None:
        trainer = self._trainer
        self._progress.stop_is_deferred = trainer.should_stop and not trainer.fit_loop._can_stop_early
        if trainer.should_stop and not self._progress.stop_is_deferred:
            self.team.stop()
        elif self._open_epoch is None and not trainer.fit_loop.done:
            self._start_next_epoch(epoch + 1)
        for files in self._files:
            files.record(self._progress)
        self._shared.commit()

    def _finish(self, has_trained: bool) -> None:
        self._follow_team()
        self._end_last_epoch(has_trained)
        if has_trained:
            self._trainer.fit_loop.on_run_end()
        elif self._options.program_run and not self.team.is_paused:
            # The program has not ended well before, and may save its model in `on_train_end`.
            self._trainer.fit_loop.on_run_start()
            self._trainer.fit_loop.on_run_end()
        elif not self.team.is_paused:
            logger.warning(
                "TeamStrategy: The run has already ended at step %d, so fit() does not train. To continue, "
                'raise max_epochs, max_steps or max_time, and pass resume="always" to it. To start again, '
                'pass resume="never".',
                self._step,
            )
        for files in self._files:
            files.record(self._progress)
            files.replace_missing()
            files.warn_if_best_is_elsewhere(self._progress)

    def _end_last_epoch(self, has_trained: bool) -> None:
        """End and count the epoch that the run has left unfinished, if any, as Lightning does."""
        trainer = self._trainer
        progress = self._progress
        epoch = self.team.epoch
        set_epoch(trainer, epoch)
        if progress.started_epoch == epoch and progress.batches and not self.team.is_paused:
            if has_trained:
                # Lightning validates when it stops early, but not when it reaches max_steps.
                self._end_unfinished_epoch(self._step not in (trainer.max_steps, progress.validated_step))
            set_epoch(trainer, epoch + 1)

    def _end_unfinished_epoch(self, validates: bool) -> None:
        if validates and self._epoch_loop._should_check_val_epoch():
            self._validate()
        self._epoch_loop.batch_progress.is_last_batch = False
        self._end_epoch()

    # --------------------------------------------------------------------------------- epochs
    def _start_next_epoch(self, epoch: int) -> None:
        self._start_epoch(epoch)

    def _start_epoch(self, epoch: int) -> None:
        progress = self._progress
        progress.started_epoch = epoch
        progress.batches = 0
        progress.epoch_totals = {}
        progress.epoch_reductions = {}
        self._call_epoch_start_hooks(epoch)

    def _enter_started_epoch(self, epoch: int) -> None:
        """Call the hooks on a joining member. The state that it has received already has their effects."""
        groups = self._trainer.optimizers[0].param_groups
        rates = [deepcopy(group["lr"]) for group in groups]
        state = deepcopy(self._shared.state_dict())
        self._call_epoch_start_hooks(epoch)
        self._shared.load_state_dict(state)
        for group, rate in zip(groups, rates, strict=False):
            group["lr"] = rate

    def _call_epoch_start_hooks(self, epoch: int) -> None:
        trainer = self._trainer
        self._open_epoch = epoch
        set_epoch(trainer, epoch)
        trainer._logger_connector.reset_results()
        trainer.fit_loop.on_advance_start()
        self._epoch_loop.reset()

    def _end_epoch(self) -> None:
        self._open_epoch = None
        with self._scheduling():
            self._trainer.fit_loop.on_advance_end()

    # ----------------------------------------------------------------------------- validation
    def _is_validation_due(self, before: int, is_last: bool) -> bool:
        trainer = self._trainer
        interval = trainer.val_check_batch
        after = self._progress.batches
        if not self._epoch_loop._should_check_val_epoch():
            return False
        if interval == math.inf:
            return is_last
        if trainer.check_val_every_n_epoch is None:
            before = self._total_batches(before, self._step)
            after = self._total_batches(after, self._step + 1)
        return passed_multiple(before, after, interval)

    def _validate(self) -> None:
        self._progress.validation = validate(self._trainer, self.team)
        self._progress.validated_step = self._trainer.global_step


def _settings(trainer: Any) -> dict[str, Any]:
    """Return the hyperparameters, and those of the trainer's options that the team does not know."""
    return {
        "hparams": trainer.lightning_module.hparams_initial,
        "datamodule": getattr(trainer.datamodule, "hparams_initial", {}),
        "gradient_clip_val": trainer.gradient_clip_val,
    }


def _batches_arguments(trainer: Any, options: TeamOptions) -> dict[str, Any]:
    """Return the arguments for which a team trains as ``trainer`` would in a single process."""
    loader = trainer.train_dataloader
    if isinstance(loader, list | tuple) and len(loader) == 1:
        loader = loader[0]
    if not isinstance(loader, DataLoader) or type(loader).__iter__ is not DataLoader.__iter__:
        raise unsupported(
            f"a {type(loader).__name__} as the training data",
            "Pass one plain torch.utils.data.DataLoader. The team divides its batches among the members.",
        )
    batches = trainer.num_training_batches
    if batches == math.inf and isinstance(trainer.limit_train_batches, int):
        batches = trainer.limit_train_batches
    steps = None if trainer.max_steps == -1 else trainer.max_steps
    unlimited_epochs = None if steps else sys.maxsize
    data = take_apart(loader, option("TeamStrategy"), batches)
    options.announce_batch(
        data, "accumulate_grad_batches", trainer.accumulate_grad_batches, _ACCUMULATION_FLAG
    )
    has_sync_option = trainer._accelerator_connector._layer_sync is not None
    reason = options.reason_for_whole(
        trainer.lightning_module, trainer.accumulate_grad_batches, has_sync_option
    )
    division = replace(
        options.division(data, "accumulate_grad_batches", reason, _ACCUMULATION_FLAG),
        finishes_undone_steps=False,
        weighted_backward='returning {"loss": loss, "loss_weight": len(x)} from training_step',
    )
    return data.batches_arguments(trainer.accumulate_grad_batches, division) | {
        "epochs": unlimited_epochs if trainer.max_epochs == -1 else trainer.max_epochs,
        "steps": steps,
        "seed": _order_seed(options),
    }


def _order_seed(options: TeamOptions) -> int | None:
    """Return the seed of ``seed_everything``, or that of ``--team`` if torch still has it, or None."""
    if seed := environment().get("PL_GLOBAL_SEED"):
        return int(seed)
    if options.program_run is not None and options.program_run.seed == torch.initial_seed():
        return options.program_run.seed
    return None
