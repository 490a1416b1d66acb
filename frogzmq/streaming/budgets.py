"""The memory that a model's weights may use: what the user allows, or a part of what is free."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from typing import TypeAlias

import torch

from frogzmq.base.platform.shared_memory import available_memory
from frogzmq.devices.accelerator import accelerator_of, unmasked_index
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import (
    MAX_MEMORY_VARIABLE,
    MEMORY_SHARE_VARIABLE,
    as_bytes,
    as_fraction,
    environment,
)
from frogzmq.streaming.placement import Budgets

# Fractions of the free memory. The rest is left for activations, the adapter and the optimizer. A model that
# has to be streamed is large, so it needs more for those, and gains little from each resident block.
WHOLE_FRACTION = 0.7
STREAMED_FRACTION = 0.5
RAM_FRACTION = 0.7

MaxMemory: TypeAlias = Mapping[int | str, int | str] | int | str | None
"""Sizes by GPU index or ``"cpu"``, the same as text (``"0=10GiB,cpu=24GiB"``), or one size for the device."""

_TRAINING_DEVICE = ""
_DEVICE_TYPES = ("cpu", "disk", "mps")  # the names that Transformers accepts besides indices


def _size(value: object, source: str) -> int:
    try:
        size = as_bytes(value)
    except ValueError:
        size = None
    if isinstance(size, bool) or not isinstance(size, int | float) or not (size == 0 or 1 <= size < math.inf):
        raise ConfigError(
            f"{source}: {value!r} is not a size. Use a number of bytes, or a size like '10GiB'."
        )
    return int(size)


def _parse(limits: MaxMemory, source: str) -> dict[str, int]:
    """Return sizes by ``"cpu"``, by index, or by ``_TRAINING_DEVICE``."""
    pairs: list[tuple[str, object]]
    if isinstance(limits, Mapping):
        pairs = [(str(key), value) for key, value in limits.items()]
    elif isinstance(limits, str):
        pairs = [entry.rpartition("=")[::2] for entry in limits.split(",") if entry.strip()]
    else:
        pairs = [] if limits is None else [(_TRAINING_DEVICE, limits)]
    sizes = {}
    for key, value in pairs:
        name = key.strip().lower()
        if name not in (_TRAINING_DEVICE, *_DEVICE_TYPES):
            name = name.rpartition(":")[2]  # as in "cuda:0"
            if not name.isdecimal():
                example = {0: "10GiB", "cpu": "24GiB"} if isinstance(limits, Mapping) else "0=10GiB,cpu=24GiB"
                raise ConfigError(
                    f"{source}: {key!r} is not a device. Use a GPU's index, 'mps' or 'cpu', as in {example}."
                )
        if name in sizes:
            raise ConfigError(
                f"{source}: {limits!r} has two sizes for one device. Write a size like '1.5GiB'."
            )
        sizes[name] = _size(value, source)
    return sizes


def _job_share() -> float:
    """Return the fraction of the available RAM that this job may count on. Other jobs need the rest."""
    text = environment().get(MEMORY_SHARE_VARIABLE) or "100%"
    with suppress(ValueError):
        if isinstance(share := as_fraction(text), float) and 0 < share <= 1:
            return share
    raise ConfigError(f"{MEMORY_SHARE_VARIABLE}: {text!r} is not a share. Use a percentage such as '25%'.")


def choose_budgets(device: torch.device, max_memory: MaxMemory = None, processes: int = 1) -> Budgets:
    """Return the budgets for training on ``device``. If several limits apply to it, the lowest one does.

    Args:
        device: The training device, with an index unless it is the CPU.
        max_memory: The script's limits. ``FROGZMQ_MAX_MEMORY`` adds the machine's.
        processes: The number of processes that divide this job's share of the machine's free RAM.

    Raises:
        ConfigError: If a limit is invalid, or if there is none for a device whose free memory is unknown.
    """
    sources = {"max_memory": max_memory, MAX_MEMORY_VARIABLE: environment().get(MAX_MEMORY_VARIABLE, "")}
    limits = [_parse(value, source) for source, value in sources.items()]

    def lowest(*names: str) -> int | None:
        return min((sizes[name] for sizes in limits for name in names if name in sizes), default=None)

    names = [_TRAINING_DEVICE, device.type]
    index = unmasked_index(device)
    if device.type not in _DEVICE_TYPES:
        names.append(index)
        for sizes in limits:
            if "0" in sizes:  # a script that was written for one GPU has only this key
                sizes.setdefault(index, sizes["0"])
    free_ram = int(_job_share() * available_memory()) // processes
    if device.type == "cpu" or accelerator_of(device).shares_host_memory:
        ram, limit = None, lowest(*names, "cpu")
    else:
        ram, limit = lowest("cpu"), lowest(*names)
        ram = int(RAM_FRACTION * free_ram) if ram is None else ram
    if limit is not None:
        return Budgets(limit, limit, ram)
    free = free_ram if ram is None else accelerator_of(device).free_memory()
    if free is None:
        raise ConfigError(
            f"The free memory of {device} is unknown. Pass max_memory={{{index}: '10GiB'}} with the "
            f"size that its weights may use, or set {MAX_MEMORY_VARIABLE}=10GiB."
        )
    return Budgets(int(WHOLE_FRACTION * free), int(STREAMED_FRACTION * free), ram, free)
