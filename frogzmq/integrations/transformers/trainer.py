"""The methods that ``prepare_trainer`` overrides in a Trainer."""

from __future__ import annotations

import logging
import math
import sys
from contextlib import AbstractContextManager
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Any

import torch
from transformers import Trainer, TrainerCallback
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import has_length

from frogzmq.base.logs import log_routine
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.progress import record_evaluation
from frogzmq.fabric.client.recipes import file_digests
from frogzmq.integrations.adapter_record import record_with_adapters
from frogzmq.integrations.options import TeamOptions
from frogzmq.integrations.run_directory import TrainerCheckpoint
from frogzmq.integrations.transformers import hub
from frogzmq.integrations.transformers.checks import CALLER, TRAINING_ATTRIBUTES
from frogzmq.integrations.transformers.devices import disable_data_parallel
from frogzmq.integrations.transformers.evaluation import SharedEvaluation
from frogzmq.integrations.transformers.loop import TrainerLoop
from frogzmq.integrations.transformers.metrics import evaluation_scores, report_best_model
from frogzmq.integrations.transformers.output import OutputDirectory, has_best_metric
from frogzmq.integrations.transformers.progress import TrainerProgress
from frogzmq.integrations.transformers.trackers import LeaderCallbackHandler
from frogzmq.integrations.transformers.workload import Workload
from frogzmq.integrations.versions import require_attributes
from frogzmq.team.team import Team

logger = logging.getLogger(__name__)


class _JoinTeam(TrainerCallback):
    """Runs before all other callbacks, so that they see the team's state when training begins."""

    def __init__(self, trainer: TeamTrainer) -> None:
        self._trainer = trainer

    def on_train_begin(self, *args: Any, train_dataloader: Any, **kwargs: Any) -> None:
        self._trainer._join_team(train_dataloader)

    def on_step_begin(self, *args: Any, **kwargs: Any) -> None:
        self._trainer._require_team_loop()


class TeamTrainer(Trainer):
    """A team's overrides, which ``convert`` puts before the user's class. It is never constructed.

    Attributes:
        team: The team of the latest call of ``train()``, or None before the first.
    """

    team: Team | None = None
    team_options: TeamOptions
    _workload_class: type[Workload] = Workload
    _team_loop: TrainerLoop | None = None
    _imported: str | None = None  # the Trainer's checkpoint that this call of train() starts from
    _is_resume_requested = False
    _has_entered_team_loop = False

    def train(
        self,
        resume_from_checkpoint: Any = None,
        trial: Any = None,
        ignore_keys_for_eval: Any = None,
        **kwargs: Any,
    ) -> Any:
        if trial is not None:
            raise ConfigError(f"{CALLER}: hyperparameter_search() is not supported. Run one job per trial.")
        program_run = self.team_options.program_run
        directory = OutputDirectory(self.args.output_dir, program_run, self.team_options.values.get("job"))
        directory.claim()
        values = self.team_options.values
        if values.get("resume") == "always" and "checkpoint" not in values:
            resume_from_checkpoint = resume_from_checkpoint or True
        resume_from_checkpoint = directory.override(resume_from_checkpoint)
        resume = self._choose_checkpoint(directory, resume_from_checkpoint)
        self._is_resume_requested = resume or bool(resume_from_checkpoint and "checkpoint" in values)
        if self._imported is not None:
            kwargs["resume_from_checkpoint"] = self._imported
        if self.team is None:
            self._initial_seed = torch.initial_seed()
        else:  # the sample order derives from this seed, which the earlier team's loop has replaced
            torch.manual_seed(self._initial_seed)
        join = _JoinTeam(self)
        eval_on_start = self.args.eval_on_start
        self._team_output = directory
        self._has_entered_team_loop = False
        self.callback_handler.callbacks.insert(0, join)
        try:
            self._team_checkpoint = values.get("checkpoint")
            if resume_from_checkpoint:
                directory.continue_stopped_run(self._team_checkpoint, is_first_call=self.team is None)
            # A task of an array that starts after the end needs the final state.
            is_needed = resume or self.args.save_strategy != "no" or directory.is_shared_by_slurm_array
            if "checkpoint" not in values and (is_needed or program_run):
                self._team_checkpoint = directory.team_checkpoint()
            output = super().train(ignore_keys_for_eval=ignore_keys_for_eval, **kwargs)
            if self.team is None:  # such a loop may not call the callbacks either
                self._require_team_loop()
            return output
        finally:
            self.args.eval_on_start = eval_on_start
            self.callback_handler.callbacks.remove(join)
            self._team_loop = None
            if self.team is not None:
                self.team.leave()

    def _require_team_loop(self) -> None:
        if not self._has_entered_team_loop:
            raise ConfigError(
                f"{CALLER}: A library has replaced the Trainer's loop with one that does not call "
                "_run_epoch(), so this process would train alone. Upgrade that library, or use DDP with the "
                "frogzmq backend."
            )

    def _choose_checkpoint(self, directory: OutputDirectory, resume_from_checkpoint: Any) -> bool:
        """Set ``_imported``, and return whether to resume from the team's checkpoint instead."""
        self._imported = None
        if not resume_from_checkpoint:
            return False
        self._imported = directory.checkpoint_to_import(resume_from_checkpoint)
        if self._imported is None and self.args.ignore_data_skip:
            logger.warning(
                "ignore_data_skip has no effect, because a team resumes without reading old batches."
            )
        if self._imported is not None and self.team_options.uses_diloco:
            raise ConfigError(
                f"train(): DiLoCo cannot resume from {self._imported}, but only from its own checkpoint. To "
                "start a new run from those weights, load them with from_pretrained()."
            )
        return self._imported is None

    def _join_team(self, loader: Any) -> None:
        require_attributes(CALLER, "transformers", self, TRAINING_ATTRIBUTES)
        options = self.team_options
        workload = self._workload_class(self, loader, options)
        workload.announce()
        config = workload.settings()
        if "config" in options.values:
            config["script"] = options.values["config"]
        self._team_progress = progress = TrainerProgress(self)
        values = options.values | {"checkpoint": self._team_checkpoint, "config": config}
        optimizer = getattr(self.optimizer, "optimizer", self.optimizer)  # without Accelerate's wrapper
        if self.args.load_best_model_at_end:
            progress.best_weights.watch(optimizer)
        run_options = TeamOptions(CALLER, values)
        run_options.is_resume_requested = self._is_resume_requested
        self.team = self.callback_handler.team = team = run_options.create_team(
            self.model,
            optimizer,
            scheduler=self.lr_scheduler,
            scaler=self.accelerator.scaler,
            trainer=progress,
        )
        arguments = {field.name: getattr(self.args, field.name, None) for field in fields(self.args)}
        team._add_settings(arguments | {"the Trainer's checkpoint": self._describe_import()})
        if self._imported is not None:
            self._import_checkpoint(self._imported, team, loader, workload)
        own_step = self.state.global_step  # 0, or that of the imported checkpoint
        self._team_loop = TrainerLoop(self, team, progress, workload)
        if team.step and team.step != own_step:
            self.args.eval_on_start = False

    def _describe_import(self) -> str | None:
        if self._imported is None:
            return None
        digest = file_digests(Path(self._imported, TRAINER_STATE_NAME))[0].split()[-1]
        return f"step {self.state.global_step} with the digest {digest}"

    def _import_checkpoint(self, path: str, team: Team, loader: Any, workload: Workload) -> None:
        """Start the team's run from a Trainer's checkpoint, whose weights and ``state`` are loaded."""
        args, state = self.args, self.state
        super()._load_optimizer_and_scheduler(path)
        super()._load_scaler(path)
        state.compute_steps(args, state.max_steps)  # members without this checkpoint use the script's too
        if args.load_best_model_at_end and state.best_model_checkpoint is not None:
            super()._load_best_model()
            self._team_progress.best_weights.remember()
            self._load_from_checkpoint(path)
        accumulation = args.gradient_accumulation_steps
        steps_per_epoch = math.ceil(len(loader) / accumulation) if has_length(loader) else state.max_steps
        epoch, steps = divmod(state.global_step, steps_per_epoch)
        micro_batches = 0 if args.ignore_data_skip else steps * workload.micro_batches
        self._team_progress.counters.epoch_samples = micro_batches * (workload.data.batch_size or 1)
        if hasattr(self, "_buffered_inputs"):
            self._team_progress.counters.tokens = state.num_input_tokens_seen  # TRL counts generations there
        team._skip_to(state.global_step, epoch, micro_batches)
        log_routine(logger, "Loaded the Trainer's checkpoint for step %d from %s.", state.global_step, path)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        """Wait for ``_import_checkpoint``. Members compare these objects as the script has created them."""

    def _load_scaler(self, checkpoint: str | None) -> None:
        """Wait for ``_import_checkpoint``, too."""

    def _load_best_model(self) -> None:
        """Prefer the team's copy, because runs with one ``output_dir`` overwrite each other's files."""
        if self.team is not None and self._team_progress.best_weights.tensors:
            self._team_progress.best_weights.restore()
        else:
            super()._load_best_model()

    def _run_epoch(
        self, *, model: Any, steps_in_epoch: int, ignore_keys_for_eval: Any, start_time: float, **_: Any
    ) -> None:
        """Run all epochs, because the team decides where each one begins and ends."""
        assert self._team_loop is not None
        self._has_entered_team_loop = True
        with self._team_loop.keeping_explicit_stop():
            self._team_loop.run(model, steps_in_epoch, ignore_keys_for_eval, start_time)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        assert self._team_loop is not None
        self._team_loop.metrics.prepare_summary()
        self._team_loop = None
        if self._team_progress.best_weights.tensors:  # which may be from before this member joined
            self._team_progress.best_weights.restore()
            report_best_model(self)
        pushes_checkpoints = self.args.push_to_hub and self.args.hub_strategy != "end"
        if pushes_checkpoints and self.args.save_strategy != "no" and not self._is_uploader:
            hub.log_skipped_upload(self.args.output_dir)
        with self._team_output.locked():
            if not has_best_metric(self.state):  # another run has written that directory
                self.state.best_model_checkpoint = None
            return super()._finalize_training(*args, **kwargs)

    def evaluation_loop(self, dataloader: Any, description: str, *args: Any, **kwargs: Any) -> Any:
        evaluate = partial(super().evaluation_loop, description=description, **kwargs)
        # Only the stock evaluate() is known not to read the predictions, which a shared evaluation lacks.
        is_stock_call = sys._getframe(1).f_globals.get("__name__") == Trainer.__module__
        is_shared = description == "Evaluation" and (is_stock_call or kwargs.get("prediction_loss_only"))
        if self._team_loop is None or self.team is None or args or not is_shared:
            output = super().evaluation_loop(dataloader, description, *args, **kwargs)
        else:
            unit = self._team_progress.counters.evaluation_unit
            output = SharedEvaluation(self, dataloader, evaluate).run(unit)
        record_evaluation(self.state.global_step, evaluation_scores(output.metrics or {}))
        return output

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        if self._team_loop is not None:
            if self.args.load_best_model_at_end and self.state.best_global_step == self.state.global_step:
                self._team_progress.best_weights.remember()
                report_best_model(self)
            if isinstance(self._team_checkpoint, TrainerCheckpoint):
                self._team_checkpoint.is_requested = True
        with self._team_output.locked():
            super()._save_checkpoint(*args, **kwargs)
            if self._team_loop is not None:
                self._team_output.mark_as_team_checkpoint(self.state.global_step)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        with self._team_output.locked():
            super().save_model(*args, **kwargs)

    def save_state(self, *args: Any, **kwargs: Any) -> None:
        with self._team_output.locked():
            super().save_state(*args, **kwargs)

    def save_metrics(self, *args: Any, **kwargs: Any) -> None:
        with self._team_output.locked():
            super().save_metrics(*args, **kwargs)

    def _unlocked(self) -> AbstractContextManager[None]:
        return self._team_output.unlocked()

    @property
    def _is_uploader(self) -> bool:
        return self.team is None or self.team.is_leader

    def _push_from_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        if self._is_uploader and hub.may_queue_upload(self.push_in_progress):
            try:
                with hub.uploading_copies(self._team_output):
                    super()._push_from_checkpoint(*args, **kwargs)
            except Exception as error:  # it would end each new leader in turn
                hub.warn_of_failed_upload(error)

    def _finish_current_push(self) -> None:
        with self._unlocked():
            super()._finish_current_push()

    def push_to_hub(self, *args: Any, **kwargs: Any) -> Any:
        if self._is_uploader:
            with self._unlocked(), hub.uploading_copies(self._team_output):
                return super().push_to_hub(*args, **kwargs)
        self.save_model(_internal_call=True)
        hub.log_skipped_upload(self.args.output_dir)
        return None


def convert(trainer: Any, options: TeamOptions, team_class: type[TeamTrainer]) -> Any:
    """Add the methods of ``team_class`` to a trainer, keeping those of its own class."""
    kind = type(trainer)
    trainer.__class__ = type(kind.__name__, (team_class, kind), {"__module__": __name__})
    trainer.team_options = options
    record_with_adapters(trainer.model)
    trainer._team_output = OutputDirectory(trainer.args.output_dir)
    trainer.callback_handler = LeaderCallbackHandler(trainer.callback_handler, trainer._unlocked)
    if trainer.args.n_gpu > 1:  # the arguments were created before the import
        disable_data_parallel(trainer.args)
        trainer._train_batch_size = trainer.args.train_batch_size
    return trainer
