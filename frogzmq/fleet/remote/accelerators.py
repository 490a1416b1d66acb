"""Counts, describes and selects the accelerators that this machine's torch can use.

A subprocess asks torch, so that the worker neither imports torch nor holds GPU memory.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from frogzmq.base.compat import StrEnum
from frogzmq.base.text import plural
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import auxiliary_environment
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import Device

TIMEOUT_S = 120.0  # the first import of torch from a network file system is slow
_PRELUDE = "import sys; sys.path[:] = filter(None, sys.path)\n"  # ignores a torch.py in the working directory
# is_available() is false if the driver is too old.
_COUNT_SCRIPT = """\
import importlib.util
count = 0
if importlib.util.find_spec("torch"):
    import torch
    count = torch.accelerator.device_count() if torch.accelerator.is_available() else 0
print(f"\\naccelerators={count}")
"""
# Reading the properties starts the driver, but creates no context on a device.
_DESCRIBE_SCRIPT = """\
import json, torch
kind = torch.accelerator.current_accelerator().type
if kind == "mps":
    devices = [("Apple GPU", torch.mps.recommended_max_memory(), "")]
else:
    read = getattr(torch.get_device_module(kind), "get_device_properties", lambda index: None)
    devices = [
        (
            getattr(device, "name", f"{kind}:{index}"),
            getattr(device, "total_memory", None),
            str(getattr(device, "uuid", "")),
        )
        for index, device in enumerate(map(read, range(torch.accelerator.device_count())))
    ]
kind = "rocm" if kind == "cuda" and torch.version.hip else kind
print("\\naccelerators=" + json.dumps([kind if kind in ("cuda", "rocm", "xpu", "mps") else "other", devices]))
"""


class Kind(StrEnum):
    """The software that drives the accelerators."""

    CUDA = "cuda"
    ROCM = "rocm"
    XPU = "xpu"
    MPS = "mps"
    OTHER = "other"


class Inventory(NamedTuple):
    """The accelerators that a process sees, in the order of their indexes."""

    kind: Kind
    devices: Sequence[Device]
    uuids: Sequence[str] = ()  #: Those of the devices, if torch has described them.


# In order of precedence. ROCR_VISIBLE_DEVICES applies before ROCm's two, which index the devices it leaves.
_MASKS = {
    Kind.CUDA: ("CUDA_VISIBLE_DEVICES",),
    Kind.ROCM: ("HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES"),
    Kind.XPU: ("ZE_AFFINITY_MASK",),
}
_ONEAPI_SELECTOR = "ONEAPI_DEVICE_SELECTOR"
_SELECTING_SUFFIXES = ("VISIBLE_DEVICES", "ZE_AFFINITY_MASK", _ONEAPI_SELECTOR, "CUDA_DEVICE_ORDER")


def selects_devices(variable: str) -> bool:
    """Return whether an environment variable decides which device an index stands for."""
    return variable.upper().endswith(_SELECTING_SUFFIXES)


def mask(inventory: Inventory, positions: Sequence[int], env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that show only the devices at ``positions``. ``inventory`` is that of ``env``.

    Raises:
        ConfigError: If a device does not exist, or the others cannot be hidden.
    """
    total = len(inventory.devices)
    variables = _MASKS.get(inventory.kind, ())
    own = next((env[name] for name in variables if env.get(name)), "")
    names = [name.strip() for name in own.split(",")][:total] if own else list(map(str, range(total)))
    if missing := [position for position in positions if position not in range(len(names))]:
        raise ConfigError(
            f"The job was given GPU {missing[0]} (counting from 0), but the worker now has "
            f"{plural(len(names), 'GPU')}. Check the worker's GPUs, and launch the job again."
        )
    if not variables and len(positions) < total:
        raise ConfigError(
            f"--gpus cannot divide this worker's accelerators ({inventory.devices[0].name}), because frogzmq "
            "can hide only NVIDIA, AMD and Intel GPUs from a job. Launch the job without --gpus."
        )
    if inventory.kind is Kind.XPU and re.search(r"\d", env.get(_ONEAPI_SELECTOR, "")):
        raise ConfigError(
            f"--gpus cannot divide GPUs that {_ONEAPI_SELECTOR} selects by number. Start the worker with "
            "ZE_AFFINITY_MASK instead, or launch the job without --gpus."
        )
    return dict.fromkeys(variables, ",".join(names[position] for position in positions))


def count(env: Mapping[str, str], *, timeout_s: float = TIMEOUT_S) -> int:
    """Return the number of accelerators for a process with the variables ``env``.

    Variables such as ``CUDA_VISIBLE_DEVICES`` apply. Returns 0 if there is no accelerator or no torch.

    Raises:
        ConfigError: If torch fails or hangs.
    """
    return int(ask_torch("count", _COUNT_SCRIPT, env, timeout_s))


def count_processes(kind: str, env: Mapping[str, str]) -> int:
    """Return the number that torchrun takes ``--nproc-per-node KIND`` for."""
    script = f"import torch.distributed.run as run; count = run.determine_local_world_size({kind!r})"
    try:
        return int(ask_torch("count", script + "; print(f'\\naccelerators={count}')", env))
    except ConfigError as error:
        raise ConfigError(f"--nproc-per-node {kind}: {error} Give a number instead.") from None


def describe(env: Mapping[str, str], *, timeout_s: float = TIMEOUT_S) -> Inventory:
    """Return the accelerators of a process with the variables ``env``.

    Raises:
        ConfigError: If torch fails or hangs, or has no accelerator.
    """
    answer = ask_torch("describe", _DESCRIBE_SCRIPT, env, timeout_s)
    try:
        kind, rows = json.loads(answer)
        devices = [
            Device(name=limits.clip(name, limits.NAME_CHARS), memory_bytes=size) for name, size, _ in rows
        ]
        return Inventory(Kind(kind), devices, [uuid for _, _, uuid in rows])
    except (TypeError, ValueError):
        raise ConfigError(f"Cannot describe the accelerators: torch answered {answer[:200]}.") from None


def ask_torch(verb: str, script: str, env: Mapping[str, str], timeout_s: float = TIMEOUT_S) -> str:
    """Run a script, and return what it prints after ``accelerators=``. ``verb`` is for error messages."""
    try:
        done = subprocess.run(
            [sys.executable, "-c", _PRELUDE + script],
            env=auxiliary_environment(env),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        problem = f"torch did not answer within {timeout_s:g} s"
    except OSError as error:
        problem = f"{sys.executable} did not start ({error.strerror})"
    else:
        if match := re.search(r"^accelerators=(\d+|\[.*\])$", done.stdout, re.MULTILINE):
            return match[1]
        problem = done.stderr.strip().rpartition("\n")[2] or f"exit code {done.returncode}"
    raise ConfigError(f"Cannot {verb} the accelerators: {problem.rstrip('.')}.")
