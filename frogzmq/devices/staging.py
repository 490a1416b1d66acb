"""Copies tensors between an accelerator and host memory, in the right order with the caller's kernels.

Copies use pinned memory and a side stream, so they run in parallel with kernels that are queued later. On a
device that lacks those, such as MPS, a copy blocks until it and all earlier kernels are done.

Host tensors are always allocated with ``device="cpu"``, because the script may have changed the default.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from frogzmq.devices.accelerator import Event, accelerator_of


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


def mark_queued_work(tensor: Tensor) -> Event | None:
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


class ProducerStreams:
    """The streams that have computed some tensors, so that one stream can use all of those."""

    def __init__(self) -> None:
        self._streams: dict[torch.device, list[torch.Stream]] = {}

    def add(self, tensor: Tensor) -> None:
        """Record that ``tensor`` is being computed on the current stream."""
        if not tensor.is_cpu and (accelerator := accelerator_of(tensor.device)).is_asynchronous:
            streams = self._streams.setdefault(tensor.device, [])
            if (stream := accelerator.current_stream()) not in streams:
                streams.append(stream)

    @contextmanager
    def on_copy_stream(self, device: torch.device) -> Iterator[None]:
        """Queue kernels on the stream that copies to the host, after the producers' work so far."""
        accelerator = accelerator_of(device)
        if not accelerator.is_asynchronous:
            yield
            return
        for stream in self._streams[device]:
            Event(accelerator, stream).block(accelerator.to_host_stream)
        with accelerator.use_stream(accelerator.to_host_stream):
            yield

    def are_idle(self) -> bool:
        return all(
            Event(accelerator_of(device), stream).query()
            for device, streams in self._streams.items()
            for stream in streams
        )


def _empty_on_host(like: Tensor) -> Tensor:
    if not like.is_cpu and (accelerator := accelerator_of(like.device)).is_asynchronous:
        return accelerator.empty_pinned(like.shape, like.dtype)
    return torch.empty(like.shape, dtype=like.dtype, device="cpu")


def _start_copy(target: Tensor, source: Tensor, device: torch.device, after: Event | None) -> Event | None:
    """Copy once ``after`` has completed. Return an event that follows the copy, or None if it is done."""
    accelerator = accelerator_of(device)
    if after is None:
        overwrite(target, source)
        return None
    stream = accelerator.to_host_stream if target.is_cpu else accelerator.to_device_stream
    after.block(stream)
    with accelerator.use_stream(stream):
        overwrite(target, source, non_blocking=True)
        return accelerator.record_event()


class HostTransfer:
    """A copy of an accelerator's tensor to contiguous host memory, which may still be in flight.

    The copy follows the work on the current stream. Do not modify the tensor before ``wait`` has returned.
    ``is_from_copy_stream`` says that it was allocated within ``ProducerStreams.on_copy_stream``.
    """

    def __init__(self, tensor: Tensor, *, is_from_copy_stream: bool = False) -> None:
        # Resolve these on the device. `copy_` would do it on the host, without waiting for the transfer.
        tensor = tensor.detach().resolve_conj().resolve_neg()
        # The allocator must not give its memory to another stream's kernels while the copy reads it.
        self._source = None if is_from_copy_stream else tensor
        self._staged = _empty_on_host(tensor)
        self._done = _start_copy(self._staged, tensor, tensor.device, mark_queued_work(tensor))

    def is_done(self) -> bool:
        return self._done is None or self._done.query()

    def wait(self) -> Tensor:
        """Wait for the copy and return it."""
        if self._done is not None:
            self._done.synchronize()
        return self._staged


class DeviceTransfer:
    """A copy of host tensors to new tensors on an asynchronous accelerator, which another thread carries out.

    Create it in the thread that will use the tensors. They then belong to that thread's stream, so the
    allocator does not reuse their memory while its kernels read them.
    """

    def __init__(self, layouts: Sequence[tuple[torch.Size, torch.dtype]], device: torch.device) -> None:
        self._device = device
        with torch.inference_mode(False):
            self._targets = [torch.empty(shape, dtype=dtype, device=device) for shape, dtype in layouts]
        self._is_free = accelerator_of(device).record_event()

    def wait_for_memory(self) -> None:
        """Wait for the kernels that may still use the new tensors' memory. ``run`` does not require this."""
        self._is_free.synchronize()

    def run(self, sources: Sequence[Tensor]) -> list[Tensor]:
        """Copy the tensors and wait, so that any stream may use the results."""
        staged = []  # each must live until its copy is done
        done = None
        try:
            for target, source in zip(self._targets, sources, strict=True):
                staged.append(_empty_on_host(target).copy_(source))
                done = _start_copy(target, staged[-1], self._device, self._is_free)
        finally:
            if done is not None:
                done.synchronize()
        return self._targets


class OutputStaging:
    """A contiguous host buffer (``staged``) that receives the result for a tensor that is not plain."""

    def __init__(self, tensor: Tensor, *, keep_contents: bool = False) -> None:
        self._tensor = tensor
        # Kernels that the caller has already queued may still use the tensor's old contents.
        self._caller_event = mark_queued_work(tensor)
        if keep_contents and not tensor.is_cpu:
            self.staged = HostTransfer(tensor).wait()
            return
        self.staged = _empty_on_host(tensor)
        if keep_contents:
            overwrite(self.staged, tensor)

    def write_back(self) -> None:
        """Copy the result to the tensor and wait, so that any stream may use it."""
        if self._tensor.is_cpu:
            overwrite(self._tensor, self.staged)
            return
        done = _start_copy(self._tensor, self.staged, self._tensor.device, self._caller_event)
        if done is not None:
            done.synchronize()
