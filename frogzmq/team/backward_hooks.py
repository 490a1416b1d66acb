"""Observes the backward passes of a model."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from frogzmq.backend.errors import untraced
from frogzmq.team.loss_terms import leaves


class _Observers(threading.local):
    hooks: BackwardHooks | None = None


_observers = _Observers()


@cache
def _observe_losses() -> None:
    """Show this thread's loop the loss of a plain ``loss.backward()``. torch has no hook for that."""
    original = torch.autograd.backward

    @untraced
    @wraps(original)
    def backward(tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any) -> None:
        hooks = _observers.hooks
        loss = tensors[0] if isinstance(tensors, list | tuple) and len(tensors) == 1 else tensors
        is_seen = False
        if hooks is not None and isinstance(loss, Tensor):
            if (
                isinstance(grad_tensors, Tensor)
                and grad_tensors.shape == loss.shape
                and grad_tensors.eq(1).all()
            ):
                with torch.enable_grad():
                    loss, grad_tensors = loss.sum(), None
            if loss.numel() == 1 and grad_tensors is None and hooks.reaches_model(loss, kwargs.get("inputs")):
                tensors, is_seen = hooks.on_start(loss), True
        if hooks is not None and not is_seen:
            hooks.on_other_pass()
        original(tensors, grad_tensors, *args, **kwargs)

    torch.autograd.backward = backward


@untraced
class BackwardHooks:
    """Calls ``on_gradient(name)`` when a parameter's gradient is ready, and ``on_end()`` after each pass.

    Before a pass that reaches the model, ``on_start(loss)`` returns the loss to use instead.
    ``on_other_pass()`` precedes a pass that has no single loss, or is not known to reach the model.
    Autograd may run hooks in one thread per device, so the calls of ``on_gradient`` are serialized.
    """

    def __init__(
        self,
        model: nn.Module,
        on_start: Callable[[Tensor], Tensor],
        on_other_pass: Callable[[], None],
        on_gradient: Callable[[str], None],
        on_end: Callable[[], None],
    ) -> None:
        self._parameters = dict(model.named_parameters())
        self._ids = set(map(id, self._parameters.values()))
        self.on_start = on_start
        self.on_other_pass = on_other_pass
        self._on_gradient = on_gradient
        self._on_end = on_end
        self._lock = threading.RLock()
        self._handles: dict[str, Any] = {}
        self._running_passes: set[int] = set()
        self.refresh()
        _observe_losses()
        _observers.hooks = self

    def reaches_model(self, loss: Tensor, inputs: object) -> bool:
        is_nested = torch._C._current_graph_task_id() != -1
        reached = leaves(loss) if inputs is None else tree_leaves(inputs)
        return not (is_nested or self._ids.isdisjoint(map(id, reached)))

    def refresh(self) -> None:
        """Add hooks to the parameters that have been unfrozen."""
        if len(self._handles) == len(self._parameters):
            return
        for name, parameter in self._parameters.items():
            if parameter.requires_grad and name not in self._handles:
                register: Any = parameter.register_post_accumulate_grad_hook
                self._handles[name] = register(partial(self._accumulated, name))

    def close(self) -> None:
        if _observers.hooks is self:
            _observers.hooks = None
        for handle in self._handles.values():
            handle.remove()

    def _accumulated(self, name: str, _: Tensor) -> None:
        with self._lock:
            if torch._C._current_graph_task_id() not in self._running_passes:
                self._await_end()
            self._on_gradient(name)

    def _await_end(self, *_: object) -> None:
        task = torch._C._current_graph_task_id()
        with self._lock:
            if task not in self._running_passes:
                self._running_passes.add(task)
                torch.autograd.Variable._execution_engine.queue_callback(self._ended)

    def _ended(self) -> None:
        outer_node: Any = torch._C._current_autograd_node()
        if outer_node is not None:  # the inner pass of a layer with reentrant activation checkpointing
            outer_node.register_hook(self._await_end)
        else:
            self._running_passes.clear()
            self._on_end()
