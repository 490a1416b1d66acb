"""The methods that ``prepare_trainer`` overrides in an online trainer, besides those of any Trainer."""

from __future__ import annotations

import logging
from contextlib import nullcontext
from typing import Any

from frogzmq.integrations.attributes import replaced
from frogzmq.integrations.transformers.online.reporting import reset_completions, without_direct_tracking
from frogzmq.integrations.transformers.online.workload import OnlineWorkload
from frogzmq.integrations.transformers.trainer import TeamTrainer

logger = logging.getLogger(__name__)


class OnlineTeamTrainer(TeamTrainer):
    """A team's overrides, which ``convert`` puts before TRL's class. It is never constructed."""

    _workload_class = OnlineWorkload
    _has_missed_table = False

    def _generate_and_score_completions(self, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        reset_completions(self, len(inputs))
        return super()._generate_and_score_completions(inputs, *args, **kwargs)

    def _calculate_rewards(self, *args: Any, **kwargs: Any) -> Any:
        self._latest_rewards = super()._calculate_rewards(*args, **kwargs)
        return self._latest_rewards

    def prediction_step(self, *args: Any, **kwargs: Any) -> Any:
        with without_direct_tracking(self):
            return super().prediction_step(*args, **kwargs)

    def log(self, *args: Any, **kwargs: Any) -> None:
        """Log as TRL does, which may write this member's completions to a shared ``output_dir``."""
        writes_completions = self.log_completions and bool(self._logs["prompt"])
        owes_table = self.log_completions and "wandb" in self.args.report_to and self._is_uploader
        if owes_table and not (writes_completions or self._has_missed_table):
            self._has_missed_table = True
            logger.warning(
                "W&B gets no completions for steps in which the leader is idle. The members that generate "
                "them write them to output_dir/completions. To avoid this, use more prompts per step."
            )
        with (
            self._team_output.locked() if writes_completions else nullcontext(),
            replaced(self, log_completions=writes_completions),
            without_direct_tracking(self),
        ):
            super().log(*args, **kwargs)
