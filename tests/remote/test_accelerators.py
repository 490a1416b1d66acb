"""Counting accelerators in a subprocess."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from frogzmq.errors import ConfigError
from frogzmq.remote import accelerators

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
