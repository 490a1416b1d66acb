"""Copies tensors between an accelerator and host memory, in the right order with the caller's kernels.

Copies use pinned memory and a side stream, so they run in parallel with kernels that are queued later. On a
device that lacks those, such as MPS, a copy waits for the whole device and then blocks.

Host tensors are always allocated with ``device="cpu"``, because the script may have changed the default.
"""

from __future__ import annotations

import torch
from torch import Tensor

from frogzmq.tensors.accelerator import accelerator_of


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


def mark_queued_work(tensor: Tensor) -> torch.Event | None:
    """Return an event after the kernels on the current stream, or None if the tensor's device has none."""
    if tensor.is_cpu:
        return None
    accelerator = accelerator_of(tensor.device)
    return accelerator.record_event() if accelerator.is_asynchronous else None


def wait_for_queued_work(tensor: Tensor) -> None:
    """Wait for the kernels on the current stream of the tensor's device, so that any stream may use it."""
    event = mark_queued_work(tensor)
    if event is not None:
        event.synchronize()
    elif not tensor.is_cpu:
        accelerator_of(tensor.device).synchronize()


def _empty_on_host(like: Tensor) -> Tensor:
    if not like.is_cpu and (accelerator := accelerator_of(like.device)).is_asynchronous:
        return accelerator.empty_pinned(like.shape, like.dtype)
    return torch.empty(like.shape, dtype=like.dtype, device="cpu")


def _start_copy(
    target: Tensor, source: Tensor, device: torch.device, after: torch.Event | None
) -> torch.Event | None:
    """Copy once ``after`` has completed. Return an event that follows the copy, or None if it is done."""
    accelerator = accelerator_of(device)
    if after is None:
        accelerator.synchronize()
        with accelerator.select():
            overwrite(target, source)
        return None
    stream = accelerator.side_stream()
    stream.wait_event(after)
    with accelerator.use_stream(stream):
        overwrite(target, source, non_blocking=True)
        return accelerator.record_event()


class HostTransfer:
    """A copy of an accelerator's tensor to contiguous host memory, which may still be in flight.

    Args:
        tensor: The tensor. Do not modify it before ``wait`` has returned.
        after: The result of ``mark_queued_work`` on the stream that computes the tensor. By default, that is
            the current stream.
    """

    def __init__(self, tensor: Tensor, after: torch.Event | None = None) -> None:
        if tensor.is_conj() or tensor.is_neg():
            # Resolve these on the device. `copy_` would do it on the host, without waiting for the transfer.
            if after is not None:
                after.synchronize()
            tensor = tensor.detach().resolve_conj().resolve_neg()
            after = None
        self._source = tensor  # The allocator must not reuse its memory while the side stream reads it.
        self._staged = _empty_on_host(tensor)
        self._done = _start_copy(self._staged, tensor, tensor.device, after or mark_queued_work(tensor))

    def is_done(self) -> bool:
        return self._done is None or self._done.query()

    def wait(self) -> Tensor:
        """Wait for the copy and return it."""
        if self._done is not None:
            self._done.synchronize()
        return self._staged


class OutputStaging:
    """A contiguous host buffer (``staged``) that receives the result for a tensor that is not plain."""

    def __init__(self, tensor: Tensor) -> None:
        self._tensor = tensor
        # Kernels that the caller has already queued may still use the tensor's old contents.
        self._caller_event = mark_queued_work(tensor)
        self.staged = _empty_on_host(tensor)

    def write_back(self) -> None:
        """Copy the result to the tensor and wait, so that any stream may use it. Any thread may call this."""
        if self._tensor.is_cpu:
            overwrite(self._tensor, self.staged)
            return
        done = _start_copy(self._tensor, self.staged, self._tensor.device, self._caller_event)
        if done is not None:
            done.synchronize()
