"""The methods that ``prepare_trainer`` overrides in a Trainer."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from transformers import Trainer, TrainerCallback

from frogzmq.errors import ConfigError
from frogzmq.integrations.loaders import take_apart
from frogzmq.integrations.options import TeamOptions
from frogzmq.integrations.transformers.checks import CALLER
from frogzmq.integrations.transformers.evaluation import SharedEvaluation
from frogzmq.integrations.transformers.loop import TrainerLoop
from frogzmq.integrations.transformers.output import OutputDirectory, TrainerCheckpoint
from frogzmq.integrations.transformers.progress import TrainerProgress
from frogzmq.integrations.transformers.trackers import LeaderCallbackHandler
from frogzmq.team.team import Team

# Arguments that change the result or the steps that members take together, and that the team cannot see.
_COMPARED_ARGUMENTS = (
    "max_grad_norm",
    "label_smoothing_factor",
    "eval_strategy",
    "eval_steps",
    "metric_for_best_model",
    "load_best_model_at_end",
)


class _JoinTeam(TrainerCallback):
    """Runs before all other callbacks, so that they see the team's state when training begins."""

    def __init__(self, trainer: TeamTrainer) -> None:
        self._trainer = trainer

    def on_train_begin(self, *args: Any, train_dataloader: Any, **kwargs: Any) -> None:
        self._trainer._join_team(train_dataloader)


class TeamTrainer(Trainer):
    """Comes before the user's class in the method resolution order. It is never constructed.

    Attributes:
        team: The team of the latest call of ``train()``, or None before the first.
    """

    team: Team | None = None
    team_options: TeamOptions
    _team_loop: TrainerLoop | None = None

    def train(
        self,
        resume_from_checkpoint: Any = None,
        trial: Any = None,
        ignore_keys_for_eval: Any = None,
        **kwargs: Any,
    ) -> Any:
        if trial is not None:
            raise ConfigError(f"{CALLER}: hyperparameter_search() is not supported. Run one job per trial.")
        directory = OutputDirectory(self.args.output_dir)
        resume = directory.wants_to_resume(resume_from_checkpoint)
        if self.team is None:
            self._initial_seed = torch.initial_seed()
            resume = resume or directory.was_paused()
        else:  # the sample order derives from this seed, which the earlier team's loop has replaced
            torch.manual_seed(self._initial_seed)
        join = _JoinTeam(self)
        eval_on_start = self.args.eval_on_start
        self._team_output = directory
        self.callback_handler.callbacks.insert(0, join)
        try:
            self._team_checkpoint = self.team_options.values.get("checkpoint")
            if "checkpoint" not in self.team_options.values and (resume or self.args.save_strategy != "no"):
                self._team_checkpoint = directory.open_checkpoint(resume)
            return super().train(ignore_keys_for_eval=ignore_keys_for_eval, **kwargs)
        finally:
            self.args.eval_on_start = eval_on_start
            self.callback_handler.callbacks.remove(join)
            self._team_loop = None
            try:
                if self.team is not None:
                    self.team.leave()
            finally:
                directory.close()

    def _join_team(self, loader: Any) -> None:
        data = take_apart(loader, CALLER)
        options = self.team_options
        config = {name: str(getattr(self.args, name)) for name in _COMPARED_ARGUMENTS}
        # The team compares what follows from these too, but its messages would not name them.
        global_batch_size = data.batch_size * self.args.gradient_accumulation_steps
        config["per_device_train_batch_size times gradient_accumulation_steps"] = str(global_batch_size)
        if self.args.dataloader_drop_last:
            config["per_device_train_batch_size with dataloader_drop_last"] = str(data.batch_size)
        if "config" in options.values:
            config["script"] = options.values["config"]
        self._team_progress = progress = TrainerProgress(self)
        self.team = self.callback_handler.team = team = TeamOptions(
            CALLER, options.values | {"checkpoint": self._team_checkpoint, "config": config}
        ).create_team(
            self.model,
            getattr(self.optimizer, "optimizer", self.optimizer),  # without Accelerate's wrapper
            scheduler=self.lr_scheduler,
            scaler=self.accelerator.scaler,
            trainer=progress,
        )
        self._team_loop = TrainerLoop(self, team, progress, data, options.uses_diloco)
        if team.step:
            self.args.eval_on_start = False

    def _run_epoch(
        self, *, model: Any, steps_in_epoch: int, ignore_keys_for_eval: Any, start_time: float, **_: Any
    ) -> None:
        """Run all epochs, because the team decides where each one begins and ends."""

        def report(grad_norm: Any, learning_rate: float | None) -> None:
            epoch = int(self.state.epoch)
            self._maybe_log_save_evaluate(
                self._tr_loss, grad_norm, model, None, epoch, ignore_keys_for_eval, start_time, learning_rate
            )

        assert self._team_loop is not None
        self._team_loop.run(model, steps_in_epoch, report)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        assert self._team_loop is not None
        self._team_loop.metrics.prepare_summary()
        self._team_loop = None
        self._team_progress.restore_best_weights()
        with self._team_output.locked():
            return super()._finalize_training(*args, **kwargs)

    def evaluation_loop(self, dataloader: Any, description: str, *args: Any, **kwargs: Any) -> Any:
        evaluate = partial(super().evaluation_loop, description=description, **kwargs)
        if self._team_loop is None or self.team is None or description != "Evaluation" or args:
            return super().evaluation_loop(dataloader, description, *args, **kwargs)
        unit = self._team_progress.counters.evaluation_unit
        return SharedEvaluation(self, self.team, dataloader, evaluate).run(unit)

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        if self._team_loop is not None:
            if self.args.load_best_model_at_end and self.state.best_global_step == self.state.global_step:
                self._team_progress.remember_best_weights()
            if isinstance(self._team_checkpoint, TrainerCheckpoint):
                self._team_checkpoint.is_requested = True
        with self._team_output.locked():
            super()._save_checkpoint(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        with self._team_output.locked():
            super().save_model(*args, **kwargs)

    def _push_from_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        if self.team is None or self.team.is_leader:
            super()._push_from_checkpoint(*args, **kwargs)

    def push_to_hub(self, *args: Any, **kwargs: Any) -> Any:
        return super().push_to_hub(*args, **kwargs) if self.team is None or self.team.is_leader else None


def convert(trainer: Any, options: TeamOptions) -> Any:
    """Add the methods of ``TeamTrainer`` to a trainer, keeping those of its own class."""
    kind = type(trainer)
    trainer.__class__ = type(kind.__name__, (TeamTrainer, kind), {})
    trainer.team_options = options
    trainer._team_output = OutputDirectory(trainer.args.output_dir)
    trainer.callback_handler = LeaderCallbackHandler(trainer.callback_handler)
    if trainer.args.n_gpu > 1:  # a member uses one GPU, and DataParallel would multiply the global batch
        trainer.args._n_gpu = 1
        trainer._train_batch_size = trainer.args.train_batch_size
    return trainer
