"""A copy of the part of a model's state dict that training changes."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any

from torch import Tensor, nn

from frogzmq.base.text import list_some
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import Position
from frogzmq.team.setup.settings import plain_name
from frogzmq.team.state.content import Content
from frogzmq.team.state.frozen import FrozenBase
from frogzmq.team.state.model_state import load_model_state


class WeightCopy:
    """A copy in host memory of the state of a module.

    It omits the *base*: the frozen parameters that have not changed since the optimizer's first step. Their
    fingerprints are in the state, so a member that joins or resumes knows which ones have changed.

    Attributes:
        part: The part of the team's state that contains the module. Its key there is ``part_key``.
        tensors: The copy, by the keys of the part's state dict. It is empty until ``remember`` is called.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self.part, self.part_key = module, "model"
        self._frozen = FrozenBase(module, verify=False)  # which caches digests
        self.tensors: dict[str, Any] = {}
        self._base: dict[str, tuple[str, str]] | None = None  # by key: the dtype and the digest
        self._omitted: dict[str, Tensor] | None = None  # the base's tensors, which every step looks at

    def _entries(self) -> dict[str, Any]:
        """Return the entries of the part's state dict that belong to the module, or are tied to it."""
        own = {id(tensor) for tensor in (*self._module.parameters(), *self._module.buffers())}
        paths = [path for path, module in self.part.named_modules() if module is self._module]
        prefixes = tuple(f"{path}.".lstrip(".") for path in paths)
        entries = self.part.state_dict(keep_vars=True).items()
        return {plain_name(key): item for key, item in entries if id(item) in own or key.startswith(prefixes)}

    def _find_base(self) -> dict[str, tuple[str, str]]:
        if not any(weight.requires_grad for weight in self._module.parameters()):
            return {}  # a module such as a moving average changes in another way
        frozen = self._frozen = FrozenBase(self.part, verify=False)
        base = {}
        for key, item in self._entries().items():
            if key in frozen.quantized or key in frozen.unwatched or hasattr(item, "__tensor_flatten__"):
                base[key] = "", ""  # quantized layers are constant, and their form varies by machine
            elif isinstance(item, nn.Parameter) and (self.tensors or not item.requires_grad):
                base[key] = str(item.dtype), frozen.digest(key, item)
        return {key: fingerprint for key, fingerprint in base.items() if key not in self.tensors}

    def _base_tensors(self) -> dict[str, Tensor]:
        """Return the tensors of the base, which the first call finds."""
        if self._base is None:
            self._base = self._find_base()
        if self._omitted is None:
            self._omitted = {key: item for key, item in self._entries().items() if key in self._base}
        return self._omitted

    def _changed(self, entries: Mapping[str, Any]) -> list[str]:
        """Return the keys of the base that have other values now. Casting the model does not count."""
        return [
            key
            for key, (dtype, digest) in (self._base or {}).items()
            if key in entries
            and str(entries[key].dtype) == dtype
            and self._frozen.digest(key, entries[key]) != digest
        ]

    def _copy(self, entries: Mapping[str, Any]) -> None:
        """Add ``entries`` to the copy, and remove them from the base."""
        self.tensors = dict(sorted((self.tensors | Content.copy_of(Position(), entries).value).items()))
        self._base = {key: value for key, value in (self._base or {}).items() if key not in entries}
        self._omitted = None

    def remember(self) -> None:
        """Copy the current values of everything but the base."""
        entries = self._entries()
        frozen = {key for key, weight in self._base_tensors().items() if not weight.requires_grad}
        unchanged = frozen.difference(self._changed(entries))
        self._copy({key: item for key, item in entries.items() if key not in unchanged})

    def watch(self, optimizer: Any) -> None:
        """Find the base before ``optimizer`` steps, and copy a parameter of it that has been unfrozen."""
        if hasattr(optimizer, "register_step_pre_hook"):
            optimizer.register_step_pre_hook(self._before_step)

    def _before_step(self, *_: object) -> None:
        unfrozen = {key: weight for key, weight in self._base_tensors().items() if weight.requires_grad}
        if unfrozen and self.tensors:
            lost = self._changed(unfrozen)
            self._copy({key: weight for key, weight in unfrozen.items() if key not in lost})

    def describe(self) -> dict[str, Any]:
        """Return the state besides ``tensors``. ``frogzmq checkpoint export`` reads it too."""
        lost = self._changed(self._entries()) if self.tensors else []
        return {"part": self.part_key, "base": self._base, "lost": lost}

    def load(self, tensors: Mapping[str, Any], description: Mapping[str, Any] | None) -> None:
        if description is None:  # an older checkpoint, which has each tensor once, by its name in the module
            named = (*self._module.named_parameters(), *self._module.named_buffers())
            saved = {id(own): tensors[plain_name(name)] for name, own in named if plain_name(name) in tensors}
            tensors = {key: saved[id(item)] for key, item in self._entries().items() if id(item) in saved}
        self.tensors = dict(sorted(tensors.items()))
        self._base = description["base"] if description else None
        self._omitted = None

    def restore(self) -> None:
        self._frozen = FrozenBase(self.part, verify=False)  # cached digests can miss a write to ``.data``
        if lost := self._changed(self._entries()):
            raise ConfigError(
                f"Cannot restore the best weights: they omit the frozen parameter {list_some(lost, 1)}, "
                "which has changed since. The model still has the last weights. Register it as a buffer, "
                "or start evaluating only after it has begun to change."
            )
        state = self.part.state_dict()
        own_keys = {plain_name(key): key for key in state}
        for key, value in self.tensors.items():  # a module may keep the extra state that it is given
            state[own_keys[key]] = deepcopy(value) if key.endswith("_extra_state") else value
        load_model_state(self.part, state, own_keys.keys() - self.tensors.keys())
