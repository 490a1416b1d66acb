"""Gives a team the prompts of an online trainer, each of them once."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any

from torch import nn
from transformers.trainer_utils import has_length

from frogzmq.base.advice import option
from frogzmq.base.text import plural
from frogzmq.errors import ConfigError
from frogzmq.integrations.attributes import replaced
from frogzmq.integrations.options import TeamOptions
from frogzmq.integrations.transformers.checks import CALLER
from frogzmq.integrations.transformers.gradients import StepGradients
from frogzmq.integrations.transformers.metrics import StepMetrics
from frogzmq.integrations.transformers.online.gradients import RolloutGradients
from frogzmq.integrations.transformers.online.rules import (
    depends_on_device_batch,
    reason_for_whole,
    steps_per_generation,
)
from frogzmq.integrations.transformers.workload import ACCUMULATION, GLOBAL_BATCH, Workload
from frogzmq.streaming.tensor import streams_of
from frogzmq.team.division import Division
from frogzmq.team.team import Team

logger = logging.getLogger(__name__)

_COMPARED_ARGUMENTS = (
    *("loss_type", "beta", "entropy_coef", "top_entropy_quantile", "mask_truncated_completions"),
    *("reward_weights", "scale_rewards", "multi_objective_aggregation", "normalize_advantages"),
    *("num_generations", "generation_batch_size", "max_completion_length", "generation_kwargs"),
    *("temperature", "top_p", "top_k", "min_p", "repetition_penalty", "importance_sampling_level"),
)


class OnlineWorkload(Workload):
    """The steps of an online trainer. ``loader`` is its own, which repeats each prompt and each batch."""

    def __init__(self, trainer: Any, loader: Any, options: TeamOptions) -> None:
        args = trainer.args
        passes = steps_per_generation(args)
        self._generations: int = getattr(trainer, "num_generations", 1)
        prompts = args.per_device_train_batch_size * passes // self._generations
        if has_length(loader) and not len(loader):
            raise ConfigError(
                f"{CALLER}: The dataset has fewer prompts than the {prompts} of one generation batch. Add "
                f"prompts, or lower {ACCUMULATION} or generation_batch_size."
            )
        with (
            replaced(trainer, num_generations=1, _train_batch_size=prompts),
            replaced(args, per_device_train_batch_size=prompts, generation_batch_size=prompts),
            replaced(args, num_generations=1, steps_per_generation=1, gradient_accumulation_steps=1),
        ):
            prompt_loader = trainer.get_train_dataloader()
        super().__init__(trainer, prompt_loader, options, passes)
        self._step_prompts = prompts * self.micro_batches
        has_repeats = passes * self._generations > 1
        has_other_length = has_length(loader) and len(loader) != passes * len(prompt_loader)
        if has_repeats and (self.data.batch_size != prompts or has_other_length):
            raise ConfigError(
                f"{CALLER}: {type(trainer).__name__} has its own sampler or loader, which does not follow "
                "num_generations and steps_per_generation. Derive its repeats from those, as TRL does."
            )

    def announce(self) -> None:
        if self._options.program_run is not None:
            logger.warning(
                "A step has %s, on any number of members. If the settings are meant for N GPUs, multiply "
                "gradient_accumulation_steps by N.",
                plural(self._step_prompts, "prompt"),
            )
        if streams_of(self._trainer.model):
            logger.warning(
                "This model streams weights, which it reads again for each generated token. Generation is "
                "much faster with a smaller or quantized model that fits in memory."
            )

    def settings(self) -> dict[str, str]:
        trainer = self._trainer
        settings = super().settings()
        settings |= {name: str(getattr(trainer.args, name, None)) for name in _COMPARED_ARGUMENTS}
        settings["reward_funcs"] = ", ".join(getattr(trainer, "reward_func_names", []))
        settings[GLOBAL_BATCH] = str(self._step_prompts * self._generations)
        if self._options.whole_batches or depends_on_device_batch(trainer):
            settings["per_device_train_batch_size"] = str(trainer.args.per_device_train_batch_size)
        return settings

    def division(self) -> Division:
        reason = reason_for_whole(self._trainer)
        cause = reason or f"of {option('whole_batches=True')}"
        remedy = "The others add only fault tolerance."
        if hasattr(self._trainer.args, "steps_per_generation"):
            remedy += (
                f" To use them, set steps_per_generation={self.passes}, and {ACCUMULATION} to that times the "
                "number of members."
            )
        return replace(
            self._options.division(self.data, ACCUMULATION, reason),
            idle_advice=f"Generation batches are not split because {cause}. {remedy}",
            small_step_advice=f"a step has {plural(self._step_prompts, 'prompt')}. The others add only fault "
            f"tolerance. To use them, raise {ACCUMULATION} until a step has at least 4 prompts per member.",
            estimates_speedup=False,
        )

    def gradients(self, model: nn.Module, team: Team, metrics: StepMetrics) -> StepGradients:
        return RolloutGradients(self._trainer, model, team, metrics)
