"""The hardware and the software of this machine."""

import os
import platform
from importlib.metadata import distributions
from pathlib import Path
from typing import NamedTuple

import torch

from frogzmq.base.platform.gpus import read_driver
from frogzmq.base.platform.processes import usable_cpu_count
from frogzmq.fleet.remote.unused_gpus import explain_unused_gpus
from frogzmq.workbench.campaign.record import versions

ROOT = Path(__file__).resolve().parents[2]
LIBRARIES = ("triton", "transformers", "accelerate", "peft", "trl", "lightning", "bitsandbytes")


class Machine(NamedTuple):
    """What decides the sizes of the checks. ``gpu`` is the first GPU's name, or empty if there is none."""

    gpu: str
    gpu_gib: float
    cores: int

    @property
    def device(self) -> str:
        return "cuda" if self.gpu else "cpu"

    def headline(self) -> str:
        if self.gpu:
            return f"The checks use one {self.gpu} with {self.gpu_gib:.0f} GiB."
        text = "PyTorch finds no GPU, so the checks use tiny models on the CPU, and say nothing about GPUs."
        cause = explain_unused_gpus(os.environ)
        return f"{text} {cause.text}" if cause else text

    def software(self) -> dict[str, str]:
        own = versions()
        installed = {package.name.lower(): package.version for package in reversed(list(distributions()))}
        facts = {
            "frogzmq": f"{own.frogzmq} {own.commit}",
            "System": f"{platform.platform()}, {self.cores} cores",
            "Python": own.python,
            "PyTorch": torch.__version__,
            "Libraries": ", ".join(f"{name} {installed.get(name, 'is missing')}" for name in LIBRARIES),
        }
        if self.gpu:
            facts["NVIDIA driver"] = read_driver().version
        return facts


def inspect_machine() -> Machine:
    if not torch.cuda.is_available():
        return Machine("", 0, usable_cpu_count())
    gpu = torch.cuda.get_device_properties(0)
    return Machine(gpu.name, gpu.total_memory / 2**30, usable_cpu_count())
