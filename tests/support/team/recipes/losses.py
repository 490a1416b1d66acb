"""Recipes that differ in their loss, or in how they run its backward pass."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import torch
from support.team.recipes.base import (
    CLASSES,
    FEATURES,
    PADDING,
    TOKENS,
    MicroBatches,
    Recipe,
    WholeBatches,
    tagger,
)
from support.team.scripted import current_member
from torch import Tensor, nn
from torch.nn import functional as F

CLASS_WEIGHTS = torch.tensor([1.0, 9.0, 0.3], dtype=torch.float64)


# ------------------------------------------------------------------------------ class weights
class ClassWeights(Recipe):
    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(self.model(x), y, weight=CLASS_WEIGHTS)


class ClassWeightsTimesConstant(Recipe):
    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return 0.5 * F.nll_loss(self.model(x).log_softmax(1), y, weight=CLASS_WEIGHTS)


class ClassWeightsInMicroBatches(MicroBatches, ClassWeights):
    pass


class ClassWeightsInWholeBatches(WholeBatches, ClassWeights):
    pass


class ClassWeightsWithPlainBackward(ClassWeights):
    def backward(self, team: Any, x: Tensor, y: Tensor) -> None:
        self.loss(x, y).backward()


class ClassWeightsPlusPenalty(ClassWeights):
    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return super().loss(x, y) + 0.1 * self.model.head.weight.square().sum()


class ClassWeightsPlusPenaltyWithWeight(ClassWeightsPlusPenalty):
    def backward(self, team: Any, x: Tensor, y: Tensor) -> None:
        team.backward(self.loss(x, y), weight=CLASS_WEIGHTS[y].sum())


class ClassWeightsPlusPenaltyInWholeBatches(WholeBatches, ClassWeightsPlusPenalty):
    pass


class PositiveWeights(Recipe):
    """Unlike class weights, these do not change the denominator."""

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        targets = F.one_hot(y, CLASSES).double()
        return F.binary_cross_entropy_with_logits(self.model(x), targets, pos_weight=CLASS_WEIGHTS)


class FocalLoss(Recipe):
    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        losses = F.cross_entropy(self.model(x), y, weight=CLASS_WEIGHTS, reduction="none")
        return ((1 - torch.exp(-losses)).square() * losses).mean()


# ------------------------------------------------------------------------------ padding
class IgnoreIndex(Recipe):
    dataset = TOKENS

    def create_model(self) -> nn.Module:
        return tagger()

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(self.model(x).flatten(0, 1), y.flatten(), ignore_index=PADDING)


class IgnoreIndexWithClassesInTheMiddle(IgnoreIndex):
    """PyTorch computes this shape, which segmentation has too, with another kernel."""

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(self.model(x).transpose(1, 2), y, ignore_index=PADDING)


class WeightedByTokens(IgnoreIndex):
    def backward(self, team: Any, x: Tensor, y: Tensor) -> None:
        team.backward(self.loss(x, y), weight=(y != PADDING).sum())


class LabelSmoothing(Recipe):
    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(self.model(x), y, label_smoothing=0.1)


class PaddedLabelSmoothing(IgnoreIndex):
    """PyTorch computes this as a compound loss."""

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        logits = self.model(x).flatten(0, 1)
        return F.cross_entropy(logits, y.flatten(), ignore_index=PADDING, label_smoothing=0.1)


class PaddedLabelSmoothingWithWeight(WeightedByTokens, PaddedLabelSmoothing):
    pass


class MaskedMean(IgnoreIndex):
    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        losses = F.cross_entropy(self.model(x).transpose(1, 2), y, reduction="none")
        mask = y != PADDING
        return (losses * mask).sum() / mask.sum()


class MaskedMeanWithWeight(WeightedByTokens, MaskedMean):
    pass


# ------------------------------------------------------------------------------ sums
class SummedCrossEntropy(Recipe):
    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(self.model(x), y, reduction="sum")

    def create_optimizer(self) -> Any:
        return torch.optim.SGD(self.model.parameters(), lr=0.01)


class SummedSquaredError(SummedCrossEntropy):
    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return F.mse_loss(self.model(x), F.one_hot(y, CLASSES).double(), reduction="sum")


class SumDividedByBatchSize(SummedCrossEntropy):
    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return super().loss(x, y) / len(x)


class Distillation(Recipe):
    """The teacher never changes, so it is not passed to the team."""

    def prepare(self) -> None:
        self.teacher = nn.Linear(FEATURES, CLASSES).double()

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        with torch.no_grad():
            targets = (self.teacher(x) / 2).softmax(1)
        return F.kl_div((self.model(x) / 2).log_softmax(1), targets, reduction="batchmean") * 4


class DistillationPlusLabels(Distillation):
    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return 0.7 * super().loss(x, y) + 0.3 * F.cross_entropy(self.model(x), y)


# ------------------------------------------------------------------------------ other backward passes
class InBatchNegatives(WholeBatches):
    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        queries, keys = F.normalize(self.model(x)), F.normalize(self.model(x.roll(1, 1)))
        return F.cross_entropy(5 * queries @ keys.T, torch.arange(len(x)))


class GradientPenalty(Recipe):
    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        logits = self.model(x.requires_grad_())
        (slopes,) = torch.autograd.grad(logits[:, 0].sum(), x, create_graph=True)
        return F.cross_entropy(logits, y) + (slopes.norm(dim=1) - 1).square().mean()


class ManualAccumulation(Recipe):
    def backward(self, team: Any, x: Tensor, y: Tensor) -> None:
        parts = torch.arange(len(x)).split(3)
        for part in parts:
            with nullcontext() if part is parts[-1] else team.no_sync():
                (self.loss(x[part], y[part]) * len(part) / len(x)).backward()


class AdversarialTraining(Recipe):
    """A short-lived optimizer perturbs the input. Its backward passes leave the model's gradients alone."""

    def backward(self, team: Any, x: Tensor, y: Tensor) -> None:
        delta = torch.zeros_like(x, requires_grad=True)
        attacker = torch.optim.Adam([delta], lr=0.05, maximize=True)
        for _ in range(2):
            attacker.zero_grad()
            self.backward_to_input(F.cross_entropy(self.model(x + delta), y, reduction="sum"), delta)
            attacker.step()
        self.optimizer.zero_grad()
        team.backward(self.loss(x + delta.detach(), y))

    def backward_to_input(self, loss: Tensor, delta: Tensor) -> None:
        loss.backward(inputs=[delta])


class AdversarialTrainingWithFullBackward(AdversarialTraining):
    def backward_to_input(self, loss: Tensor, delta: Tensor) -> None:
        loss.backward()


class BrokenGpu(Recipe):
    """The machine b computes NaN from any sample."""

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        member = current_member()
        if member is not None and member.machine == "b":
            x = x * torch.nan
        return super().loss(x, y)
