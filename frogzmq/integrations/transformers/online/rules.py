"""Decides which settings of an online trainer a team supports, and when it may split a generation batch."""

from __future__ import annotations

from importlib.metadata import version
from typing import Any

from packaging.version import Version

from frogzmq.base.advice import option
from frogzmq.integrations.transformers.losses import LOSS_METHODS, is_overridden, trl_classes
from frogzmq.team.data.batching import has_batch_norm

MINIMUM_TRL = Version("1.20")  # for vLLM, earlier releases merge LoRA into the frozen base in place
_TRAINERS = {"GRPOTrainer", "RLOOTrainer", "DistillationTrainer"}
_MEANS_OVER_TOKENS = ("dapo", "cispo", "vespo", "DistillationTrainer")
_MEANS_OVER_COMPLETIONS = ("grpo", "sapo", "dr_grpo", "luspo", "RLOOTrainer")
_GENERATION_METHODS = ("_generate_and_score_completions", "_calculate_rewards")


def is_online(trainer: Any) -> bool:
    return not _TRAINERS.isdisjoint(trl_classes(trainer))


def steps_per_generation(args: Any) -> int:
    """Return the number of per-device batches in a generation batch. Distillation has one in each step."""
    return int(getattr(args, "steps_per_generation", args.gradient_accumulation_steps))


def online_problem(trainer: Any, uses_diloco: bool) -> str:
    """Return why a team cannot divide this trainer's prompts, with the remedy, or "" if it can."""
    args, name = trainer.args, type(trainer).__name__
    if Version(version("trl")) < MINIMUM_TRL:
        return f"{name} needs TRL {MINIMUM_TRL} or later on a team. Run `pip install --upgrade trl`."
    if getattr(args, "num_iterations", 1) > 1:
        return (
            f"num_iterations={args.num_iterations} reuses completions, but a team trains on them only once, "
            "because they stay on one member. Set num_iterations=1."
        )
    if args.gradient_accumulation_steps % (steps := steps_per_generation(args)):
        return (
            f"steps_per_generation={steps} (generation_batch_size={args.generation_batch_size}) keeps "
            "completions for a later step, but they would be lost with their member. Set "
            f"gradient_accumulation_steps to {steps} or a multiple of that, or remove both of those options."
        )
    if getattr(args, "use_adaptive_entropy", False):
        return "use_adaptive_entropy would give each member its own coefficient. Use a fixed entropy_coef."
    if args.use_vllm and args.vllm_mode == "server":
        return 'The members would overwrite the weights of one vLLM server. Set vllm_mode="colocate".'
    if uses_diloco:
        return f"{name} does not support DiLoCo. Remove {option('exchange=')}, or quantize the gradients."
    return ""


def _loss_name(trainer: Any) -> str:
    stock = trl_classes(trainer)[0]
    return str(trainer.loss_type) if stock == "GRPOTrainer" else stock


def is_mean_over_tokens(trainer: Any) -> bool:
    return _loss_name(trainer) in _MEANS_OVER_TOKENS


def depends_on_device_batch(trainer: Any) -> bool:
    """Return whether the gradient depends on which completions share a per-device batch."""
    args = trainer.args
    return bool(
        _loss_name(trainer) == "bnpo"
        or getattr(args, "top_entropy_quantile", 1) < 1
        or getattr(args, "entropy_coef", 0)
        or getattr(trainer, "aux_loss_enabled", False)
        or has_batch_norm(trainer.model)
    )


def reason_for_whole(trainer: Any) -> str:
    """Return why a prompt's gradient depends on the rest of its generation batch, or "" if it does not."""
    args = trainer.args
    for name in LOSS_METHODS + _GENERATION_METHODS:
        if is_overridden(trainer, name):
            return f"{type(trainer).__name__} has its own {name}()"
    if _loss_name(trainer) not in _MEANS_OVER_TOKENS + _MEANS_OVER_COMPLETIONS:
        return f"the {_loss_name(trainer)} loss is not known to be a plain mean"
    if is_mean_over_tokens(trainer) and args.gradient_accumulation_steps > steps_per_generation(args):
        return "each generation batch of a step is divided by its own number of tokens"
    if (
        getattr(args, "scale_rewards", "") == "batch"
        or getattr(args, "multi_objective_aggregation", "") == "normalize_then_sum"
        or getattr(args, "normalize_advantages", False)
    ):
        return "the advantages are normalized over the batch"
    if depends_on_device_batch(trainer):
        return "an entropy term, a router loss or BatchNorm depends on the other completions"
    for model in (trainer.model, *getattr(trainer, "teacher_models", {}).values()):
        if not getattr(model.config.get_text_config(), "rope_parameters", None):
            return "TRL pads on the left, which can affect a model without rotary position embeddings"
    return ""
