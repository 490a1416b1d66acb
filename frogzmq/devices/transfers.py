"""The one way from an accelerator to the host, and the one way back.

Both follow the calling thread's current stream. ``streams.QueuedWork`` moves them to a side stream.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from frogzmq.devices.accelerator import accelerator_of, is_accelerator
from frogzmq.devices.pinned import pool

CPU = torch.device("cpu")
PIECE_BYTES = 4 << 20  # the host copies one piece to pinned memory while the device reads the previous one


def overwrite(target: Tensor, source: Tensor, *, non_blocking: bool = False) -> None:
    """Copy ``source`` into ``target``, regardless of this thread's grad mode and inference mode."""
    if target.is_inference():
        with torch.inference_mode():
            target.copy_(source, non_blocking=non_blocking)
    elif target.requires_grad or source.requires_grad:
        with torch.no_grad():
            target.copy_(source, non_blocking=non_blocking)
    else:
        target.copy_(source, non_blocking=non_blocking)


def bounded_groups(tensors: Sequence[Tensor], max_bytes: int) -> Iterator[tuple[slice, list[Tensor]]]:
    """Cut tensors of one dtype into groups of flat parts, each with its position in their concatenation."""
    limit = max(max_bytes // tensors[0].itemsize, 1)
    group: list[Tensor] = []
    start = end = 0
    for tensor in tensors:
        flat = tensor.detach().flatten()
        for part in torch.split(flat, limit) if len(flat) > limit else [flat]:
            if end + len(part) - start > limit:
                yield slice(start, end), group
                group, start = [], end
            group.append(part)
            end += len(part)
    if end > start:
        yield slice(start, end), group


def pinned_buffer(device: torch.device, numel: int, dtype: torch.dtype) -> Tensor | None:
    """Return a flat host tensor that ``device`` copies directly, or None if no such memory is left."""
    if is_accelerator(device) and accelerator_of(device).is_asynchronous:
        return pool.take(accelerator_of(device), numel, dtype)
    return None


def download(tensor: Tensor, into: Tensor | None = None) -> Tensor:
    """Copy a tensor to contiguous host memory, and wait for that.

    Unless ``into`` is a ``pinned_buffer``, the driver passes the data through its own pinned memory. It must
    have the tensor's dtype, because MPS reads the wrong part of a view that it converts on the way
    (pytorch/pytorch#194344).
    """
    if into is None:
        into = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    overwrite(into, tensor.detach())
    return into


def upload(sources: Sequence[Tensor], into: Tensor) -> Tensor:
    """Start copying the concatenated elements of host tensors to ``into``, which has their dtype.

    The device reads a ``pinned_buffer`` later, so do not modify that. Any other source is free on return.
    """
    flat = into.detach().view(-1) if into.is_contiguous() else into.new_empty(into.numel())
    for span, parts in bounded_groups(sources, PIECE_BYTES):
        piece = parts[0] if len(parts) == 1 and pool.holds(parts[0]) else _pinned_copy(parts, into.device)
        if piece is None:
            overwrite(flat[span], parts[0] if len(parts) == 1 else torch.cat(parts))
        else:
            overwrite(flat[span], piece, non_blocking=True)
            pool.keep_until(accelerator_of(into.device).record_event(), piece)
        del piece  # or it could not be reused for the next one
    if not into.is_contiguous():
        overwrite(into, flat.view(into.shape))
    return into


def _pinned_copy(parts: list[Tensor], device: torch.device) -> Tensor | None:
    size = sum(map(len, parts))
    pinned = pinned_buffer(device, size, parts[0].dtype)
    if pinned is None:
        pool.wait()
        pinned = pinned_buffer(device, size, parts[0].dtype)
    return None if pinned is None else torch.cat(parts, out=pinned)


class PreparedUpload:
    """A flat host tensor that will be uploaded. The host can do its part of that beforehand."""

    def __init__(self, source: Tensor, device: torch.device) -> None:
        self._source = source
        self._device = device
        self._pinned: list[Tensor] = []

    def prepare(self) -> None:
        """Copy more of the source, which must be final, to pinned memory, as far as there is room."""
        for piece in self._remaining_pieces():
            if (pinned := pinned_buffer(self._device, len(piece), piece.dtype)) is None:
                return
            self._pinned.append(pinned.copy_(piece))

    def take_sources(self) -> list[Tensor]:
        """Return the sources for ``upload``, and give up the pinned ones."""
        sources, self._pinned = [*self._pinned, *self._remaining_pieces()], []
        return sources

    def _remaining_pieces(self) -> list[Tensor]:
        return list(torch.split(self._source, PIECE_BYTES // self._source.itemsize))[len(self._pinned) :]


def moved(tensor: Tensor, device: torch.device) -> Tensor:
    """Return ``tensor`` if it is on ``device``, and otherwise a contiguous copy there."""
    if tensor.device == device:
        return tensor
    if device == CPU:
        return download(tensor)
    if not tensor.is_cpu:
        return tensor.contiguous().to(device)
    return upload([tensor], torch.empty(tensor.shape, dtype=tensor.dtype, device=device))
