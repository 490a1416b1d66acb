"""Explains why torch does not use the GPUs that NVIDIA's driver lists."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from concurrent.futures import wait
from importlib.machinery import PathFinder

from frogzmq.errors import ConfigError
from frogzmq.platform.gpus import GpuDriver, read_driver
from frogzmq.platform.processes import shell_command
from frogzmq.remote import accelerators
from frogzmq.remote.concurrency import in_background
from frogzmq.remote.names import join_names

DRIVER_TIMEOUT_S = 30.0
# A driver runs the builds for all minor versions of its CUDA. By the major version that it supports:
_TORCH_BUILDS = {13: "cu130", 12: "cu126"}
_SCRIPT = """\
import sys
sys.path[:] = filter(None, sys.path)
import json, torch
failure = None
if not torch.accelerator.is_available():
    try:
        failure = "it finds no device"
        torch.cuda.init()
    except Exception as error:
        failure = str(error).partition("\\n")[0]
print("\\naccelerators=" + json.dumps([torch.__version__, torch.version.cuda, failure]))
"""


def explain_unused_gpus(env: Mapping[str, str]) -> str:
    """Return why a process with the variables ``env`` gets no GPU although there is one, if that is so."""
    reading = in_background(read_driver)
    if not wait([reading], DRIVER_TIMEOUT_S).done:
        return "The NVIDIA driver does not answer. Check `nvidia-smi`."
    driver = reading.result()
    if driver.is_mismatched:
        return "The NVIDIA driver was updated, so jobs run on the CPU until the machine is rebooted."
    if not driver.gpus or not (cause := _find_cause(driver, env)):
        return ""
    names = join_names(dict.fromkeys(driver.gpus))
    return f"The NVIDIA driver lists {names}, but jobs run on the CPU. {cause}"


def _find_cause(driver: GpuDriver, env: Mapping[str, str]) -> str:
    selection = env.get("CUDA_VISIBLE_DEVICES", "0")
    first = selection.partition(",")[0].strip()
    if not first.startswith(("GPU-", "MIG-")) and first not in map(str, range(len(driver.gpus))):
        return f"CUDA_VISIBLE_DEVICES={selection!r} selects no GPU."
    try:
        torch, cuda, failure = json.loads(accelerators.ask_torch("use", _SCRIPT, env))
    except ConfigError as error:
        return f"{error} Check that {sys.executable} can import torch."
    if failure is None:
        return ""
    if not cuda:
        return f"torch {torch} was built without CUDA. {_installation_advice(driver, torch)}"
    if int(cuda.partition(".")[0]) > driver.cuda_major:
        return (
            f"Driver {driver.version} is too old for torch {torch}, which needs CUDA {cuda}. "
            f"{_installation_advice(driver, torch)}"
        )
    return (
        f"torch {torch} cannot start CUDA: {failure.rstrip('.')}. Check that `nvidia-modprobe -u -c 0` works "
        "and that this user may open the GPU's device files, or reboot."
    )


def _installation_advice(driver: GpuDriver, torch: str) -> str:
    build = next((name for major, name in _TORCH_BUILDS.items() if major <= driver.cuda_major), None)
    if build is None:
        return "No supported torch suits this driver. Have an administrator install version 525 or later."
    command = [sys.executable, "-m", "pip", "install"]
    if PathFinder.find_spec("pip") is None:  # the import hook of setuptools would warn
        command.insert(2, "uv")
    release = torch.partition("+")[0]
    if build == "cu130" and release.startswith("2.8."):  # it is older than CUDA 13
        build = "cu128"
    command += [f"torch=={release}+{build}", "--index-url", f"https://download.pytorch.org/whl/{build}"]
    return f"To install a build that suits the driver, run `{shell_command(command)}`."
