"""The README's installation command on each supported Python and system."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import warnings

import pytest
from packaging.requirements import Requirement
from support.peers.processes import ROOT

from frogzmq.base.compat import tomllib

PYTHONS = [f"3.{minor}" for minor in range(10, 16)]
LINES = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith("#")]
# By uv's name for the platform, and the version of macOS. No torch exists for Intel Macs.
SYSTEMS = [
    ("x86_64-manylinux_2_28", ""),
    ("aarch64-manylinux_2_28", ""),
    ("x86_64-pc-windows-msvc", ""),
    ("aarch64-apple-darwin", "14.0"),
    ("aarch64-apple-darwin", "13.0"),
]


def test_every_pin_applies_to_the_python_of_ci():
    ci = {"python_version": "3.11", "sys_platform": "linux"}
    constraints = list(map(Requirement, LINES))
    pinned = {pin.name for pin in constraints if "==" in str(pin.specifier) and pin.marker.evaluate(ci)}
    assert pinned == {pin.name for pin in constraints}


@pytest.mark.parametrize("python", PYTHONS)
def test_a_worker_installs_the_frameworks_of_the_extra_for_the_example(python):
    def lower_bounds(texts):
        bounds = {}
        for package in map(Requirement, texts):
            if not package.marker or package.marker.evaluate({"python_version": python}):
                bounds[package.name] = [item.version for item in package.specifier if item.operator == ">="]
        return [bounds[name] for name in ("accelerate", "peft", "transformers", "trl")]

    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    header = re.search(
        r"# /// script\n(.*)# ///", (ROOT / "examples/finetune_lora.py").read_text(), re.DOTALL
    )
    inline = tomllib.loads(re.sub(r"(?m)^# ", "", header[1]))["dependencies"]
    assert lower_bounds(inline) == lower_bounds([*extras["accelerate"], *extras["finetune"]])


@pytest.mark.parametrize(
    "text",
    [
        "CUDA initialization: The NVIDIA driver on your system is too old (found version 12080).",
        "Found GPU0 NVIDIA GeForce GTX 1080 Ti which is of compute capability (CC) 6.1.",
        "\nTesla V100 with CUDA capability sm_70 is not compatible with the current PyTorch installation.",
    ],
)
def test_the_warnings_of_torch_about_an_unusable_gpu_fail_no_test(text):
    with warnings.catch_warnings(record=True) as shown:  # this keeps the filters of pyproject.toml
        warnings.warn(text, stacklevel=1)
    assert not shown


@pytest.mark.exhaustive
@pytest.mark.integration
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("system", "macos"), SYSTEMS)
@pytest.mark.parametrize("python", PYTHONS)
def test_the_installation_resolves_to_wheels(python, system, macos):
    """This asks the package index. ``make test`` adds the extra ``dev``."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "pyproject.toml", "-c", "constraints.txt"]
    command += ["--extra=finetune", "--extra=dev", "--only-binary=:all:", "--system-certs"]
    command += [f"--python-version={python}", f"--python-platform={system}"]
    env = os.environ | {"MACOSX_DEPLOYMENT_TARGET": macos or "14.0"}
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=False)
    if (python, macos) == ("3.15", "13.0"):  # the hardware guide names this exception
        assert re.search("torch.* has no wheels", done.stderr)
        return
    assert done.returncode == 0, done.stderr
    assert ("\ntorch==2.13.0\n" in done.stdout) == (python != "3.15" and macos != "13.0")
