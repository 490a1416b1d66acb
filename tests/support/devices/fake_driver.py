"""The source code of stand-ins for NVIDIA's driver with its GPUs, and for builds of torch."""

RTX_3090 = (8, 6)


def nvml(cuda_version, error=0, capabilities=(RTX_3090,)):
    return f"""\
NVML_ERROR_LIB_RM_VERSION_MISMATCH = 18
class NVMLError(Exception):
    value = {error}
def nvmlInit():
    if NVMLError.value:
        raise NVMLError
nvmlMemory_v2 = 2
def nvmlDeviceGetMemoryInfo(handle, version):
    raise NVMLError
nvmlDeviceGetCount = lambda: {len(capabilities)}
nvmlDeviceGetHandleByIndex = int
nvmlDeviceGetName = lambda handle: "Test GPU"
nvmlDeviceGetCudaComputeCapability = lambda handle: {capabilities}[handle]
nvmlSystemGetDriverVersion = lambda: "535.1"
nvmlSystemGetCudaDriverVersion = lambda: {cuda_version}
"""


def torch(cuda, *, works=False, capabilities=(RTX_3090,), architectures=("sm_80",), release="2.13.0"):
    return f"""\
from types import SimpleNamespace
def init():
    raise RuntimeError("CUDA unknown error")
__version__ = "{release}+any"
version = SimpleNamespace(cuda={cuda!r})
cuda = accelerator = SimpleNamespace(
    is_available=lambda: {works},
    device_count=lambda: {len(capabilities)},
    init=init,
    get_arch_list=lambda: {architectures},
    get_device_capability=lambda index: {capabilities}[index],
)
"""
