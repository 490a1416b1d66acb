"""Counts the terms in a mean loss, and reproduces how the frameworks weight accumulated batches."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn

from frogzmq.team.batches import MicroBatches

IGNORED_LABEL = -100
GENERATIVE_HEADS = ("ForCausalLM", "LMHeadModel", "ForConditionalGeneration")


def has_loss_per_sample(model: nn.Module) -> bool:
    """Return whether the loss has a term for each sample, although there is a label for each token."""
    classes = {kind for module in model.modules() for kind in type(module).__mro__}
    return any(kind.__name__.endswith("ForCTC") for kind in classes)


def reason_in_config(model: nn.Module) -> str:
    """Return why the configuration of a Transformers model in ``model`` rules out split batches, or ""."""
    for module in model.modules():
        config = getattr(module, "config", None)
        if getattr(config, "output_router_logits", False):
            return "the router loss depends on the whole batch"
        if getattr(config, "ctc_loss_reduction", "mean") != "mean" and has_loss_per_sample(module):
            return "the CTC loss is a sum"
    return ""


def count_labels(batch: Any, is_shifted: bool) -> Tensor | None:
    """Return the number of labels that are not ignored, or None unless there is a label for each token.

    A causal language model shifts its labels, so that the first one of each sequence is not predicted.
    """
    labels = batch.get("labels") if isinstance(batch, Mapping) else None
    if not isinstance(labels, Tensor) or labels.ndim < 2 or labels.is_floating_point():
        return None
    return (labels[..., 1:] if is_shifted else labels).ne(IGNORED_LABEL).sum()


def scale_short_step(loss: Tensor, step: MicroBatches, accumulation_steps: int) -> None:
    """Make the team's mean over whole batches equal their sum divided by ``accumulation_steps``."""
    if (fraction := step.total / accumulation_steps) < 1:
        loss.register_hook(lambda gradient: gradient * fraction)  # type: ignore[no-untyped-call]
