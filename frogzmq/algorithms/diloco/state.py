"""The state of streaming DiLoCo that is identical on all members: the anchor, its momentum, and buffers."""

from __future__ import annotations

import threading
from typing import Any

import torch
from blake3 import blake3
from torch import Tensor, nn

from frogzmq.algorithms.diloco.fragment import Fragment, Update, partition
from frogzmq.algorithms.diloco.settings import OuterSettings
from frogzmq.algorithms.quantized_layers import has_variable_shape, load_quantization, quantization_keys
from frogzmq.devices.packing import copy_all, host_copies, unpack
from frogzmq.errors import ConfigError


class OuterState:
    """The replicated state, which is kept in host memory. The anchor and its momentum are float32.

    Attributes:
        lock: Guards everything that the training thread and the exchange thread share. It is reentrant.
        exchanges: The number of exchanges so far, which selects the next fragment.
        final_exchanges: How many of the most recent exchanges were final. Training ends with one final
            exchange of each fragment.
        buffers: One member's buffers, as of the last exchange of the first fragment.
        restore_pending: Whether the training thread has yet to call ``restore_untrained``.

    Raises:
        ConfigError: If the model has complex parameters, or is too small for the number of fragments.
    """

    def __init__(self, model: nn.Module, settings: OuterSettings) -> None:
        self.model: nn.Module = getattr(model, "_orig_mod", model)
        self.settings = settings
        self.lock = threading.Condition()
        self.exchanges = 0
        self.final_exchanges = 0
        self._trained = trained = self._trainable()
        if any(parameter.is_complex() for parameter in trained):
            raise ConfigError(
                "DiLoCo: Streaming does not support complex parameters. Use DiLoCo without a Team and "
                "without fragments, bits, quorum, delay and mixing."
            )
        anchor = torch.empty(sum(tensor.numel() for tensor in trained), dtype=torch.float32, device="cpu")
        self._velocity = torch.zeros_like(anchor)
        anchors = dict(zip(trained, unpack(anchor, trained), strict=True))
        copy_all((part, parameter) for parameter, part in anchors.items())
        tensors = self._model_tensors()
        self._anchors = {name: anchors[tensor] for name, tensor in tensors.items() if tensor in anchors}
        self._untrained = {name: tensor.detach() for name, tensor in tensors.items() if tensor not in anchors}
        scales = quantization_keys(self.model, tensors)
        self._quantized = {key for weight, keys in scales.items() for key in (weight, *keys)}
        self._up_to_date = set(self._quantized)  # the quantized tensors that the model is known to have
        self.buffers = self.copy_buffers()
        self.restore_pending = False
        ranges = partition(trained, settings.fragments)
        if len(ranges) < settings.fragments:
            raise ConfigError(
                f"DiLoCo: The model is too small for {settings.fragments} fragments. Use fewer fragments."
            )
        sizes = [sum(row_range.view().numel() for row_range in part) for part in ranges]
        slices = zip(
            ranges, anchor.split_with_sizes(sizes), self._velocity.split_with_sizes(sizes), strict=True
        )
        self.fragments = [Fragment(*parts, settings) for parts in slices]

    def _trainable(self) -> list[Tensor]:
        return [tensor for tensor in self.model.parameters() if tensor.requires_grad and tensor.numel()]

    def _model_tensors(self) -> dict[str, Tensor]:
        return {name: t for name, t in self.model.state_dict(keep_vars=True).items() if torch.is_tensor(t)}

    @property
    def next_fragment(self) -> Fragment:
        """The fragment of the next exchange."""
        return self.fragments[self.exchanges % len(self.fragments)]

    def discard_local_progress(self) -> None:
        """Make the training thread overwrite the model with this state."""
        with self.lock:
            self.restore_pending = True
            for fragment in self.fragments:
                fragment.complete(Update.REPLACE)
            self.lock.notify_all()  # the next exchange waits for an idle training thread to do this

    # ------------------------------------------------------------------------- training thread
    def copy_buffers(self) -> dict[str, Tensor]:
        """Return host copies of the model's buffers. This runs for each snapshot of the first fragment.

        Raises:
            ConfigError: If a parameter was unfrozen.
        """
        if set(self._trainable()) - set(self._trained):
            raise ConfigError(
                "DiLoCo: A parameter that was frozen at the start now requires gradients, but it would not "
                "be exchanged. Freeze it only after the first step, or give it a learning rate of 0 instead."
            )
        buffers = {
            name: tensor
            for name, tensor in self._model_tensors().items()
            if not (isinstance(tensor, nn.Parameter) or name in self._quantized)
        }
        return host_copies(buffers)

    def restore_untrained(self) -> None:
        """Overwrite the model's frozen parameters and buffers with those of this state."""
        self.restore_pending = False
        untrained = {name: value for name, value in self._untrained.items() if name not in self._up_to_date}
        self.write_to_model(untrained | self.buffers)
        self._up_to_date = set(self._quantized)

    def write_to_model(self, values: dict[str, Tensor]) -> None:
        """Overwrite the named tensors of the model."""
        tensors = self._model_tensors()
        loaded = load_quantization(self.model, values)
        pairs = []
        for name, value in values.items():
            target = tensors[name].detach()
            is_same_memory = type(value) is Tensor and value.data_ptr() == target.data_ptr()
            if not (name in loaded or is_same_memory):  # a write would make a frozen tensor look modified
                pairs.append((target, value))
        copy_all(pairs)

    # ------------------------------------------------------------- state transfer and checkpoints
    def describe(self) -> dict[str, str]:
        """Return fields that are equal on two members only if they can load each other's state."""
        tensors = self.read()["model"].items()
        shapes = [(name, list(tensor.shape)) for name, tensor in tensors if not has_variable_shape(name)]
        return {
            "the number of trained parameters": str(len(self._velocity)),
            "the digest of the model's shapes": blake3(ascii(shapes).encode()).hexdigest(4),
            **self.settings.describe(),
        }

    def read(self) -> dict[str, Any]:
        """Return the state without copying it. Checkpoints store this layout."""
        outer = {"velocity": self._velocity, "turn": self.exchanges, "closed": self.final_exchanges}
        return {"model": self._anchors | self._untrained | self.buffers, "outer": outer}

    def load(self, state: dict[str, Any], source: str) -> None:
        """Adopt a state in the layout of ``read``. Without an ``outer`` entry, the momentum is kept.

        Raises:
            ConfigError: If the state does not fit the model. The message names ``source``.
        """
        current = self.read()
        model = state.get("model", {})
        outer = state.get("outer", current["outer"])
        loaded = model | {"momentum": outer["velocity"]}
        for name, tensor in (current["model"] | {"momentum": self._velocity}).items():
            shape = getattr(loaded.get(name), "shape", None)
            if shape is None or (shape != tensor.shape and not has_variable_shape(name)):
                raise ConfigError(
                    f"Cannot load {source}: it is from a different training run and has no {name} of shape "
                    f"{list(tensor.shape)}."
                )
        with self.lock:
            for name, anchor in self._anchors.items():
                anchor.copy_(model[name])
            self._velocity.copy_(outer["velocity"])
            self._up_to_date -= {name for name, value in self._untrained.items() if model[name] is not value}
            self._untrained = {name: model[name] for name in self._untrained}
            self.buffers = {name: model[name] for name in self.buffers}
            self.exchanges = outer["turn"]
            self.final_exchanges = outer["closed"]
            self.discard_local_progress()
