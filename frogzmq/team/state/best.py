"""Keeps the best weights of a run in the team's state, so that every member has them."""

from __future__ import annotations

import logging
import math
import weakref
from collections.abc import Mapping
from copy import deepcopy
from typing import Any, Literal, NamedTuple, Protocol

import torch
from torch import Tensor, nn

from frogzmq.algorithms.quantized_layers import is_quantized
from frogzmq.backend.tensors.conversion import host_copy
from frogzmq.backend.tensors.digests import sample_values, tensor_digest
from frogzmq.base.text import list_some, plural
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.progress import progress
from frogzmq.fabric.wire.team import Position
from frogzmq.streaming.tensor import StreamedTensor
from frogzmq.team.evaluation import Evaluation, ScoreComparison
from frogzmq.team.metrics import as_number
from frogzmq.team.setup.settings import plain_name
from frogzmq.team.state.content import Content
from frogzmq.team.state.frozen import WATCHED_VALUES

logger = logging.getLogger(__name__)

# Members share an evaluation in varying ways, so equal accuracies can differ by this fraction.
ROUNDING = 1e-6
SPARE_VALUES = 16 << 20  # spare copies may have this many values more than the trainable parameters

Extent = Literal["whole", "sample", "none"]


class Fingerprint(NamedTuple):
    """Identifies the values of a frozen parameter. ``extent`` says how much of it is read for that."""

    extent: Extent
    dtype: str
    digest: str

    @classmethod
    def of(cls, weight: Tensor, extent: Extent) -> Fingerprint:
        if extent == "none":
            return cls(extent, "", "")
        values = weight if extent == "whole" else sample_values(weight, WATCHED_VALUES)
        return cls(extent, str(weight.dtype), tensor_digest(values))

    def matches(self, weight: Tensor) -> bool:
        """Return whether ``weight`` is unchanged. Casting the model does not count as a change."""
        return str(weight.dtype) != self.dtype or self == self.of(weight, self.extent)


class WeightCopy:
    """A copy in host memory of the parameters, buffers and extra states that training changes.

    The *base* is the frozen parameters that have not changed since the optimizer's first step. The copy omits
    them. Their fingerprints are in the state, so a member that joins or resumes knows what has changed.

    One of them may begin to change after ``remember``, as a teacher does after a warm-up. Each member
    therefore keeps *spare* copies of as many as ``SPARE_VALUES`` allows, which enter the state only then.

    Attributes:
        owner: The key of the team's part that contains the model, and that part.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self.owner: tuple[str, nn.Module] = "model", model
        self._copy: dict[str, Tensor] = {}
        self._extra_states: dict[str, Any] = {}  # by the name of their module
        self._base: dict[str, Fingerprint] | None = None
        self._spares: dict[str, Tensor] | None = None
        self._frozen: dict[str, Tensor] = {}  # the parameters that the copy omits

    @property
    def tensors(self) -> dict[str, Tensor]:
        """The copy by name. It is empty until ``remember`` is called."""
        return self._collect()[0]

    def _parameters(self) -> dict[str, Tensor]:
        return {plain_name(name): weight for name, weight in self._model.named_parameters()}

    def _buffers(self) -> dict[str, Tensor]:
        persistent = self._model.state_dict()
        return {plain_name(name): value for name, value in self._model.named_buffers() if name in persistent}

    def _modules_with_extra_state(self) -> dict[str, nn.Module]:
        return {
            plain_name(f"{name}."): module
            for name, module in self._model.named_modules(prefix="model")
            if type(module).get_extra_state is not nn.Module.get_extra_state
        }

    def _find_base(self) -> dict[str, Fingerprint]:
        """Return the fingerprints of the base, which the first call takes."""
        if self._base is not None:
            return self._base
        parameters = self._parameters()
        trainable = [weight for weight in parameters.values() if weight.requires_grad]
        # A model without any, such as a moving average, changes in another way.
        frozen = {
            name: weight for name, weight in parameters.items() if trainable and not weight.requires_grad
        }
        if self._copy:  # from a checkpoint without fingerprints
            frozen = self._frozen
        constant = _constant_parameters(self._model)
        shapes = {weight.shape for weight in trainable}  # a teacher's parameters have these too
        room = SPARE_VALUES + sum(weight.numel() for weight in trainable)
        self._base = {}
        for name in sorted(frozen, key=lambda name: (frozen[name].shape not in shapes, frozen[name].numel())):
            extent: Extent = "none"
            if frozen[name] not in constant:
                room -= frozen[name].numel()
                extent = "whole" if room >= 0 else "sample"
            self._base[name] = Fingerprint.of(frozen[name], extent)
        return self._base

    def _collect(self) -> tuple[dict[str, Tensor], list[str]]:
        """Return the copy with the spares of changed parameters, and the changed ones that have no spare."""
        base, spares = self._base or {}, self._spares or {}
        changed = [
            name for name, weight in self._frozen.items() if name in base and not base[name].matches(weight)
        ]
        tensors = self._copy | {name: spares[name] for name in changed if name in spares}
        return dict(sorted(tensors.items())), [name for name in changed if name not in spares]

    def remember(self) -> None:
        """Copy the current values of everything but the base."""
        parameters = self._parameters()
        self._base = {
            name: fingerprint
            for name, fingerprint in self._find_base().items()
            if not (name in self._copy or parameters[name].requires_grad)
            and fingerprint.matches(parameters[name])
        }
        changing = {name: weight for name, weight in parameters.items() if name not in self._base}
        self._set_copy({name: host_copy(tensor) for name, tensor in (changing | self._buffers()).items()})
        self._keep_spares()
        extra = {name: module.get_extra_state() for name, module in self._modules_with_extra_state().items()}
        self._extra_states = Content.copy_of(Position(), extra).value

    def _set_copy(self, tensors: Mapping[str, Tensor]) -> None:
        self._copy = {plain_name(name): tensor for name, tensor in tensors.items()}
        parameters = self._parameters() if tensors else {}
        self._frozen = {name: weight for name, weight in parameters.items() if name not in self._copy}

    def _keep_spares(self) -> None:
        base, kept = self._find_base(), self._spares or {}
        spares = {name: spare for name, spare in kept.items() if name in base}
        for name, weight in self._frozen.items():
            if name not in spares and base[name].extent == "whole" and base[name].matches(weight):
                spares[name] = host_copy(weight)
        self._spares = spares

    def watch(self, optimizer: Any) -> None:
        """Record the base before ``optimizer`` steps, and copy a parameter that has been unfrozen."""
        if hasattr(optimizer, "register_step_pre_hook"):
            optimizer.register_step_pre_hook(self._before_step)

    def _before_step(self, *_: object) -> None:
        if self._spares is None:  # not earlier, because the model's state is loaded after this one
            self._keep_spares()
        unfrozen = {name: weight for name, weight in self._frozen.items() if weight.requires_grad}
        base = self._find_base()
        if added := {
            name: host_copy(weight) for name, weight in unfrozen.items() if base[name].matches(weight)
        }:
            self._set_copy(self._copy | added)

    def state(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the copy and its description, which ``frogzmq checkpoint export`` reads too."""
        tensors, lost = self._collect()
        key, owner = self.owner
        own = self._parameters() | self._buffers() if tensors else {}
        copied = {id(tensor): name for name, tensor in own.items() if name in tensors}
        entries = owner.state_dict(keep_vars=True) if tensors else {}
        return tensors, {
            "base": self._base and {name: tuple(fingerprint) for name, fingerprint in self._base.items()},
            "extra_states": self._extra_states,
            "part": key,
            "names": {
                plain_name(name): copied[id(value)] for name, value in entries.items() if id(value) in copied
            },
            "lost": lost,
        }

    def load(self, tensors: Mapping[str, Tensor], description: Mapping[str, Any]) -> None:
        """Load the result of ``state``. Older checkpoints have an empty ``description``."""
        base = description.get("base")
        self._base = base and {name: Fingerprint(*fields) for name, fields in base.items()}
        self._spares = None
        self._extra_states = description.get("extra_states", {})
        self._set_copy(tensors)

    def restore(self) -> None:
        tensors, lost = self._collect()
        if lost:
            raise ConfigError(
                f"Cannot restore the best weights: the frozen parameter {list_some(lost, 1)} began to change "
                "after they were copied, and is too large to be copied as a precaution. The model still has "
                "the last weights. Buffers and wholly frozen modules are always copied, so make it a buffer, "
                "or use both BestWeights(model.student) and BestWeights(model.teacher)."
            )
        own = self._parameters() | self._buffers()
        with torch.no_grad():
            for name, tensor in tensors.items():
                own[name].copy_(tensor)
        modules = self._modules_with_extra_state()
        for name, extra in self._extra_states.items():
            modules[name].set_extra_state(deepcopy(extra))


def _constant_parameters(model: nn.Module) -> set[Tensor]:
    """Return the streamed weights, and the parameters of quantized layers, whose form varies by machine."""
    constant: set[Tensor] = {weight for weight in model.parameters() if isinstance(weight, StreamedTensor)}
    for module in model.modules():
        own = list(module.parameters(recurse=False))
        if any(is_quantized(weight) or hasattr(weight, "__tensor_flatten__") for weight in own):
            constant.update(own)
    return constant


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
        self._model = model
        self._weights = WeightCopy(model)
        self._metric = metric
        self._sign = 1 if mode == "max" else -1
        self._min_delta = abs(as_number(min_delta, "BestWeights: min_delta"))
        self._team: weakref.ref[_Team] | None = None  # a reference cycle would keep the model in memory
        self._has_agreed = False  # see ``ScoreComparison``
        self._scored_step: int | None = None  # the number of steps before the latest evaluation
        self._metrics: dict[str, float] = {}  # of the best evaluation
        self.step = 0
        self.evaluations_since = 0

    def _attach(self, team: _Team, parts: Mapping[str, Any]) -> None:
        """Begin to serve ``team``, which has these ``parts`` in its state."""
        modules = {key: part for key, part in parts.items() if isinstance(part, nn.Module)}
        own = set(self._model.parameters())
        if own - {weight for module in modules.values() for weight in module.parameters()}:
            raise ConfigError(
                "Team: BestWeights was created for another model than the team's. Create it again with "
                "this one."
            )
        self._weights.owner = max(modules.items(), key=lambda part: len(own & set(part[1].parameters())))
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
        is_strict = team._evaluated_step == team._completed_steps
        comparison = ScoreComparison(metrics, self._metric, is_strict=is_strict, has_agreed=self._has_agreed)
        metrics = team._run(comparison)
        self._has_agreed = comparison.has_agreed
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
            ConfigError: If there has been no finite score, or if a large frozen parameter began to change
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
        weights, description = self._weights.state()
        return {
            "weights": weights,
            "weights_description": description,
            "scored_step": self._scored_step,
            "metrics": self._metrics,
            "step": self.step,
            "evaluations_since": self.evaluations_since,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._weights.load(state["weights"], state.get("weights_description", {}))
        self._scored_step = state.get("scored_step")
        self._metrics = dict(state["metrics"])
        self.step, self.evaluations_since = state["step"], state["evaluations_since"]
        self._report()  # the best evaluation may be from before this job began

    def _report(self) -> None:
        if self.score is not None:
            progress.record_best(self.step, self._metrics, self._metric, greater_is_better=self._sign > 0)
