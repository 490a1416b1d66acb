"""A table of common machines, and the files that make a Python process imitate one.

``imitation`` describes what is imitated. It is copied beside those files, and loads with torch.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from support.devices import fake_driver

# The architectures of each CUDA variant of the pinned torch, from torch's own table.
RELEASES = getattr(torch.cuda, "PYTORCH_RELEASES_CODE_CC", {})
ARCHITECTURES = {cuda: sorted(by_processor["x86_64"]) for cuda, by_processor in RELEASES.items()}
required = pytest.mark.skipif(
    torch.accelerator.is_available() or not {"12.6", "13.0"} <= ARCHITECTURES.keys(),
    reason="needs a machine without an accelerator, and the pinned torch's table of builds",
)
CUDA_OF_DRIVER = {535: 12020, 570: 12080, 580: 13000}  # the newest that it supports, as NVML writes it


class Machine(NamedTuple):
    kind: str  # cpu, cuda, rocm, xpu or mps
    capability: tuple[int, int] = (0, 0)
    memory_gib: int = 0
    driver: int = 0  # NVIDIA's
    has_compiler: bool = True
    has_headers: bool = True
    cuda: str = "13.0"  # the variant of torch; this one is on PyPI
    torch_release: str = ""  # if it is not the pinned one

    @property
    def is_driver_too_old(self):
        return self.kind == "cuda" and CUDA_OF_DRIVER[self.driver] // 1000 < int(float(self.cuda))

    @property
    def has_kernels(self):
        """Whether torch's own rule accepts this GPU for the build."""
        if self.kind != "cuda":
            return True
        gpu = 10 * self.capability[0] + self.capability[1]
        return any(torch.cuda._code_compatible_with_device(gpu, code) for code in ARCHITECTURES[self.cuda])


MACHINES = {
    "CPU": Machine("cpu", has_compiler=False),
    "RTX 3090": Machine("cuda", (8, 6), 24, 580),
    "RTX 4090 without gcc": Machine("cuda", (8, 9), 24, 580, has_compiler=False),
    "RTX 3060 without headers": Machine("cuda", (8, 6), 12, 580, has_headers=False),
    "T4": Machine("cuda", (7, 5), 16, 580),
    "GTX 1080 Ti": Machine("cuda", (6, 1), 11, 580),
    "GTX 1080 Ti with cu126": Machine("cuda", (6, 1), 11, 580, cuda="12.6"),
    "V100 with driver 535": Machine("cuda", (7, 0), 32, 535),
    "RTX 5090 with driver 570": Machine("cuda", (12, 0), 32, 570),
    "RX 7900 XTX": Machine("rocm", (11, 0), 24),
    "RX 6800 with torch 2.8": Machine("rocm", (10, 3), 16, torch_release="2.8.0"),
    "Arc 140V": Machine("xpu", memory_gib=16),
    "Apple M2": Machine("mps", memory_gib=16),
}

_HEADERS = """\
import os, sysconfig
get_path = sysconfig.get_path
sysconfig.get_path = lambda name, *args, **kwargs: (
    os.path.join(os.path.dirname(__file__), name) if name == "include" else get_path(name, *args, **kwargs)
)
"""
_TRITON = "from imitation import jit, triton_attribute as __getattr__\n__version__ = '3.7.1'\n"


def install(name, directory: Path) -> dict[str, str]:
    """Write a machine's files into a new directory, and return the variables that select them."""
    machine = MACHINES[name]
    facts = {"name": name, "is_driver_too_old": machine.is_driver_too_old, "has_kernels": machine.has_kernels}
    facts["architectures"] = [f"sm_{code}" for code in ARCHITECTURES[machine.cuda]]
    files = {
        "machine.json": json.dumps(machine._asdict() | facts),
        "imitation.py": Path(__file__).with_name("imitation.py").read_text(),
        "imitation-1.dist-info/METADATA": "Name: imitation\nVersion: 1\n",
        "imitation-1.dist-info/entry_points.txt": "[torch.backends]\nimitation = imitation:begin\n",
        "imitated_headers.py": _HEADERS,
        "sitecustomize.py": "import imitated_headers\n",
    }
    if machine.kind == "cuda":
        driver = fake_driver.nvml(CUDA_OF_DRIVER[machine.driver], capabilities=[machine.capability])
        files["pynvml.py"] = driver.replace("Test GPU", name).replace("535.1", f"{machine.driver}.1")
    if machine.kind != "mps":  # torch requires Triton on Linux
        files["triton-3.7.1.dist-info/METADATA"] = "Name: triton\nVersion: 3.7.1\n"
        for package in (
            "triton",
            "triton/language",
            "triton/language/extra",
            "triton/language/extra/libdevice",
        ):
            files[f"{package}/__init__.py"] = _TRITON
    if machine.has_compiler:
        files["bin/gcc"] = ""
    if machine.has_headers:
        files["include/Python.h"] = ""
    (directory / "bin").mkdir(parents=True)
    for path, text in files.items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_text(text)
        (directory / path).chmod(0o755)
    return {"PATH": os.fspath(directory / "bin"), "PYTHONPATH": os.fspath(directory)}


def events(directory: Path) -> set[str]:
    """Return what has happened on the machine's device, as ``imitation.record`` has noted it."""
    return {path.name for path in directory.glob("events/*")}
