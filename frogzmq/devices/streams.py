"""Orders copies on an accelerator's side streams with the kernels that the script has queued."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TypeAlias

import torch

from frogzmq.devices.accelerator import Accelerator, Event, accelerator_of, is_accelerator
from frogzmq.errors import ConfigError

Streams: TypeAlias = set[tuple[Accelerator, torch.Stream]]


def current_streams(devices: Iterable[torch.device]) -> Streams:
    """Return this thread's current stream on each of the devices that has streams."""
    accelerators = map(accelerator_of, filter(is_accelerator, set(devices)))
    return {(device, device.current_stream()) for device in accelerators if device.is_asynchronous}


class QueuedWork:
    """The kernels that have been queued on ``streams`` so far. Any thread may wait for them.

    Raises:
        ConfigError: If a graph is being captured.
    """

    def __init__(self, streams: Streams) -> None:
        if any(accelerator.is_capturing() for accelerator, _ in streams):
            raise ConfigError(
                "A CUDA graph cannot capture frogzmq's collectives or a Team's backward(), because their "
                "data passes through host memory. Call them outside the capture. To capture only the model's "
                "own kernels, use torch.cuda.make_graphed_callables()."
            )
        self._events = [(accelerator, Event(accelerator, stream)) for accelerator, stream in streams]

    def wait(self) -> None:
        for _, event in self._events:
            event.synchronize()

    @contextmanager
    def followed(self, *, to_host: bool) -> Iterator[None]:
        """Queue a block's work after the kernels, on a side stream. Afterward, any stream may use its result.

        It runs in parallel with kernels that the script queues later.
        """
        with ExitStack() as stack:
            for accelerator, event in self._events:
                stream = accelerator.to_host_stream if to_host else accelerator.to_device_stream
                event.block(stream)
                stack.enter_context(accelerator.use_stream(stream))
                stack.callback(accelerator.wait_for_current_stream)
            yield


def wait_for_queued_work(devices: Iterable[torch.device]) -> None:
    """Wait for the kernels on the devices' current streams, so that any stream may use their results."""
    for accelerator in map(accelerator_of, filter(is_accelerator, set(devices))):
        if accelerator.is_asynchronous:
            QueuedWork(current_streams([accelerator.device])).wait()
        else:
            accelerator.synchronize()
