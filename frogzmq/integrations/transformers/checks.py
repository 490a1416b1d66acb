"""Rejects trainers that a team cannot run correctly."""

from __future__ import annotations

from typing import Any

from packaging.version import Version
from transformers import Trainer, __version__

from frogzmq.base.advice import option
from frogzmq.errors import ConfigError
from frogzmq.integrations.launchers import reject_process_group, selected_device
from frogzmq.integrations.transformers.losses import trl_classes
from frogzmq.integrations.transformers.online.rules import is_online, online_problem
from frogzmq.integrations.versions import require_attributes, warn_if_untested

CALLER = option("prepare_trainer()")
_BACKEND = option("DDP with the frogzmq backend", "--as-backend")
# Whether the Trainer's summary covers only the steps since ``_initial_global_step``, and not all steps.
HAS_INITIAL_STEP = Version(__version__).release >= (5, 19)

# Trainer has no public way to vary the number of micro-batches or of steps in an epoch.
_PRIVATE_MEMBERS = (
    "_run_epoch",
    "_finalize_training",
    "_maybe_log_save_evaluate",
    "_save_checkpoint",
    "_clip_grad_norm",
    "_get_grad_norm",
    "_get_learning_rate",
    "_track_num_input_tokens",
    "_push_from_checkpoint",
    "_finish_current_push",
    "_inner_training_loop",
    "_load_optimizer_and_scheduler",
    "_load_scaler",
    "_load_best_model",
    "_load_from_checkpoint",
    "get_batch_samples",
    "_train_batch_size",
)
# The Trainer creates these when training begins, and the team sets them.
TRAINING_ATTRIBUTES = (
    "_tr_loss",
    "_total_loss_scalar",
    "_globalstep_last_logged",
    "_initial_num_input_tokens_seen",
    *(["_initial_global_step"] if HAS_INITIAL_STEP else []),
)
_TRL_TRAINERS = ("SFTTrainer", "DPOTrainer", "KTOTrainer", "RewardTrainer")
_TRL_ATTRIBUTES = ("_metrics", "_total_train_tokens")
_ONLINE_ATTRIBUTES = ("_metrics", "_logs", "_step", "_buffered_inputs", "_generate_and_score_completions")
_LOOP_METHODS = ("_inner_training_loop", "_run_epoch")


def check_trainer(trainer: Any, uses_diloco: bool) -> None:
    """Raise ``ConfigError`` unless a team can run this trainer."""
    if not isinstance(trainer, Trainer):
        raise ConfigError(f"{CALLER} needs a transformers.Trainer, but got a {type(trainer).__name__}.")
    require_attributes(CALLER, "transformers", trainer, _PRIVATE_MEMBERS)
    require_attributes(CALLER, "transformers", trainer.args, ["_n_gpu"])
    require_attributes(CALLER, "transformers", trainer.control, ["_new_step"])
    require_attributes(CALLER, "accelerate", trainer.accelerator, ["backward", "sync_gradients"])
    warn_if_untested("accelerate")
    if trl_classes(trainer):
        warn_if_untested("trl")
    if set(trl_classes(trainer)).intersection(_TRL_TRAINERS):
        require_attributes(CALLER, "trl", trainer, _TRL_ATTRIBUTES)
    reject_process_group(CALLER, "frogzmq.integrations.transformers")
    if problem := _class_problem(trainer) or _argument_problem(trainer) or _device_problem(trainer):
        raise ConfigError(f"{CALLER}: {problem}")
    if divides_prompts(trainer, uses_diloco):
        require_attributes(CALLER, "trl", trainer, _ONLINE_ATTRIBUTES)
        if trainer.args.use_vllm:
            require_attributes(CALLER, "trl", trainer, ["_last_loaded_step"])
    elif problem := _generation_problem(trainer):  # distillation without accumulation has none
        if is_online(trainer):
            problem = online_problem(trainer, uses_diloco)
        raise ConfigError(f"{CALLER}: {problem}")


def divides_prompts(trainer: Any, uses_diloco: bool) -> bool:
    """Return whether this is an online trainer whose prompts a team can divide among its members."""
    return is_online(trainer) and not online_problem(trainer, uses_diloco)


def _has_own_loop(trainer: Any, name: str) -> bool:
    """Return whether a subclass replaces a loop of the Trainer. axolotl's usually wraps the stock one."""
    classes = type(trainer).__mro__
    for kind in classes[: classes.index(Trainer)]:
        if vars(kind).get(name) in (None, getattr(Trainer, name)):
            continue
        is_wrapper = name == "_run_epoch" and kind.__module__ == "axolotl.core.trainers.base"
        if not is_wrapper or getattr(trainer.args, "balance_labels", False):
            return True
    return False


def _class_problem(trainer: Any) -> str:
    kind = type(trainer)
    if hasattr(trainer, "team_options"):
        return "This trainer has already been prepared. Call it once, with all options."
    for name in _LOOP_METHODS:
        if _has_own_loop(trainer, name):
            remedy = option(
                "Move your changes to compute_loss(), training_step() or a callback.", "Use --as-backend."
            )
            return (
                f"{kind.__name__} has its own training loop ({name}), which the team would replace. {remedy}"
            )
    return ""


def _generation_problem(trainer: Any) -> str:
    """Return why the batches of a trainer that generates cannot be treated like any others."""
    kind = type(trainer)
    if hasattr(trainer, "num_generations"):
        return (
            f"{kind.__name__} compares generations within a batch, but a team divides batches among its "
            f"members. Use TRL's own GRPOTrainer or RLOOTrainer, or {_BACKEND}."
        )
    if hasattr(trainer, "_buffered_inputs") and trainer.args.gradient_accumulation_steps > 1:
        return (
            f"{kind.__name__} generates completions once for several batches, but a team gives those batches "
            f"to different members. Set gradient_accumulation_steps=1, or use {_BACKEND}."
        )
    return ""


def _argument_problem(trainer: Any) -> str:
    args = trainer.args
    if args.deepspeed or args.fsdp or trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        remedy = option("Remove them.", "Remove them, or use --as-backend for FSDP.")
        return f"FSDP and DeepSpeed are not supported, because every member holds the whole model. {remedy}"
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


def _device_problem(trainer: Any) -> str:
    if (own := selected_device()) is None:
        return ""
    devices = {parameter.device for parameter in trainer.model.parameters()}
    others = sorted(str(device) for device in devices if device.type == own.type and device != own)
    if not others:
        return ""
    return (
        f"This member's GPU is {own}, but the model has weights on {', '.join(others)}, because the other "
        "GPUs could not be hidden. Put `import frogzmq.integrations.transformers` before the script's other "
        "imports, or load the model with device_map=None."
    )
