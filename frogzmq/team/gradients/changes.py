"""Finds the tensors of a model that change in a step before its result has arrived.

Such a change is harmless if all members make the same one, as with a momentum encoder. It is wrong if it
depends on a member's samples, or if the script undoes it later, because other threads may copy the state
meanwhile.

A tensor's version shows most changes at almost no cost. Those made through ``.data`` show only in
its values, which are summed in a member's first steps and then now and then.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import islice
from operator import attrgetter

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrizations import _SpectralNorm

from frogzmq.algorithms.quantized_layers import is_quantized
from frogzmq.base.advice import option
from frogzmq.devices.packing import copy_all, host_copies
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import Change
from frogzmq.team.gradients.drift import DRIFT_TOLERANCE, ROUNDING_STEPS
from frogzmq.team.setup.settings import plain_name
from frogzmq.team.state.layout import Buffer, persistent_buffers
from frogzmq.team.state.shared import SharedState

FULL_CHECKS = 2  # in this many first steps of a member, the values of all tensors are summed
FULL_CHECK_INTERVAL_STEPS = 200
MAX_COMPARED = 32  # tensors in a step
CHANGE_TOLERANCE = 0.01  # the fraction by which two members' changes may differ
_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")


def _is_normalization(buffer: Buffer) -> bool:
    """Return whether a buffer has normalization statistics, or the vectors of torch's spectral norm."""
    module, key = buffer
    is_spectral = isinstance(module, _SpectralNorm) or f"{key[:-2]}_orig" in module._parameters
    return key in _STATISTICS or is_spectral


def _is_summable(tensor: Tensor) -> bool:
    """Return False for streamed, quantized and other unusual tensors."""
    is_plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    is_float8 = tensor.is_floating_point() and tensor.itemsize == 1
    return is_plain and not (
        is_float8 or tensor.is_complex() or tensor.is_inference() or is_quantized(tensor)
    )


def _sum(tensor: Tensor) -> Tensor:
    return tensor.detach().sum(dtype=torch.promote_types(tensor.dtype, torch.float32))


def _norm(tensor: Tensor) -> Tensor:
    values = tensor.detach() if tensor.is_floating_point() else tensor.float()
    return torch.linalg.vector_norm(values, dtype=torch.promote_types(values.dtype, torch.float32))  # type: ignore[no-any-return]


def _numbers(values: dict[str, Tensor]) -> dict[str, float]:
    """Read the values, with one wait for each accelerator."""
    moved = host_copies({name: value for name, value in values.items() if not value.is_cpu})
    return {name: value.item() for name, value in (values | moved).items()}


def sample_dependence(name: str, *, is_buffer: bool) -> str:
    """Return the refusal for a tensor that changes from a member's own samples."""
    remedy = (
        "Run one batch through a layer that initializes itself before you create the Team. Make any other "
        "change, such as that of max_norm, after the optimizer's step."
    )
    if is_buffer:
        remedy = (
            "To let all members adopt one member's buffers, as DDP does, pass "
            f"{option('broadcast_buffers=True')}. The result then differs from a single process's."
        )
    return (
        f"{name} changes before the backward pass, and would do so differently on each member, because a "
        f"member sees only a part of each batch. {remedy}"
    )


def differently_changed(changes: Sequence[dict[str, Change]]) -> str:
    """Return the name of a tensor that these members have changed in different ways, or ""."""
    for name in {name: None for by_name in changes for name in by_name}:
        known = [by_name[name] for by_name in changes if name in by_name]
        if any(change.before is None for change in known):
            values = [change.after for change in known]
            tolerance = max(max(change.precision, CHANGE_TOLERANCE) * change.norm for change in known)
        else:
            values = [change.after - (change.before or 0.0) for change in known]
            tolerance = max(change.precision * (change.norm + abs(change.after)) for change in known)
        if max(values) - min(values) > tolerance + CHANGE_TOLERANCE * max(map(abs, values)):
            return name
    return ""


class EarlyChanges:
    """Watches a member's model from the start of each step until its optimizer runs.

    Attributes:
        buffers: The buffers that must not depend on a member's samples, by name.
        report: What has changed in the current step, or in an earlier one.
        saved: The untrained parameters among those, as they were at the start of the step, by their keys.
    """

    def __init__(self, state: SharedState, broadcast_buffers: bool) -> None:
        self._state = state
        for path, module in state.model.named_modules():
            if (
                isinstance(module, nn.Embedding | nn.EmbeddingBag)
                and module.max_norm
                and module.weight.requires_grad
            ):
                raise ConfigError(sample_dependence(plain_name(f"{path}.weight"), is_buffer=False))
        self.buffers = {
            plain_name(name): buffer
            for name, buffer in persistent_buffers(state.model).items()
            if not (broadcast_buffers or _is_normalization(buffer)) and _is_summable(buffer.tensor)
        }
        named = [(key, weight) for key, weight in state.model.named_parameters() if _is_summable(weight)]
        named.sort(key=lambda pair: not pair[1].requires_grad)  # the first ones are compared
        self._keys = {plain_name(key): key for key, _ in named}
        self._parameters: dict[str, Tensor] = {plain_name(key): weight for key, weight in named}
        self._names = [*self.buffers, *self._parameters]
        self._watched: list[str] = []  # in the order of ``_names``
        self._moved: dict[str, float] = {}  # the sums of trained parameters that the script may move back
        self._steps = 0
        self.report: dict[str, Change] = {}
        self.saved: dict[str, Tensor] = {}

    def _tensor(self, name: str) -> Tensor:
        return self.buffers[name].tensor if name in self.buffers else self._parameters[name]

    def _read_versions(self) -> list[int]:
        """Return a number for each of ``_names``, which changes when the tensor is modified or replaced."""
        buffers = [buffer.tensor for buffer in self.buffers.values()]
        versions = [hash((id(tensor), tensor._version)) for tensor in buffers]
        return [*versions, *map(attrgetter("_version"), self._parameters.values())]

    def watch(self, names: Iterable[str]) -> None:
        """Compare these tensors in all later steps."""
        if added := set(names).difference(self._watched):
            self._watched = list(filter(added.union(self._watched).__contains__, self._names))

    def start_step(self) -> None:
        self._versions = self._read_versions()
        self._is_full = self._steps < FULL_CHECKS or self._steps % FULL_CHECK_INTERVAL_STEPS == 0
        names = self._names if self._is_full else self._watched[:MAX_COMPARED]
        self._before = {name: _sum(self._tensor(name)) for name in names}
        self._trained = self._state.trained() if self._watched or self._is_full else None
        self.report, self._moved = {}, {}
        self.saved = {
            self._keys[name]: self._parameters[name].detach().clone()
            for name in self._watched
            if name in self._parameters and not self._is_trained(name)
        }

    def _is_trained(self, name: str) -> bool:
        if self._trained is None:
            self._trained = self._state.trained()
        return name in self._parameters and self._parameters[name] in self._trained

    def restore(self) -> None:
        """Undo the changes of a step that gets no result, because the script will repeat them."""
        copy_all((self._parameters[plain_name(key)].data, saved) for key, saved in self.saved.items())

    def measure(self) -> list[str]:
        """Fill ``report`` after the backward pass, and return the tensors that are known to have changed."""
        self._steps += 1
        versions, touched = self._read_versions(), []
        if versions != self._versions:
            rows = zip(self._names, versions, self._versions, strict=True)
            touched = [name for name, now, earlier in rows if now != earlier and name not in self._watched]
        if not (touched or self._before):
            return []
        before = _numbers(self._before)
        after = _numbers({name: _sum(self._tensor(name)) for name in [*before, *touched]})
        changed = [
            name for name, value in after.items() if value != before.get(name) and not math.isnan(value)
        ]
        self.watch([*touched, *changed])
        compared = list(islice(filter(after.__contains__, self._watched), MAX_COMPARED))
        for name, norm in _numbers({name: _norm(self._tensor(name)) for name in compared}).items():
            self.report[name] = Change(before.get(name), after[name], norm, self._precision(name))
        if self._is_full or touched:
            self._moved = {name: after[name] for name in changed if self._is_trained(name)}
        return changed

    def _precision(self, name: str) -> float:
        tensor = self._tensor(name)
        rounding = ROUNDING_STEPS * torch.finfo(tensor.dtype).eps if tensor.is_floating_point() else 0.0
        return max(rounding, DRIFT_TOLERANCE) if self._is_trained(name) else rounding

    def check_alone(self, changed: list[str]) -> None:
        """Refuse the usual cases even without other members to compare with.

        A layer that initializes itself changes its weights together with a flag. A codebook or a queue has
        no weights that its buffer could follow instead of the samples.
        """
        moved = {self._parameters[name]: name for name in changed if self._is_trained(name)}
        for name in filter(self.buffers.__contains__, changed):
            module, tensor = self.buffers[name].module, self._tensor(name)
            weights = [weight for weight in module.parameters(recurse=False) if weight.ndim]
            for weight in filter(moved.__contains__, weights):
                raise ConfigError(sample_dependence(moved[weight], is_buffer=False))
            if tensor.is_floating_point() and tensor.numel() > 1 and not weights:
                raise ConfigError(sample_dependence(name, is_buffer=True))

    def check_not_moved_back(self) -> None:
        """Refuse weights that the script has moved only for its backward pass. Call it before the update."""
        moved, self._moved = self._moved, {}
        for name, value in _numbers({name: _sum(self._parameters[name]) for name in moved}).items():
            if value != moved[name]:
                raise ConfigError(
                    f"{name} was changed before the backward pass and again before the optimizer's step, as "
                    "SAM and weight noise do. A member that joins or resumes could get the changed weights. "
                    "Compute the loss with torch.func.functional_call() on changed copies, or use "
                    "DistributedDataParallel with `frogzmq run --as-backend`."
                )
