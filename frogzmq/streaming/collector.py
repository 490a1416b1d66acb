"""Takes each weight that will be streamed from a loader, as soon as the loader assigns it to its module.

Renaming, fusing and quantizing weights thus remain the loader's work.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from frogzmq.base.platform.processes import trim_heap
from frogzmq.devices.conversion import is_plain
from frogzmq.devices.digests import tensor_digest
from frogzmq.devices.transfers import download
from frogzmq.streaming.blocks import find_callers
from frogzmq.streaming.checkpoint import SafetensorsCheckpoint
from frogzmq.streaming.files import OffloadFile, Region
from frogzmq.streaming.parameters import is_four_bit, streamed_parameter
from frogzmq.streaming.placement import Placement, Tier
from frogzmq.streaming.prefetch import Block, Weight
from frogzmq.streaming.stream import WeightStream
from frogzmq.streaming.tensor import Recipe, StreamedTensor

_STREAMABLE_MARK = "_frogzmq_streamable"


def mark_streamable(model: nn.Module) -> None:
    """Record that other machines may stream this model's weights, even if this one does not."""
    vars(model)[_STREAMABLE_MARK] = True


def is_streamable(model: nn.Module) -> bool:
    """Return whether ``mark_streamable`` was called for the model or one of its modules."""
    return any(_STREAMABLE_MARK in vars(module) for module in model.modules())


class Collector:
    """Builds the stream of one model.

    Args:
        model: The model, whose parameters have not been loaded yet.
        weights: The result of ``find_blocks``.
        placement: The tiers of those blocks.
        device: The training device.
        checkpoint: The files that the loader reads. Weights that it does not convert stay in them.
        offload: The file for the others.

    Attributes:
        names: The parameters that will be streamed.
    """

    def __init__(
        self,
        model: nn.Module,
        weights: Mapping[str, list[str]],
        placement: Placement,
        device: torch.device,
        checkpoint: SafetensorsCheckpoint,
        offload: OffloadFile,
    ) -> None:
        blocks = [Block(name, tier) for name, tier in placement.tiers.items() if tier is not Tier.DEVICE]
        self._stream = WeightStream(blocks, device)
        self._checkpoint = checkpoint
        self._offload = offload
        self._slots: dict[tuple[nn.Module, str], tuple[str, int]] = {}
        for index, block in enumerate(blocks):
            for name in weights[block.name]:
                owner, _, attribute = name.rpartition(".")
                self._slots[model.get_submodule(owner), attribute] = name, index
        self.names = [name for name, _ in self._slots.values()]
        for caller in find_callers(model, placement.tiers):
            self._stream.observe(caller)

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Replace the weights that are assigned during the block."""
        with register_module_parameter_registration_hook(self._replace):  # type: ignore[arg-type]
            yield
        self._offload.finish()
        self._stream.reset()

    def _replace(self, module: nn.Module, attribute: str, parameter: nn.Parameter | None) -> Tensor | None:
        trim_heap()  # glibc would keep the temporary tensors of every conversion
        if parameter is None or parameter.is_meta or (module, attribute) not in self._slots:
            return None
        name, block = self._slots.pop((module, attribute))
        streamed = streamed_parameter(self._adopt(name, block, parameter), parameter)
        if is_four_bit(parameter):
            scales = vars(parameter)["quant_state"]
            scales.absmax = StreamedTensor(self._adopt(f"{name}.absmax", block, scales.absmax))
            scales.to(self._stream.device)
        return streamed

    def _adopt(self, name: str, index: int, tensor: Tensor) -> Recipe:
        stream = self._stream
        block = stream.blocks[index]
        values = tensor.detach() if is_plain(tensor) else download(tensor)
        source: Region | Tensor = values
        if block.tier is Tier.DISK:
            source = self._checkpoint.locate(values) or self._offload.append(values)
        weight = Weight(name, index, values.shape, values.dtype, tensor_digest(values), source)
        block.weights.append(weight)
        return Recipe(
            stream, weight, torch.empty(values.shape, dtype=values.dtype, device="meta"), stream.device
        )
