"""Recipes that validate, and keep their best weights."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import torch
from support.team.recipes.base import VALIDATION, Recipe, classifier
from torch import Tensor, nn
from torch.nn import functional as F
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn


def area_under_curve(scores: Tensor, labels: Tensor) -> float:
    """Return the AUC of the first class against the others."""
    return (scores[labels == 0, None] > scores[labels != 0]).double().mean().item()


class BestEpoch(Recipe):
    """The learning rate is so high that the last weights are not the best."""

    def create_optimizer(self) -> Any:
        return torch.optim.SGD(self.model.parameters(), lr=1.0, momentum=0.9)

    def prepare(self) -> None:
        self.best = self.parts["best"] = self.best_weights(self.model)

    def end_epoch(self, team: Any) -> None:
        self.best.update(self.score(team))

    def score(self, team: Any) -> float:
        return team.evaluate(VALIDATION, lambda batch: F.cross_entropy(self.logits(batch[0]), batch[1]))

    def logits(self, x: Tensor) -> Tensor:
        return self.model(x)

    def result(self) -> dict[str, Any]:
        self.best.restore()
        return super().result() | {"score": self.best.score}


class EvaluationEveryFourSteps(BestEpoch):
    def step(self, team: Any, batch: Any) -> None:
        super().step(team, batch)
        if (team.step + 1) % 4 == 0:
            self.best.update(self.score(team))

    def end_epoch(self, team: Any) -> None:
        pass


class AucFromPredict(BestEpoch):
    def prepare(self) -> None:
        self.best = self.parts["best"] = self.best_weights(self.model, metric="auc", mode="max")

    def score(self, team: Any) -> float:
        scores = team.predict(VALIDATION, lambda batch: self.model(batch[0])[:, 0])
        return area_under_curve(scores, VALIDATION.tensors[1])


class AucCollectedInEvaluate(AucFromPredict):
    """Each member collects only the predictions of its own share."""

    def score(self, team: Any) -> float:
        scores, labels = [torch.zeros(0)], [torch.zeros(0)]

        def validate(batch: Any) -> Tensor:
            logits = self.model(batch[0])
            scores.append(logits[:, 0])
            labels.append(batch[1])
            return F.cross_entropy(logits, batch[1])

        team.evaluate(VALIDATION, validate)
        return area_under_curve(torch.cat(scores), torch.cat(labels))


class MeanTeacher(BestEpoch):
    """The model holds a frozen moving average of the student, which is validated."""

    def create_model(self) -> nn.Module:
        student = classifier()
        return nn.ModuleDict({"student": student, "teacher": deepcopy(student).requires_grad_(False)})

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(self.model.student(x), y)

    @torch.no_grad()
    def update(self) -> None:
        super().update()
        pairs = zip(self.model.teacher.parameters(), self.model.student.parameters(), strict=True)
        for average, weight in pairs:
            average.lerp_(weight, 0.5)

    def logits(self, x: Tensor) -> Tensor:
        return self.model.teacher(x)


class EmaCopyWithDropout(BestEpoch):
    """Only the copy has dropout, because random numbers in training would differ from the stock loop's."""

    def prepare(self) -> None:
        self.ema = self.parts["ema"] = AveragedModel(self.model, multi_avg_fn=get_ema_multi_avg_fn(0.5))
        self.ema.module.middle = nn.Dropout(0.5)
        self.best = self.parts["best"] = self.best_weights(self.ema)

    def update(self) -> None:
        super().update()
        self.ema.update_parameters(self.model)

    def logits(self, x: Tensor) -> Tensor:
        return self.ema(x)
