"""Divides a Trainer's evaluation among the members, and gives all of them the same metrics."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from numbers import Real
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, IterableDataset, Subset
from transformers.trainer_utils import EvalLoopOutput

from frogzmq.integrations.transformers.losses import is_overridden
from frogzmq.integrations.transformers.metrics import trl_metrics
from frogzmq.team.team import Team

_SAMPLES = "frogzmq samples"
_TRL_PREFIX = "trl "


class SharedEvaluation:
    """One evaluation during training. ``evaluate`` runs the trainer's own loop on a loader.

    A loss is a mean, so its batches are divided among the members. ``compute_metrics`` needs all predictions,
    as may a subclass's own loop, so with those the fastest member evaluates the whole dataset.
    """

    def __init__(
        self, trainer: Any, team: Team, loader: Any, evaluate: Callable[[Any], EvalLoopOutput]
    ) -> None:
        self._trainer = trainer
        self._team = team
        self._loader = loader
        self._evaluate = evaluate
        self._trl = trl_metrics(trainer, "eval")
        self._other_metrics: dict[str, Any] = {}  # these are not numbers, so they stay on this member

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
            indices = [index for batch in loader.batch_sampler for index in batch]
            batches = list(BatchSampler(indices, unit, drop_last=False))
            function = partial(self._evaluate_batches, len(indices) / len(batches))
            values = self._team.evaluate(batches, function, len(batches), collate_fn=list)
        else:
            values = self._team.evaluate(range(1), lambda _: self._numbers(self._evaluate(loader), 1.0))
        trainer.model.eval()  # as Trainer leaves it; TRL tells its two kinds of log entry apart by this
        samples = values.pop(_SAMPLES)
        if self._trl is not None:
            names = [name for name in values if name.startswith(_TRL_PREFIX)]
            self._trl |= {name.removeprefix(_TRL_PREFIX): [values.pop(name)] for name in names}
        samples = len(indices) if is_divisible else round(samples)
        return EvalLoopOutput(None, None, values | self._other_metrics, samples)

    def _evaluate_batches(self, mean_size: float, batches: list[list[int]]) -> tuple[dict[str, float], int]:
        loader = self._loader
        indices = [index for batch in batches for index in batch]
        part = DataLoader(
            Subset(loader.dataset, indices),
            loader.batch_sampler.batch_size,
            collate_fn=loader.collate_fn,
            num_workers=loader.num_workers,
            pin_memory=loader.pin_memory,
        )
        output = self._evaluate(self._trainer.accelerator.prepare_data_loader(part))
        # The parts are weighted by their samples, but TRL's metrics are means over batches.
        trl_factor = mean_size * len(batches) / len(indices)
        return self._numbers(output, trl_factor), len(indices)

    def _numbers(self, output: EvalLoopOutput, trl_factor: float) -> dict[str, float]:
        numbers = {_SAMPLES: output.num_samples}
        for name, value in output.metrics.items():
            (numbers if isinstance(value, Real) else self._other_metrics)[name] = value
        if self._trl is not None:
            for name, values in self._trl.items():
                numbers[_TRL_PREFIX + name] = sum(values) / len(values) * trl_factor
            self._trl.clear()
        return numbers
