"""Explains why torch cannot use the GPUs that NVIDIA's driver lists, and hides those that cannot start."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Mapping
from concurrent.futures import wait
from contextlib import suppress

from frogzmq.base.findings import Finding
from frogzmq.base.platform.gpus import CUDA_LIBRARY, Capability, GpuDriver, read_driver
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import mutable_environment
from frogzmq.fleet.local.output import print_status
from frogzmq.fleet.remote import accelerators
from frogzmq.fleet.remote.concurrency import in_background
from frogzmq.fleet.remote.names import join_names
from frogzmq.fleet.remote.torch_builds import installation_advice

DRIVER_TIMEOUT_S = 30.0
_MASK = "CUDA_VISIBLE_DEVICES"
_SCRIPT = """\
import json, torch
failure, architectures, capabilities = None, [], []
try:
    if not torch.accelerator.is_available():
        failure = "it finds no device"
        torch.cuda.init()
    elif torch.version.cuda:
        architectures = torch.cuda.get_arch_list()
        capabilities = list(map(torch.cuda.get_device_capability, range(torch.cuda.device_count())))
except Exception as error:
    failure = str(error).partition("\\n")[0]
answer = [torch.__version__, torch.version.cuda, failure, architectures, capabilities]
print("\\naccelerators=" + json.dumps(answer))
"""
# Exits if the driver is new enough for torch's build and starts, because importing torch takes seconds.
_SHORTCUT = f"""\
import contextlib, ctypes, importlib.util, os, runpy
with contextlib.suppress(Exception):
    build = runpy.run_path(os.path.dirname(importlib.util.find_spec("torch").origin) + "/version.py")
    driver, version = ctypes.CDLL({CUDA_LIBRARY!r}), ctypes.c_int()
    driver.cuDriverGetVersion(ctypes.pointer(version))
    if int(build["cuda"].partition(".")[0]) <= version.value // 1000 and driver.cuInit(0) == 0:
        raise SystemExit
"""


def hide_unusable_gpus() -> None:
    """Hide the GPUs from a launcher's ranks if torch cannot start them. Frameworks would still choose one."""
    env = mutable_environment()
    first = env.get(_MASK, "0").partition(",")[0]  # all GPUs would take longer to start
    with suppress(Exception):  # without an answer from torch, they stay visible
        if first not in ("", "-1") and (driver := in_background(read_driver).result(DRIVER_TIMEOUT_S)).gpus:
            answer = accelerators.ask_torch("use", _SHORTCUT + _SCRIPT, {**env, _MASK: first})
            torch, cuda, failure, _, _ = json.loads(answer)
            if cuda and failure is not None:
                env[_MASK] = ""
                print_status(f"Hiding the GPUs. {_explain_failure(driver, torch, cuda, failure).text}")


def explain_unused_gpus(env: Mapping[str, str]) -> Finding | None:
    """Return why a process with the variables ``env`` cannot use a GPU, if that is so.

    The finding is a note if jobs run on the CPU instead, and bad if they fail.
    """
    reading = in_background(read_driver)
    if not wait([reading], DRIVER_TIMEOUT_S).done:
        return Finding("note", "The NVIDIA driver does not answer.", "Check `nvidia-smi`.")
    driver = reading.result()
    if driver.is_mismatched:
        text = "The NVIDIA driver was updated, so jobs run on the CPU until the machine is rebooted."
        return Finding("note", text)
    if not driver.gpus:
        return None
    selection = env.get(_MASK, "0")
    first = selection.partition(",")[0].strip()
    if not first.startswith(("GPU-", "MIG-")) and first not in map(str, range(len(driver.gpus))):
        return _on_the_cpu(driver, f"CUDA_VISIBLE_DEVICES={selection!r} selects no GPU.")
    try:
        torch, cuda, failure, architectures, visible = json.loads(accelerators.ask_torch("use", _SCRIPT, env))
    except ConfigError as error:
        return _on_the_cpu(driver, str(error), f"Check that {sys.executable} can import torch.")
    if failure is None:
        return _check_kernels(driver, torch, architectures, list(map(tuple, visible)))
    return _explain_failure(driver, torch, cuda, failure)


def _explain_failure(driver: GpuDriver, torch: str, cuda: str | None, failure: str) -> Finding:
    # Only a working torch shows which GPUs are visible, so this advice is for the newest one.
    advice = installation_advice(driver, [max(gpu.capability for gpu in driver.gpus)], torch)
    if not cuda:
        return _on_the_cpu(driver, f"torch {torch} was built without CUDA.", advice)
    if int(cuda.partition(".")[0]) > driver.cuda_major:
        cause = f"Driver {driver.version} is too old for torch {torch}, which needs CUDA {cuda}."
        return _on_the_cpu(driver, cause, advice)
    return _on_the_cpu(
        driver,
        f"torch {torch} cannot start CUDA: {failure.rstrip('.')}.",
        "Check that `nvidia-modprobe -u -c 0` works and that this user may open the GPU's device files, or "
        "reboot.",
    )


def _on_the_cpu(driver: GpuDriver, cause: str, fix: str = "") -> Finding:
    names = join_names(dict.fromkeys(gpu.name for gpu in driver.gpus))
    return Finding("note", f"The NVIDIA driver lists {names}, but jobs run on the CPU. {cause}", fix)


def _check_kernels(
    driver: GpuDriver, torch: str, architectures: list[str], visible: list[Capability]
) -> Finding | None:
    """Report the visible GPUs for which this build of torch, with these ``architectures``, has no kernels."""
    unsupported = [
        gpu
        for gpu in driver.gpus
        if gpu.capability in visible and not any(_runs_on(name, gpu.capability) for name in architectures)
    ]
    if not unsupported or not architectures:
        return None
    names = ("{} (compute capability {}.{})".format(gpu.name, *gpu.capability) for gpu in unsupported)
    text = f"torch {torch} has no kernels for {join_names(dict.fromkeys(names))}, so jobs fail there."
    return Finding("bad", text, installation_advice(driver, visible, torch))


def _runs_on(architecture: str, gpu: Capability) -> bool:
    """Machine code (``sm_86``) runs on later GPUs of its major version, and PTX (``compute_86``) on all."""
    major, minor = divmod(int(re.sub(r"\D", "", architecture)), 10)
    return (major, minor) <= gpu and (major == gpu[0] or architecture.startswith("compute"))
