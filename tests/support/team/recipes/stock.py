"""Runs a recipe as the nested loop of a single PyTorch process. Nothing here uses frogzmq."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from typing import Any

import torch
from support.team.recipes.base import Recipe
from torch import Tensor, nn
from torch.utils.data import Dataset, default_collate

Epoch = list[list[int]]  # the dataset indices of each step


class BestStateDict:
    """What a stock script has in place of ``BestWeights``."""

    def __init__(self, model: nn.Module, metric: str = "val_loss", mode: str = "min") -> None:
        self._model = model
        self._sign = 1 if mode == "max" else -1
        self.score: float | None = None

    def update(self, score: float) -> None:
        if self.score is None or self._sign * score > self._sign * self.score:
            self.score = score
            self._state = deepcopy(self._model.state_dict())

    def restore(self) -> None:
        self._model.load_state_dict(self._state)


class OneProcess:
    """What a stock script has in place of the calls of a ``Team``."""

    def __init__(self, recipe: Recipe) -> None:
        self._recipe = recipe
        self._accumulation_steps = 1
        self.step = 0
        self.epoch = 0
        self.global_indices: list[int] = []

    def load(self, indices: list[int]) -> Any:
        """Return a step's batch, or its micro-batches. Only whole ones are part of the script's meaning."""
        self.global_indices = indices
        options = self._recipe.batch_options
        samples = [self._recipe.dataset[index] for index in indices]
        if "micro_batch_size" not in options and "batch_sampler" not in options:
            return default_collate(samples)
        size = options.get("micro_batch_size", len(samples)) if "whole_batches" in options else len(samples)
        parts = [default_collate(samples[start : start + size]) for start in range(0, len(samples), size)]
        self._accumulation_steps = len(parts)
        return parts

    def backward(self, loss: Tensor, weight: object = None) -> None:
        if scaler := self._recipe.parts.get("scaler"):
            loss = scaler.scale(loss)
        (loss / self._accumulation_steps).backward()

    def no_sync(self) -> AbstractContextManager[None]:
        return nullcontext()

    def evaluate(self, dataset: Dataset, function: Callable[[Any], Tensor]) -> float:
        return self.predict(dataset, function).item()

    @torch.no_grad()
    def predict(self, dataset: Dataset, function: Callable[[Any], Tensor]) -> Tensor:
        parts = [self._recipe.model, *self._recipe.parts.values()]
        modules = nn.ModuleList(part for part in parts if isinstance(part, nn.Module))
        modules.eval()
        output = function(dataset[:])
        modules.train()
        return output


def train_stock(kind: type[Recipe], epochs: list[Epoch], unfinished: Epoch | None = None) -> Recipe:
    """Train on the batches of ``epochs``, and then on those of an epoch that does not reach its end."""
    recipe = kind(BestStateDict)
    process = OneProcess(recipe)

    def train_on(batches: Epoch) -> None:
        for indices in batches:
            batch = process.load(indices)
            if recipe.skips(batch):
                continue
            recipe.step(process, batch)
            process.step += 1

    for batches in epochs:
        train_on(batches)
        recipe.end_epoch(process)
        process.epoch += 1
    train_on(unfinished or [])
    return recipe
