"""Staging of tensors in host memory. ``tests/backend/test_accelerators.py`` uses a simulated accelerator."""

from __future__ import annotations

import ast
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.devices.real_gpu import not_rehearsed
from support.peers.processes import ROOT
from torch.utils._device import _device_constructors

from frogzmq.backend.buffers import buffers_for, premultiplied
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


def test_only_this_package_pins_memory_or_copies_across_the_bus() -> None:
    """Data loaders pin the script's batches. The checks and benchmarks act as scripts."""
    pattern = re.compile(r"\.cpu\(\)|\.cuda\(|\.pin_memory\(|pin_memory=True|non_blocking=|empty_pinned")
    offenders = [
        str(path.relative_to(ROOT))
        for path in (ROOT / "frogzmq").rglob("*.py")
        if not {"devices", "workbench", "device_checks"} & set(path.relative_to(ROOT).parts)
        and pattern.search(path.read_text(encoding="utf-8"))
    ]
    assert not offenders, "Use frogzmq.devices.transfers."


def test_staging_ignores_the_default_device() -> None:
    tensor = torch.zeros(2, 3).t()
    values = torch.arange(6.0).view(3, 2)
    with torch.device("meta"):
        _, sinks, staging = buffers_for([], [tensor])
        sinks[0][:] = read_bytes(premultiplied(values, torch.distributed._make_nccl_premul_sum(2.0)))
        staging.write_back()
    assert torch.equal(tensor, values * 2)


def test_another_thread_can_write_to_an_inference_tensor() -> None:
    with torch.inference_mode():
        tensor = torch.zeros(2, 3).t()
        _, sinks, staging = buffers_for([], [tensor])
    sinks[0][:] = read_bytes(torch.ones(6))
    with ThreadPoolExecutor(1) as thread:
        thread.submit(staging.write_back).result()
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
        _, sinks, staging = buffers_for([], [tensor.view(1024, 1024).t()])
        tensor += 1  # Queued before the result arrives.
    assert (input_bytes.view("float32") == 100).all()
    sinks[0][:] = input_bytes
    stream.synchronize()
    staging.write_back()
    staging.wait_for_outputs(60)
    assert (tensor == 100).all()
