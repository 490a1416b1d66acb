"""Recipes that differ in their optimizers, schedulers and averages."""

from __future__ import annotations

from typing import Any

import torch
from support.team.recipes.base import CLASSES, FEATURES, HIDDEN, VALIDATION, Recipe, classifier
from torch import Tensor, nn
from torch.nn import functional as F
from torch.optim.lr_scheduler import LambdaLR, ReduceLROnPlateau
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

LARGEST_SCALE = 1024


class WeightClipping(Recipe):
    def update(self) -> None:
        super().update()
        for weight in self.model.parameters():
            weight.data.clamp_(-0.4, 0.4)


class SeveralOptimizers(Recipe):
    def create_optimizer(self) -> Any:
        return torch.optim.SGD(self.model.body.parameters(), lr=0.1, momentum=0.9)

    def prepare(self) -> None:
        self.second = self.parts["second"] = torch.optim.RMSprop(self.model.head.parameters(), lr=0.01)

    def update(self) -> None:
        super().update()
        self.second.step()
        self.second.zero_grad()


class SecondOptimizerLeftOut(SeveralOptimizers):
    def prepare(self) -> None:
        super().prepare()
        del self.parts["second"]


# ------------------------------------------------------------------------------ parameters of the loss
class CenterLoss(Recipe):
    """The class centers are outside the model, and have their own optimizer."""

    def prepare(self) -> None:
        self.centers = nn.Parameter(torch.randn(CLASSES, HIDDEN, dtype=torch.float64))
        self.center_optimizer = torch.optim.RMSprop([self.centers], lr=0.05)

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        features = self.model[:-1](x)
        return F.cross_entropy(self.model.head(features), y) + 0.1 * F.mse_loss(features, self.centers[y])

    def update(self) -> None:
        super().update()
        self.center_optimizer.step()
        self.center_optimizer.zero_grad()


class CenterLossInTheModel(CenterLoss):
    def prepare(self) -> None:
        super().prepare()
        self.model.centers = self.centers
        self.parts["center_optimizer"] = self.center_optimizer


class LearnedTemperature(Recipe):
    """The temperature is in the model's optimizer, but not in the model."""

    def prepare(self) -> None:
        self.temperature = nn.Parameter(torch.ones((), dtype=torch.float64))
        self.optimizer.add_param_group({"params": [self.temperature]})

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(self.model(x) / self.temperature, y)


class LearnedTemperatureInTheModel(LearnedTemperature):
    def prepare(self) -> None:
        super().prepare()
        self.model.temperature = self.temperature


# ------------------------------------------------------------------------------ custom optimizers
class LookaheadWrapper:
    """Steps an inner optimizer, and pulls the weights back toward a slow copy after every third step."""

    def __init__(self, inner: torch.optim.Optimizer) -> None:
        self._inner = inner
        self._weights = inner.param_groups[0]["params"]
        self._slow = [weight.detach().clone() for weight in self._weights]
        self._steps = 0

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return self._inner.param_groups

    @torch.no_grad()
    def step(self) -> None:
        self._inner.step()
        self._steps += 1
        if self._steps % 3 == 0:
            for slow, weight in zip(self._slow, self._weights, strict=True):
                weight.copy_(slow.lerp_(weight, 0.5))

    def zero_grad(self) -> None:
        self._inner.zero_grad()

    def state_dict(self) -> dict[str, Any]:
        return {"inner": self._inner.state_dict(), "slow": self._slow, "steps": self._steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._inner.load_state_dict(state["inner"])
        self._slow = [slow.clone() for slow in state["slow"]]
        self._steps = state["steps"]


class Lookahead(Recipe):
    def create_optimizer(self) -> Any:
        return LookaheadWrapper(super().create_optimizer())


class ScheduleFreeSgd(torch.optim.Optimizer):
    """Trains at a point between the iterate and its average. ``eval`` moves the weights to the average."""

    BETA = 0.9

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {"lr": 0.2, "steps": 0, "is_training": True})

    def train(self) -> None:
        self._set_mode(True, 1 - self.BETA)

    def eval(self) -> None:
        self._set_mode(False, 1 - 1 / self.BETA)

    @torch.no_grad()
    def _set_mode(self, is_training: bool, toward_iterate: float) -> None:
        (group,) = self.param_groups
        if group["is_training"] != is_training:
            group["is_training"] = is_training
            for weight, state in self.state.items():
                weight.lerp_(state["iterate"], toward_iterate)

    @torch.no_grad()
    def step(self) -> None:
        (group,) = self.param_groups
        group["steps"] += 1
        share = 1 / group["steps"]
        for weight in group["params"]:
            iterate = self.state[weight].setdefault("iterate", weight.clone())
            weight.lerp_(iterate, share).add_(weight.grad, alpha=group["lr"] * (self.BETA * (1 - share) - 1))
            iterate.sub_(weight.grad, alpha=group["lr"])


class ScheduleFree(Recipe):
    def create_optimizer(self) -> Any:
        return ScheduleFreeSgd(self.model.parameters())

    def prepare(self) -> None:
        self.best = self.parts["best"] = self.best_weights(self.model)

    def end_epoch(self, team: Any) -> None:
        self.optimizer.eval()
        self.validate(team)
        self.optimizer.train()

    def validate(self, team: Any) -> None:
        self.best.update(team.evaluate(VALIDATION, lambda batch: self.loss(*batch)))

    def result(self) -> dict[str, Any]:
        return super().result() | {"score": self.best.score}


class ScheduleFreeSwitchedBeforeTheForwardPass(ScheduleFree):
    def step(self, team: Any, batch: Any) -> None:
        self.optimizer.train()
        super().step(team, batch)

    def end_epoch(self, team: Any) -> None:
        self.optimizer.eval()
        self.validate(team)


# ------------------------------------------------------------------------------ everything at once
class FullRecipe(Recipe):
    """Two optimizers, a scaler that overflows, clipping, two schedulers, EMA, SWA and the best weights."""

    def create_optimizer(self) -> Any:
        return torch.optim.AdamW(self.model.body.parameters(), lr=0.05)

    def prepare(self) -> None:
        self.second = torch.optim.SGD(self.model.head.parameters(), lr=0.2, momentum=0.9)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=LARGEST_SCALE, growth_interval=3)
        self.warm_up = LambdaLR(self.second, lambda step: min(1, (step + 1) / 12))
        self.plateau = ReduceLROnPlateau(self.optimizer, factor=0.5, patience=0, threshold=0.2)
        self.ema = AveragedModel(self.model, multi_avg_fn=get_ema_multi_avg_fn(0.8))
        self.swa = AveragedModel(self.model)
        self.best = self.best_weights(self.ema)
        names = ["second", "scaler", "warm_up", "plateau", "ema", "swa", "best"]
        self.parts = {name: getattr(self, name) for name in names}

    def backward(self, team: Any, x: Tensor, y: Tensor) -> None:
        logits = self.model(x)
        if self.scaler.get_scale() > LARGEST_SCALE:  # as float16 would overflow
            logits.register_hook(lambda gradient: gradient * torch.inf)
        team.backward(F.cross_entropy(logits, y))

    def update(self) -> None:
        scale = self.scaler.get_scale()
        self.scaler.unscale_(self.optimizer)
        self.scaler.unscale_(self.second)
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
        self.scaler.step(self.optimizer)
        self.scaler.step(self.second)
        self.scaler.update()
        self.model.zero_grad()
        if self.scaler.get_scale() >= scale:
            self.warm_up.step()
            self.ema.update_parameters(self.model)

    def end_epoch(self, team: Any) -> None:
        self.plateau.step(team.evaluate(VALIDATION, lambda batch: self.loss(*batch)))
        self.swa.update_parameters(self.model)
        self.best.update(
            team.evaluate(VALIDATION, lambda batch: F.cross_entropy(self.ema(batch[0]), batch[1]))
        )

    def result(self) -> dict[str, Any]:
        self.best.restore()
        return super().result() | {"scale": self.scaler.get_scale(), "score": self.best.score}


class WarmUpLeftOut(FullRecipe):
    def prepare(self) -> None:
        super().prepare()
        del self.parts["warm_up"]


class PlateauLeftOut(FullRecipe):
    def prepare(self) -> None:
        super().prepare()
        del self.parts["plateau"]


class LinearDecay(Recipe):
    def prepare(self) -> None:
        self.scheduler = self.parts["scheduler"] = LambdaLR(self.optimizer, lambda step: 1 - step / 20)

    def update(self) -> None:
        super().update()
        self.scheduler.step()


class LinearDecayLeftOut(LinearDecay):
    def prepare(self) -> None:
        super().prepare()
        del self.parts["scheduler"]


# ------------------------------------------------------------------------------ GANs
class Gan(Recipe):
    """Steps the critic, and then runs the generator's backward pass. One module holds both networks."""

    def create_model(self) -> nn.Module:
        self.generator, self.critic = nn.Linear(FEATURES, FEATURES), classifier().double()
        return nn.ModuleDict({"generator": self.generator, "critic": self.critic})

    def create_optimizer(self) -> Any:
        return torch.optim.SGD(self.generator.parameters(), lr=0.1)

    def prepare(self) -> None:
        self.critic_optimizer = torch.optim.RMSprop(self.critic.parameters(), lr=0.01)
        self.parts["critic_optimizer"] = self.critic_optimizer

    def step(self, team: Any, batch: Any) -> None:
        real = batch[0]
        fake = self.generator(real.sin())
        self.critic_optimizer.zero_grad()
        self.critic_backward(team, self.critic_loss(real, fake))
        self.critic_optimizer.step()
        team.backward(F.softplus(-self.critic(fake)).mean())
        self.update()

    def critic_loss(self, real: Tensor, fake: Tensor) -> Tensor:
        return F.softplus(-self.critic(real)).mean() + F.softplus(self.critic(fake.detach())).mean()

    def critic_backward(self, team: Any, loss: Tensor) -> None:
        loss.backward()


class GanWithNoSync(Gan):
    def critic_backward(self, team: Any, loss: Tensor) -> None:
        with team.no_sync():
            loss.backward()


class GanWithCriticLeftOut(Gan):
    def prepare(self) -> None:
        super().prepare()
        self.model = self.generator
        self.parts = {}


class GanWithCriticBesideTheModel(Gan):
    def prepare(self) -> None:
        super().prepare()
        self.model = self.generator
        self.parts["critic"] = self.critic


class GanWithSimultaneousSteps(Gan):
    def step(self, team: Any, batch: Any) -> None:
        real = batch[0]
        fake = self.generator(real.sin())
        constants = {name: weight.detach() for name, weight in self.critic.named_parameters()}
        generator_loss = F.softplus(-torch.func.functional_call(self.critic, constants, fake)).mean()
        team.backward(self.critic_loss(real, fake) + generator_loss)
        self.critic_optimizer.step()
        self.critic_optimizer.zero_grad()
        self.update()
