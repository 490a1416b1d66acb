"""The adapter for an accelerator's streams, events and pinned memory.

No other module uses them directly, so CUDA, ROCm, XPU, MPS and PrivateUse1 devices share one code path.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, cached_property
from typing import Any

import torch
from torch import Tensor


class Accelerator:
    """One device. Every method may be called from any thread, whatever that thread's current device is."""

    def __init__(self, device: torch.device) -> None:
        self.device = device

    @cached_property
    def is_asynchronous(self) -> bool:
        """Whether the device has streams, events and pinned memory. Without them, all copies block."""
        if self.device.type == "mps":  # It has one stream, and some releases pretend to pin memory.
            return False
        try:
            self.empty_pinned((1,), torch.uint8)
            self.side_stream().wait_event(self.record_event())
        except (RuntimeError, ValueError):
            return False
        return True

    @cached_property
    def supports_futures(self) -> bool:
        """Whether a ``torch.futures.Future`` can synchronize the streams. That needs a stream pool in C++."""
        if not self.is_asynchronous:
            return False
        try:
            with self.select():
                future = torch.futures.Future[None](devices=[self.device])
                future.add_done_callback(lambda _: None)
                future.set_result(None)
        except RuntimeError:
            return False
        return True

    def select(self) -> AbstractContextManager[object]:
        """Make this the current device for the duration of a block.

        A new thread starts with device 0. Allocating pinned memory there, or returning to it after using a
        stream, creates a context that takes hundreds of megabytes of another rank's GPU. Leaving this block
        creates no context.
        """
        default = torch.accelerator.current_accelerator()
        if default is None or default.type != self.device.type:
            return nullcontext()
        return torch.accelerator.device_index(self.device.index)

    def empty_pinned(self, shape: tuple[int, ...], dtype: torch.dtype) -> Tensor:
        """Allocate page-locked host memory, which the device can copy to and from in the background."""
        with self.select():
            return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=True)

    def record_event(self) -> torch.Event:
        """Return an event that completes after the work queued so far on this thread's current stream."""
        with self.select():
            return torch.accelerator.current_stream(self.device).record_event()

    def side_stream(self) -> torch.Stream:
        """Return a stream from torch's pool. It can run in parallel with the default stream."""
        with self.select():
            return torch.Stream(self.device)

    @contextmanager
    def use_stream(self, stream: torch.Stream) -> Iterator[None]:
        """Queue this thread's work on ``stream`` for the duration of a block."""
        with self.select():
            previous = torch.accelerator.current_stream(self.device)
            torch.accelerator.set_stream(stream)
            try:
                yield
            finally:
                torch.accelerator.set_stream(previous)

    def synchronize(self) -> None:
        """Wait for the work on all streams of the device."""
        module: Any = torch.get_device_module(self.device)
        if hasattr(module, "synchronize"):  # A PrivateUse1 device that computes synchronously may lack it.
            with self.select():
                module.synchronize()


ADAPTERS: dict[str, Callable[[torch.device], Accelerator]] = {}
"""Replacements for ``Accelerator``, by device type. Tests add one for their simulated device."""


@cache
def accelerator_of(device: torch.device) -> Accelerator:
    """Return the adapter for the device of a tensor that is not on the CPU."""
    return ADAPTERS.get(device.type, Accelerator)(device)


def is_accelerator(device: torch.device) -> bool:
    """Return whether ``device`` holds data and has a backend in torch. ``meta``, for example, does not."""
    return device.type != "cpu" and hasattr(getattr(torch, device.type, None), "is_available")


def available_accelerator() -> torch.device | None:
    """Return the type of this machine's accelerator, if it has one.

    A process that forks after this call may be unable to use the accelerator in the child.
    """
    return torch.accelerator.current_accelerator(check_available=True)
