"""Creates a script's trackers, and makes what it logs describe the team instead of one member."""

from __future__ import annotations

from functools import partial
from typing import Any

from accelerate.tracking import LOGGER_TYPE_TO_CLASS, GeneralTracker

from frogzmq.integrations.accelerate.run import Run
from frogzmq.integrations.trackers import TrackerGuard, WandbGuard

TRAINING_LOSS_NAMES = frozenset({"train_loss", "train/loss", "training_loss"})


def global_values(run: Run, values: dict[str, Any]) -> dict[str, Any]:
    """Replace the training loss, which the script has summed over this member's batches only."""
    if run.steps.loss is None:
        return values
    loss = run.steps.parts.epoch_loss.mean if run.steps.batch is None else run.steps.loss
    return values | dict.fromkeys(values.keys() & TRAINING_LOSS_NAMES, loss)


def global_step(run: Run, step: int | None) -> int | None:
    """Return ``step``, or the team's step if it is a counter of the steps that this member has seen."""
    steps = run.steps
    completed = steps.completed
    is_epoch = steps.batch is None and step in (run.epoch, run.epoch + 1)
    if step is None or is_epoch or step in (completed - 1, completed):
        return step
    counters = [steps.own_steps] if steps.accumulation_steps > 1 else [steps.own_steps, steps.own_batches]
    for lag in (0, 1):  # a script may log before it increments its counter
        if step + lag in counters:
            return completed - lag
    return step


def create_guard(accelerator: Any, tracker: Any, project: str, config: Any, init_kwargs: Any) -> TrackerGuard:
    """Do what ``init_trackers`` does for one entry of ``log_with``, but leave the start to a guard."""
    if not isinstance(tracker, GeneralTracker):
        kind = LOGGER_TYPE_TO_CLASS[str(tracker)]
        directory = [accelerator.logging_dir] if kind.requires_logging_directory else []
        tracker = kind(project, *directory, **init_kwargs.get(str(tracker), {}))

    def start() -> None:
        tracker.start()
        if config is not None:
            guard.attempt(partial(tracker.store_init_configuration, config))
        guard.protect(getattr(tracker, "tracker", None))
        if tracker not in accelerator.trackers:
            accelerator.trackers.append(tracker)

    def finish() -> None:
        if guard.is_started:
            guard.attempt(partial(type(tracker).finish, tracker))

    guard_class = WandbGuard if tracker.name == "wandb" else TrackerGuard
    guard = guard_class(accelerator.team, tracker, start)
    guard.protect(tracker)
    tracker.finish = finish
    return guard
