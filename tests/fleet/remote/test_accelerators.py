"""Counting accelerators in a subprocess."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from frogzmq.errors import ConfigError
from frogzmq.fleet.remote import accelerators

pytestmark = pytest.mark.integration

FAKE_TORCH = """
import os
print("a banner", end="")
class accelerator:
    is_available = lambda: "OLD_DRIVER" not in os.environ
    device_count = lambda: len(os.environ["CUDA_VISIBLE_DEVICES"].split(","))
"""


def with_torch(directory: Path, source: str) -> dict[str, str]:
    (directory / "torch.py").write_text(source)
    return {**os.environ, "PYTHONPATH": os.fspath(directory)}


def test_the_count_is_what_torch_can_use_in_the_given_environment(tmp_path: Path) -> None:
    env = with_torch(tmp_path, FAKE_TORCH) | {"CUDA_VISIBLE_DEVICES": "0,2,3"}
    assert accelerators.count(env) == 3
    assert accelerators.count(env | {"OLD_DRIVER": "1"}) == 0


@pytest.mark.torch
def test_the_real_torch_answers() -> None:
    assert accelerators.count({**os.environ, "CUDA_VISIBLE_DEVICES": ""}) in (0, 1)  # 1 on Apple silicon


@pytest.mark.parametrize(
    ("source", "timeout_s", "message"),
    [
        ("raise OSError('no libcudart')", 60, "no libcudart"),
        ("import time; time.sleep(60)", 0.2, "within 0.2 s"),
    ],
)
def test_a_broken_torch_is_reported(tmp_path: Path, source: str, timeout_s: float, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        accelerators.count(with_torch(tmp_path, source), timeout_s=timeout_s)


DESCRIBED_TORCH = """
from types import SimpleNamespace as Fields
version = Fields(hip={hip!r})
accelerator = Fields(current_accelerator=lambda: Fields(type={kind!r}), device_count=lambda: 2)
mps = Fields(recommended_max_memory=lambda: 7)
cards = Fields(get_device_properties=lambda index: Fields(name=f"Card {{index}}", total_memory=8 + index))
get_device_module = lambda kind: Fields() if kind == "npu" else cards
"""
CARDS = [("Card 0", 8), ("Card 1", 9)]


@pytest.mark.parametrize(
    ("device_type", "hip", "kind", "devices"),
    [
        ("cuda", None, "cuda", CARDS),
        ("cuda", "6.4", "rocm", CARDS),
        ("xpu", None, "xpu", CARDS),
        ("mps", None, "mps", [("Apple GPU", 7)]),
        ("npu", None, "other", [("npu:0", None), ("npu:1", None)]),
    ],
)
def test_the_devices_are_described(tmp_path, device_type, hip, kind, devices) -> None:
    found = accelerators.describe(with_torch(tmp_path, DESCRIBED_TORCH.format(kind=device_type, hip=hip)))
    assert (found.kind, [(each.name, each.memory_bytes) for each in found.devices]) == (kind, devices)
