"""Staging of CUDA tensors through pinned memory, on a fake GPU that records its calls and on a real GPU."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest
import torch

from frogzmq.backend import tensors
from frogzmq.backend.tensors import output_buffers, read_bytes

pytestmark = pytest.mark.torch


class FakeGpu:
    """A fake ``Gpu`` that uses host memory. It logs each call with the first element of ``watched``."""

    def __init__(self, watched: torch.Tensor) -> None:
        self.log: list[str] = []
        self.watched = watched

    def record(self, entry: str) -> None:
        self.log.append(f"{entry} {self.watched.flatten()[0].item():g}")

    def empty_pinned(self, like: torch.Tensor) -> torch.Tensor:
        self.record("empty_pinned")
        return torch.zeros(like.shape, dtype=like.dtype)

    def record_event(self, device: torch.device) -> Any:
        self.record("record_event")
        return FakeStreamOrEvent(self, "event")

    def side_stream(self, device: torch.device) -> Any:
        return FakeStreamOrEvent(self, "side")

    @contextlib.contextmanager
    def use_stream(self, stream: Any) -> Iterator[None]:
        self.record("begin")
        yield
        self.record("end")


class FakeStreamOrEvent:
    """A fake CUDA stream or event."""

    def __init__(self, gpu: FakeGpu, name: str) -> None:
        self.gpu = gpu
        self.name = name

    def wait_event(self, event: FakeStreamOrEvent) -> None:
        self.gpu.record(f"{self.name} waits for {event.name}")

    def synchronize(self) -> None:
        self.gpu.record(f"host waits for {self.name}")


def test_copy_to_host_waits_for_the_transfer() -> None:
    tensor = torch.arange(1.0, 7.0).reshape(2, 3).t()
    gpu = FakeGpu(tensor)
    staged = tensors.copy_to_host(tensor, gpu)
    assert torch.equal(staged, tensor)
    assert staged.is_contiguous()
    assert gpu.log == ["empty_pinned 1", "record_event 1", "host waits for event 1"]


def test_conjugation_happens_before_the_transfer() -> None:
    tensor = torch.tensor([1 + 2j, 3 - 1j]).conj()
    staged = tensors.copy_to_host(tensor, FakeGpu(torch.zeros(1)))
    assert not staged.is_conj()
    assert torch.equal(staged, tensor)


def test_write_back_follows_queued_kernels_and_waits_for_the_transfer() -> None:
    tensor = torch.ones(3, 2).t()
    gpu = FakeGpu(tensor)
    staging = tensors.GpuStaging(tensor, gpu)
    staging.staged.fill_(5.0)
    assert tensor[0, 0] == 1
    staging.write_back()
    assert (tensor == 5).all()
    assert gpu.log == [
        "record_event 1",
        "empty_pinned 1",
        "side waits for event 1",
        "begin 1",
        "end 5",
        "host waits for side 5",
    ]


@pytest.mark.cuda
@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
def test_staging_on_a_real_gpu() -> None:
    stream = torch.cuda.Stream()
    with torch.cuda.stream(stream):
        tensor = torch.zeros(1 << 20, device="cuda")
        for _ in range(100):
            tensor += 1
        input_bytes = read_bytes(tensor)  # Waits for all additions.
        sinks, finish = output_buffers([tensor.view(1024, 1024).t()])
        tensor += 1  # Queued before the result arrives.
    assert (input_bytes.view("float32") == 100).all()
    sinks[0][:] = input_bytes
    assert finish is not None
    stream.synchronize()
    finish()
    assert (tensor == 100).all()
