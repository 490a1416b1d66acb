"""``TeamAccelerator``, the replacement for Accelerate's ``Accelerator``."""

from __future__ import annotations

import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial, wraps
from multiprocessing import parent_process
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator, DistributedType
from accelerate.utils import send_to_device
from torch import Tensor

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import UNBOUNDED_END
from frogzmq.integrations.accelerate import checks, tracking
from frogzmq.integrations.accelerate.parts import Parts, Prepared
from frogzmq.integrations.accelerate.run import Phase, Run
from frogzmq.integrations.accelerate.steps import Steps
from frogzmq.integrations.accelerate.wrappers import TeamLoader, TeamScheduler
from frogzmq.integrations.adapter_record import record_with_adapters
from frogzmq.integrations.epochs import Epochs
from frogzmq.integrations.launchers import reject_process_group
from frogzmq.integrations.loaders import take_apart
from frogzmq.integrations.options import TEAM_OPTIONS, TeamOptions
from frogzmq.integrations.trackers import NullTracker, TrackerGuard
from frogzmq.integrations.versions import require_attributes
from frogzmq.streaming.omitted import omit_streamed, omitting_streamed
from frogzmq.team.launch.exits import has_failed
from frogzmq.team.team import Team

logger = logging.getLogger(__name__)

_ADDITIONS = ("team", "global_step")  # every other public member replaces one of Accelerator's
_RESUME_ADVICE = (
    'Pass checkpoint="DIRECTORY" to TeamAccelerator instead, and start the epoch loop at 0. The team then '
    "resumes by itself, without a shared disk."
)


def _omit_streamed_weights(models: list[Any], states: list[dict[str, Any]], directory: str) -> None:
    for state in states:
        omit_streamed(state)


class TeamAccelerator(Accelerator):
    """An `Accelerator` whose process is a member of a `Team`: it survives failures and accepts new members.

    The script looks like a single process to Accelerate. The global batch is the training loader's batch size
    times `gradient_accumulation_steps`, whatever the number of members. The first loader that is prepared is
    the training loader, and the process joins the team when it starts iterating over it. Every member reads
    the whole of any other loader, so evaluation metrics are global.

    Args:
        *args: The positional arguments of `Accelerator`.
        epochs: The number of epochs in the script's loop. It lets `frogzmq peek` show the remaining time,
            and lets a finished run continue with more epochs. DiLoCo requires `epochs` or `steps`.
        steps: The number of optimizer steps after which the run ends, such as a script's `max_train_steps`.
            Unlike a counter in the script, this includes the steps before a member joined or resumed.
        **kwargs: The keyword arguments of `Accelerator` and of `Team`, such as `checkpoint` and `exchange`,
            and `whole_batches`. If that is true, members get whole batches of the training loader, and any
            loss has the gradient that it has in a single process. If it is false, batches are split, and
            the gradient is that of one large batch. By default, they stay whole if they are accumulated.

    Raises:
        ConfigError: If an argument is invalid, if the model would be sharded, or if the process already has a
            process group.

    Example:
        ```python
        accelerator = TeamAccelerator(gradient_accumulation_steps=4, checkpoint="runs/a")
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        for epoch in range(10):
            for x, y in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(loss_fn(model(x), y))
                    optimizer.step()
                    optimizer.zero_grad()
        accelerator.end_training()
        ```
    """

    def __init__(
        self, *args: Any, epochs: int | None = None, steps: int | None = None, **kwargs: Any
    ) -> None:
        values = {name: kwargs.pop(name) for name in TEAM_OPTIONS if name in kwargs}
        self._team_options = TeamOptions("TeamAccelerator", values)
        checks.check_arguments(kwargs, {"epochs": epochs, "steps": steps}, self._team_options.uses_diloco)
        reject_process_group("TeamAccelerator", "frogzmq.integrations.accelerate")
        self._epochs = epochs
        self._max_steps = steps
        self._prepared = Prepared()
        self._training_loader: tuple[Any, bool] | None = None  # with whether to move batches to the device
        self._parts: Parts | None = None
        self._run: Run | None = None
        self._iterator: Callable[[], Generator[Any, None, None] | None] = lambda: None
        self._tracker_arguments: tuple[str, Any, Any] | None = None  # until the trackers are created
        self._guards: list[TrackerGuard] = []
        self._early_logs: list[tuple[Any, ...]] = []  # from before the run has an ID
        self._has_trigger = False
        self._warns_about_gather = True
        super().__init__(*args, **kwargs)
        overrides = [name for name in vars(TeamAccelerator) if name[0] != "_" and name not in _ADDITIONS]
        require_attributes("TeamAccelerator", "accelerate", Accelerator, [*overrides, "sync_gradients"])
        require_attributes("TeamAccelerator", "accelerate", self.project_configuration, ["iteration"])
        if self.distributed_type != DistributedType.NO:
            raise ConfigError(
                f"TeamAccelerator: Accelerate is configured for {self.distributed_type.value}, but a member "
                "is a single process. Start the script with python, frogzmq run or torchrun."
            )
        checks.warn_about_settings(self)
        self.register_save_state_pre_hook(_omit_streamed_weights)

    # ------------------------------------------------------------------------------------- the team
    @property
    def team(self) -> Team:
        """The team. Use it only after all objects have been prepared and registered."""
        if self._parts is None:
            self._parts = Parts(self._prepared, self._team_options, self.scaler)
        return self._parts.team

    @property
    def global_step(self) -> int:
        """The number of optimizer steps of the whole run, including those before this member joined.

        A step counts from its last `backward()`. With DiLoCo, this counts the steps of all members.
        """
        return self._run.steps.completed if self._run else 0

    @property
    def is_main_process(self) -> bool:
        """Whether this member is the team's leader, which can change. Before training, it is always true."""
        return self._run is None or self._run.is_main

    def on_main_process(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Decorate a function so that it runs only if `is_main_process` is true at the time of the call."""

        @wraps(function)
        def run_if_main(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **kwargs) if self.is_main_process else None

        return run_if_main

    def print(self, *args: Any, **kwargs: Any) -> None:
        """Print on the leader only."""
        if self.is_main_process:
            super().print(*args, **kwargs)

    # ------------------------------------------------------------------------------------ preparing
    def _reject_if_late(self, what: str) -> None:
        if self._parts is not None:
            raise ConfigError(
                f"TeamAccelerator: Cannot add {what}, because the team already exists. Do that before the "
                "first use of the training loader or of accelerator.team."
            )

    def prepare_model(self, model: Any, *args: Any, **kwargs: Any) -> Any:
        prepared = super().prepare_model(model, *args, **kwargs)
        if model not in self._prepared.models:
            self._prepared.models.append(model)
            record_with_adapters(model)
        return prepared

    def prepare_optimizer(self, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        prepared = super().prepare_optimizer(optimizer, *args, **kwargs)
        if self._prepared.optimizer not in (None, prepared.optimizer):
            raise ConfigError(
                "TeamAccelerator: A team supports only one optimizer. Use one with several parameter groups."
            )
        self._prepared.optimizer = prepared.optimizer
        return prepared

    def prepare_scheduler(self, scheduler: Any) -> Any:
        if isinstance(scheduler, TeamScheduler):
            return scheduler
        self._reject_if_late("a scheduler")
        self._prepared.schedulers.append(scheduler)
        return TeamScheduler(super().prepare_scheduler(scheduler), lambda: self._run)

    def prepare_data_loader(
        self, data_loader: Any, device_placement: bool | None = None, *args: Any, **kwargs: Any
    ) -> Any:
        prepared = super().prepare_data_loader(data_loader, device_placement, *args, **kwargs)
        if self._training_loader is not None:
            return prepared
        moves = self.device_placement if device_placement is None else device_placement
        self._training_loader = data_loader, moves
        return TeamLoader(prepared, self._start_epoch)

    def register_for_checkpointing(self, *objects: Any) -> None:
        """Share objects with joining members, and save them in the team's checkpoints and `save_state`."""
        self._reject_if_late("an object for checkpointing")
        super().register_for_checkpointing(*objects)
        self._prepared.registered += objects

    # ------------------------------------------------------------------------------------- training
    def _create_run(self, loader: Any) -> Run:
        team = self.team
        assert self._parts is not None
        uses_diloco = self._team_options.uses_diloco
        checks.reject_steps_across_epochs(self, loader)
        data = take_apart(loader, "TeamAccelerator")
        reason = self._team_options.reason_for_whole(self._parts.model, self.gradient_accumulation_steps)
        division = replace(
            self._team_options.division(data, "gradient_accumulation_steps", reason),
            weighted_backward="accelerator.backward(loss, weight=len(x))",
        )
        # A stopped run continues only if a limit is raised. Passing one for the first time must do that.
        unlimited_epochs = sys.maxsize if self._max_steps else sys.maxsize - 1
        unlimited_steps = UNBOUNDED_END + 1 if self._epochs else None
        batches = team.batches(
            **data.batches_arguments(self.gradient_accumulation_steps, division),
            epochs=self._epochs or unlimited_epochs,
            steps=self._max_steps or unlimited_steps,
            seed=self.dataloader_config.data_seed,
        )
        steps = Steps(self._parts, self.gradient_accumulation_steps, uses_diloco)
        # The functions of `atexit` run too late, because they cannot start the checkpoint's threads.
        threading._register_atexit(partial(self._end_at_exit, os.getpid()))  # type: ignore[attr-defined]
        return Run(steps, Epochs(team, batches, uses_diloco), loader, self._max_steps)

    def _start_epoch(self) -> Iterator[Any] | None:
        """Return the next epoch's batches, or None if the script is not going to train on them."""
        has_ended = self._run is not None and self._run.phase == Phase.ENDED
        if has_ended or self._prepared.optimizer is None or not torch.is_grad_enabled():
            return None
        self._close_iterator()
        iterator = self._iterate()
        self._iterator = weakref.ref(iterator)
        return iterator

    def _close_iterator(self) -> None:
        iterator = self._iterator()
        if iterator is not None:
            iterator.close()

    def _iterate(self) -> Generator[Any, None, None]:
        assert self._training_loader is not None
        loader, moves_batches = self._training_loader
        if self._run is None:
            self._run = self._create_run(loader)
        run = self._run
        with closing(run.iterate()) as batches:
            for batch in batches:
                if self._epochs is not None and run.epoch >= self._epochs:
                    raise ConfigError(
                        f"TeamAccelerator: The script began epoch {run.epoch + 1}, but passed "
                        f"epochs={self._epochs}. Pass the number of epochs in its loop."
                    )
                if batch.is_placeholder:
                    self.sync_gradients = False
                try:
                    data = batch.data
                    yield send_to_device(data, self.device, self.non_blocking) if moves_batches else data
                finally:
                    if batch.is_placeholder:
                        self.sync_gradients = True
                        if self.scaler is not None:  # clipping may have unscaled, but no update has followed
                            self.scaler._per_optimizer_states.clear()

    @contextmanager
    def accumulate(self, *models: Any) -> Iterator[None]:
        """Set `sync_gradients`, which is true for this member's last batch in each step."""
        batch = self._run.steps.batch if self._run else None
        if batch is not None:
            batch.had_accumulate = True
            self.sync_gradients = batch.ends_step
        yield

    def backward(self, loss: Tensor, weight: float | Tensor | None = None) -> None:
        """Run the backward pass. In the last one of a step, average the gradients and `loss` over the team.

        Args:
            loss: The mean loss of the batch. If `sync_gradients` is true, its value is overwritten with the
                loss of the global batch.
            weight: The number of terms that `loss` is the mean of. By default, whole batches are weighted
                as in stock Accelerate. Split ones are weighted as in `Team.backward`.

        Raises:
            ConfigError: If this is not called once for a batch of the training loader.
        """
        if self._run is None:
            raise ConfigError(
                "TeamAccelerator: backward() was called outside the loop over the training loader. Pass that "
                "loader to prepare() before any other loader, and iterate over the result."
            )
        if self.gradient_accumulation_steps != self._run.steps.accumulation_steps:
            raise ConfigError(
                "TeamAccelerator: gradient_accumulation_steps was changed during training, but a team's "
                "global batch is constant. Set it before the first use of the training loader."
            )
        self._run.steps.backward(loss, loss if self.scaler is None else self.scaler.scale(loss), weight)
        if (batch := self._run.steps.batch) is not None and batch.is_placeholder:
            self.sync_gradients = False  # so that the script does not count a step that is undone
        self._poll_trackers()
        if self._early_logs and self._run.steps.own_steps:
            logs, self._early_logs = self._early_logs, []
            if self.global_step == 1:  # otherwise they describe a model that the team's has replaced
                for arguments in logs:
                    self._write_log(*arguments)

    def set_trigger(self) -> None:
        """Make the next `check_trigger` on this member true. If it then breaks, all members stop."""
        self._has_trigger = self._run is None or not self._run.is_outdated

    def check_trigger(self) -> bool:
        """Return whether this member has set the trigger, or another member has ended the run."""
        is_set, self._has_trigger = self._has_trigger, False
        run = self._run
        if run is None:
            return is_set
        run.is_triggered |= is_set
        return is_set or (run.is_over and run.is_skipping and not run.is_outdated)

    # ------------------------------------------------------------------------------------ gathering
    def _check_gather(self, name: str, value: Any) -> None:
        """Refuse to gather from training batches. In an evaluation, each member sees all batches."""
        if self._run is None or self._run.steps.batch is None or self.gradient_state.in_dataloader:
            return
        if not (torch.is_grad_enabled() and self.team.model.training):
            return
        advice = "Use accelerator.team.log() before backward(), and accelerator.team.metrics after it."
        is_float = isinstance(value, Tensor) and value.is_floating_point()
        if not (is_float and (value.isnan() | (value == value.flatten()[0])).all()):
            raise ConfigError(
                f"TeamAccelerator: {name}() cannot combine values from training batches, because members get "
                f"different numbers of batches. {advice}"
            )
        if self._warns_about_gather:  # scripts commonly gather `loss` or `loss.repeat(batch_size)`
            self._warns_about_gather = False
            logger.warning("In the training loop, %s() returns only this member's value. %s", name, advice)

    def gather(self, tensor: Any) -> Any:
        self._check_gather("gather", tensor)
        return super().gather(tensor)

    def gather_for_metrics(self, input_data: Any, *args: Any, **kwargs: Any) -> Any:
        self._check_gather("gather_for_metrics", input_data)
        return super().gather_for_metrics(input_data, *args, **kwargs)

    def reduce(self, tensor: Any, *args: Any, **kwargs: Any) -> Any:
        self._check_gather("reduce", tensor)
        return super().reduce(tensor, *args, **kwargs)

    # ------------------------------------------------------------------------------------- trackers
    def init_trackers(self, project_name: str, config: Any = None, init_kwargs: Any = None) -> None:
        """Start the trackers once training has begun and this member is the leader."""
        self._tracker_arguments = project_name, config, init_kwargs or {}

    def _poll_trackers(self) -> None:
        if self._tracker_arguments is not None and self._has_run_id:
            arguments, self._tracker_arguments = self._tracker_arguments, None
            self._guards = [tracking.create_guard(self, tracker, *arguments) for tracker in self.log_with]
        for guard in self._guards:
            guard.poll()

    @property
    def _has_run_id(self) -> bool:
        return self._run is not None and bool(self._run.steps.own_steps or self._run.is_over)

    def get_tracker(self, name: str, unwrap: bool = False) -> Any:
        if self._tracker_arguments is not None and self._run is None and self.log_with:
            raise ConfigError(
                "TeamAccelerator: get_tracker() was called before training, but only the leader has "
                "trackers. Call it in the loop, under `if accelerator.is_main_process:`."
            )
        self._poll_trackers()
        if any(guard.tracker.name == name and not guard.is_started for guard in self._guards):
            return NullTracker()
        return super().get_tracker(name, unwrap)

    def log(self, values: dict[str, Any], step: int | None = None, log_kwargs: Any = None) -> None:
        """Log on the leader. The values of `train_loss`, `train/loss` and `training_loss` are the team's."""
        run = self._run
        if run is None or not (self._has_run_id or run.is_skipping):
            self._early_logs.append((values, step, log_kwargs))
        elif self._has_run_id and not (run.is_skipping and run.phase != Phase.ENDED):
            self._write_log(tracking.global_values(run, values), tracking.global_step(run, step), log_kwargs)

    def _write_log(self, values: dict[str, Any], step: int | None, log_kwargs: Any) -> None:
        self._poll_trackers()
        if self.is_main_process:
            super().log(values, step, log_kwargs or {})

    # ---------------------------------------------------------------------------- saving and ending
    def wait_for_everyone(self) -> None:
        """Do not wait, because all members have the same state. After a `break`, end the run."""
        if self._run is not None and sys.exc_info()[1] is None:
            self._run.finish_after_break()

    def save(self, *args: Any, **kwargs: Any) -> None:
        """Save an object on the leader only."""
        self.wait_for_everyone()
        if self.is_main_process:
            super().save(*args, **kwargs)

    def save_model(self, model: Any, *args: Any, **kwargs: Any) -> None:
        """Save a model on the leader only."""
        self.wait_for_everyone()
        if self.is_main_process:
            checks.reject_streamed_export(model)
            super().save_model(model, *args, **kwargs)

    def save_state(self, *args: Any, **kwargs: Any) -> Any:
        """Save Accelerate's checkpoint on the leader, and return its directory. Others return None."""
        self.wait_for_everyone()
        project = self.project_configuration
        if not self.is_main_process:
            project.iteration += 1
            return None
        if project.automatic_checkpoint_naming:  # an earlier leader may have used this directory
            saved = Path(self.project_dir, "checkpoints").glob("checkpoint_[0-9]*")
            numbers = [int(path.name.rpartition("_")[2]) + 1 for path in saved]
            project.iteration = max(project.iteration, 0, *numbers)
        return super().save_state(*args, **kwargs)

    def load_state(self, *args: Any, **kwargs: Any) -> None:
        """Load Accelerate's checkpoint, such as the best one, after `end_training`."""
        if self._run is None or self._run.phase != Phase.ENDED:
            raise ConfigError(
                "TeamAccelerator: load_state() works only after end_training(), and cannot resume a team. "
                f"{_RESUME_ADVICE}"
            )
        with omitting_streamed(*self._prepared.models):
            super().load_state(*args, **kwargs)

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        if isinstance(dataloader, TeamLoader):
            raise ConfigError(f"TeamAccelerator: skip_first_batches() cannot resume a team. {_RESUME_ADVICE}")
        return super().skip_first_batches(dataloader, num_batches)

    def end_training(self) -> None:
        """End the run on all members, write the final checkpoint, and finish the trackers.

        While an exception is being handled, this member only leaves, and the others continue.
        """
        self._close_iterator()
        try:
            if self._run is not None and sys.exc_info()[1] is None:
                self._run.end()
            elif self._run is not None:
                self._run.leave()
        finally:
            super().end_training()

    def _end_at_exit(self, pid: int) -> None:
        run = self._run
        if os.getpid() != pid or run is None or run.phase == Phase.ENDED:
            return
        self._close_iterator()
        is_unknown = parent_process() is not None  # `multiprocessing` hides its children's exit codes
        run.end_at_exit(has_failed=has_failed() or is_unknown)
