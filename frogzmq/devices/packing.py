"""Handles many small tensors in a few large copies and kernels.

A copy or a synchronization costs about as much for a small tensor as for a large one, and a model can have
hundreds of small ones. Copies within a device are cheap, because the host does not wait for them.
"""

from __future__ import annotations

import cmath
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TypeVar

import torch
from torch import Tensor
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from frogzmq.devices.transfers import moved, overwrite, upload

MAX_PACKED_BYTES = 25 << 20  # bounds the additional memory on both sides
FOREACH_TYPES = {Tensor, torch.nn.Parameter}  # another subclass may know only the ordinary operators

Key = TypeVar("Key")
Pair = tuple[Tensor, Tensor]  # a target and its source


def pack(tensors: Sequence[Tensor], device: torch.device) -> Tensor:
    """Return the elements of tensors with one dtype as a new flat tensor on ``device``."""
    size, dtype = sum(map(Tensor.numel, tensors)), tensors[0].dtype
    origins = {tensor.device for tensor in tensors}
    if all(tensor.is_cpu for tensor in tensors) and device not in origins:
        return upload(tensors, torch.empty(size, dtype=dtype, device=device))
    where = origins.pop() if len(origins) == 1 else device
    parts = [moved(tensor.detach(), where).reshape(-1) for tensor in tensors]
    flat = torch.empty(size, dtype=dtype, device=where)
    return moved(torch.cat(parts, out=flat), device)  # without `out`, autocast would apply


def unpack(flat: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """Split a flat tensor into views with the shapes of ``like``."""
    parts = flat.split_with_sizes([tensor.numel() for tensor in like])
    return [part.view(tensor.shape) for part, tensor in zip(parts, like, strict=True)]


def is_ordinary(tensor: Tensor) -> bool:
    return tensor.layout is torch.strided and not is_traceable_wrapper_subclass(tensor)


def _supports_foreach(tensors: list[Tensor]) -> bool:
    return FOREACH_TYPES.issuperset(map(type, tensors)) and not any(map(Tensor.is_inference, tensors))


def _move_sources(targets: list[Tensor], sources: list[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
    if sources[0].device == targets[0].device:
        return targets, sources
    if len(sources) == 1:
        return targets, [moved(sources[0], targets[0].device)]
    return targets, unpack(pack(sources, targets[0].device), sources)


def _moved_groups(pairs: Iterable[Pair]) -> Iterator[tuple[list[Tensor], list[Tensor]]]:
    """Yield targets and their sources, in groups with one device. The sources keep their dtype."""
    waiting: dict[object, tuple[list[Tensor], list[Tensor], int]] = {}  # the next group, and its size
    for target, source in pairs:
        if not is_ordinary(source):
            yield [target], [source.to(target.device)]
            continue
        key = target.device, target.dtype, source.device, source.dtype
        targets, sources, size = waiting.get(key, ([], [], 0))
        if targets and size + source.nbytes > MAX_PACKED_BYTES:
            yield _move_sources(targets, sources)
            targets, sources, size = [], [], 0
        targets.append(target)
        sources.append(source)
        waiting[key] = targets, sources, size + source.nbytes
    for targets, sources, _ in waiting.values():
        yield _move_sources(targets, sources)


def with_moved_sources(pairs: Iterable[Pair]) -> Iterator[Pair]:
    """Yield the pairs in any order, each with its source on its target's device, for the current stream."""
    for targets, sources in _moved_groups(pairs):
        yield from zip(targets, sources, strict=True)


def copy_all(pairs: Iterable[Pair], factor: float = 1.0) -> None:
    """Overwrite each target with its source times ``factor``. The copies follow the current streams."""
    for targets, sources in _moved_groups(pairs):
        # A CPU multiplies each target while it is in the cache.
        if (targets[0].is_cpu and factor != 1) or not _supports_foreach(targets + sources):
            for target, source in zip(targets, sources, strict=True):
                overwrite(target, source)
                multiply_all([target], factor)
        else:
            with torch.no_grad():
                torch._foreach_copy_(targets, sources)
            multiply_all(targets, factor)
        del sources  # which keep their memory while the next group is being moved


def multiply_all(tensors: list[Tensor], factor: float) -> None:
    if not tensors or factor == 1:
        return
    if _supports_foreach(tensors):
        torch._foreach_mul_(tensors, factor)
    else:
        for tensor in tensors:
            tensor.mul_(factor)


def are_finite(tensors: Iterable[Tensor]) -> bool:
    """Return whether tensors on any devices are free of NaN and infinity. This waits for the devices."""
    groups: dict[tuple[torch.device, torch.dtype], list[Tensor]] = {}
    for tensor in tensors:
        groups.setdefault((tensor.device, tensor.dtype), []).append(tensor)
    # A sum is much faster than `isfinite`, and overflows only for values that would ruin a model.
    sums: dict[torch.device, list[Tensor]] = {}
    for (device, dtype), group in groups.items():
        wide = torch.float32 if dtype == torch.float16 else None
        if len(group) == 1 or device.type == "cpu" or not _supports_foreach(group):
            sums.setdefault(device, []).extend(tensor.sum(dtype=wide) for tensor in group)
        else:
            sums.setdefault(device, []).extend(torch._foreach_norm(group, 1, dtype=wide))
    return all(cmath.isfinite(torch.stack(parts).sum().item()) for parts in sums.values())


def host_copies(tensors: Mapping[Key, Tensor]) -> dict[Key, Tensor]:
    """Return a contiguous copy of each tensor in host memory."""
    copies = {key: torch.empty(like.shape, dtype=like.dtype, device="cpu") for key, like in tensors.items()}
    copy_all((copies[key], tensor) for key, tensor in tensors.items())
    return copies
