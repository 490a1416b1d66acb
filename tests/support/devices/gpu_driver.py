"""The rules by which a GPU driver and PyTorch decide which GPUs a process has. It holds no tensors.

- The driver reads its variable once, when it starts. ``is_available()`` and ``set_device()`` start it.
- Starting the driver does not make ``is_initialized()`` true.
- For NVIDIA, ``device_count()`` follows the variable's current value, without the driver. For AMD and Intel,
  it starts the driver, as it does without their management libraries.
"""

from __future__ import annotations

import os

import torch

VARIABLES = {
    "nvidia": ["CUDA_VISIBLE_DEVICES"],
    "amd": ["HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES"],
    "intel": ["ZE_AFFINITY_MASK"],
}


class GpuDriver:
    """The driver of a machine with ``count`` GPUs. ``gpus`` is None until it has started."""

    def __init__(self, monkeypatch, vendor="nvidia", count=2):
        self._vendor = vendor
        self._count = count
        self.gpus = None
        self.index = 0
        kind = "xpu" if vendor == "intel" else "cuda"
        self.module = torch.get_device_module(kind)
        monkeypatch.setattr(torch.version, "hip", "6.4" if vendor == "amd" else None)
        monkeypatch.setattr(torch._C, "_accelerator_getAccelerator", lambda: torch.device(kind))
        monkeypatch.setattr(torch._C, f"_{kind}_getDeviceCount", self._start, raising=False)
        monkeypatch.setattr(self.module, "is_available", self._is_available)
        monkeypatch.setattr(self.module, "device_count", self._device_count)
        monkeypatch.setattr(self.module, "set_device", self._set_device)

    def visible(self):
        """Return the GPUs that a driver would get if it started now."""
        listed = [os.environ[name].split(",") for name in VARIABLES[self._vendor] if name in os.environ]
        return list(map(int, listed[0] if listed else range(self._count)))

    def gpu_of(self, device=None):
        """Return the number in the machine of a device, by default of the current one."""
        self._start()
        return self.gpus[self.index if device is None or device.index is None else device.index]

    def _start(self):
        if self.gpus is None:
            self.gpus = self.visible()
        return len(self.gpus)

    def _is_available(self):
        return self._start() > 0

    def _device_count(self):
        return len(self.visible()) if self._vendor == "nvidia" else self._start()

    def _set_device(self, device):
        assert device.index < self._start(), "invalid device ordinal"
        self.index = device.index
