"""The plain training script that all other recipes vary, and their data."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import Dataset, TensorDataset

SAMPLES = 40
BATCH_SIZE = 12  # an epoch has three full batches, and one of four samples
EPOCHS = 4
FIRST_PHASE_EPOCHS = 2  # recipes that change during training do so after this many epochs
FEATURES = 4
HIDDEN = 6
CLASSES = 3
VOCABULARY = 5
LENGTH = 6
PADDING = 0

_generator = torch.Generator().manual_seed(0)


def _classification_data(samples: int) -> TensorDataset:
    x = torch.randn(samples, FEATURES, dtype=torch.float64, generator=_generator)
    noise = torch.randn(samples, CLASSES, dtype=torch.float64, generator=_generator)
    return TensorDataset(x, (x[:, :CLASSES] + noise).argmax(1))


def _token_data() -> TensorDataset:
    """Return sequences, and labels that are padded to the same length."""
    tokens, labels = torch.randint(1, VOCABULARY, (2, SAMPLES, LENGTH), generator=_generator)
    lengths = torch.randint(1, LENGTH + 1, (SAMPLES, 1), generator=_generator)
    return TensorDataset(tokens, labels.masked_fill(torch.arange(LENGTH) >= lengths, PADDING))


TRAIN = _classification_data(SAMPLES)
VALIDATION = _classification_data(23)
TOKENS = _token_data()


def classifier(middle: nn.Module | None = None) -> nn.Sequential:
    body, head = nn.Linear(FEATURES, HIDDEN), nn.Linear(HIDDEN, CLASSES)
    return nn.Sequential(OrderedDict(body=body, middle=middle or nn.Identity(), tanh=nn.Tanh(), head=head))


def tagger(**embedding_options: Any) -> nn.Sequential:
    words, head = nn.Embedding(VOCABULARY, HIDDEN, **embedding_options), nn.Linear(HIDDEN, VOCABULARY)
    return nn.Sequential(OrderedDict(words=words, tanh=nn.Tanh(), head=head))


def ends_first_phase(team: Any) -> bool:
    return team.epoch == FIRST_PHASE_EPOCHS - 1


class Recipe:
    """A training script: a classifier, SGD with momentum, and a mean cross-entropy.

    Subclasses override what their script does differently. The argument ``team`` of the methods is a
    ``Team``, or the ``OneProcess`` of the stock loop.

    Args:
        best_weights: ``BestWeights``, or the class that replaces it in the stock loop.

    Attributes:
        team_options: Further arguments of ``Team``.
        batch_options: Further arguments of ``Team.batches``.
        optional_samples: The samples that an epoch may leave out.
        parts: The objects that the script passes to ``Team`` after the model and the optimizer.
    """

    dataset: Dataset = TRAIN
    team_options: ClassVar[Mapping[str, Any]] = {}
    batch_options: Mapping[str, Any] = {}
    optional_samples: frozenset[int] = frozenset()

    def __init__(self, best_weights: type) -> None:
        torch.manual_seed(0)
        self.best_weights = best_weights
        self.model = self.create_model().double()
        self.optimizer = self.create_optimizer()
        self.parts: dict[str, Any] = {}
        self.prepare()

    def create_model(self) -> nn.Module:
        return classifier()

    def create_optimizer(self) -> Any:
        return torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)

    def prepare(self) -> None:
        """Run the rest of the code before the loop."""

    def skips(self, batch: Any) -> bool:
        """Return whether the loop skips this batch with ``continue``."""
        return False

    def step(self, team: Any, batch: Any) -> None:
        """Run the body of the loop."""
        self.backward(team, *batch)
        self.update()

    def backward(self, team: Any, x: Tensor, y: Tensor) -> None:
        team.backward(self.loss(x, y))

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(self.model(x), y)

    def update(self) -> None:
        self.optimizer.step()
        self.optimizer.zero_grad()

    def end_epoch(self, team: Any) -> None:
        """Run the code that follows the inner loop of a stock script."""

    def result(self) -> dict[str, Any]:
        """Run the code after the loop, and return all that must equal a single process's."""
        modules = {name: part for name, part in self.parts.items() if isinstance(part, nn.Module)}
        return {
            "model": self.model.state_dict(),
            "other modules": {name: module.state_dict() for name, module in modules.items()},
            "learning rates": [group["lr"] for group in self.optimizer.param_groups],
        }


class MicroBatches(Recipe):
    batch_options: Mapping[str, Any] = {"micro_batch_size": 4}

    def step(self, team: Any, batch: Any) -> None:
        for x, y in batch:
            self.backward(team, x, y)
        self.update()


class WholeBatches(MicroBatches):
    batch_options: Mapping[str, Any] = {"micro_batch_size": 4, "whole_batches": True}
