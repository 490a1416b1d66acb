"""The frozen base of a model, which ``Team(frozen="verify")`` compares by digest instead of copying it.

The *base* is the parameters that are frozen when the ``Team`` is created, except newly initialized ones. A
state omits each of them for as long as it is frozen and has its initial values. It lists the digests and
shapes of the omitted tensors under ``state[METADATA_KEY][OMITTED_KEY]``.

The scales of a 4-bit weight depend on the machine that quantized it. Two such weights count as the same if
their 4-bit values are equal and the means of their scales are close. ``SCALES_KEY`` has those means.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from frogzmq.algorithms.quantized_layers import (
    is_constant_table,
    is_quantized,
    mean_scale,
    quantization_keys,
    stop_repacking,
)
from frogzmq.base.text import list_some
from frogzmq.devices.digests import sample_values, tensor_digest
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import METADATA_KEY, OMITTED_KEY
from frogzmq.streaming.tensor import StreamedTensor, digest_of
from frogzmq.team.protocol.setups import FROZEN_MODE, MeanScale, frozen_fields
from frogzmq.team.setup.settings import plain_name

logger = logging.getLogger(__name__)

WATCHED_VALUES = 64  # per tensor
LARGE_BUFFER_BYTES = 32 << 20
SCALES_KEY = "frozen scales"  # under METADATA_KEY; older checkpoints lack it
_LOADED_FLAG = "_is_hf_initialized"


def omitted_tensors(state: Mapping[str, Any]) -> dict[str, tuple[str, list[int]]]:
    """Return the digest and the shape of each tensor of the model that ``state`` omits, by name."""
    return dict(state.get(METADATA_KEY, {}).get(OMITTED_KEY, {}))


def _added_by_peft(model: nn.Module) -> set[Tensor]:
    """Return adapter weights, and the unused originals of ``modules_to_save``, such as a new head."""
    prefixes = tuple(
        f"{path}.{child}.".lstrip(".")
        for path, module in model.named_modules(remove_duplicate=False)
        for child in (*getattr(type(module), "adapter_layer_names", ()), "original_module")
        if child in module._modules
    )
    named = list(model.named_parameters(remove_duplicate=False))
    tied_to_base = {weight for name, weight in named if not name.startswith(prefixes)}
    return {weight for _, weight in named if weight not in tied_to_base and not is_quantized(weight)}


def _missing_from_pretrained(model: nn.Module) -> set[Tensor]:
    """Return the parameters that Transformers' ``from_pretrained`` did not find, such as a pooler.

    Transformers flags all modules that it has initialized, but only the parameters that it has loaded.
    Copying a parameter drops its flag, so the flags are trusted only if most of the model has them.
    """
    modules = [module for module in model.modules() if vars(module).get(_LOADED_FLAG)]
    parameters: set[Tensor] = {weight for module in modules for weight in module.parameters(recurse=False)}
    unquantized = {weight for weight in parameters if not is_quantized(weight)}
    missing = {weight for weight in unquantized if not getattr(weight, _LOADED_FLAG, False)}
    return missing if 2 * _bytes(missing) < _bytes(unquantized) else set()


def _bytes(tensors: Collection[Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)


def _by_plain_name(model_state: Mapping[str, Any]) -> dict[str, Tensor]:
    return {plain_name(key): value for key, value in model_state.items() if torch.is_tensor(value)}


class FrozenBase:
    """Omits the base from a state, and checks it when a state is loaded.

    All names are without ``torch.compile`` wrappers. ``own`` is always this member's whole state dict of the
    model. With ``verify=False``, nothing is omitted, but a state that omits tensors can still be loaded.

    Attributes:
        keys: For each parameter of the base, its keys in the state dict. A tied or quantized one has several.
        quantized: The keys of the quantized parameters of the base.
        unwatched: The keys whose dtype a quantized layer's forward pass may change.
    """

    def __init__(self, model: nn.Module, verify: bool) -> None:
        self.caller = "Team"  # what the script passes its options to, for advice
        self._model = model
        self.verify = verify
        self._has_rounded_scales = stop_repacking(model)
        new = _added_by_peft(model) | _missing_from_pretrained(model)
        names: dict[Tensor, str] = {
            weight: plain_name(name)
            for name, weight in model.named_parameters()
            if not weight.requires_grad and weight not in new
        }
        own = model.state_dict(keep_vars=True)
        scales = quantization_keys(model, own)
        self.keys: dict[str, list[str]] = {}
        for key, value in own.items():
            if isinstance(value, Tensor) and value in names:
                self.keys.setdefault(names[value], []).extend(map(plain_name, [key, *scales.get(key, ())]))
        weights = set(map(plain_name, scales))
        self.quantized = {key for keys in self.keys.values() if keys[0] in weights for key in keys}
        # In its forward pass, bitsandbytes may convert the scales and the bias to another dtype.
        self.unwatched = (self.quantized - weights) | {key.removesuffix("weight") + "bias" for key in weights}
        self._initial: dict[str, tuple[str, list[int]]] | None = None  # by key: the digest and the shape
        self._initial_scales: dict[str, MeanScale] = {}  # by the name of a 4-bit parameter
        self._digests: dict[str, tuple[object, str]] = {}  # by key: the fingerprint, and the digest then

    def start(self) -> dict[str, str]:
        """Hash the base if this is the first call. Return the settings that members must agree on."""
        if self._initial is None:
            own = _by_plain_name(self._model.state_dict())
            self.keys = {name: keys for name, keys in self.keys.items() if own.keys() >= set(keys)}
            keys = [key for keys in self.keys.values() for key in keys] if self.verify else []
            self._initial = {key: (self.digest(key, own[key]), list(own[key].shape)) for key in keys}
            for name, keys in self.keys.items():
                if self.verify and (scale := self._mean_scale(own, keys)):
                    self._initial_scales[name] = scale
            self._log_advice(own)
        if not self.verify:
            return {FROZEN_MODE: "share"}
        initial, scales = self._initial, self._initial_scales
        digests = {
            name: "".join(initial[key][0] for key in (keys[:1] if name in scales else keys))
            for name, keys in self.keys.items()
        }
        return {FROZEN_MODE: "verify"} | frozen_fields(digests, scales)

    def _mean_scale(self, tensors: Mapping[str, Tensor], keys: list[str]) -> MeanScale | None:
        value = mean_scale(tensors, keys) if tensors.keys() >= set(keys) else None
        return None if value is None else MeanScale(value, self._has_rounded_scales)

    def _has_scale(self, tensors: Mapping[str, Tensor], keys: list[str], expected: object) -> bool:
        """Return whether ``keys`` belong to a 4-bit parameter with the mean scale ``expected``."""
        scale = None if expected is None else self._mean_scale(tensors, keys)
        return scale is not None and scale.matches(str(expected))

    def _log_advice(self, own: dict[str, Tensor]) -> None:
        base_bytes = _bytes([own[keys[0]] for keys in self.keys.values()])
        total_bytes = _bytes(list(self._model.parameters()))
        if not self.verify and 2 * base_bytes > total_bytes:
            logger.warning(
                "%.0f%% of this model (%.1f MB) is frozen, but is copied into every checkpoint and state "
                'transfer. If all members load the same frozen weights, pass frozen="verify" to %s.',
                100 * base_bytes // total_bytes,
                base_bytes / 1e6,
                self.caller,
            )
        buffers = {name: buffer for name, buffer in self._model.named_buffers() if plain_name(name) in own}
        if self.verify and _bytes(buffers.values()) > LARGE_BUFFER_BYTES:
            logger.warning(
                'frozen="verify" does not apply to buffers, so %.0f MB of them, such as %s, are exchanged '
                "and saved. Make constant ones frozen parameters, or register them with persistent=False.",
                _bytes(buffers.values()) / 1e6,
                max(buffers, key=lambda name: buffers[name].nbytes),
            )

    def digest(self, key: str, tensor: Tensor) -> str:
        """Return a tensor's digest. It is hashed again only if it shows signs of having been modified.

        In-place operations raise the tensor's version. Those on ``tensor.data`` do not, so a few values are
        watched as well. A streamed weight is read-only, and was hashed when it was loaded.
        """
        if isinstance(tensor, StreamedTensor):
            return tensor.digest()
        version = 0 if tensor.is_inference() else tensor._version
        watched = "" if key in self.unwatched else tensor_digest(sample_values(tensor, WATCHED_VALUES))
        fingerprint = version, watched
        known = self._digests.get(key)
        if known is None or known[0] != fingerprint:
            known = self._digests[key] = fingerprint, tensor_digest(tensor)
        return known[1]

    def _frozen_keys(self) -> dict[str, list[str]]:
        """Return the part of ``keys`` that is still frozen."""
        trainable = {
            plain_name(name) for name, weight in self._model.named_parameters() if weight.requires_grad
        }
        return {name: keys for name, keys in self.keys.items() if name not in trainable}

    def omit(self, state: dict[str, Any]) -> dict[str, Any]:
        """Remove the unchanged base from ``state["model"]``, record its digests, and return ``state``."""
        initial = self._initial
        if not initial:
            return state
        own = _by_plain_name(state["model"])
        omitted = {
            key: initial[key]
            for keys in self._frozen_keys().values()
            if all(key in own and self.digest(key, own[key]) == initial[key][0] for key in keys)
            for key in keys
        }
        for key in [key for key in state["model"] if plain_name(key) in omitted]:
            del state["model"][key]
        if omitted:
            state.setdefault(METADATA_KEY, {})[OMITTED_KEY] = omitted
        if scales := {name: str(scale) for name, scale in self._initial_scales.items() if name in omitted}:
            state[METADATA_KEY][SCALES_KEY] = scales
        return state

    def check(self, state: Mapping[str, Any], own: Mapping[str, Any], source: str) -> set[str]:
        """Check that this member has the tensors that ``state`` omits, and return their keys.

        Raises:
            ConfigError: If one of them differs.
        """
        tensors = _by_plain_name(own)
        omitted = omitted_tensors(state)
        scales = state.get(METADATA_KEY, {}).get(SCALES_KEY, {})
        unequal = {
            key
            for key, (digest, _) in omitted.items()
            if key not in tensors or not (is_constant_table(key) or self.digest(key, tensors[key]) == digest)
        }
        for name, keys in self.keys.items():
            differs_only_in_scales = name not in unequal and unequal.intersection(keys)
            if differs_only_in_scales and self._has_scale(tensors, keys, scales.get(name)):
                unequal.difference_update(keys)
        different = [key for key in omitted if key in unequal]
        if not different:
            return set(omitted)
        initial = self._initial or {}
        if all(key in initial and initial[key][0] == omitted[key][0] for key in different):
            raise ConfigError(
                f"Cannot load {source}: it needs the initial values of the frozen parameter "
                f"{list_some(different, 1)}, but this member has changed them. Start this member again, with "
                "an empty checkpoint directory if it has one."
            )
        raise ConfigError(
            f"Cannot load {source}: it was trained with a different base model. The frozen parameter "
            f'{list_some(different, 1)} differs, and frozen="verify" did not save its values. Load the same '
            "base model with the same dtype and quantization, or use a different checkpoint directory. "
            "Random values, such as resized embeddings, need the same seed and the same kind of CPU and "
            "system."
        )

    def compare(self, saved: Mapping[str, Any], own: Mapping[str, Any], source: str) -> set[str]:
        """Compare the base with the part of it that is in ``saved``, a state dict that is about to be loaded.

        Return the keys that have the same values in both, and warn if others are replaced.
        """
        theirs, ours = _by_plain_name(saved), _by_plain_name(own)
        equal: set[str] = set()
        replaced = []
        for name, keys in self._frozen_keys().items():
            if keys[0] not in theirs or not ours.keys() >= set(keys):
                continue
            same = [key in theirs and digest_of(theirs[key]) == digest_of(ours[key]) for key in keys]
            if all(same):
                equal.update(keys)
            elif not (same[0] and self._has_scale(theirs, keys, self._mean_scale(ours, keys))):
                replaced.append(name)
            elif self.verify:  # otherwise the scales are loaded, because shared states must be identical
                equal.update(keys)
        for key in theirs.keys() - equal:
            self._digests.pop(key, None)
        if replaced:
            advice = f'To refuse a different base model instead, pass frozen="verify" to {self.caller}.'
            logger.warning(
                "The frozen parameter %s had different values in %s, which replaced this member's. %s",
                list_some(replaced, 1),
                source,
                "It is shared and saved from now on." if self.verify else advice,
            )
        return equal
