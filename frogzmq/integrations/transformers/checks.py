"""Rejects trainers that a team cannot run correctly."""

from __future__ import annotations

from typing import Any

import transformers
from transformers import Trainer

from frogzmq.errors import ConfigError
from frogzmq.integrations.launchers import reject_process_group

CALLER = "prepare_trainer()"

# Trainer has no public way to vary the number of micro-batches or of steps in an epoch.
_PRIVATE_METHODS = (
    "_run_epoch",
    "_finalize_training",
    "_maybe_log_save_evaluate",
    "_save_checkpoint",
    "_clip_grad_norm",
    "_get_grad_norm",
    "_get_learning_rate",
    "_track_num_input_tokens",
    "_push_from_checkpoint",
)
_LOOP_METHODS = ("_inner_training_loop", "_run_epoch")


def check_trainer(trainer: Any) -> None:
    """Raise ``ConfigError`` unless a team can run this trainer."""
    if not isinstance(trainer, Trainer):
        raise ConfigError(f"{CALLER} needs a transformers.Trainer, but got a {type(trainer).__name__}.")
    if missing := [name for name in _PRIVATE_METHODS if not hasattr(Trainer, name)]:
        raise ConfigError(
            f"{CALLER} does not support transformers {transformers.__version__}, because its Trainer has no "
            f"{missing[0]}. Upgrade frogzmq, or run `pip install 'transformers==5.27.*'`."
        )
    reject_process_group(CALLER, "frogzmq.integrations.transformers")
    if problem := _class_problem(trainer) or _argument_problem(trainer):
        raise ConfigError(f"{CALLER}: {problem}")


def _class_problem(trainer: Any) -> str:
    kind = type(trainer)
    if hasattr(trainer, "team_options"):
        return "This trainer has already been prepared. Call it once, with all options."
    for name in _LOOP_METHODS:
        if getattr(kind, name) is not getattr(Trainer, name):
            return (
                f"{kind.__name__} has its own training loop ({name}), which the team would replace. Move "
                "your changes to compute_loss(), training_step() or a callback."
            )
    if hasattr(trainer, "num_generations"):
        return (
            f"{kind.__name__} compares generations within a batch, but a team divides batches among its "
            "members. Use DDP with the frogzmq backend for this trainer."
        )
    return ""


def _argument_problem(trainer: Any) -> str:
    args = trainer.args
    if args.deepspeed or args.fsdp or trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        return (
            "FSDP and DeepSpeed are not supported, because every member holds the whole model. Remove them."
        )
    if args.auto_find_batch_size:
        return (
            "auto_find_batch_size is not supported, because it would change the global batch. On a machine "
            "with less memory, lower per_device_train_batch_size and raise gradient_accumulation_steps."
        )
    optimizer = getattr(args.optim, "value", args.optim)
    if "lomo" in optimizer or "layerwise" in optimizer:
        return (
            f"optim={optimizer!r} is not supported, because it updates the model before the gradients are "
            "averaged. Choose another optimizer."
        )
    return ""
