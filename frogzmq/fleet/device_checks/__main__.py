"""Runs the checks as one of two ranks. Its arguments are a parent pid, directory, rank and device.

Rank 0 compares each result with one that the CPU computes, and appends its findings to the file ``results``
as lines of JSON.
"""

from __future__ import annotations

import faulthandler
import os
import sys
import time
import traceback
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch

import frogzmq
from frogzmq.base.platform.children import ExitWatch
from frogzmq.devices.accelerator import (
    accelerator_of,
    available_accelerator,
    describe_device,
    is_accelerator,
)
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.client import Client
from frogzmq.fleet.device_checks.backend import check_collectives, check_ddp
from frogzmq.fleet.device_checks.gradients import check_gradients
from frogzmq.fleet.device_checks.rank import CPU, Rank, WrongResult
from frogzmq.fleet.device_checks.team import check_team

TRACEBACK_FRAMES = 6
_ADVICE = (
    "For an NVIDIA GPU, `frogzmq doctor` names the cause. Others need their build of torch from pytorch.org, "
    "in which AMD's are called cuda too."
)
CHECKS = {
    "Collectives": check_collectives,
    "DDP": check_ddp,
    "Gradients": check_gradients,
    "Team": check_team,
}


def find_device(name: str) -> torch.device:
    """Return the named device, or the default accelerator. Raises ``ConfigError`` if it does not exist."""
    default = None if name else available_accelerator()
    if not name and default is None:
        built_for = torch.accelerator.current_accelerator()
        advice = (
            "This build of torch supports only the CPU. Install one for your GPU from pytorch.org."
            if built_for is None
            else f"This build of torch supports {built_for.type}. {_ADVICE}"
        )
        raise ConfigError(f"No accelerator was found, so nothing was checked. {advice}")
    try:
        device = default or torch.device(name)
    except RuntimeError:
        raise ConfigError(f"{name!r} is not a device. Use a name such as cuda, cuda:1, xpu or mps.") from None
    if device.type == "cpu":
        return CPU
    module: Any = torch.get_device_module(device) if is_accelerator(device) else None
    count = module.device_count() if module is not None and module.is_available() else 0
    if (device.index or 0) >= count:
        raise ConfigError(
            f"{device} is not available. The number of {device.type} devices is {count}. {_ADVICE}"
        )
    return torch.device(device.type, device.index or 0)


def list_devices(device: torch.device, name: str) -> list[str]:
    """Return the devices to probe: the one that the user has named, or else all of the default type."""
    if device == CPU:
        return []
    if name:
        return [str(device)]
    return [f"{device.type}:{index}" for index in range(torch.get_device_module(device).device_count())]


def describe_torch() -> str:
    toolkits = {"CUDA": "cuda", "ROCm": "hip", "XPU": "xpu"}
    parts = [str(torch.__version__)]
    for label, name in toolkits.items():
        if version := getattr(torch.version, name, None):
            parts.append(f"{label} {version}")
    return ", ".join(parts)


def record_device(rank: Rank, name: str) -> None:
    rank.record(fact="Device", value=describe_device(rank.device))
    if rank.device != CPU:
        is_asynchronous = accelerator_of(rank.device).is_asynchronous
        copies = "asynchronous, through pinned memory" if is_asynchronous else "blocking, in one thread"
        rank.record(fact="Copies", value=copies)
    rank.record(devices=list_devices(rank.device, name))


def run_check(rank: Rank, name: str) -> bool:
    """Run one check, and return whether it passed."""
    rank.record(started=name)
    try:
        rank.record(passed=CHECKS[name](rank))
        return True
    except WrongResult as error:
        rank.record(failed=str(error), details="")
    except Exception as error:
        details = traceback.format_exc(limit=-TRACEBACK_FRAMES)
        rank.record(failed=f"It raised {type(error).__name__}.", details=details)
        print(details, file=sys.stderr, flush=True)
    return False


def main(parent: str, directory: str, number: str, name: str) -> None:
    ExitWatch(int(parent), lambda: os._exit(1), "parent watch")
    faulthandler.enable(all_threads=False)
    torch.set_num_threads(1)
    frogzmq.register()
    rank = Rank(int(number), CPU, Path(directory))
    rank.record(fact="torch", value=describe_torch())
    try:
        rank = rank._replace(device=find_device(name))
    except ConfigError as error:
        rank.record(unavailable=str(error))
        if rank.number == 0:
            return
    # Only rank 0 starts the peer, so that there is none to stop if the device is missing.
    while rank.number and b'"started"' not in (rank.directory / "results").read_bytes():
        time.sleep(0.05)
    client = Client()  # starts the peer, and keeps it running between the checks
    with nullcontext() if rank.device == CPU else accelerator_of(rank.device).select():
        record_device(rank, name)
        passed = {name: run_check(rank, name) for name in CHECKS}
    rank.record(finished=True)
    client.close(True, "finished")
    sys.exit(not passed["Team"])  # otherwise rank 0 would keep waiting for rank 1 to join


if __name__ == "__main__":
    main(*sys.argv[1:])
