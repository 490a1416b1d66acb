"""The objects that a script has prepared or registered, as the parts of a team's shared state."""

from __future__ import annotations

import math
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from frogzmq.errors import ConfigError
from frogzmq.integrations.options import TeamOptions
from frogzmq.team.state.preflight import schedulers_left_out

MAX_RESET_BYTES = 1 << 20  # a larger state, such as averaged weights, is not copied for `Registered.reset`


class EpochLoss:
    """The mean loss of the latest epoch's steps. It is shared, so it includes the steps before a join.

    Attributes:
        epoch: The epoch of the latest step.
        was_loaded: Set whenever the team replaces the state.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self.was_loaded = False
        self._total = 0.0
        self._steps = 0

    @property
    def mean(self) -> float:
        return self._total / self._steps if self._steps else math.nan

    def add(self, epoch: int, loss: float, weight: int) -> None:
        if epoch != self.epoch:
            self.epoch, self._total, self._steps = epoch, 0.0, 0
        if math.isfinite(loss):
            self._total += loss * weight
            self._steps += weight

    def state_dict(self) -> dict[str, Any]:
        return {"epoch": self.epoch, "total": self._total, "steps": self._steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.epoch, self._total, self._steps = state["epoch"], state["total"], state["steps"]
        self.was_loaded = True


class Registered:
    """An object from ``register_for_checkpointing``.

    Attributes:
        held: If set, the state that the team reads instead of the object's.
    """

    def __init__(self, wrapped: Any) -> None:
        self.wrapped = wrapped
        self.held: Any = None
        state = wrapped.state_dict()
        size = sum(leaf.nbytes for leaf in tree_leaves(state) if isinstance(leaf, Tensor))
        self._initial = deepcopy(state) if size <= MAX_RESET_BYTES else None

    def state_dict(self) -> Any:
        held = self.held
        return self.wrapped.state_dict() if held is None else held

    def load_state_dict(self, state: Any) -> None:
        self.wrapped.load_state_dict(state)

    def reset(self) -> None:
        """Load the state from before training, in which an early stopping counter cannot run out."""
        if self._initial is not None:
            self.wrapped.load_state_dict(deepcopy(self._initial))


@dataclass
class Prepared:
    """What the script has passed to the accelerator, without Accelerate's wrappers."""

    models: list[nn.Module] = field(default_factory=list)
    optimizer: Any = None
    schedulers: list[Any] = field(default_factory=list)
    registered: list[Any] = field(default_factory=list)


class Parts:
    """The shared state of a script, and its team. With DiLoCo, the team shares only ``model``.

    Attributes:
        unshared: The prepared models that are neither trained nor registered, by their names in messages.
    """

    def __init__(self, prepared: Prepared, options: TeamOptions, scaler: Any) -> None:
        if prepared.optimizer is None:
            raise ConfigError("TeamAccelerator: There is no team before prepare() has got an optimizer.")
        _reject_unprepared_schedulers(prepared)
        self.optimizer = prepared.optimizer
        self.model = _trained_model(prepared)
        self.epoch_loss = EpochLoss()
        known = {id(item) for item in (prepared.optimizer, *prepared.models, *prepared.schedulers)}
        others = [item for item in prepared.registered if id(_unwrapped(item)) not in known]
        # A prepared model that is not trained, such as an EMA, comes last. Checkpoints number these objects.
        untrained = [model for model in prepared.models if model not in self.model.modules()]
        others += [model for model in untrained if any(model is item for item in prepared.registered)]
        self._registered = list(map(Registered, others))
        states = [part.state_dict() for part in self._registered]
        shared = {leaf.data_ptr() for leaf in tree_leaves(states) if type(leaf) is Tensor}
        self.unshared = {
            f"The prepared {type(model).__name__} (model {prepared.models.index(model) + 1})": model
            for model in untrained
            if shared.isdisjoint(weight.data_ptr() for weight in model.parameters())
        }
        parts = {f"scheduler{index or ''}": part for index, part in enumerate(prepared.schedulers)}
        parts |= {f"registered{index}": part for index, part in enumerate(self._registered)}
        self.team = options.create_team(
            self.model, self.optimizer, scaler=scaler, epoch_loss=self.epoch_loss, **parts
        )

    def protect(self) -> Callable[[], None]:
        """Save the buffers, hyperparameters and registered objects. Return a function that restores them.

        Until then, the team reads the saved state of the registered objects. Calls can be nested.
        """
        persistent = self.model.state_dict().keys()
        buffers = {name: value.clone() for name, value in self.model.named_buffers() if name in persistent}
        groups = [(group, dict(group)) for group in self.optimizer.param_groups]
        states = [(part, deepcopy(part.wrapped.state_dict()), part.held) for part in self._registered]
        for part, state, held in states:
            part.held = state if held is None else held

        def restore() -> None:
            for name, buffer in buffers.items():
                self.model.get_buffer(name).detach().copy_(buffer)
            for group, values in groups:
                group.update(values)
            for part, state, held in states:
                part.load_state_dict(deepcopy(state))
                part.held = held

        return restore

    def reset_registered(self) -> None:
        for part in self._registered:
            part.reset()


def _unwrapped(value: Any) -> Any:
    """Return the scheduler or optimizer inside one of Accelerate's wrappers, or else ``value``."""
    if hasattr(value, "gradient_state"):
        return getattr(value, "scheduler", None) or getattr(value, "optimizer", value)
    return value


def _trained_model(prepared: Prepared) -> nn.Module:
    """Return the prepared models that the optimizer trains. Others, such as a teacher, are not shared."""
    trained = {parameter for group in prepared.optimizer.param_groups for parameter in group["params"]}
    models = [model for model in prepared.models if not trained.isdisjoint(model.parameters())]
    if not trained <= {parameter for model in models for parameter in model.parameters()}:
        raise ConfigError(
            "TeamAccelerator: The optimizer has parameters that are not in a prepared model, so their "
            "gradients would not be averaged. Pass all modules that it trains to prepare()."
        )
    return models[0] if len(models) == 1 else nn.ModuleList(models)


def _reject_unprepared_schedulers(prepared: Prepared) -> None:
    if left_out := schedulers_left_out(prepared.optimizer, prepared.schedulers):
        raise ConfigError(
            f"TeamAccelerator: The optimizer's {type(left_out[0]).__name__} was not prepared, so a member "
            "that joins late would have the wrong learning rate. Add "
            "`scheduler = accelerator.prepare(scheduler)`."
        )
