"""Keeps the best weights of a run in the team's state, so that every member has them."""

from __future__ import annotations

import json
import logging
import math
import weakref
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal, Protocol

from torch import Tensor, nn

from frogzmq.base.text import plural
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.client.progress import progress
from frogzmq.team.evaluation import BARRIER, Evaluation, Notify
from frogzmq.team.metrics import as_number
from frogzmq.team.state.weight_copy import WeightCopy

logger = logging.getLogger(__name__)

# Members share an evaluation in varying ways, so equal accuracies can differ by this fraction.
ROUNDING = 1e-6
TOLERANCE = (0.05, 0.01)  # the relative and absolute differences between scores that hardware may explain
STRICT_TOLERANCE = (0.02, 0.002)  # after a divided evaluation, because scores of its shares differ little


class ScoreComparison(Evaluation):
    """One call of ``BestWeights.update``. Its result is the leader's metrics.

    A gross difference ends all members, because the leader's score may come from its own samples too. It ends
    only new members if only they differ, unless ``is_divided``: this step has had a divided evaluation.

    Attributes:
        is_new: Whether this member has yet to take part in a comparison.
    """

    call = "best.update()"

    def __init__(self, metrics: dict[str, float], name: str, *, is_divided: bool, is_new: bool) -> None:
        super().__init__([], range(1), lambda _: None, 1, {})
        self._metrics, self._name, self._is_divided = metrics, name, is_divided
        self.is_new = is_new

    def run_alone(self) -> dict[str, Any]:
        return self._metrics

    def run_shared(self, group: GroupHandle, speed: float, notify: Notify) -> dict[str, Any]:
        self._parts = [([], json.dumps([self._metrics, self.is_new]))]
        reports = self._gather(self._meet(group), speed)
        metrics, are_new = zip(*(json.loads(str(report.parts[0][1])) for report in reports), strict=True)
        scores = [values.get(self._name, math.nan) for values in metrics]
        if differing := [rank for rank, score in enumerate(scores) if not self._is_close(score, scores[0])]:
            with suppress(FrogError):  # a member that had missed the reports would repeat the call alone
                group.post(BARRIER, None, []).wait()
            ends_all = self._is_divided or are_new[0] or not all(are_new[rank] for rank in differing)
            if ends_all or group.rank in differing:
                raise ConfigError(
                    f"BestWeights: update() got {self._name}={scores[0]:.6g} on the leader, but "
                    f"{scores[differing[0]]:.6g} on another member. A member sees only its share of a batch "
                    "or of an evaluation, but the score must come from the same samples on all. Pass the "
                    "result of team.evaluate(), or compute the score from the result of team.predict()."
                )
        self.is_new = False
        return dict(metrics[0])

    def _is_close(self, first: float, second: float) -> bool:
        if not (math.isfinite(first) or math.isfinite(second)):
            return True
        relative, absolute = STRICT_TOLERANCE if self._is_divided else TOLERANCE
        return math.isclose(first, second, rel_tol=relative, abs_tol=absolute)


class _Team(Protocol):
    """What ``BestWeights`` uses of ``Team``. Importing that class here would be circular."""

    _evaluated_step: int | None

    @property
    def _completed_steps(self) -> int: ...

    def _run(self, evaluation: Evaluation) -> dict[str, Any]: ...


class BestWeights:
    """Keeps a model's best weights and their score, and counts the evaluations since, for early stopping.

    Pass it to `Team`. It is then sent to joining members and saved in checkpoints, so every member has the
    best weights, whichever was the leader at the time. The copy is in host memory, and omits frozen
    parameters that have not changed. `frogzmq checkpoint export` writes these weights, and `frogzmq jobs`
    ranks the lines of a sweep by the score. A team with DiLoCo refuses the object.

    Args:
        model: The team's model, or a part of it, or another module that is passed to the team.
        metric: The name of the score, which `frogzmq jobs` shows.
        mode: Whether a lower (`"min"`) or a higher (`"max"`) score is better. The default is `"min"` for a
            `metric` whose name contains "loss". Any other needs a `mode`.
        min_delta: The amount by which a score must improve to count.

    Attributes:
        score (float | None): The best score, or `None` if there has been no finite one.
        step (int): The number of steps that the best weights were trained for.
        evaluations_since (int): The number of calls of `update` since the best one.

    Raises:
        ConfigError: If an argument is invalid.

    Example:
        ```python
        best = frogzmq.BestWeights(model)
        team = frogzmq.Team(model, optimizer, best=best)
        for batch in team.batches(train_set, global_batch_size=64, epochs=100):
            ...  # the training step
            if team.is_epoch_end:
                best.update(team.evaluate(val_set, batch_loss))
                if best.evaluations_since >= 5:
                    team.stop()
        best.restore()
        ```
    """

    def __init__(
        self,
        model: nn.Module,
        *,
        metric: str = "val_loss",
        mode: Literal["min", "max"] | None = None,
        min_delta: float = 0.0,
    ) -> None:
        if not isinstance(model, nn.Module):
            raise ConfigError(f"BestWeights: Pass the model, and not a {type(model).__name__}.")
        if mode not in ("min", "max") and not (mode is None and "loss" in metric):
            raise ConfigError(
                f'BestWeights: Pass mode="max" if a higher {metric} is better, or else mode="min".'
            )
        self._model = getattr(model, "_orig_mod", model)
        self._weights = WeightCopy(self._model)
        self._metric = metric
        self._sign = 1 if mode == "max" else -1
        self._min_delta = abs(as_number(min_delta, "BestWeights: min_delta"))
        self._team: weakref.ref[_Team] | None = None  # a reference cycle would keep the model in memory
        self._is_new = True  # see ``ScoreComparison``
        self._scored_step: int | None = None  # the number of steps before the latest evaluation
        self._metrics: dict[str, float] = {}  # of the best evaluation
        self.step = 0
        self.evaluations_since = 0

    def _attach(self, team: _Team, parts: Mapping[str, Any]) -> None:
        """Begin to serve ``team``, which has these ``parts`` in its state."""
        own = {*self._model.parameters(), *self._model.buffers()}
        for key, part in parts.items():
            if isinstance(part, nn.Module) and own <= {*part.parameters(), *part.buffers()}:
                self._weights.part, self._weights.part_key = part, key
                break
        else:
            raise ConfigError(
                "Team: BestWeights was created for another model than the team's. Create it again with "
                "this one."
            )
        for part in parts.values():
            self._weights.watch(part)
        self._team = weakref.ref(team)

    @property
    def score(self) -> float | None:
        return self._metrics.get(self._metric)

    def update(self, score: float | Tensor | Mapping[str, float]) -> bool:
        """Count an evaluation, and copy the weights if it is the best so far.

        Call it on all members at the same steps, after the backward pass. They adopt the leader's score, so
        that they agree on when to stop.

        Args:
            score: A number, or a dict that has the key `metric`, such as the result of `team.evaluate`.

        Returns:
            Whether it is the best so far. NaN and infinity never are.

        Raises:
            ConfigError: If `score` is invalid or differs grossly between members, or if this object has not
                been passed to a `Team`.
        """
        team = self._team() if self._team else None
        if team is None:
            raise ConfigError(
                "BestWeights: Pass this object to the team, as in Team(model, optimizer, best=best). "
                "Otherwise a member that joins or resumes would lack the best weights."
            )
        values = score if isinstance(score, Mapping) else {self._metric: score}
        if self._metric not in values:
            raise ConfigError(
                f"BestWeights: The evaluation has no {self._metric!r}, only {', '.join(values)}. Pass one of "
                "those as BestWeights(model, metric=NAME)."
            )
        metrics = {name: as_number(value, f"BestWeights: {name}") for name, value in values.items()}
        is_divided = team._evaluated_step == team._completed_steps
        comparison = ScoreComparison(metrics, self._metric, is_divided=is_divided, is_new=self._is_new)
        metrics = team._run(comparison)
        self._is_new = comparison.is_new
        self._scored_step = team._completed_steps
        if not self._is_better(metrics[self._metric]):
            self.evaluations_since += 1
            return False
        self._weights.remember()
        self._metrics, self.step, self.evaluations_since = metrics, team._completed_steps, 0
        self._report()
        return True

    def _is_better(self, value: float) -> bool:
        best = self.score
        if best is None or not math.isfinite(value):
            return math.isfinite(value)
        return self._sign * (value - best) > max(self._min_delta, ROUNDING * abs(best))

    def restore(self) -> None:
        """Load the best weights into the model. After the loop, any member can do that by itself.

        It warns if steps were trained after the last call of `update`, because those are discarded.

        Raises:
            ConfigError: If there has been no finite score, or if a frozen parameter began to change
                only after the best one.
        """
        if self.score is None:
            raise ConfigError(
                f"BestWeights: There are no best weights, because update() has had no finite {self._metric}. "
                "Call it on all members, not only on the leader, and check team.is_paused after the loop."
            )
        self._weights.restore()
        team = self._team() if self._team else None
        if team and self._scored_step is not None and team._completed_steps > self._scored_step:
            logger.warning(
                "BestWeights: The last %s of %d had no evaluation, so restore() goes back to step %d without "
                "comparing. Call update() after the last step too. To do so every N steps, test "
                "`(team.step + 1) %% N == 0`.",
                plural(team._completed_steps - self._scored_step, "step"),
                team._completed_steps,
                self.step,
            )

    def state_dict(self) -> dict[str, Any]:
        return {
            "weights": self._weights.tensors,
            "weights_description": self._weights.describe(),
            "scored_step": self._scored_step,
            "metrics": self._metrics,
            "step": self.step,
            "evaluations_since": self.evaluations_since,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._weights.load(state["weights"], state.get("weights_description"))
        self._scored_step = state.get("scored_step")
        self._metrics = dict(state["metrics"])
        self.step, self.evaluations_since = state["step"], state["evaluations_since"]
        self._report()  # the best evaluation may be from before this job began

    def _report(self) -> None:
        if self.score is not None:
            progress.record_best(self.step, self._metrics, self._metric, greater_is_better=self._sign > 0)
