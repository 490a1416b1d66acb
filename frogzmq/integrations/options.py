"""The options of `Team`, as the integrations accept them."""

from __future__ import annotations

from collections.abc import Mapping
from inspect import Parameter, signature
from typing import Any

from torch import nn

from frogzmq.errors import ConfigError
from frogzmq.team.team import OuterExchange, Team

TEAM_OPTIONS = tuple(
    name for name, each in signature(Team).parameters.items() if each.kind == Parameter.KEYWORD_ONLY
)


class TeamOptions:
    """Validated keyword arguments for ``Team``. ``caller`` starts error messages.

    Attributes:
        values: The options by name.
        uses_diloco: Whether members take their own steps, so that only the model is shared.
    """

    def __init__(self, caller: str, values: Mapping[str, Any]) -> None:
        for name in sorted(values.keys() - set(TEAM_OPTIONS)):
            raise ConfigError(
                f"{caller}: There is no option {name}. The options of a team are {', '.join(TEAM_OPTIONS)}."
            )
        self.values = {"frozen": "verify", **values}
        self.uses_diloco = isinstance(values.get("exchange"), OuterExchange)

    def create_team(self, model: nn.Module, optimizer: Any, **parts: Any) -> Team:
        """Create the team. ``parts`` are the other objects with a state. None stands for an absent one."""
        shared = {} if self.uses_diloco else {name: each for name, each in parts.items() if each is not None}
        return Team(model, optimizer, **self.values, **shared)
