"""The source code of stand-ins for NVIDIA's driver with one GPU, and for builds of torch."""


def nvml(cuda_version, error=0):
    return f"""\
NVML_ERROR_LIB_RM_VERSION_MISMATCH = 18
class NVMLError(Exception):
    value = {error}
def nvmlInit():
    if NVMLError.value:
        raise NVMLError
def nvmlDeviceGetMemoryInfo(handle):
    raise NVMLError
nvmlDeviceGetCount = lambda: 1
nvmlDeviceGetHandleByIndex = int
nvmlDeviceGetName = lambda handle: "Test GPU"
nvmlSystemGetDriverVersion = lambda: "535.1"
nvmlSystemGetCudaDriverVersion = lambda: {cuda_version}
"""


def torch(cuda, *, works=False):
    return f"""\
from types import SimpleNamespace
def init():
    raise RuntimeError("CUDA unknown error")
__version__ = "2.13.0+any"
version = SimpleNamespace(cuda={cuda!r})
cuda = accelerator = SimpleNamespace(is_available=lambda: {works}, device_count=lambda: 1, init=init)
"""
