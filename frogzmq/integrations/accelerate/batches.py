"""Loads the placeholder for a skipped epoch, and weights the batches of a step."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.utils.data import BatchSampler, DataLoader

from frogzmq.integrations import loss_weights
from frogzmq.team.batches import MicroBatches
from frogzmq.team.data.orders import copy_sampler
from frogzmq.team.losses import read_terms


def first_batch(loader: DataLoader[Any]) -> Any:
    """Load one batch without starting the loader's worker processes or advancing its batch sampler."""
    sampler: Any = loader.batch_sampler
    if type(sampler) is BatchSampler:
        return next(iter(DataLoader(loader.dataset, sampler.batch_size, collate_fn=loader.collate_fn)))
    if (copied := copy_sampler(sampler, loader.dataset)) is not None:
        sampler = copied
    return next(iter(DataLoader(loader.dataset, batch_sampler=sampler, collate_fn=loader.collate_fn)))


class LossWeights:
    """Weights whole batches as stock Accelerate does, and split ones by their samples or tokens."""

    def __init__(self, model: nn.Module, accumulation_steps: int) -> None:
        names = [
            base.__name__
            for kind in {type(module) for module in model.modules()}
            for base in kind.__mro__
            if base.__module__.startswith("transformers") or base is kind
        ]
        self._is_transformers = "PreTrainedModel" in names  # whose loss ignores the labels that are -100
        has_encoder = getattr(getattr(model, "config", None), "is_encoder_decoder", False)
        is_generative = any(name.endswith(loss_weights.GENERATIVE_HEADS) for name in names)
        self._shifts_labels = is_generative and not has_encoder
        self._is_per_sample = loss_weights.has_loss_per_sample(model)
        self._accumulation_steps = accumulation_steps

    def weigh(self, loss: Tensor, step: MicroBatches, batch: Any, samples: int) -> float | Tensor | None:
        """Return the weight for ``Team.backward``. In a short step, also scale the gradient of ``loss``."""
        if step.is_whole:
            loss_weights.scale_short_step(loss, step, self._accumulation_steps)
            return 1.0
        if self._is_per_sample:
            return samples
        if not self._is_transformers:
            return None
        if any(term.is_sum or term.denominator is not None for term in read_terms(loss.grad_fn)):
            return None  # the team reads those, which may have class weights. A fused loss hides its nodes.
        return loss_weights.count_labels(batch, self._shifts_labels)
