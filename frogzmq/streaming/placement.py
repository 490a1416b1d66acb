"""Chooses where each block of a model is kept, from its size and the memory budgets."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

from frogzmq.base.text import format_bytes

DEVICE_BUFFER_BLOCKS = 2  # the block that is being computed, and the next one
RAM_BUFFER_BLOCKS = 4  # on the way to an accelerator: read from disk, and staged in pinned memory


class Tier(Enum):
    """Where a block is kept. If the device is the CPU, or shares its memory, no block has the tier RAM."""

    DEVICE = "device"
    RAM = "RAM"
    DISK = "disk"


@dataclass(frozen=True)
class ModelSize:
    """The bytes of a model's weights.

    Attributes:
        fixed: What always stays on the device, such as embeddings and normalization layers.
        blocks: What can be streamed, by the name of its block, in the order of the forward pass.
    """

    fixed: int
    blocks: Mapping[str, int]

    @property
    def total(self) -> int:
        return self.fixed + sum(self.blocks.values())

    @property
    def largest_block(self) -> int:
        return max(self.blocks.values(), default=0)

    @property
    def minimum(self) -> int:
        """The device memory that the weights need if all blocks are streamed."""
        return min(self.fixed + DEVICE_BUFFER_BLOCKS * self.largest_block, self.total)


@dataclass(frozen=True)
class Budgets:
    """The bytes that weights and their buffers may use.

    Attributes:
        whole: The largest model that is loaded without streaming.
        device: The device memory for a larger model.
        ram: The RAM for blocks that do not fit on the device, or None if that is the same memory.
        free: The device's free memory, or None if the user has set its budget.
    """

    whole: int
    device: int
    ram: int | None = None
    free: int | None = None


@dataclass(frozen=True)
class Placement:
    """The tier of each block, by name."""

    size: ModelSize
    budgets: Budgets
    tiers: Mapping[str, Tier]

    @property
    def is_streamed(self) -> bool:
        return any(tier is not Tier.DEVICE for tier in self.tiers.values())

    @property
    def is_possible(self) -> bool:
        """Whether the weights that must be on the device fit there. A user's budget is trusted."""
        return self.budgets.free is None or self.size.minimum <= self.budgets.free

    @property
    def device_budget(self) -> int:
        return self.budgets.device if self.is_streamed else self.budgets.whole

    @property
    def device_bytes(self) -> int:
        """The device memory that the weights and their buffers use."""
        buffers = DEVICE_BUFFER_BLOCKS * self.size.largest_block if self.is_streamed else 0
        return self.bytes_in(Tier.DEVICE) + buffers

    def blocks_in(self, tier: Tier) -> list[str]:
        return [name for name, chosen in self.tiers.items() if chosen is tier]

    def bytes_in(self, tier: Tier) -> int:
        """Return the size of the weights in ``tier``, without buffers."""
        blocks = sum(self.size.blocks[name] for name in self.blocks_in(tier))
        return blocks + (self.size.fixed if tier is Tier.DEVICE else 0)

    def describe(self, device: str) -> str:
        """Describe where the weights are. ``device`` is a name such as ``cuda:0``."""
        on_device = "in RAM" if device == "cpu" else f"on {device}"
        total = format_bytes(self.size.total)
        if not self.is_streamed:
            return f"All {total} of weights stay {on_device}."
        places = {Tier.DEVICE: on_device, Tier.RAM: "in RAM", Tier.DISK: "on disk"}
        parts = [
            f"{format_bytes(self.bytes_in(tier))} {place} ({len(self.blocks_in(tier))} of "
            f"{len(self.tiers)} blocks)"
            for tier, place in places.items()
            if self.bytes_in(tier)
        ]
        text = (
            f"The weights ({total}) exceed the budget of {format_bytes(self.budgets.device)} {on_device}, so "
            f"they are streamed: {', '.join(parts)}."
        )
        if self.size.minimum > self.budgets.device:
            text += (
                f" They still use {format_bytes(self.size.minimum)} {on_device}, because the embeddings, the "
                f"head and {DEVICE_BUFFER_BLOCKS} blocks at a time must be there."
            )
        return text


def _spread(sizes: Mapping[str, int], capacity: int) -> list[str]:
    """Choose evenly spaced blocks that fit in ``capacity``. The others are read while these compute."""
    total = sum(sizes.values())
    chosen: list[str] = []
    seen = used = 0
    for name, size in sizes.items():
        seen += size
        if (used + size) * total <= min(capacity, total) * seen:
            chosen.append(name)
            used += size
    return chosen


def place(size: ModelSize, budgets: Budgets) -> Placement:
    """Fill the device, then RAM, and leave the remaining blocks on disk."""
    if size.total <= budgets.whole:
        return Placement(size, budgets, dict.fromkeys(size.blocks, Tier.DEVICE))
    tiers = dict.fromkeys(size.blocks, Tier.DISK)
    capacity = budgets.device - size.fixed - DEVICE_BUFFER_BLOCKS * size.largest_block
    tiers |= dict.fromkeys(_spread(size.blocks, capacity), Tier.DEVICE)
    if budgets.ram is not None:
        rest = {name: nbytes for name, nbytes in size.blocks.items() if tiers[name] is Tier.DISK}
        tiers |= dict.fromkeys(_spread(rest, budgets.ram - RAM_BUFFER_BLOCKS * size.largest_block), Tier.RAM)
    return Placement(size, budgets, tiers)
