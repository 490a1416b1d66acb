"""The supported versions are the same everywhere, and an older PyTorch gets a clear error."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from frogzmq.backend.torch_version import OLDEST_TORCH
from frogzmq.base.compat import module_command, tomllib

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())

OLD_TORCH = """
import sys, torch, torch.distributed as dist

torch.__version__ = "2.7.1+cu126"
del dist.QueueEmptyError  # like PyTorch 2.7, on which the backend cannot be imported
assert "frogzmq.backend.register" not in sys.modules
import frogzmq

frogzmq.register()
for attempt in (
    lambda: dist.init_process_group("frogzmq", store=dist.HashStore(), rank=0, world_size=1),
    lambda: frogzmq.Team,
    lambda: frogzmq.keep_in_sync,
):
    try:
        attempt()
    except frogzmq.ConfigError as error:
        print(error)
"""


def test_all_tools_use_the_declared_lower_bounds() -> None:
    python = PYPROJECT["project"]["requires-python"].removeprefix(">=")
    assert PYPROJECT["tool"]["mypy"]["python_version"] == python
    assert PYPROJECT["tool"]["ruff"]["target-version"] == "py" + python.replace(".", "")
    assert PYPROJECT["project"]["optional-dependencies"]["torch"] == ["torch>={}.{}".format(*OLDEST_TORCH)]


@pytest.mark.integration
@pytest.mark.torch
def test_an_older_torch_gets_a_clear_error() -> None:
    result = subprocess.run(
        [sys.executable, "-c", OLD_TORCH],
        env=os.environ | {"FROGZMQ_AUTOLOAD": "0", "TORCH_DEVICE_BACKEND_AUTOLOAD": "0"},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    message = (
        "frogzmq needs PyTorch 2.8 or later, but this Python has PyTorch 2.7.1+cu126. "
        'Upgrade it with `pip install "torch>=2.8"`.'
    )
    assert result.stdout.splitlines() == [message] * 3, result.stderr


@pytest.mark.integration
def test_module_command_ignores_the_working_directory(tmp_path: Path) -> None:
    (tmp_path / "argparse.py").write_text("raise SystemExit('shadowed')")
    command = [*module_command("json.tool"), "--compact"]
    result = subprocess.run(
        command, cwd=tmp_path, input="[1, 2]", capture_output=True, text=True, timeout=60, check=False
    )
    assert result.stdout == "[1,2]\n", result.stderr
