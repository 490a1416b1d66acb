"""Moves many small tensors between a device and the host in a few large copies.

A copy or a synchronization costs about as much for a small tensor as for a large one, and a model can have
hundreds of small ones. Copies within a device are cheap, because the host does not wait for them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TypeVar

import torch
from torch import Tensor
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from frogzmq.devices.accelerator import Accelerator, Event, accelerator_of, is_accelerator
from frogzmq.devices.staging import overwrite

MAX_PACKED_BYTES = 25 << 20  # bounds the additional memory on both sides
MAX_COPIES_IN_FLIGHT = 2  # with more, the host waits for the oldest, which bounds the pinned memory

Key = TypeVar("Key")
Pair = tuple[Tensor, Tensor]  # a target and its source


def pack(tensors: Sequence[Tensor]) -> Tensor:
    """Return the elements of tensors with one device and dtype as a flat tensor. It may be a view."""
    parts = [tensor.detach().reshape(-1) for tensor in tensors]
    if len(parts) == 1:
        return parts[0]
    flat = parts[0].new_empty(sum(map(len, parts)))
    return torch.cat(parts, out=flat)  # without `out`, autocast would apply


def unpack(flat: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """Split a flat tensor into views with the shapes of ``like``."""
    parts = flat.split_with_sizes([tensor.numel() for tensor in like])
    return [part.view(tensor.shape) for part, tensor in zip(parts, like, strict=True)]


def bounded_groups(tensors: Sequence[Tensor]) -> Iterator[tuple[slice, list[Tensor]]]:
    """Cut tensors of one dtype into groups of flat parts with at most ``MAX_PACKED_BYTES``.

    Each group comes with its position in ``pack(tensors)``.
    """
    limit = max(MAX_PACKED_BYTES // tensors[0].itemsize, 1)
    group: list[Tensor] = []
    start = end = 0
    for tensor in tensors:
        flat = tensor.flatten()
        for part in torch.split(flat, limit) if len(flat) > limit else [flat]:
            if end + len(part) - start > limit:
                yield slice(start, end), group
                group, start = [], end
            group.append(part)
            end += len(part)
    if end > start:
        yield slice(start, end), group


def _is_ordinary(tensor: Tensor) -> bool:
    return tensor.layout is torch.strided and not is_traceable_wrapper_subclass(tensor)


def _upload(sources: Sequence[Tensor], accelerator: Accelerator, in_flight: deque[Event]) -> Tensor:
    """Pack host tensors into a new tensor on the device, without waiting for the latest copies."""
    size, dtype = sum(source.numel() for source in sources), sources[0].dtype
    flat = torch.empty(size, dtype=dtype, device=accelerator.device)
    for span, parts in bounded_groups([source.detach() for source in sources]):
        # torch reuses pinned memory only after the copies from it are done.
        pinned = accelerator.empty_pinned((span.stop - span.start,), dtype)
        flat[span].copy_(torch.cat(parts, out=pinned), non_blocking=True)
        in_flight.append(accelerator.record_event())
        if len(in_flight) > MAX_COPIES_IN_FLIGHT and not (oldest := in_flight.popleft()).query():
            oldest.synchronize()
    return flat


def _move_sources(pairs: list[Pair], in_flight: deque[Event]) -> Iterator[Pair]:
    targets, sources = zip(*pairs, strict=True)
    device = targets[0].device
    if sources[0].is_cpu and is_accelerator(device) and accelerator_of(device).is_asynchronous:
        flat = _upload(sources, accelerator_of(device), in_flight)
    else:
        flat = pack(sources).to(device)
    return zip(targets, unpack(flat, sources), strict=True)


def with_moved_sources(pairs: Iterable[Pair]) -> Iterator[Pair]:
    """Yield the pairs in any order, each with its source on its target's device, for the current stream.

    The source keeps its dtype, because MPS reads the wrong part of a view if it converts it on the way to the
    host (pytorch/pytorch#194344).
    """
    waiting: dict[object, tuple[list[Pair], int]] = {}  # the pairs of the next copy, and their size
    uploads: deque[Event] = deque()
    for target, source in pairs:
        if source.device == target.device:
            yield target, source
        elif not _is_ordinary(source):
            yield target, source.to(target.device)
        else:
            key = target.device, source.device, source.dtype
            group, size = waiting.get(key, ([], 0))
            if group and size + source.nbytes > MAX_PACKED_BYTES:
                yield from _move_sources(group, uploads)
                group, size = [], 0
            group.append((target, source))
            waiting[key] = group, size + source.nbytes
    for group, _ in waiting.values():
        yield from _move_sources(group, uploads)


def copy_all(pairs: Iterable[Pair], factor: float = 1.0) -> None:
    """Overwrite each target with its source times ``factor``. The copies follow the current streams."""
    for target, source in with_moved_sources(pairs):
        overwrite(target, source)
        if factor != 1:
            target.mul_(factor)
        del source  # which keeps its whole group's memory, while the next group is being moved


def host_copies(tensors: Mapping[Key, Tensor]) -> dict[Key, Tensor]:
    """Return a contiguous copy of each tensor in host memory."""
    copies = {key: torch.empty(like.shape, dtype=like.dtype, device="cpu") for key, like in tensors.items()}
    copy_all((copies[key], tensor) for key, tensor in tensors.items())
    return copies
