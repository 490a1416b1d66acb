"""A member's copy of the model and of the rest of the shared state, as the gradient exchange sees it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from frogzmq.algorithms.quantized_layers import is_quantized
from frogzmq.backend.errors import untraced
from frogzmq.base.background import BackgroundThread
from frogzmq.devices.accelerator import accelerator_of, need_one_thread
from frogzmq.devices.digests import sample_values
from frogzmq.devices.packing import copy_all, host_copies
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import METADATA_KEY
from frogzmq.team.accumulation import scale_gradients
from frogzmq.team.gradients.buckets import BucketedGradients, BucketMemory
from frogzmq.team.gradients.changes import EarlyChanges
from frogzmq.team.gradients.drift import Probe
from frogzmq.team.setup.settings import plain_name
from frogzmq.team.state.shared import REQUIRES_GRAD_KEY, WITH_GRADIENT_KEY, SharedState

BUCKET_BYTES = 25 << 20  # as in DDP
# A small model gets smaller buckets, so that most of its gradients are still sent during the backward pass.
TARGET_BUCKETS = 8
MIN_BUCKET_BYTES = 4 << 20
SLOW_LINK_BUCKET_BYTES = 2 << 20  # the minimum on a slow link, where that overlap matters more than CPU time
PROBED_PARAMETERS = 8
PROBED_VALUES = 8  # per parameter
ACCUMULATION_ADVICE = (
    "To accumulate gradients, use a larger global_batch_size and pass micro_batch_size to batches()."
)


@untraced
class Replica:
    """Groups the gradients into buckets, applies results, and reads and loads the shared state.

    A forward pass changes buffers such as batch normalization statistics, and PEFT freezes an adapter while
    it is disabled. The state that other threads read during a step therefore has what ``start_step`` saved.

    Attributes:
        changes: Watches what the script changes before a step has its result.
        trainable: The names of the parameters that require gradients.
        buckets: The names of the parameters that are reduced together, in the order of reduction.
        allows_overlap: Whether buckets are sent during the backward pass. False once one was too early.
    """

    def __init__(
        self,
        state: SharedState,
        use_script_settings: bool,
        *,
        quantized: bool = False,
        broadcast_buffers: bool = False,
    ) -> None:
        self.changes = EarlyChanges(state, broadcast_buffers)
        self._is_quantized = quantized
        self._max_bucket_bytes = 0
        self._has_slow_link = False
        self._state = state
        self._use_script_settings = use_script_settings
        self._model = model = state.model
        self.parameters = dict(model.named_parameters())
        self._buffer_names = sorted(dict(model.named_buffers()).keys() & model.state_dict().keys())
        self.saved_buffers: dict[str, Tensor] = {}
        self.trainable: list[str] = []
        self.buckets: list[list[str]] = []
        self.bucket_memory = BucketMemory()
        self.allows_overlap = True
        self._used: set[str] = set()  # the trainable parameters that have ever had a local gradient
        self._devices = {weight.device for weight in self.parameters.values() if not weight.is_cpu}
        allows_thread = self._devices and not need_one_thread(self.parameters.values())
        self.sending_thread = BackgroundThread("frogzmq-gradients") if allows_thread else None
        self._has_result = False  # no backward pass has run since the last result was applied
        self._leftover_hook: Any = None
        self._nan_guards = ExitStack()
        self.refresh()
        self.start_step()

    # ------------------------------------------------------------------------------- the shared state
    def read(self) -> dict[str, Any]:
        for device in self._devices:  # the optimizer may have run on a stream other than the current one
            accelerator_of(device).synchronize()
        state = self._state.read()
        state["model"].update(self.saved_buffers)
        state["model"].update(
            {key: saved for key, saved in self.changes.saved.items() if key in state["model"]}
        )
        # The script may have added parameters to the optimizer since, and the state has that group.
        trainable = {*self._saved_trainable, *self._state.optimized()}
        state[REQUIRES_GRAD_KEY] = [name for name, weight in self.parameters.items() if weight in trainable]
        if names := [
            plain_name(name) for name, weight in self.parameters.items() if weight in self._with_gradient
        ]:
            state[METADATA_KEY][WITH_GRADIENT_KEY] = names
        return state

    def load(self, state: dict[str, Any], source: str) -> None:
        self._state.load(state, source)
        self.start_step()

    def resume(self, state: dict[str, Any], source: str) -> list[str]:
        warnings = self._state.resume(state, source, use_script_settings=self._use_script_settings)
        self.start_step()
        return warnings

    def buffers(self) -> dict[str, Tensor]:
        return {name: self._model.get_buffer(name) for name in self._buffer_names}

    def start_step(self) -> None:
        self._saved_trainable = [weight for weight in self.parameters.values() if weight.requires_grad]
        self._with_gradient = self._state.gradients.existing()
        self.saved_buffers = {name: buffer.detach().clone() for name, buffer in self.buffers().items()}
        self.changes.start_step()

    def undo_step(self) -> None:
        """Undo the forward passes of a step that gets no result. They may have put NaN into the buffers."""
        pairs = ((buffer, self.saved_buffers[name]) for name, buffer in self.buffers().items())
        # A buffer that was resized is refused before the next step.
        copy_all((buffer, saved) for buffer, saved in pairs if buffer.shape == saved.shape)
        self.changes.restore()

    # -------------------------------------------------------------------------------------- gradients
    def refresh(self, *, has_slow_link: bool = False) -> None:
        """Rebuild the buckets if parameters were frozen or unfrozen, or if another size suits the links."""
        trainable = [name for name, parameter in self.parameters.items() if parameter.requires_grad]
        if (trainable, has_slow_link) == (self.trainable, self._has_slow_link):
            return
        self._has_slow_link = has_slow_link
        min_bytes = SLOW_LINK_BUCKET_BYTES if has_slow_link else MIN_BUCKET_BYTES
        total_bytes = sum(self.parameters[name].nbytes for name in trainable)
        # Quantized buckets are sent one by one after the backward pass, so small ones would add round trips.
        wanted_bytes = BUCKET_BYTES if self._is_quantized else max(total_bytes // TARGET_BUCKETS, min_bytes)
        max_bytes = min(wanted_bytes, BUCKET_BYTES)
        if (trainable, max_bytes) == (self.trainable, self._max_bucket_bytes):
            return
        if trainable != self.trainable:
            self._used = set()
        self.trainable = trainable
        self._max_bucket_bytes = max_bytes
        self.buckets = []
        self.bucket_memory = BucketMemory()
        open_buckets: dict[torch.dtype, tuple[list[str], int]] = {}
        for name in reversed(trainable):  # roughly the order in which the backward pass reaches them
            parameter = self.parameters[name]
            bucket, size = open_buckets.get(parameter.dtype, ([], 0))
            if not bucket or size + parameter.nbytes > max_bytes:
                bucket = []
                size = 0
                self.buckets.append(bucket)
            bucket.append(name)
            open_buckets[parameter.dtype] = bucket, size + parameter.nbytes

    def gradients(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Return the local gradients of those among these parameters that have one."""
        found = {name: gradient for name in names if (gradient := self.parameters[name].grad) is not None}
        for name, gradient in found.items():
            if gradient.is_sparse:
                raise ConfigError(
                    f"{name} has a sparse gradient, which a Team cannot average. Use sparse=False."
                )
        return found

    def note_used(self, names: Iterable[str]) -> None:
        self._used.update(names)

    def unused(self) -> set[str]:
        """Return the trainable parameters that are expected to get no gradient, such as BERT's pooler."""
        if not self._used:
            return set()
        return {
            name for name in self.trainable if name not in self._used and self.parameters[name].grad is None
        }

    def reject_leftover_gradients(self) -> None:
        """Watch one parameter for a gradient from the previous step, which a joining member would lack."""

        def check(_: Tensor) -> None:
            had_result, self._has_result = self._has_result, False
            if had_result and parameter.grad is not None and parameter.grad.any():
                raise ConfigError(
                    "The gradients of the previous step were not cleared. Call optimizer.zero_grad() and "
                    f"backward() once in every step. {ACCUMULATION_ADVICE}"
                )

        if optimized := self._state.optimized():
            parameter = optimized[-1]
            self._leftover_hook = parameter.register_hook(check)  # type: ignore[no-untyped-call]

    def has_gradient_hooks(self) -> bool:
        """Return whether the script has hooks on parameters, which may depend on a gradient's scale."""
        hooks = sum(len(parameter._backward_hooks or ()) for parameter in self.parameters.values())
        return hooks > (self._leftover_hook is not None)

    def close(self) -> None:
        if self._leftover_hook is not None:
            self._leftover_hook.remove()
        self._nan_guards.close()
        self.sending_thread = None
        self.bucket_memory = BucketMemory()  # the script may keep its Team long after the loop

    def apply(self, gradients: Mapping[str, Tensor] | None, scale: float, buffers: dict[str, Tensor]) -> None:
        """Apply a step's result. A parameter that no member used gets no gradient, as in a single process."""
        self._has_result = True
        self._nan_guards.close()
        used = set(self.trainable if gradients is None else gradients)
        kept = self._state.gradients
        kept.remove(weight for name, weight in self.parameters.items() if name not in used)
        targets = {name: kept.provide(self.parameters[name]) for name in gradients or ()}
        if gradients is None:
            scale_gradients(self._model, scale)
        elif isinstance(gradients, BucketedGradients):
            gradients.copy_to(targets, scale)
        else:
            copy_all(((target, gradients[name]) for name, target in targets.items()), scale)
        copy_all((buffer, buffers[name]) for name, buffer in self.buffers().items())

    def fill_gradients_with_nan(self) -> None:
        """Make a scaler skip this step. If an optimizer runs anyway, it finds no gradients."""
        for name in self.trainable:
            self.parameters[name].grad = torch.full_like(self.parameters[name], torch.nan)
        for part in self._state.parts.values():
            if isinstance(part, torch.optim.Optimizer):
                hook = part.register_step_pre_hook(lambda optimizer, *_: optimizer.zero_grad())
                self._nan_guards.callback(hook.remove)

    def probe(self) -> Probe:
        """Return a few values of the parameters, by which members check that they still agree."""
        # Packed integers would dwarf the other values, and their layout can differ between members.
        numeric = [
            name
            for name, weight in self.parameters.items()
            if (weight.is_floating_point() or weight.is_complex()) and not is_quantized(weight)
        ]
        names = [
            candidates[(len(candidates) - 1) * index // (PROBED_PARAMETERS - 1)]
            for candidates in (self.trainable, numeric)
            for index in range(PROBED_PARAMETERS)
        ]
        samples = host_copies({name: sample_values(self.parameters[name], PROBED_VALUES) for name in names})
        return Probe.of(samples)
