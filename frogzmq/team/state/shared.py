"""The state that a team keeps equal on all members: the model, the optimizer and other stateful objects."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from frogzmq.errors import ConfigError
from frogzmq.team.schedule import name_of
from frogzmq.team.state.content import encode

TRAINED = "requires grad"  # in a state beside its parts: names of the parameters that are not frozen
PER_DEVICE = ("fused", "foreach", "capturable")  # an optimizer's options that stay each member's own


def _kind(part: Any) -> str:
    """With what tells two experiments apart, and a scaler that would ignore the team's scale."""
    numbers = sorted(pair for pair in getattr(part, "defaults", {}).items() if isinstance(pair[1], float))
    said = [f"{name}={number:g}" for name, number in numbers]
    if isinstance(part, torch.amp.GradScaler):
        said.append(f"enabled={part.is_enabled()}")
    return f"{type(part).__name__}({', '.join(said)})"


class SharedState:
    """``parts`` by their names. ``ConfigError`` where one cannot be handed to another machine."""

    def __init__(self, model: nn.Module, others: dict[str, Any]) -> None:
        if not isinstance(model, nn.Module) or isinstance(model, nn.parallel.DistributedDataParallel):
            raise ConfigError(
                f"Team: The first argument must be a plain nn.Module, but got a {type(model).__name__}."
            )
        self.model: nn.Module = getattr(model, "_orig_mod", model)  # members may differ in torch.compile
        self.parts = {"model": self.model, **others}
        if any(map(nn.parameter.is_lazy, model.parameters())):
            raise ConfigError(
                "Team: The model has uninitialized lazy layers. Run one batch through it first."
            )
        if not any(parameter.requires_grad for parameter in model.parameters()):
            raise ConfigError(
                "Team: The model has no parameters that require gradients, so there is nothing to train."
            )
        for name, part in self.parts.items():
            if not (hasattr(part, "state_dict") and hasattr(part, "load_state_dict")):
                raise ConfigError(
                    f"Team: The argument {name} ({type(part).__name__}) must have state_dict() and "
                    "load_state_dict() methods, or be one of the options job, nnodes, checkpoint, alone, "
                    "timeout and exchange."
                )
            encode(part.state_dict(), [], f"{name}.state_dict()")
            trained = {each for group in getattr(part, "param_groups", ()) for each in group["params"]}
            if trained - set(model.parameters()):
                raise ConfigError(
                    f"Team: {name} has parameters that are not part of the model, so their gradients would "
                    "not be averaged. Pass all layers as one module, such as an nn.ModuleList."
                )

    def describe(self) -> str:
        """For people, and equal only where two members can take each other's state."""
        tensors = [(name, each) for name, each in self.model.state_dict().items() if torch.is_tensor(each)]
        shapes = [(name, list(each.shape), str(each.dtype)) for name, each in tensors]
        kinds = [_kind(part) for name, part in sorted(self.parts.items()) if name != "model"]
        layout = name_of(shapes, kinds, sorted(self.parts))
        numbers = sum(parameter.numel() for parameter in self.model.parameters())
        return f"{numbers} parameters with {', '.join(kinds)[:90]} (layout {layout[:8]})"

    def read(self) -> dict[str, Any]:
        trained = [name for name, each in self.model.named_parameters() if each.requires_grad]
        return {name: part.state_dict() for name, part in sorted(self.parts.items())} | {TRAINED: trained}

    def optimized(self) -> list[torch.Tensor]:
        groups = getattr(self.parts["optimizer"], "param_groups", ())
        return [each for group in groups for each in group["params"] if each.requires_grad]

    def load(self, state: dict[str, Any], source: str) -> None:
        """Parts that ``state`` lacks stay as they are. ``ConfigError`` names the ``source`` of a misfit."""
        if "model" not in state:
            raise ConfigError(
                f"Cannot load {source}: it has no 'model' key, only {', '.join(list(state)[:5])}. Save the "
                "model under the key 'model'."
            )
        for name in [name for name in self.parts if name in state]:
            part = self.parts[name]
            try:
                if isinstance(part, torch.optim.Optimizer):
                    for own, other in zip(part.param_groups, state[name]["param_groups"], strict=True):
                        other.update({key: own[key] for key in PER_DEVICE if key in own})
                part.load_state_dict(state[name])
            except (RuntimeError, ValueError, KeyError) as error:
                raise ConfigError(
                    f"Cannot load {source}: it is from a different training run, and its {name} does not "
                    f"match: {error}"
                ) from None
        self.model.zero_grad()
        for name, parameter in self.model.named_parameters() if TRAINED in state else ():
            parameter.requires_grad_(name in state[TRAINED])

    def extend_schedules(self) -> None:
        """Deaths add steps to a training, and OneCycleLR raises at one too many: it stays at its end."""
        for part in self.parts.values():
            if isinstance(part, torch.optim.lr_scheduler.OneCycleLR):
                part.last_epoch = min(part.last_epoch, part.total_steps - 2)
