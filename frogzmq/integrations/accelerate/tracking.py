"""Makes what a script passes to ``log`` describe the team instead of one member."""

from __future__ import annotations

from typing import Any

from frogzmq.integrations.accelerate.run import Run

TRAINING_LOSS_NAMES = frozenset({"train_loss", "train/loss", "training_loss"})


def global_values(run: Run, values: dict[str, Any], epoch_loss: float) -> dict[str, Any]:
    """Replace the training loss, which the script has summed over this member's batches only."""
    if run.steps.loss is None:
        return values
    if run.steps.batch is None:
        return values | dict.fromkeys(values.keys() & TRAINING_LOSS_NAMES, epoch_loss)
    return values | dict.fromkeys(values.keys() & TRAINING_LOSS_NAMES, run.steps.loss)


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


def with_run_id(init_kwargs: dict[str, Any] | None, run_id: str) -> dict[str, Any]:
    """Return the arguments for trackers with which every leader continues the same wandb run."""
    arguments = init_kwargs or {}
    return arguments | {"wandb": {"id": run_id, "resume": "allow"} | arguments.get("wandb", {})}
