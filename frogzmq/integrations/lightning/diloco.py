"""Lightning's fit loop for a team that uses DiLoCo."""

from __future__ import annotations

import math
from contextlib import AbstractContextManager

from frogzmq.integrations.epochs import advance_scheduler, passed_multiple
from frogzmq.integrations.lightning.loop import FitLoop
from frogzmq.integrations.lightning.packages import overridden
from frogzmq.integrations.lightning.progress import set_epoch


class DiLoCoFitLoop(FitLoop):
    """Derives epochs and schedules from ``team.step``, which with DiLoCo counts all members' batches.

    The last epoch ends after the team's loop, so that its hooks see the merged model.
    """

    _reported_step = 0  # the number of steps for which periodic work has been done

    @property
    def _steps_per_epoch(self) -> int:
        return int(-(-self._trainer.num_training_batches // self._trainer.accumulate_grad_batches))

    @property
    def _last_step(self) -> float:
        trainer = self._trainer
        limits = (trainer.max_steps, trainer.max_epochs * self._steps_per_epoch)
        return min((limit - 1 for limit in limits if limit > 0), default=math.inf)

    def _current_epoch(self) -> int:
        if self._open_epoch is not None:
            return self._open_epoch
        epoch = int(min(self._step, self._last_step)) // self._steps_per_epoch
        return max(epoch, int(self._trainer.current_epoch))

    def _batches_before_step(self) -> int:
        accumulation: int = self._trainer.accumulate_grad_batches
        steps: int = max(0, self._step - self._trainer.current_epoch * self._steps_per_epoch)
        return max(steps * accumulation, self._progress.batches - accumulation)

    def _ends_epoch(self) -> bool:
        following = min(self._step + 1, self._last_step)
        return bool(following // self._steps_per_epoch > self._trainer.current_epoch)

    def _start_next_epoch(self, epoch: int) -> None:
        """Leave it to the next step, which may belong to a later epoch."""

    def _follow_team(self) -> None:
        super()._follow_team()
        if self._progress.started_epoch is None:
            self._reported_step = self._step
        counts = {"step": self._step, "epoch": self._step // self._steps_per_epoch}
        for config in self._trainer.lr_scheduler_configs:
            if not config.reduce_on_plateau:
                advance_scheduler(config.scheduler, counts[config.interval] // config.frequency)

    def _scheduling(self) -> AbstractContextManager[None]:
        """Let Lightning step only the schedulers that follow a metric."""
        update = self._epoch_loop.update_lr_schedulers

        def update_plateaus(interval: str, update_plateau_schedulers: bool) -> None:
            if update_plateau_schedulers:
                update(interval, update_plateau_schedulers)

        return overridden(self._epoch_loop, update_lr_schedulers=update_plateaus)

    def _after_optimizer(self) -> None:
        trainer = self._trainer
        connector = trainer._logger_connector
        previous, step = self._reported_step, self._step + 1
        self._reported_step = max(previous, step)
        if passed_multiple(previous, step, trainer.log_every_n_steps) and not connector.should_update_logs:
            connector.log_metrics(connector.metrics["log"])
        for files in self._files:
            files.save_if_passed(previous, step)

    def _end_last_epoch(self, has_trained: bool) -> None:
        trainer = self._trainer
        epoch = max(0, self._step - 1) // self._steps_per_epoch
        if has_trained and not self.team.is_paused:
            if self._open_epoch is None and epoch >= trainer.current_epoch:
                self._start_epoch(epoch)
            set_epoch(trainer, epoch)
            if self._open_epoch is not None:
                self._end_unfinished_epoch(validates=True)
        set_epoch(trainer, epoch + 1)
