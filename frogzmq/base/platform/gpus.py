"""Reads the load of NVIDIA GPUs through NVML, which creates no CUDA context."""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

CUDA_LIBRARY = "nvcuda.dll" if sys.platform == "win32" else "libcuda.so.1"  # a part of the driver
Capability: TypeAlias = tuple[int, int]  # the major and minor version of a GPU's architecture


@dataclass
class GpuReading:
    """The state of a GPU. ``uuid`` has no ``GPU-`` prefix, as in torch, and ``busy`` is a fraction."""

    name: str
    used_bytes: int
    free_bytes: int
    total_bytes: int
    uuid: str | None = None
    busy: float | None = None


class GpuReader:
    """Queries the driver. That can take seconds or hang, so use a thread that nothing waits for."""

    def __init__(self) -> None:
        self._is_initialized = False

    def read(self) -> list[GpuReading] | None:
        """Return all GPUs that answer, whatever ``CUDA_VISIBLE_DEVICES`` says, or None without a driver."""
        import pynvml

        gpus = []
        with suppress(pynvml.NVMLError):
            if not self._is_initialized:
                pynvml.nvmlInit()
                self._is_initialized = True
            for index in range(pynvml.nvmlDeviceGetCount()):
                with suppress(pynvml.NVMLError):  # Not every GPU supports all queries.
                    handle = pynvml.nvmlDeviceGetHandleByIndex(index)
                    # Like nvidia-smi, version 2 does not count the driver's reserve as used.
                    memory = pynvml.nvmlDeviceGetMemoryInfo(handle, pynvml.nvmlMemory_v2)
                    gpu = GpuReading(pynvml.nvmlDeviceGetName(handle), memory.used, memory.free, memory.total)
                    gpus.append(gpu)
                    with suppress(pynvml.NVMLError):
                        gpu.uuid = pynvml.nvmlDeviceGetUUID(handle).removeprefix("GPU-")
                    gpu.busy = pynvml.nvmlDeviceGetUtilizationRates(handle).gpu / 100
        return gpus if self._is_initialized else None


class GpuModel(NamedTuple):
    name: str
    capability: Capability


@dataclass
class GpuDriver:
    """NVIDIA's driver, and its GPUs."""

    gpus: list[GpuModel]
    version: str = ""
    cuda_major: int = 0  # the newest major version of CUDA that it supports
    is_mismatched: bool = False  # whether the kernel still runs the driver from before an update


def read_driver() -> GpuDriver:
    """Query the driver, which can hang. The result has no GPUs if there is none."""
    import pynvml

    try:
        pynvml.nvmlInit()
        handles = map(pynvml.nvmlDeviceGetHandleByIndex, range(pynvml.nvmlDeviceGetCount()))
        gpus = [
            GpuModel(pynvml.nvmlDeviceGetName(handle), pynvml.nvmlDeviceGetCudaComputeCapability(handle))
            for handle in handles
        ]
        cuda_major = pynvml.nvmlSystemGetCudaDriverVersion() // 1000
        return GpuDriver(gpus, pynvml.nvmlSystemGetDriverVersion(), cuda_major)
    except pynvml.NVMLError as error:
        return GpuDriver([], is_mismatched=error.value == pynvml.NVML_ERROR_LIB_RM_VERSION_MISMATCH)
