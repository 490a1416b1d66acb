"""The adapter for an accelerator's streams, events and pinned memory.

No other module uses them directly, so CUDA, ROCm, XPU, MPS and PrivateUse1 devices share one code path.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cache, cached_property
from typing import Any

import torch
from torch import Tensor

from frogzmq.fabric.config import GPU_INDICES_VARIABLE, environment

DEVICE_MASKS = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "ZE_AFFINITY_MASK")


class Event:
    """Completes after the work that has been queued on ``stream`` so far.

    Recording, waiting for and even destroying a ``torch.Event`` creates a context on the thread's current
    device, so this class selects the right one first.
    """

    def __init__(self, accelerator: Accelerator, stream: torch.Stream) -> None:
        self._select = accelerator.select
        with self._select():
            self._event = stream.record_event()

    def query(self) -> bool:
        with self._select():
            return self._event.query()

    def synchronize(self) -> None:
        with self._select():
            if not self._event.query():
                self._event.synchronize()

    def block(self, stream: torch.Stream) -> None:
        """Make the work that is queued on ``stream`` from now on wait for this event."""
        with self._select():
            stream.wait_event(self._event)

    def __del__(self) -> None:
        with suppress(Exception), self._select():  # it fails in a forked child, or if recording has failed
            del self._event


class Accelerator:
    """One device. The methods work whatever the calling thread's current device is."""

    def __init__(self, device: torch.device) -> None:
        self.device = device

    @cached_property
    def is_asynchronous(self) -> bool:
        """Whether the device has streams, events and pinned memory. Without them, all copies block."""
        if self.device.type == "mps":  # It has one stream, and some releases pretend to pin memory.
            return False
        try:
            self.empty_pinned(1)
            self.record_event().block(self.to_host_stream)
        except (RuntimeError, ValueError):
            return False
        return True

    @property
    def allows_threads(self) -> bool:
        """Whether frogzmq's threads may use the device while the script does.

        MPS can abort the process then (pytorch/pytorch#197805). Other devices without streams are assumed to
        be no different.
        """
        return self.is_asynchronous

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

    @property
    def shares_host_memory(self) -> bool:
        """Whether the device's tensors are in the machine's RAM, as on Apple silicon, DGX Spark and Jetson.

        AMD's integrated GPUs do not count, because they can have memory that the system does not report.
        """
        if self.device.type == "cuda" and not torch.version.hip and torch.cuda.is_available():
            return bool(torch.cuda.get_device_properties(self.device).is_integrated)
        return self.device.type == "mps"

    def free_memory(self) -> int | None:
        """Return the bytes that this process could still allocate, or None if that is unknown."""
        module: Any = torch.get_device_module(self.device)
        try:
            allocated = module.memory_allocated(self.device)
            with suppress(RuntimeError):  # Intel's integrated GPUs and its driver for WSL cannot tell
                return int(
                    module.mem_get_info(self.device)[0] + module.memory_reserved(self.device) - allocated
                )
            return int(module.get_device_properties(self.device).total_memory - allocated)
        except (AttributeError, RuntimeError):
            return None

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

    def empty_pinned(self, nbytes: int) -> Tensor:
        """Allocate page-locked host memory, which the device can copy to and from in the background."""
        with self.select():
            return torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True)

    def is_capturing(self) -> bool:
        """Return whether this thread's current stream is recording a graph instead of running its work."""
        module = torch.get_device_module(self.device)
        with self.select():
            return hasattr(module, "is_current_stream_capturing") and module.is_current_stream_capturing()

    def current_stream(self) -> torch.Stream:
        return torch.accelerator.current_stream(self.device)

    def record_event(self) -> Event:
        """Return an event that completes after the work queued so far on this thread's current stream."""
        return Event(self, self.current_stream())

    def wait_for_current_stream(self) -> None:
        self.record_event().synchronize()

    def side_stream(self) -> torch.Stream:
        """Return a stream from torch's pool. It can run in parallel with the default stream."""
        with self.select():
            return torch.Stream(self.device)

    # Each direction keeps its stream, because the allocator caches a copy's temporary tensors by stream.
    @cached_property
    def to_host_stream(self) -> torch.Stream:
        return self.side_stream()

    @cached_property
    def to_device_stream(self) -> torch.Stream:
        return self.side_stream()

    @contextmanager
    def use_stream(self, stream: torch.Stream) -> Iterator[None]:
        """Queue this thread's work on ``stream`` for the duration of a block."""
        with self.select():
            previous = self.current_stream()
            torch.accelerator.set_stream(stream)
            try:
                yield
            finally:
                torch.accelerator.set_stream(previous)

    def synchronize(self) -> None:
        """Wait for the work on all streams of the device."""
        if self.is_asynchronous:
            with self.select():
                torch.get_device_module(self.device).synchronize()
        else:
            # A blocking copy follows all earlier work. `torch.mps.synchronize` would hold the GIL while it
            # waits, which stops the heartbeats.
            torch.empty(1, dtype=torch.float32, device=self.device).cpu()


ADAPTERS: dict[str, Callable[[torch.device], Accelerator]] = {}
"""Replacements for ``Accelerator``, by device type. Tests add one for their simulated device."""


@cache
def accelerator_of(device: torch.device) -> Accelerator:
    """Return the adapter for the device of a tensor that is not on the CPU."""
    return ADAPTERS.get(device.type, Accelerator)(device)


def is_accelerator(device: torch.device) -> bool:
    """Return whether ``device`` holds data and has a backend in torch. ``meta``, for example, does not."""
    return device.type != "cpu" and hasattr(getattr(torch, device.type, None), "is_available")


def need_one_thread(tensors: Iterable[Tensor]) -> bool:
    """Return whether any of the tensors is on a device that only the script's thread may use."""
    devices = {tensor.device for tensor in tensors if not tensor.is_cpu}
    return not all(accelerator_of(device).allows_threads for device in devices if is_accelerator(device))


def unmasked_index(device: torch.device) -> str:
    """Return the index that a GPU had before a worker or an integration hid the other GPUs."""
    indices = environment().get(GPU_INDICES_VARIABLE, "").replace(",", " ").split()
    return dict(enumerate(indices)).get(device.index, str(device.index))


def describe_device(device: torch.device) -> str:
    """Return a name such as ``cuda:0 (NVIDIA GeForce RTX 4090)``."""
    module: Any = torch.get_device_module(device) if is_accelerator(device) else None
    name = module.get_device_name(device) if hasattr(module, "get_device_name") else ""
    return f"{device} ({name})" if name else str(device)


def describe_devices(tensors: Iterable[Tensor]) -> str:
    """Name the devices of the tensors, and the variables that decide which GPU an index stands for."""
    devices = sorted({tensor.device for tensor in tensors if not tensor.is_meta}, key=str)
    text = " and ".join("the CPU" if device.type == "cpu" else describe_device(device) for device in devices)
    env = environment()
    masks = [f"{name}={env[name]}" for name in DEVICE_MASKS if name in env]
    return f"{text}, with {' '.join(masks)}" if masks and any(map(is_accelerator, devices)) else text


def available_accelerator() -> torch.device | None:
    """Return the type of this machine's accelerator, if it has one.

    A process that forks after this call may be unable to use the accelerator in the child.
    """
    return torch.accelerator.current_accelerator(check_available=True)
