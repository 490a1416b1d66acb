"""Decides from a trainer's classes whether its loss is a plain mean, so that its batches may be split.

Numbers cannot decide this: at step 0, losses such as KTO's still equal a plain mean.
"""

from __future__ import annotations

import inspect
import re
import sys
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from torch import nn

from frogzmq.integrations.loss_weights import GENERATIVE_HEADS, reason_in_config
from frogzmq.team.data.batching import has_batch_norm

_LIBRARIES = ("transformers.", "trl.")
_STOCK_PACKAGES = ("transformers", "trl", "accelerate", "frogzmq", "torch")  # torch has decorators
_MEAN_TRAINERS = ("Trainer", "Seq2SeqTrainer", "SFTTrainer", "RewardTrainer", "DPOTrainer")
LOSS_METHODS = (
    "training_step",
    "compute_loss",
    "_compute_loss",
    "_prepare_inputs",
    "get_batch_samples",
    "_get_num_items_in_batch",
    "_inner_training_loop",
)
_MEAN_HEADS = (
    *GENERATIVE_HEADS,
    "ForMaskedLM",
    "ForSequenceClassification",
    "ForTokenClassification",
    "ForQuestionAnswering",
    "ForMultipleChoice",
    "ForImageClassification",
    "ForAudioClassification",
    "ForCTC",
    "MTModel",
)
# A head's loss is divided by the step's `num_items_in_batch` only if the head passes that on.
_SHARED_LOSS_WITH_KWARGS = re.compile(r"self\.loss_function\((?:[^()]|\(\))*\*\*")
_STACKING_COLLATORS = ("default_data_collator", "DefaultDataCollator")  # these do not pad
# In these text models, padding changes the output despite the attention mask.
_PADDING_SENSITIVE = (
    "canine",
    "convbert",
    "cpmant",
    "fnet",
    "funnel",
    "nystromformer",
    "prophetnet",
    "xlnet",
    "yoso",
)


@dataclass(frozen=True)
class Loss:
    """What is known about a trainer's loss.

    Attributes:
        is_mean: Whether the libraries' own code computes it, as a mean over a step's samples or tokens.
        reason: Why batches should stay whole, as a clause. It is empty if they may be split.
    """

    is_mean: bool
    reason: str


def describe_loss(trainer: Any, collate: Any) -> Loss:
    model = _unwrap(trainer.model)
    if (
        reason := _trainer_reason(trainer)
        or _head_reason(trainer, model)
        or _accumulation_reason(trainer, model)
    ):
        return Loss(False, reason)
    return Loss(True, _batch_reason(model, collate))


def is_summed(trainer: Any) -> bool:
    """Return whether the stock Trainer adds up the losses of batches with labels, or takes their mean."""
    is_scaled = getattr(trainer, "loss_is_scaled_for_ga", None)
    return bool(trainer.model_accepts_loss_kwargs if is_scaled is None else is_scaled)


def shifts_labels(trainer: Any) -> bool:
    """Return whether the loss shifts the labels, unless the model is an encoder-decoder."""
    is_generative = _head_name(_unwrap(trainer.model)).endswith(GENERATIVE_HEADS)
    return getattr(trainer, "_loss_shifts_labels", is_generative)  # Transformers 5.6 lacks the attribute


def trl_classes(trainer: Any) -> list[str]:
    """Return the names of TRL's classes among the trainer's, beginning with the most derived one."""
    return [kind.__name__ for kind in type(trainer).__mro__ if kind.__module__.startswith("trl.")]


def is_overridden(trainer: Any, name: str) -> bool:
    """Return whether the script or another library has its own version of a method of the trainer."""
    if name in vars(trainer):
        return True
    owners = [kind for kind in type(trainer).__mro__ if name in vars(kind)]
    if any(not kind.__module__.startswith((*_LIBRARIES, "frogzmq.")) for kind in owners):
        return True
    return not all(has_stock_code(getattr(kind, name)) for kind in owners)


def has_stock_code(function: Any) -> bool:
    """Judge a function and all that it wraps by their files. ``wraps`` and ``exec`` copy ``__module__``."""
    if not (hasattr(function, "__code__") and _is_stock_file(function.__code__.co_filename)):
        return False
    return not hasattr(function, "__wrapped__") or has_stock_code(function.__wrapped__)


@cache
def _is_stock_file(path: str) -> bool:
    packages = [package for name in _STOCK_PACKAGES if (package := sys.modules.get(name))]
    return any(Path(path).is_relative_to(package.__path__[0]) for package in packages)


def _is_stock(function_or_object: Any) -> bool:
    return str(getattr(function_or_object, "__module__", "")).startswith(_LIBRARIES)


def _unwrap(model: Any) -> nn.Module:
    model = getattr(model, "_orig_mod", model)  # torch.compile
    base: nn.Module = model.get_base_model() if hasattr(model, "get_base_model") else model  # PEFT
    return base


def _trainer_reason(trainer: Any) -> str:
    stock = next(kind for kind in type(trainer).__mro__ if _is_stock(kind))
    if stock.__name__ not in _MEAN_TRAINERS:
        return f"the loss of {stock.__name__} is not known to be a plain mean"
    for name in LOSS_METHODS:
        if is_overridden(trainer, name):
            return f"{type(trainer).__name__} has its own {name}()"
    if callable(trainer.compute_loss_func):
        return "the trainer has a compute_loss_func"
    if stock.__name__ == "DPOTrainer" and getattr(trainer, "loss_types", None) != ["sigmoid"]:
        return f"the DPO loss {trainer.args.loss_type} is not known to be a plain mean"
    return ""


def _head_name(model: Any) -> str:
    return next((kind.__name__ for kind in type(model).__mro__ if _is_stock(kind)), "")


def _head_reason(trainer: Any, model: Any) -> str:
    head = _head_name(model)
    has_own_loss = not _is_stock(model.forward) or "_loss_function" in vars(model)
    # The decoder of an encoder-decoder does not shift its labels, although the Trainer counts them that way.
    is_miscounted = head.endswith("ForCausalLM") and hasattr(model.config, "decoder_layers")
    if (
        has_own_loss
        or is_miscounted
        or _miscounts_first_labels(trainer, model)
        or not head.endswith(_MEAN_HEADS)
    ):
        return f"the loss of {type(model).__name__} is not known to be a plain mean"
    if getattr(trainer, "aux_loss_enabled", False):
        return "the router loss depends on the whole batch"
    return reason_in_config(model)


def _accumulation_reason(trainer: Any, model: Any) -> str:
    """Return a reason unless the losses of a step's batches add up to the mean over all of its labels."""
    if trainer.args.gradient_accumulation_steps == 1:
        return ""
    if is_summed(trainer) and _head_name(model).endswith(GENERATIVE_HEADS):
        with suppress(OSError):  # an installation may lack the source
            if _SHARED_LOSS_WITH_KWARGS.search(inspect.getsource(type(model).forward)):
                return ""
    return "each accumulated batch has its own mean loss"


def _miscounts_first_labels(trainer: Any, model: Any) -> bool:
    """Return whether the Trainer counts more labels than the loss is divided by."""
    # Transformers 5.6 counts labels that are never predicted. Only its shared loss divides by that count.
    if hasattr(trainer, "_loss_shifts_labels") or not shifts_labels(trainer):
        return False
    uses_shared_loss = "loss_function" in inspect.unwrap(type(model).forward).__code__.co_names
    return not (uses_shared_loss or getattr(model.config, "is_encoder_decoder", False))


def _batch_reason(model: Any, collate: Any) -> str:
    """Return why a sample's loss may depend on the other samples in its batch."""
    if has_batch_norm(model):
        return "the model has BatchNorm layers"
    collate = getattr(collate, "data_collator", collate)  # inside Trainer's RemoveColumnsCollator
    if not _is_stock(collate):
        return "the script has its own data collator"
    if getattr(collate, "__name__", type(collate).__name__) in _STACKING_COLLATORS:
        return ""
    is_speech = model.main_input_name == "input_values"
    scores_padding = _head_name(model).endswith("ForQuestionAnswering")
    if is_speech or scores_padding or model.config.model_type in _PADDING_SENSITIVE:
        return f"the loss of {type(model).__name__} depends on the padding of its batch"
    if getattr(getattr(collate, "tokenizer", None), "padding_side", None) == "left":
        return "the tokenizer pads on the left, so a token's position depends on its batch"
    return ""
