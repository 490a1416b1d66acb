"""Notices that a module which the team does not train has changed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from frogzmq.devices.digests import sample_values
from frogzmq.devices.transfers import CPU, moved
from frogzmq.errors import ConfigError
from frogzmq.team.state.layout import persistent_buffers

SAMPLED_VALUES = 8  # per tensor


def sample_state(module: nn.Module) -> bytes:
    """Return a few values of each tensor, except for normalization statistics and non-persistent buffers.

    An update through ``.data`` would not change a tensor's version.
    """
    persistent = persistent_buffers(module).values()
    buffers = [buffer.tensor for buffer in persistent if not hasattr(buffer.module, "track_running_stats")]
    values = [
        moved(sample_values(tensor, SAMPLED_VALUES), CPU).double()
        for tensor in (*module.parameters(), *buffers)
        if type(tensor) in (Tensor, nn.Parameter) and tensor.is_floating_point() and not tensor.is_meta
    ]
    return torch.cat(values).numpy().tobytes() if values else b""


@contextmanager
def refusing_changes(modules: Mapping[str, nn.Module], own_step: int, problem: str) -> Iterator[None]:
    """Raise ``ConfigError`` with a module's name and ``problem`` if the block changes that module.

    The check waits for the device, so it runs only in this member's steps 1, 2, 4 and so on.
    """
    is_due = own_step.bit_count() == 1
    before = {name: sample_state(module) for name, module in modules.items()} if is_due else {}
    yield
    for name, values in before.items():
        if sample_state(modules[name]) != values:
            raise ConfigError(f"{name} {problem}")
