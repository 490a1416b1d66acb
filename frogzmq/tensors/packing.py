"""Moves many small tensors between a device and the host in a few large copies.

A copy or a synchronization costs about as much for a small tensor as for a large one, and a model can have
hundreds of small ones. Copies within a device are cheap, because the host does not wait for them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TypeVar

import torch
from torch import Tensor
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from frogzmq.tensors.staging import overwrite

MAX_PACKED_BYTES = 25 << 20  # bounds the additional memory on both sides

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


def _is_ordinary(tensor: Tensor) -> bool:
    return tensor.layout is torch.strided and not is_traceable_wrapper_subclass(tensor)


def _move_sources(pairs: list[Pair]) -> Iterator[Pair]:
    targets, sources = zip(*pairs, strict=True)
    return zip(targets, unpack(pack(sources).to(targets[0].device), sources), strict=True)


def with_moved_sources(pairs: Iterable[Pair]) -> Iterator[Pair]:
    """Yield the pairs in any order, each with its source on the device of its target.

    The source keeps its dtype, because MPS reads the wrong part of a view if it converts it on the way to the
    host (pytorch/pytorch#194344).
    """
    waiting: dict[object, tuple[list[Pair], int]] = {}  # the pairs of the next copy, and their size
    for target, source in pairs:
        if source.device == target.device:
            yield target, source
        elif not _is_ordinary(source):
            yield target, source.to(target.device)
        else:
            key = target.device, source.device, source.dtype
            group, size = waiting.get(key, ([], 0))
            if group and size + source.nbytes > MAX_PACKED_BYTES:
                yield from _move_sources(group)
                group, size = [], 0
            group.append((target, source))
            waiting[key] = group, size + source.nbytes
    for group, _ in waiting.values():
        yield from _move_sources(group)


def copy_all(pairs: Iterable[Pair]) -> None:
    """Overwrite each target with its source. The copies follow the current streams."""
    for target, source in with_moved_sources(pairs):
        overwrite(target, source)


def host_copies(tensors: Mapping[Key, Tensor]) -> dict[Key, Tensor]:
    """Return a contiguous copy of each tensor in host memory."""
    copies = {key: torch.empty(like.shape, dtype=like.dtype, device="cpu") for key, like in tensors.items()}
    copy_all((copies[key], tensor) for key, tensor in tensors.items())
    return copies
