"""Loads the placeholder for a skipped epoch, and weights the batches of a step."""

from __future__ import annotations

import logging
from typing import Any

from torch import Tensor, nn
from torch.utils.data import BatchSampler, DataLoader

from frogzmq.integrations.labels import count_labels, has_loss_per_sample
from frogzmq.team.batches import MicroBatches
from frogzmq.team.schedule import count

logger = logging.getLogger(__name__)

_CAUSAL_SUFFIXES = ("ForCausalLM", "LMHeadModel", "ForConditionalGeneration")
_MEAN_OF_MEANS = (
    "TeamAccelerator: Stock Accelerate divides each batch's loss by gradient_accumulation_steps, although "
    "%s. The team uses the mean over the global batch, as Accelerate does with one large batch. For the "
    "stock weights, pass whole_batches=True to TeamAccelerator."
)


def first_batch(loader: DataLoader[Any]) -> Any:
    """Load one batch without starting the loader's worker processes."""
    sampler: Any = loader.batch_sampler
    if type(sampler) is BatchSampler:
        return next(iter(DataLoader(loader.dataset, sampler.batch_size, collate_fn=loader.collate_fn)))
    return next(iter(DataLoader(loader.dataset, batch_sampler=sampler, collate_fn=loader.collate_fn)))


class TokenCounter:
    """Counts the terms in the mean loss of a Transformers model, which ignores the labels that are -100."""

    def __init__(self, model: nn.Module) -> None:
        names = [
            base.__name__
            for kind in {type(module) for module in model.modules()}
            for base in kind.__mro__
            if base.__module__.startswith("transformers") or base is kind
        ]
        self._applies = "PreTrainedModel" in names
        has_encoder = getattr(getattr(model, "config", None), "is_encoder_decoder", False)
        self._shifts_labels = not has_encoder and any(name.endswith(_CAUSAL_SUFFIXES) for name in names)

    def count(self, batch: Any) -> Tensor | None:
        """Return None unless the batch has a label for each token."""
        return count_labels(batch, self._shifts_labels) if self._applies else None


class LossWeights:
    """Weights whole batches as stock Accelerate does, and split ones by their samples or tokens."""

    def __init__(self, model: nn.Module, accumulation_steps: int) -> None:
        self._tokens = TokenCounter(model)
        self._is_per_sample = has_loss_per_sample(model)
        self._accumulation_steps = accumulation_steps
        self._may_differ = accumulation_steps > 1  # from stock Accelerate, in a way that has not been logged

    def weigh(self, loss: Tensor, step: MicroBatches, batch: Any, samples: int) -> float | Tensor | None:
        """Return the weight for ``Team.backward``. In a short step, also scale the gradient of ``loss``."""
        if step.is_whole:
            if (fraction := step.total / self._accumulation_steps) < 1:
                loss.register_hook(lambda gradient: gradient * fraction)  # type: ignore[no-untyped-call]
            return 1.0
        if self._is_per_sample:
            return samples
        tokens = self._tokens.count(batch)
        if tokens is not None:
            self._log_difference("batches can have different numbers of labels")
        return tokens

    def end_epoch(self, step: MicroBatches) -> None:
        """Call when the last step of an epoch has its result."""
        samples = sum(map(count, step.loop.counted.values()))
        if not step.is_whole and 0 < samples < step.loop.feed.batcher.batch_size:
            self._log_difference("the last step of an epoch has fewer samples")

    def _log_difference(self, reason: str) -> None:
        if self._may_differ:
            self._may_differ = False
            logger.warning(_MEAN_OF_MEANS, reason)
