"""Recipes that change which parameters a model has, or which of them it trains."""

from __future__ import annotations

from typing import Any

import torch
from support.team.recipes.base import (
    CLASSES,
    FIRST_PHASE_EPOCHS,
    HIDDEN,
    VOCABULARY,
    Recipe,
    ends_first_phase,
    tagger,
)
from support.team.recipes.losses import WeightedByTokens
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils import prune


class Unfreezing(Recipe):
    def create_optimizer(self) -> Any:
        self.model.body.requires_grad_(False)
        return torch.optim.SGD(self.model.head.parameters(), lr=0.1, momentum=0.9)

    def end_epoch(self, team: Any) -> None:
        if ends_first_phase(team):
            self.model.body.requires_grad_(True)
            self.train_body()

    def train_body(self) -> None:
        self.optimizer.add_param_group({"params": self.model.body.parameters(), "lr": 0.05})


class UnfreezingWithNewOptimizer(Unfreezing):
    def train_body(self) -> None:
        self.optimizer = torch.optim.RMSprop(self.model.parameters(), lr=0.01)


class LayerwiseFreezing(Recipe):
    def end_epoch(self, team: Any) -> None:
        list(self.model.parameters())[team.epoch].requires_grad_(False)


class Pruning(Recipe):
    def end_epoch(self, team: Any) -> None:
        if team.epoch + 1 >= FIRST_PHASE_EPOCHS:
            prune.l1_unstructured(self.model.body, "weight", amount=0.2)


class PruningWithMaskFromTheStart(Recipe):
    """Updates the mask in place."""

    def prepare(self) -> None:
        prune.identity(self.model.body, "weight")

    def end_epoch(self, team: Any) -> None:
        magnitudes = self.model.body.weight_orig.detach().abs()
        self.model.body.weight_mask.mul_(magnitudes > magnitudes.quantile(0.1 * team.epoch))


class PruningPreparedWithIdentity(Pruning, PruningWithMaskFromTheStart):
    """Each call of ``prune`` replaces the mask with one of the same name and shape."""


class GrownEmbedding(WeightedByTokens):
    def end_epoch(self, team: Any) -> None:
        if ends_first_phase(team):
            old = self.model.words.weight.detach()
            self.model.words = nn.Embedding.from_pretrained(torch.cat([old, old[:2]]), freeze=False)
            self.optimizer.add_param_group({"params": self.model.words.parameters()})


class TiedWeights(WeightedByTokens):
    def create_model(self) -> nn.Module:
        model = tagger()
        model.head = nn.Linear(HIDDEN, VOCABULARY, bias=False)
        model.head.weight = model.words.weight
        return model


class AddedHead(Recipe):
    def create_model(self) -> nn.Module:
        return nn.ModuleDict({"network": super().create_model()})

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        features = self.model.network[:-1](x)
        logits = self.model.network.head(features)
        if "second_head" in self.model:
            logits = logits + self.model.second_head(features)
        return F.cross_entropy(logits, y)

    def add_head(self) -> None:
        self.model["second_head"] = nn.Linear(HIDDEN, CLASSES, bias=False).double()
        nn.init.zeros_(self.model.second_head.weight)

    def end_epoch(self, team: Any) -> None:
        if ends_first_phase(team):
            self.add_head()
            self.optimizer.add_param_group({"params": self.model.second_head.parameters()})


class HeadFrozenUntilNeeded(AddedHead):
    def prepare(self) -> None:
        self.add_head()
        self.model.second_head.requires_grad_(False)

    def end_epoch(self, team: Any) -> None:
        if ends_first_phase(team):
            self.model.second_head.requires_grad_(True)
            self.optimizer.add_param_group({"params": self.model.second_head.parameters()})
