"""Checks that torch and Triton can compute on devices, for ``frogzmq add`` and ``frogzmq doctor``.

Each check runs ``computation`` in a separate process, because a failure can hang or end the process.
"""

from __future__ import annotations

import json
import shutil
import sys
import sysconfig
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import wait
from importlib.util import find_spec
from pathlib import Path

from frogzmq.base import platform
from frogzmq.base.findings import Finding
from frogzmq.errors import ConfigError
from frogzmq.fleet.remote import accelerators
from frogzmq.fleet.remote.concurrency import in_background
from frogzmq.fleet.remote.unused_gpus import explain_unused_gpus

TIMEOUT_S = accelerators.TIMEOUT_S  # for each process
EXIT_TIMEOUT_S = 2.0  # a process that is stuck in a driver may survive being killed
_SCRIPT = """\
import sys
sys.path[:] = filter(None, sys.path)
from frogzmq.fleet.device_checks import computation
computation.report(computation.{check}, {device!r})
"""
_MASKS = {"cuda": "CUDA_VISIBLE_DEVICES", "xpu": "ZE_AFFINITY_MASK"}  # of the devices that Triton supports
_NEEDS_TRITON = "TRL's losses, torch.compile and some of torch's operators then fail on a GPU."
_WITHOUT_TRITON = "To train without it instead, run `pip uninstall triton` and set USE_HUB_KERNELS=0."


def probe_devices(devices: Sequence[str], env: Mapping[str, str]) -> Iterator[Finding]:
    """Run a forward and backward pass on each device, such as ``cuda:1``, and a kernel if Triton is there."""
    checks_triton = find_spec("triton") is not None
    for device in devices:
        if failure := _run("train", device, env):
            text = f"Computation: A forward and backward pass failed on {device}. {failure}"
            yield Finding("bad", text, _remedy(device, env))
            continue
        yield Finding("ok", f"Computation: A forward and backward pass on {device} matches the CPU.")
        if not checks_triton or device.partition(":")[0] not in _MASKS:
            continue
        if failure := _run("run_kernel", device, env):
            text = f"Triton: It cannot run a kernel on {device}. {failure} {_NEEDS_TRITON}"
            fix = f"Check that the C compiler works, and that Triton supports this GPU. {_WITHOUT_TRITON}"
            yield check_compiler(env) or Finding("note", text, fix)
            checks_triton = False  # one warning is enough
        else:
            yield Finding("ok", f"Triton: It compiled and ran a kernel on {device}.")


def check_compiler(env: Mapping[str, str]) -> Finding | None:
    """Report if Triton is installed, but lacks the C compiler or the headers that it needs."""
    if not platform.IS_LINUX or find_spec("triton") is None:  # its port to Windows includes a compiler
        return None
    compilers = [env["CC"]] if "CC" in env else ["gcc", "clang"]
    if not any(shutil.which(compiler, path=env.get("PATH")) for compiler in compilers):
        missing = "a C compiler"
    elif not Path(sysconfig.get_path("include", "posix_prefix"), "Python.h").exists():
        missing = "Python's headers"
    else:
        return None
    packages = "gcc libc6-dev python{}.{}-dev".format(*sys.version_info)
    return Finding(
        "note",
        f"Triton: It needs {missing}, which this machine lacks. {_NEEDS_TRITON}",
        f"On Debian or Ubuntu, run `sudo apt install {packages}`. {_WITHOUT_TRITON}",
    )


def _run(check: str, device: str, env: Mapping[str, str]) -> str:
    """Return a sentence about why a check has failed, or an empty string if it has passed."""
    script = _SCRIPT.format(check=check, device=device)
    answer = in_background(lambda: accelerators.ask_torch("use", script, env, TIMEOUT_S))
    if not wait([answer], TIMEOUT_S + EXIT_TIMEOUT_S).done:
        return "The process did not end."
    try:
        return " ".join(json.loads(answer.result()))
    except ConfigError as error:
        return str(error)


def _remedy(device: str, env: Mapping[str, str]) -> str:
    if cause := explain_unused_gpus(env):
        return cause.text
    remedy = "Check that it is not busy or full, and that its driver and this build of torch support it."
    if mask := _MASKS.get(device.partition(":")[0]):
        remedy += f" To keep jobs off it, leave it out of {mask}."
    return remedy
