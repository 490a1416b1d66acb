"""Keeps the best weights of a run in the team's state, so that every member has them."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, Literal

import torch
from torch import Tensor, nn

from frogzmq.backend.tensors.conversion import host_copy
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.progress import progress
from frogzmq.team.metrics import as_number
from frogzmq.team.setup.settings import plain_name

# Members share an evaluation in varying ways, so equal accuracies can differ by this fraction.
ROUNDING = 1e-6


class WeightCopy:
    """A copy in host memory of the parameters and buffers that training changes.

    Attributes:
        tensors: The copy by name. It is empty until ``remember`` is called.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self.tensors: dict[str, Tensor] = {}
        self._frozen: dict[str, Tensor] = {}  # the parameters that the copy omits

    def _parameters(self) -> dict[str, Tensor]:
        return {plain_name(name): weight for name, weight in self._model.named_parameters()}

    def _buffers(self) -> dict[str, Tensor]:
        persistent = self._model.state_dict()
        return {plain_name(name): value for name, value in self._model.named_buffers() if name in persistent}

    def remember(self) -> None:
        """Copy the current values. A parameter that an earlier copy has is included even if it is frozen."""
        parameters = self._parameters()
        trainable = {name for name, weight in parameters.items() if weight.requires_grad}
        # A model without any, such as a moving average, changes in another way.
        names = (trainable or parameters.keys()) | self.tensors.keys()
        trained = {name: weight for name, weight in parameters.items() if name in names}
        self.load({name: host_copy(tensor) for name, tensor in (trained | self._buffers()).items()})

    def load(self, tensors: Mapping[str, Tensor]) -> None:
        self.tensors = {plain_name(name): tensor for name, tensor in tensors.items()}
        parameters = self._parameters() if tensors else {}
        self._frozen = {name: weight for name, weight in parameters.items() if name not in self.tensors}

    def watch(self, optimizer: Any) -> None:
        """Add a parameter that is unfrozen later to the copy, before ``optimizer`` changes it."""
        if hasattr(optimizer, "register_step_pre_hook"):
            optimizer.register_step_pre_hook(self._add_unfrozen)

    def _add_unfrozen(self, *_: object) -> None:
        if added := {
            name: host_copy(weight) for name, weight in self._frozen.items() if weight.requires_grad
        }:
            self.load(self.tensors | added)

    def restore(self) -> None:
        own = self._parameters() | self._buffers()
        with torch.no_grad():
            for name, tensor in self.tensors.items():
                own[name].copy_(tensor)


class BestWeights:
    """Keeps a model's best weights and their score, and counts the evaluations since, for early stopping.

    Pass it to `Team`. It is then sent to joining members and saved in checkpoints, so every member has the
    best weights, whichever was the leader at the time. The copy is in host memory, and omits frozen
    parameters. `frogzmq jobs` ranks the lines of a sweep by the score. A team with DiLoCo refuses the object.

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
        self._model = model
        self._weights = WeightCopy(model)
        self._metric = metric
        self._sign = 1 if mode == "max" else -1
        self._min_delta = abs(as_number(min_delta, "BestWeights: min_delta"))
        self._completed_steps: Callable[[], int] | None = None
        self._metrics: dict[str, float] = {}  # of the best evaluation
        self.step = 0
        self.evaluations_since = 0

    def _attach(self, parts: Mapping[str, Any], completed_steps: Callable[[], int]) -> None:
        """Begin to serve the team that has these ``parts`` in its state."""
        modules = [part for part in parts.values() if isinstance(part, nn.Module)]
        if set(self._model.parameters()) - {weight for module in modules for weight in module.parameters()}:
            raise ConfigError(
                "Team: BestWeights was created for another model than the team's. Create it again with "
                "this one."
            )
        self._weights.watch(parts["optimizer"])
        self._completed_steps = completed_steps

    @property
    def score(self) -> float | None:
        return self._metrics.get(self._metric)

    def update(self, score: float | Tensor | Mapping[str, float]) -> bool:
        """Count an evaluation, and copy the weights if it is the best so far.

        Call it on all members at the same steps, after the backward pass.

        Args:
            score: The result of `team.evaluate`: a number, or a dict that has the key `metric`.

        Returns:
            Whether it is the best so far. NaN and infinity never are.

        Raises:
            ConfigError: If `score` is invalid, or if this object has not been passed to a `Team`.
        """
        if self._completed_steps is None:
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
        if not self._is_better(metrics[self._metric]):
            self.evaluations_since += 1
            return False
        self._weights.remember()
        self._metrics, self.step, self.evaluations_since = metrics, self._completed_steps(), 0
        self._report()
        return True

    def _is_better(self, value: float) -> bool:
        best = self.score
        if best is None or not math.isfinite(value):
            return math.isfinite(value)
        return self._sign * (value - best) > max(self._min_delta, ROUNDING * abs(best))

    def restore(self) -> None:
        """Load the best weights into the model. After the loop, any member can do that by itself.

        Raises:
            ConfigError: If there has been no finite score.
        """
        if self.score is None:
            raise ConfigError(
                f"BestWeights: There are no best weights, because update() has had no finite {self._metric}. "
                "Call it on all members, not only on the leader, and check team.is_paused after the loop."
            )
        self._weights.restore()

    def state_dict(self) -> dict[str, Any]:
        return {
            "weights": self._weights.tensors,
            "metrics": self._metrics,
            "step": self.step,
            "evaluations_since": self.evaluations_since,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._weights.load(state["weights"])
        self._metrics = dict(state["metrics"])
        self.step, self.evaluations_since = state["step"], state["evaluations_since"]
        self._report()  # the best evaluation may be from before this job began

    def _report(self) -> None:
        if self.score is not None:
            progress.record_best(self.step, self._metrics, self._metric, greater_is_better=self._sign > 0)
