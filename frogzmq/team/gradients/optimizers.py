"""Observes all optimizers of the training thread, and refuses those that train behind the team's back."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import cache, wraps
from typing import Any
from weakref import WeakSet

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.weak import WeakIdKeyDictionary

from frogzmq.backend.errors import untraced
from frogzmq.errors import ConfigError
from frogzmq.team.loss_terms import leaves
from frogzmq.team.setup.settings import plain_name
from frogzmq.team.state.groups import parameters_of
from frogzmq.team.state.preflight import ids_within, instances_of
from frogzmq.team.state.shared import SharedState

# In this many first steps, the loss's graph is searched even if no other optimizer has run.
SEARCHED_STEPS = 2
ALTERNATING_ADVICE = (
    "A Team takes one gradient for each batch, so it cannot train a GAN or use LBFGS. For those, use "
    "DistributedDataParallel with `frogzmq run --as-backend`."
)


class _Created(threading.local):
    def __init__(self) -> None:
        self.objects: WeakSet[Any] = WeakSet()


_created = _Created()


@cache
def _observe_creation(kind: Any) -> None:
    """List this thread's new objects of a class in ``_created``. torch has no hook for that."""
    original = kind.__init__

    @wraps(original)
    def create(self: Any, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        _created.objects.add(self)

    kind.__init__ = create


@untraced
class OptimizerWatch:
    """Calls ``before_update`` and ``after_update`` around the steps of the team's own optimizers.

    Any other optimizer may train what the team's loss does not use, such as a probe, and what does not
    outlast a step, such as an adversarial input.
    """

    def __init__(
        self, state: SharedState, before_update: Callable[[], None], after_update: Callable[[], None]
    ) -> None:
        self._state = state
        self._before_update = before_update
        self._after_update = after_update
        self._thread = threading.get_ident()
        self._own = ids_within(state.parts.values())
        self._group_counts: dict[int, int] = {}  # when each optimizer was last checked
        self._names: dict[Tensor, str] = {
            weight: plain_name(name if key == "model" else f"{key}.{name}")
            for key, part in reversed(state.parts.items())
            if isinstance(part, nn.Module)
            for name, weight in part.named_parameters()
        }
        self._steps = 0
        # These have parameters outside the team as their keys.
        self._first_steps: Any = WeakIdKeyDictionary()  # the step in which an optimizer first had each
        self._updated: Any = WeakIdKeyDictionary()  # since the last loss, with the optimizer's name
        self._used: Any = WeakIdKeyDictionary()  # by the team's loss
        for optimizer in instances_of(Optimizer):
            if not self._is_own(optimizer):
                self._first_steps.update(dict.fromkeys(parameters_of(optimizer), -1))
        for kind in (Optimizer, LRScheduler, ReduceLROnPlateau):
            _observe_creation(kind)
        _created.objects.clear()
        self._handles = [
            register_optimizer_step_pre_hook(self._before_step),
            register_optimizer_step_post_hook(self._after_step),
        ]

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()

    def start_step(self) -> None:
        """Refuse what the last step has created, because a run that resumed after it would never do so."""
        self._steps += 1
        while _created.objects:
            created = _created.objects.pop()
            if not isinstance(created, Optimizer):
                if self._is_own(created.optimizer):
                    self._state.check_schedulers()
            elif not self._is_own(created):
                self._check_not_shared(created)

    def _is_own(self, optimizer: Any) -> bool:
        groups = vars(optimizer).get("param_groups", ())  # which an optimizer shares with its wrappers
        parts = self._state.parts.values()
        return id(optimizer) in self._own or any(
            groups is getattr(part, "param_groups", None) for part in parts
        )

    def _before_step(self, optimizer: Any, *_: object) -> None:
        if threading.get_ident() != self._thread:
            return
        if self._is_own(optimizer):
            self._check_added_groups(optimizer)
            self._before_update()
            return
        self._check_not_shared(optimizer)
        kind = type(optimizer).__name__
        for weight in parameters_of(optimizer):
            if weight.grad is not None:
                self._first_steps.setdefault(weight, self._steps)
                self._updated[weight] = kind
                self._check_lasting(weight, kind)

    def _check_not_shared(self, optimizer: Any) -> None:
        for weight in parameters_of(optimizer):
            if weight in self._names and weight.requires_grad:
                raise ConfigError(
                    f"An optimizer ({type(optimizer).__name__}) that was not passed to the Team has "
                    f"{self._names[weight]}, so a member that joins or resumes would train differently. "
                    "Create all optimizers before the Team, and pass them to it. To train more layers later, "
                    "use optimizer.add_param_group()."
                )

    def _after_step(self, optimizer: Any, *_: object) -> None:
        if threading.get_ident() == self._thread and self._is_own(optimizer):
            self._after_update()

    def _check_added_groups(self, optimizer: Any) -> None:
        count = len(optimizer.param_groups)
        if count > self._group_counts.setdefault(id(optimizer), count):
            self._group_counts[id(optimizer)] = count
            self._state.check_optimized()

    def on_loss(self, loss: Tensor) -> None:
        """Note which parameters the team's loss uses, before its backward pass."""
        if self._updated or self._steps <= SEARCHED_STEPS:
            self._used.update({leaf: True for leaf in leaves(loss) if leaf not in self._names})
        for weight, kind in list(self._updated.items()):
            self._check_lasting(weight, kind)
        self._updated.clear()

    def _check_lasting(self, weight: Tensor, kind: str) -> None:
        # A GAN may freeze its discriminator while the generator's loss uses it.
        is_used = weight in self._used or not weight.requires_grad
        if is_used and self._first_steps[weight] < self._steps:
            raise ConfigError(
                f"An optimizer ({kind}) that was not passed to the Team updates a parameter of the shape "
                f"{list(weight.shape)} that the loss uses, so each member would train its own copy. Pass all "
                "layers as one module, such as an nn.ModuleList, and pass all optimizers. "
                f"{ALTERNATING_ADVICE}"
            )
