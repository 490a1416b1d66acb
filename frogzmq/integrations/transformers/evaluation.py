"""Divides a Trainer's evaluation among the members, and gives all of them the same metrics."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, Subset
from transformers.trainer_utils import EvalLoopOutput

from frogzmq.fabric.wire.team import MetricTotals
from frogzmq.integrations.transformers.losses import is_overridden
from frogzmq.integrations.transformers.metrics import trl_mean, trl_metrics
from frogzmq.team.data.seeding import derive_seed
from frogzmq.team.team import Team
from frogzmq.team.totals import reduce_totals

_SAMPLES = "frogzmq samples"
_TRL_PREFIX = "trl "


class SharedEvaluation:
    """One evaluation during training. ``evaluate`` runs the trainer's own loop on a loader.

    A loss is a mean, so its batches are divided among the members. ``compute_metrics`` needs all predictions,
    as may a subclass's own loop, so with those the fastest member evaluates the whole dataset.
    """

    def __init__(self, trainer: Any, loader: Any, evaluate: Callable[[Any], EvalLoopOutput]) -> None:
        self._trainer = trainer
        self._team: Team = trainer.team
        self._loader = loader
        self._evaluate = evaluate
        self._trl = trl_metrics(trainer, "eval")

    def run(self, unit: int) -> EvalLoopOutput:
        """Evaluate, dividing the samples into multiples of ``unit``, which is equal on all members."""
        trainer = self._trainer
        loader = self._loader
        if callable(getattr(trainer.optimizer, "eval", None)):
            trainer.optimizer.eval()  # a schedule-free optimizer changes the weights, and must on all members
        is_divisible = (
            trainer.compute_metrics is None
            and not is_overridden(trainer, "evaluation_loop")
            and not isinstance(loader.dataset, IterableDataset)
            and type(loader.batch_sampler) is BatchSampler
            and len(loader) > 0
        )
        if is_divisible:
            # A persistent loader's sampler would have another order on a member that joined later.
            generator = getattr(loader.batch_sampler.sampler, "generator", None)
            if isinstance(generator, torch.Generator):
                generator.manual_seed(trainer.args.seed)
            indices = [index for batch in loader.batch_sampler for index in batch]
            batches = list(BatchSampler(indices, unit, drop_last=False))
            values = self._team.evaluate(batches, self._evaluate_batches, len(batches), collate_fn=list)
            samples = len(indices)
        else:
            values = self._team._evaluate_on_one(self._evaluate_all)
            samples = values.pop(_SAMPLES)
        trainer.model.eval()  # as Trainer leaves it; TRL tells its two kinds of log entry apart by this
        if self._trl is not None:
            names = [name for name in values if name.startswith(_TRL_PREFIX)]
            self._trl |= {name.removeprefix(_TRL_PREFIX): [values.pop(name)] for name in names}
        return EvalLoopOutput(None, None, values, samples)

    def _evaluate_all(self) -> dict[str, Any]:
        output = self._evaluate(self._loader)
        return {_SAMPLES: output.num_samples, **output.metrics, **reduce_totals([self._take_trl_metrics()])}

    def _evaluate_batches(self, batches: list[list[int]]) -> tuple[dict[str, Any], int]:
        loader = self._loader
        indices = [index for batch in batches for index in batch]
        torch.manual_seed(derive_seed(torch.initial_seed(), indices[0]))  # or all parts would sample alike
        part = DataLoader(
            Subset(loader.dataset, indices),
            loader.batch_sampler.batch_size,
            collate_fn=loader.collate_fn,
            num_workers=loader.num_workers,
            pin_memory=loader.pin_memory,
        )
        output = self._evaluate(self._trainer.accelerator.prepare_data_loader(part))
        return output.metrics | self._take_trl_metrics(), len(indices)

    def _take_trl_metrics(self) -> MetricTotals:
        """Remove and return TRL's metrics. They are means over batches, and the loss is one over samples."""
        if self._trl is None:
            return {}
        totals = {_TRL_PREFIX + name: trl_mean(values) for name, values in self._trl.items()}
        self._trl.clear()
        return totals
