"""Staging of tensors in host memory. ``tests/backend/test_accelerators.py`` uses a simulated accelerator."""

from __future__ import annotations

import ast
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.devices.real_gpu import not_rehearsed
from support.peers.processes import ROOT
from torch.utils._device import _device_constructors

from frogzmq.backend.buffers import output_buffers, premultiplied
from frogzmq.devices.conversion import read_bytes

pytestmark = pytest.mark.torch


@pytest.mark.integration
def test_no_tensor_is_created_on_the_default_device() -> None:
    factories = {f"torch.{each.__name__}" for each in _device_constructors()}
    assert {"torch.empty", "torch.tensor"} <= factories
    calls = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in (ROOT / "frogzmq").rglob("*.py")
        if not {"workbench", "device_checks"} & set(path.relative_to(ROOT).parts)  # they own their process
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and ast.unparse(node.func) in factories
        and not any(keyword.arg == "device" for keyword in node.keywords)
    ]
    assert not calls, "These calls follow torch.set_default_device(). Pass device=."


def test_staging_ignores_the_default_device() -> None:
    tensor = torch.zeros(2, 3).t()
    values = torch.arange(6.0).view(3, 2)
    with torch.device("meta"):
        sinks, finish = output_buffers([tensor])
        sinks[0][:] = read_bytes(premultiplied(values, torch.distributed._make_nccl_premul_sum(2.0)))
        finish()
    assert torch.equal(tensor, values * 2)


def test_another_thread_can_write_to_an_inference_tensor() -> None:
    with torch.inference_mode():
        tensor = torch.zeros(2, 3).t()
        sinks, finish = output_buffers([tensor])
    sinks[0][:] = read_bytes(torch.ones(6))
    with ThreadPoolExecutor(1) as thread:
        thread.submit(finish).result()
    assert tensor.sum() == 6


@pytest.mark.cuda
@not_rehearsed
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
