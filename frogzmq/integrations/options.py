"""The options of `Team`, as the integrations accept them."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from inspect import signature
from typing import Any

from torch import nn

from frogzmq.backend import lone_ranks
from frogzmq.base.advice import option
from frogzmq.base.logs import log_routine
from frogzmq.errors import ConfigError
from frogzmq.integrations.loaders import LoaderParts
from frogzmq.integrations.loss_weights import reason_in_config
from frogzmq.integrations.run_directory import ProgramRun
from frogzmq.team.data.batching import has_batch_norm
from frogzmq.team.division import Division
from frogzmq.team.team import OuterExchange, Team

logger = logging.getLogger(__name__)

_KEYWORDS = [name for name, value in signature(Team).parameters.items() if value.kind == value.KEYWORD_ONLY]
TEAM_OPTIONS = (*_KEYWORDS, "whole_batches")
DEFAULTS = {"frozen": "verify"}  # those that differ from the ones of `Team`


class TeamOptions:
    """Validated keyword arguments for ``Team``, and ``whole_batches``. ``caller`` starts messages.

    Attributes:
        values: The options of ``Team`` by name.
        whole_batches: The script's choice, or None if it has made none.
        uses_diloco: Whether members take their own steps, so that only the model is shared.
        program_run: The training that the options are for, if they come from ``frogzmq run --team``.
        is_resume_requested: Whether the script has asked its framework to resume.
    """

    def __init__(self, caller: str, values: Mapping[str, Any], program_run: ProgramRun | None = None) -> None:
        if unknown := values.keys() - set(TEAM_OPTIONS):
            name, known = min(unknown), ", ".join(TEAM_OPTIONS)
            raise ConfigError(f"{caller}: There is no option {name}. The options of a team are {known}.")
        self._caller = caller
        self.program_run = program_run
        self.is_resume_requested = False
        self.values = {**DEFAULTS, **values}
        self.whole_batches: bool | None = self.values.pop("whole_batches", None)
        if not isinstance(self.whole_batches, bool | None):
            raise ConfigError(
                f"{caller}: whole_batches={self.whole_batches!r} is not allowed. Pass True or False."
            )
        self.uses_diloco = isinstance(values.get("exchange"), OuterExchange)
        lone_ranks.expect_team()

    def announce_batch(self, data: LoaderParts, accumulation: str, batches: int, flag: str = "") -> None:
        """Log the global batch of an unedited program, whose settings may be meant for several GPUs.

        ``flag`` is the option of ``frogzmq run`` that multiplies the accumulation, if the framework has one.
        """
        if self.program_run is None:
            return
        if data.batch_size is None:
            size = f"{batches} of the batch sampler's batches ({accumulation})"
        else:
            size = f"{data.batch_size * batches} samples ({data.batch_size} times {accumulation}={batches})"
        log_routine(
            logger,
            "The global batch is %s, on any number of members. If the settings are meant for N GPUs, %s.",
            size,
            f"use {flag} N" if flag else f"multiply {accumulation} by N",
        )

    def reason_for_whole(self, model: nn.Module, batches: int, has_sync_option: bool = False) -> str | None:
        """Return why a script's own loss needs whole batches, of which a step has ``batches``, or None.

        Without a reason, the team recombines a split batch from what the loss's autograd node says.
        """
        if has_sync_option and has_batch_norm(model):
            reason = "the Trainer has sync_batchnorm=True"
        elif any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
            reason = "the model has SyncBatchNorm layers"
        elif batches > 1:
            return "each accumulated batch has its own mean loss"
        else:
            return reason_in_config(model) or None
        if self.whole_batches is False:
            logger.warning(
                f"{self._caller}: With whole_batches=False, batch normalization sees only this member's part "
                f"of a batch, although {reason}. Pass whole_batches=True."
            )
        return reason

    def division(
        self, data: LoaderParts, accumulation: str, reason: str | None = None, flag: str = ""
    ) -> Division:
        """Decide how the steps are divided.

        Args:
            data: The training loader.
            accumulation: The name of the framework's setting for gradient accumulation.
            reason: Why batches must stay whole. It is empty for a plain mean, and None for an unknown loss.
            flag: As in ``announce_batch``.

        Raises:
            ConfigError: If the script asks to split the batches of a batch sampler.
        """
        whole, split = option("whole_batches=True"), option("whole_batches=False")
        larger = f"raise {accumulation}, which enlarges the global batch"
        if flag and self.program_run is not None:
            larger = (
                f"pass {flag} N to `frogzmq run`, which multiplies the program's batches per step by N. That "
                "enlarges the global batch, and begins a new run"
            )
        if data.batch_size is None:
            if self.whole_batches is False:
                raise ConfigError(
                    f"{self._caller}: The training DataLoader has a custom batch_sampler, whose batches "
                    f"cannot be split. Pass {whole}."
                )
            is_whole = True
            advice = f"The batch sampler's batches cannot be split. To use all members, {larger}."
        else:
            is_whole = bool(self.whole_batches)
            advice = (
                f"To use all members, pass {split} to {self._caller}. That is exact if the loss is a mean "
                f"over samples or tokens that do not affect each other. Otherwise, {larger}."
            )
            if self.whole_batches is None and reason and not self.uses_diloco:
                is_whole, advice = True, f"Batches are not split because {reason}. {advice}"
        return Division(
            is_whole,
            idle_advice=advice,
            may_shrink=self.whole_batches is False or reason == "",
            smaller_batches=f"Lower the batch size, and raise {accumulation} by the same factor",
        )

    def create_team(self, model: nn.Module, optimizer: Any, **parts: Any) -> Team:
        """Create the team. ``parts`` are the other objects with a state. None stands for an absent one."""
        shared = {} if self.uses_diloco else {name: part for name, part in parts.items() if part is not None}
        if isinstance(self.values.get("resume"), str) and "checkpoint" not in self.values:
            raise ConfigError(
                f'{self._caller}: resume= needs a directory, such as checkpoint="out/checkpoint".'
            )
        team = Team(model, optimizer, **self.values, **shared)
        if self.is_resume_requested:
            team._request_resume()
        team._set_caller(self._caller)
        return team
