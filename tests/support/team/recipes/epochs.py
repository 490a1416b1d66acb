"""Recipes that depend on the boundaries of epochs: samplers, changing datasets and skipped batches."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from support.team.recipes.base import SAMPLES, TRAIN, Recipe, WholeBatches, ends_first_phase
from torch import Tensor
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import Dataset, TensorDataset

NO_LABEL = -100
UNLABELED = frozenset([1, 2, 3, 14, 20, 21, 22, 23, *range(36, SAMPLES)])  # including all of the last batch


class LengthBuckets:
    """A batch sampler that shuffles its buckets in place, so each epoch depends on the earlier ones."""

    def __init__(self, generator: Any) -> None:
        self._generator = generator
        self._buckets = {2: list(range(8)), 6: list(range(8, 20)), 10: list(range(20, SAMPLES))}

    def __iter__(self) -> Iterator[list[int]]:
        batches = []
        for size, bucket in self._buckets.items():
            self._generator.shuffle(bucket)
            batches += [bucket[start : start + size] for start in range(0, len(bucket), size)]
        self._generator.shuffle(batches)
        return iter(batches)

    def __len__(self) -> int:
        return sum(len(bucket) // size for size, bucket in self._buckets.items())


class BucketSampler(WholeBatches):
    def create_generator(self) -> Any:
        return random

    def prepare(self) -> None:
        self.batch_options = {
            "global_batch_size": None,
            "batch_sampler": LengthBuckets(self.create_generator()),
            "accumulation_steps": 2,
            "whole_batches": True,
        }


class BucketSamplerWithOwnGenerator(BucketSampler):
    def create_generator(self) -> Any:
        return random.Random(7)


class AugmentedData(Dataset):
    def __init__(self) -> None:
        self.is_augmented = True

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        x, y = TRAIN[index]
        return (x.flip(0) if self.is_augmented else x), y

    def state_dict(self) -> dict[str, bool]:
        return {"is_augmented": self.is_augmented}

    def load_state_dict(self, state: dict[str, bool]) -> None:
        self.is_augmented = state["is_augmented"]


class AugmentationTurnedOff(Recipe):
    def prepare(self) -> None:
        self.dataset = self.parts["dataset"] = AugmentedData()

    def end_epoch(self, team: Any) -> None:
        if ends_first_phase(team):
            self.dataset.is_augmented = False


class AugmentationTurnedOffInWorkers(AugmentationTurnedOff):
    batch_options: Mapping[str, Any] = {"num_workers": 1, "persistent_workers": False}


class SkippedLastBatch(Recipe):
    """Skips the batches that have no labels, and lowers the learning rate after each epoch."""

    batch_options: Mapping[str, Any] = {"shuffle": False}
    optional_samples = UNLABELED

    def prepare(self) -> None:
        x, y = TRAIN.tensors
        self.dataset = TensorDataset(x, y.index_fill(0, torch.tensor(sorted(UNLABELED)), NO_LABEL))
        self.scheduler = self.parts["scheduler"] = ExponentialLR(self.optimizer, 0.8)

    def skips(self, batch: Any) -> bool:
        return bool((batch[1] == NO_LABEL).all())

    def backward(self, team: Any, x: Tensor, y: Tensor) -> None:
        team.backward(self.loss(x, y), weight=(y != NO_LABEL).sum())

    def end_epoch(self, team: Any) -> None:
        self.scheduler.step()


class SkippedLastBatchWithWarmUp(SkippedLastBatch):
    """A second scheduler advances with every batch that is not skipped."""

    def prepare(self) -> None:
        super().prepare()
        self.warm_up = self.parts["warm_up"] = ExponentialLR(self.optimizer, 1.05)

    def update(self) -> None:
        super().update()
        self.warm_up.step()


class SkippedLastBatchWithScaler(SkippedLastBatch):
    def prepare(self) -> None:
        super().prepare()
        self.scaler = self.parts["scaler"] = torch.amp.GradScaler("cpu", init_scale=4.0)

    def update(self) -> None:
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()
