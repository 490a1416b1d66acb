"""Gradients reach their buckets from an accelerator, after the stream that computes them.

The device here is a stub that needs no separate process. ``test_devices`` trains on a simulated one.
"""

from __future__ import annotations

from contextlib import contextmanager, nullcontext

import pytest
import torch

from frogzmq.devices import accelerator
from frogzmq.team.gradients.filling import BucketFiller

DEVICE = torch.device("meta", 7)  # Only a label, which selects the adapter.


class DeviceTensor(torch.Tensor):
    """A CPU tensor that claims to be on ``DEVICE``."""

    device = DEVICE
    is_cpu = False


class Stream:
    """A stream whose queued work runs only when something waits for it. It also serves as its own event."""

    def __init__(self):
        self.queued = []

    def record_event(self):
        return self

    def wait_event(self, event):
        event.synchronize()

    def query(self):
        return not self.queued

    def synchronize(self):
        while self.queued:
            self.queued.pop(0)()


class StubAccelerator(accelerator.Accelerator):
    is_asynchronous = True
    select = nullcontext

    def __init__(self, device):
        super().__init__(device)
        self.stream = Stream()

    def empty_pinned(self, shape, dtype):
        return torch.empty(shape, dtype=dtype)

    def current_stream(self):
        return self.stream

    def side_stream(self):
        return Stream()

    @contextmanager
    def use_stream(self, stream):
        previous, self.stream = self.stream, stream
        yield
        self.stream = previous


@pytest.fixture
def stream(monkeypatch):
    """The stream on which the backward pass runs."""
    monkeypatch.setitem(accelerator.ADAPTERS, DEVICE.type, StubAccelerator)
    yield accelerator.accelerator_of(DEVICE).current_stream()
    accelerator.accelerator_of.cache_clear()


@pytest.mark.parametrize("sizes", [[5], [3, 4, 2]], ids=["one parameter", "three parameters"])
def test_bucket_holds_the_scaled_gradients_although_the_device_is_still_computing(stream, sizes):
    expected = torch.randn(sum(sizes), generator=torch.Generator().manual_seed(0))
    gradients = torch.full_like(expected, torch.nan)
    stream.queued.append(lambda: gradients.copy_(expected))
    parameters = [torch.zeros(size).as_subclass(DeviceTensor) for size in sizes]
    for parameter, gradient in zip(parameters, gradients.split(sizes), strict=True):
        parameter.grad = gradient.as_subclass(DeviceTensor)

    sent = []
    filler = BucketFiller(0.5, lambda bucket: sent.append(bucket.tolist()), checks=True)
    filler.fill(torch.empty_like(expected), parameters)
    filler.advance(max_in_flight=0)
    assert sent == [(0.5 * expected).tolist()]
    assert filler.sums.are_finite()
