"""Recipes that change parameters or buffers before the backward pass has ended."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any, ClassVar

import torch
from support.team.recipes.base import HIDDEN, TRAIN, Recipe, WholeBatches, classifier, tagger
from support.team.recipes.losses import WeightedByTokens
from torch import Tensor, nn
from torch.ao.quantization import FakeQuantize
from torch.nn import functional as F
from torch.nn.utils import parametrizations


# ------------------------------------------------------------------------------ independent of the samples
class SpectralNormHook(Recipe):
    def prepare(self) -> None:
        nn.utils.spectral_norm(self.model.body)


class SpectralNormParametrization(Recipe):
    def prepare(self) -> None:
        parametrizations.spectral_norm(self.model.body)


class WeightNorm(Recipe):
    def create_model(self) -> nn.Module:
        model = classifier()
        parametrizations.weight_norm(model.body)
        return model


class Siamese(nn.Module):
    """An encoder and its moving average, which the forward pass updates as in MoCo."""

    def __init__(self) -> None:
        super().__init__()
        self.online = classifier()
        self.target = deepcopy(self.online).requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            for target, online in zip(self.target.parameters(), self.online.parameters(), strict=True):
                self.follow(target, online)
            keys = self.target(x.roll(1, 1))
        return -F.cosine_similarity(self.online(x), keys).mean()

    def follow(self, target: Tensor, online: Tensor) -> None:
        target.data = 0.8 * target.data + 0.2 * online.data


class InPlaceSiamese(Siamese):
    def follow(self, target: Tensor, online: Tensor) -> None:
        target.lerp_(online, 0.2)


class MomentumEncoder(Recipe):
    def create_model(self) -> nn.Module:
        return Siamese()

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return self.model(x)


class MomentumEncoderUpdatedInPlace(MomentumEncoder):
    def create_model(self) -> nn.Module:
        return InPlaceSiamese()


# ------------------------------------------------------------------------------ allowed to differ
class Rotary(nn.Module):
    """Rotates each sample by its position, from a cache that grows to the largest position so far."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("angles", torch.zeros(1), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        positions = (20 * x[:, 0].abs()).long()
        if positions.max() >= len(self.angles):
            angles = 0.1 * torch.arange(int(positions.max()) + 1, dtype=x.dtype)
            self.register_buffer("angles", angles, persistent=False)
        angles = self.angles[positions, None]
        return x * angles.cos() + x.roll(1, 1) * angles.sin()


class GrowingRotaryCache(Recipe):
    def create_model(self) -> nn.Module:
        return classifier(Rotary())


class BatchNorm(WholeBatches):
    """The running statistics are one member's, and do not affect training."""

    def create_model(self) -> nn.Module:
        return classifier(nn.BatchNorm1d(HIDDEN))

    def result(self) -> dict[str, Any]:
        return dict(self.model.named_parameters())


class RangeRecorder(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("largest", torch.zeros(()))

    def forward(self, x: Tensor) -> Tensor:
        self.largest.copy_(torch.maximum(self.largest, x.detach().abs().max()))
        return x


class BroadcastBuffers(Recipe):
    """The recorded range is one member's, and does not affect training."""

    team_options: ClassVar[Mapping[str, Any]] = {"broadcast_buffers": True}

    def create_model(self) -> nn.Module:
        return classifier(RangeRecorder())

    def result(self) -> dict[str, Any]:
        return dict(self.model.named_parameters())


# ------------------------------------------------------------------------------ changed by the samples
class Quantizer(nn.Module):
    """Replaces each vector with the nearest code. The codes follow their vectors, as in a VQ-VAE."""

    def __init__(self, updates_in_forward: bool) -> None:
        super().__init__()
        self.updates_in_forward = updates_in_forward
        self.register_buffer("codebook", torch.randn(8, HIDDEN))

    def forward(self, x: Tensor) -> Tensor:
        codes = self.codebook[torch.cdist(x, self.codebook).argmin(1)]
        if self.updates_in_forward:
            self.update(x)
        return x + (codes - x).detach()

    @torch.no_grad()
    def update(self, x: Tensor) -> None:
        nearest = torch.cdist(x, self.codebook).argmin(1)
        self.codebook.index_add_(0, nearest, x - self.codebook[nearest], alpha=0.05)


class Codebook(Recipe):
    def create_model(self) -> nn.Module:
        return classifier(Quantizer(updates_in_forward=True))


class CodebookUpdatedFromTheGlobalBatch(Recipe):
    def create_model(self) -> nn.Module:
        return classifier(Quantizer(updates_in_forward=False))

    def step(self, team: Any, batch: Any) -> None:
        super().step(team, batch)
        x, _ = TRAIN[team.global_indices]
        self.model.middle.update(self.model.body(x))


class QueueOfNegatives(WholeBatches):
    def prepare(self) -> None:
        self.model.register_buffer("queue", F.normalize(torch.randn(16, 3, dtype=torch.float64)))

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        queries, keys = F.normalize(self.model(x)), F.normalize(self.model(x.roll(1, 1))).detach()
        logits = torch.cat([(queries * keys).sum(1, keepdim=True), queries @ self.model.queue.T], 1)
        self.model.queue = torch.cat([self.model.queue[len(x) :], keys])
        return F.cross_entropy(5 * logits, torch.zeros_like(y))


class RunningCenter(nn.Module):
    """Subtracts a running mean during training too, as DINO and observation normalizers do."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("center", torch.zeros(HIDDEN))

    def forward(self, x: Tensor) -> Tensor:
        self.center.lerp_(x.detach().mean(0), 0.1)
        return x - self.center


class RunningNormalizer(Recipe):
    def create_model(self) -> nn.Module:
        return classifier(RunningCenter())


class QuantizationObserver(Recipe):
    def prepare(self) -> None:
        self.model.middle = FakeQuantize()  # it needs float32 buffers


class ActNormLayer(nn.Module):
    """Initializes its shift from the first batch, as in Glow."""

    def __init__(self) -> None:
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(HIDDEN))
        self.register_buffer("is_initialized", torch.tensor(False))

    def forward(self, x: Tensor) -> Tensor:
        if not self.is_initialized:
            self.shift.data.copy_(-x.mean(0))
            self.is_initialized.fill_(True)
        return x + self.shift


class ActNorm(Recipe):
    def create_model(self) -> nn.Module:
        return classifier(ActNormLayer())


class ActNormInitializedBeforeTheLoop(ActNorm):
    @torch.no_grad()
    def prepare(self) -> None:
        self.model(TRAIN.tensors[0])


class EmbeddingWithMaxNorm(WeightedByTokens):
    """The forward pass shrinks the rows that it looks up."""

    def create_model(self) -> nn.Module:
        return tagger(max_norm=1.0)


class EmbeddingShrunkAfterTheStep(WeightedByTokens):
    def update(self) -> None:
        super().update()
        self.model.words.weight.data.renorm_(2, 0, 1.0)


# ------------------------------------------------------------------------------ moved for one pass
class WeightNoise(Recipe):
    def backward(self, team: Any, x: Tensor, y: Tensor) -> None:
        offsets = self.offsets(team, x, y)
        self.move(offsets, 1)
        team.backward(self.loss(x, y))
        self.move(offsets, -1)

    def offsets(self, team: Any, x: Tensor, y: Tensor) -> list[Tensor]:
        return [0.05 * torch.randn_like(weight) for weight in self.model.parameters()]

    @torch.no_grad()
    def move(self, offsets: list[Tensor], sign: int) -> None:
        for weight, offset in zip(self.model.parameters(), offsets, strict=True):
            weight.add_(offset, alpha=sign)


class WeightNoiseOnCopies(Recipe):
    def backward(self, team: Any, x: Tensor, y: Tensor) -> None:
        generator = torch.Generator().manual_seed(team.step)
        noisy = {
            name: weight + 0.05 * torch.randn(weight.shape, generator=generator)
            for name, weight in self.model.named_parameters()
        }
        team.backward(F.cross_entropy(torch.func.functional_call(self.model, noisy, x), y))


class Sam(WeightNoise):
    """Sharpness-aware minimization, which takes the gradient at weights that were moved uphill."""

    def offsets(self, team: Any, x: Tensor, y: Tensor) -> list[Tensor]:
        gradients = self.first_gradients(team, self.loss(x, y))
        norm = nn.utils.parameters_to_vector(gradients).norm()
        return [0.05 * gradient / norm for gradient in gradients]

    def first_gradients(self, team: Any, loss: Tensor) -> list[Tensor]:
        return list(torch.autograd.grad(loss, list(self.model.parameters())))


class SamWithNoSync(Sam):
    def first_gradients(self, team: Any, loss: Tensor) -> list[Tensor]:
        with team.no_sync():
            loss.backward()
        gradients = [weight.grad for weight in self.model.parameters()]
        self.optimizer.zero_grad()
        return gradients
