"""Lets ``LightningCLI`` create a ``TeamStrategy``, and save its configuration once for the whole team."""

from __future__ import annotations

import sys
from importlib import import_module
from inspect import Parameter, Signature, signature
from typing import Any

from frogzmq.integrations.lightning.packages import candidate_packages, package_of, require
from frogzmq.integrations.options import DEFAULTS, TEAM_OPTIONS
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.team import Team

# The parser uses the first type that fits. It would read "2:8" in base 60, and any value as a path.
_TYPES = {"nnodes": str | int | None, "checkpoint": Checkpoint | str | None}


def register_strategy(cls: Any) -> None:
    """Make ``cls`` look like a subclass of ``Strategy`` that lists its options, as the parser requires."""
    for package in candidate_packages():
        strategies = import_module(f"{package}.strategies")
        strategies.Strategy.register(cls)
        # The parser takes a class path without any options for a name, which the Trainer lowercases.
        strategies.StrategyRegistry.register(f"{__package__}.{cls.__name__}".lower(), cls, override=True)
    options = []
    for name, option in signature(Team, eval_str=True).parameters.items():
        if name in TEAM_OPTIONS:
            default = DEFAULTS.get(name, option.default)
            options.append(option.replace(default=default, annotation=_TYPES.get(name, option.annotation)))
    whole = Parameter("whole_batches", Parameter.KEYWORD_ONLY, default=None, annotation=bool | None)
    cls.__new__.__signature__ = Signature([Parameter("cls", Parameter.POSITIONAL_ONLY), whole, *options])


class ConfigFiles:
    """Postpones each ``SaveConfigCallback`` until the run has a name and a leader.

    Create it before the ``setup`` hooks. There, all members that share a directory would claim the same file.
    """

    def __init__(self, trainer: Any) -> None:
        cli = sys.modules.get(f"{package_of(trainer)}.cli")
        self._trainer = trainer
        self._callbacks = []
        for callback in trainer.callbacks:
            if cli and isinstance(callback, cli.SaveConfigCallback):
                require(callback, ["already_saved", "overwrite"])
                if not callback.already_saved:
                    callback.already_saved = True
                    self._callbacks.append(callback)

    def save(self, team: Team) -> None:
        """Save on the leader. Only a new run refuses to replace a file, which is then another run's."""
        if not team.is_leader:
            return
        for callback in self._callbacks:
            callback.already_saved = False
            callback.overwrite = callback.overwrite or team.step > 0
            callback.setup(self._trainer, self._trainer.lightning_module, "fit")
