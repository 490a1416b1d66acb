"""A team's state dicts, and those by content: a manifest, and chunks named by their digests. No pickle.

A manifest's tree is JSON in which everything but None, booleans, integers and strings is ``[kind, value]``;
tensors are numbers in the manifest's list.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from frogzmq.backend.tensors import Bytes, as_bytes, dtype_name
from frogzmq.digests import digest_chunk
from frogzmq.errors import ConfigError, WireError
from frogzmq.team.schedule import name_of
from frogzmq.wire.team import STATE_CHUNK_BYTES, Position, StateManifest, TensorEntry


def encode(value: Any, tensors: list[torch.Tensor], where: str) -> Any:
    """The tree of ``value``; its tensors are appended. ``ConfigError`` names what cannot be handed over."""
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc":
        kind = "array" if isinstance(value, np.ndarray) else "scalar"
        return [kind, encode(torch.from_numpy(np.array(value)), tensors, where)]
    if value is None or isinstance(value, bool | int | str):
        return value
    if isinstance(value, float | bytes):
        return ["float" if isinstance(value, float) else "bytes", value.hex()]
    if isinstance(value, torch.Tensor):
        dtype_name(value)
        tensors.append(value)
        return ["tensor", len(tensors) - 1]
    if isinstance(value, torch.dtype):
        return ["dtype", str(value).removeprefix("torch.")]
    if isinstance(value, deque):
        return ["deque", encode([list(value), value.maxlen], tensors, where)]
    if isinstance(value, list | tuple):
        items = [encode(item, tensors, f"{where}[{index}]") for index, item in enumerate(value)]
        return ["list" if isinstance(value, list) else "tuple", items]
    if isinstance(value, Mapping):
        if hasattr(value, "_metadata"):  # versions of a model's layers
            return ["module", encode([dict(value), value._metadata], tensors, where)]
        pairs = [[encode(each, tensors, f"{where}[{pair[0]!r}]") for each in pair] for pair in value.items()]
        return ["counter" if isinstance(value, Counter) else "dict", pairs]
    raise ConfigError(
        f"{where} is a {type(value).__name__}, which a Team cannot send to another machine. state_dict() may "
        "contain only tensors, arrays, numbers, strings, and lists, tuples and dicts of these."
    )


def decode(tree: Any, tensors: list[torch.Tensor]) -> Any:
    """What ``encode`` was given; ``WireError`` where that is no such tree."""

    def module(items: dict[str, Any], metadata: Any) -> Any:
        state: Any = OrderedDict(items)
        state._metadata = metadata
        return state

    def read(node: Any) -> Any:
        return kinds[node[0]](node[1]) if isinstance(node, list) else node

    kinds: dict[str, Callable[[Any], Any]] = {
        "float": float.fromhex,
        "bytes": bytes.fromhex,
        "tensor": tensors.__getitem__,
        "array": lambda node: read(node).numpy(),
        "scalar": lambda node: read(node).numpy()[()],
        "dtype": lambda name: torch.empty(0, dtype=getattr(torch, name)).dtype,
        "deque": lambda node: deque(*read(node)),
        "list": lambda items: list(map(read, items)),
        "tuple": lambda items: tuple(map(read, items)),
        "module": lambda node: module(*read(node)),
        "dict": lambda pairs: {read(key): read(item) for key, item in pairs},
        "counter": lambda pairs: Counter({read(key): read(item) for key, item in pairs}),
    }
    try:
        return read(tree)
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise WireError(f"The team's training state is malformed: {error!r}.") from None
    finally:
        kinds.clear()  # its circle of references would keep the tensors until the next collection


class StateChunk(NamedTuple):
    data: Bytes
    dtype: str  # floats travel packed


def _chunks(tensor: torch.Tensor) -> Iterator[StateChunk]:
    data = as_bytes(tensor)
    dtype = dtype_name(tensor)
    return (
        StateChunk(data[at : at + STATE_CHUNK_BYTES], dtype) for at in range(0, len(data), STATE_CHUNK_BYTES)
    )


def host_copy(tensor: torch.Tensor) -> torch.Tensor:
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor.detach())


class Content:
    """A state, or a step's outcome, that never changes. It is hashed only when somebody asks for that.

    The tensors in ``value`` are contiguous, on the CPU, and nobody else's.
    """

    def __init__(self, position: Position, value: Any) -> None:
        self.position = position
        self.value = value

    @classmethod
    def copy_of(cls, position: Position, value: Any) -> Content:
        tensors: list[torch.Tensor] = []
        tree = encode(value, tensors, "state")
        return cls(position, decode(tree, [host_copy(tensor) for tensor in tensors]))

    @cached_property
    def _hashed(self) -> tuple[StateManifest, dict[str, StateChunk]]:
        tensors: list[torch.Tensor] = []
        tree = encode(self.value, tensors, "state")
        entries = []
        chunks = dict[str, StateChunk]()
        for tensor in tensors:
            named = [(digest_chunk(chunk.data).hex(), chunk) for chunk in _chunks(tensor)]
            digests = [digest for digest, _ in named]
            entries.append(TensorEntry(dtype=dtype_name(tensor), shape=list(tensor.shape), chunks=digests))
            chunks.update(named)
        return StateManifest(position=self.position, tree=tree, tensors=entries), chunks

    @property
    def manifest(self) -> StateManifest:
        return self._hashed[0]

    @property
    def chunks(self) -> dict[str, StateChunk]:
        return self._hashed[1]

    def sealed(self) -> Position:
        """Its position, with a lineage that only the same bytes have."""
        digests = [entry.chunks for entry in self.manifest.tensors]
        lineage = name_of(self.position.step, self.manifest.tree, digests)
        return self.position.model_copy(update={"lineage": lineage, "sealed": True})


class Assembly:
    """Contents that are being put together. ``missing``: where each chunk belongs that has yet to come."""

    def __init__(self, manifests: list[StateManifest]) -> None:
        self.missing: dict[str, list[Bytes]] = {}
        self.found: dict[str, Bytes] = {}
        self._parts = [(manifest, list(map(self._room, manifest.tensors))) for manifest in manifests]

    def _room(self, entry: TensorEntry) -> torch.Tensor:
        tensor = torch.empty(entry.shape, dtype=getattr(torch, entry.dtype), device="cpu")
        for digest, chunk in zip(entry.chunks, _chunks(tensor), strict=True):
            self.missing.setdefault(digest, []).append(chunk.data)
        return tensor

    @property
    def missing_bytes(self) -> int:
        return sum(len(places[0]) for places in self.missing.values())

    def put(self, digest: str, data: Bytes) -> bool:
        """Take a missing chunk; False where these are not its bytes."""
        places = self.missing[digest]
        if any(len(place) != len(data) for place in places) or digest_chunk(data).hex() != digest:
            return False
        for place in places:
            np.copyto(place, data)
        self.found[digest] = self.missing.pop(digest)[0]
        return True

    def fill(self, look_up: Callable[[str], Bytes | None]) -> None:
        """Take what is at hand."""
        for digest in list(self.missing):
            data = look_up(digest)
            if data is not None:
                self.put(digest, data)

    def contents(self) -> list[Content]:
        assert not self.missing
        return [Content(each.position, decode(each.tree, tensors)) for each, tensors in self._parts]


# ----------------------------------------------------------------------------------------------------
# What a team keeps equal on all members: the model, the optimizer, and whatever else has a state dict.

TRAINED = "requires grad"  # in a state beside its parts: names of the parameters that are not frozen
PER_DEVICE = ("fused", "foreach", "capturable")  # an optimizer's options that stay each member's own


def _kind(part: Any) -> str:
    """With what tells two experiments apart, and a scaler that would ignore the team's scale."""
    numbers = sorted(pair for pair in getattr(part, "defaults", {}).items() if isinstance(pair[1], float))
    said = [f"{name}={number:g}" for name, number in numbers]
    if isinstance(part, torch.amp.GradScaler):
        said.append(f"enabled={part.is_enabled()}")
    return f"{type(part).__name__}({', '.join(said)})"


class SharedState:
    """``parts`` by their names. ``ConfigError`` where one cannot be handed to another machine."""

    def __init__(self, model: nn.Module, others: dict[str, Any]) -> None:
        if not isinstance(model, nn.Module) or isinstance(model, nn.parallel.DistributedDataParallel):
            raise ConfigError(
                f"Team: The first argument must be a plain nn.Module, but got a {type(model).__name__}."
            )
        self.model: nn.Module = getattr(model, "_orig_mod", model)  # members may differ in torch.compile
        self.parts = {"model": self.model, **others}
        if any(map(nn.parameter.is_lazy, model.parameters())):
            raise ConfigError(
                "Team: The model has uninitialized lazy layers. Run one batch through it first."
            )
        if not any(parameter.requires_grad for parameter in model.parameters()):
            raise ConfigError(
                "Team: The model has no parameters that require gradients, so there is nothing to train."
            )
        for name, part in self.parts.items():
            if not (hasattr(part, "state_dict") and hasattr(part, "load_state_dict")):
                raise ConfigError(
                    f"Team: The argument {name} ({type(part).__name__}) must have state_dict() and "
                    "load_state_dict() methods, or be one of the options job, nnodes, checkpoint, alone, "
                    "timeout and exchange."
                )
            encode(part.state_dict(), [], f"{name}.state_dict()")
            trained = {each for group in getattr(part, "param_groups", ()) for each in group["params"]}
            if trained - set(model.parameters()):
                raise ConfigError(
                    f"Team: {name} has parameters that are not part of the model, so their gradients would "
                    "not be averaged. Pass all layers as one module, such as an nn.ModuleList."
                )

    def describe(self) -> str:
        """For people, and equal only where two members can take each other's state."""
        tensors = [(name, each) for name, each in self.model.state_dict().items() if torch.is_tensor(each)]
        shapes = [(name, list(each.shape), str(each.dtype)) for name, each in tensors]
        kinds = [_kind(part) for name, part in sorted(self.parts.items()) if name != "model"]
        layout = name_of(shapes, kinds, sorted(self.parts))
        numbers = sum(parameter.numel() for parameter in self.model.parameters())
        return f"{numbers} parameters with {', '.join(kinds)[:90]} (layout {layout[:8]})"

    def read(self) -> dict[str, Any]:
        trained = [name for name, each in self.model.named_parameters() if each.requires_grad]
        return {name: part.state_dict() for name, part in sorted(self.parts.items())} | {TRAINED: trained}

    def optimized(self) -> list[torch.Tensor]:
        groups = getattr(self.parts["optimizer"], "param_groups", ())
        return [each for group in groups for each in group["params"] if each.requires_grad]

    def load(self, state: dict[str, Any], source: str) -> None:
        """Parts that ``state`` lacks stay as they are. ``ConfigError`` names the ``source`` of a misfit."""
        if "model" not in state:
            raise ConfigError(
                f"Cannot load {source}: it has no 'model' key, only {', '.join(list(state)[:5])}. Save the "
                "model under the key 'model'."
            )
        for name in [name for name in self.parts if name in state]:
            part = self.parts[name]
            try:
                if isinstance(part, torch.optim.Optimizer):
                    for own, other in zip(part.param_groups, state[name]["param_groups"], strict=True):
                        other.update({key: own[key] for key in PER_DEVICE if key in own})
                part.load_state_dict(state[name])
            except (RuntimeError, ValueError, KeyError) as error:
                raise ConfigError(
                    f"Cannot load {source}: it is from a different training run, and its {name} does not "
                    f"match: {error}"
                ) from None
        self.model.zero_grad()
        for name, parameter in self.model.named_parameters() if TRAINED in state else ():
            parameter.requires_grad_(name in state[TRAINED])

    def extend_schedules(self) -> None:
        """Deaths add steps to a training, and OneCycleLR raises at one too many: it stays at its end."""
        for part in self.parts.values():
            if isinstance(part, torch.optim.lr_scheduler.OneCycleLR):
                part.last_epoch = min(part.last_epoch, part.total_steps - 2)
