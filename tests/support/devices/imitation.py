"""Makes the real Transformers, TRL, PEFT and Accelerate take their branches for the GPU in ``machine.json``.

``support.devices.hardware`` installs this module. All tensors stay on the CPU. Those libraries, scripts and
``load_model`` see them on the GPU, whereas torch and a team see the CPU. (``support.devices.device``
tests a team on an accelerator.) The imitation raises where the real machine is known to:

- A build of torch without kernels for the GPU fails on first use (torch/cuda/__init__.py).
- With a driver that is too old, torch warns and finds no GPU (c10/cuda/CUDAFunctions.cpp). It still
  counts the GPU through NVML, which is what Accelerate asks, and raises if the GPU is then used.
- A product of bfloat16 with a float32 result needs compute capability 8. On ROCm, torch 2.8 has no such
  product at all (aten/src/ATen/cuda/CUDABlas.cpp).
- Triton needs a C compiler and Python's headers for its first kernel (triton/runtime/build.py).
- MPS has no float64, and crashes if other threads convert weights on it (huggingface/transformers#48029).
- Intel's integrated GPUs cannot report their free memory (pytorch/pytorch#194576).
"""

import json
import os
import shutil
import sys
import sysconfig
import threading
import warnings
from functools import wraps
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

HERE = Path(__file__).parent
SEE_THE_GPU = (
    "__main__",
    "transformers",
    "trl",
    "peft",
    "accelerate",
    "kernels",
    "frogzmq.integrations.transformers.loading",
    "frogzmq.streaming.budgets",
    "frogzmq.devices.accelerator",
    "frogzmq.fleet.device_checks",
)
OLD_DRIVER = "CUDA initialization: The NVIDIA driver on your system is too old."
machine = None
torch = None


def record(event):
    (HERE / "events").mkdir(exist_ok=True)
    (HERE / "events" / event).touch()


def begin():
    """Start the imitation. Torch calls this at the end of its import."""
    global machine, torch
    machine, torch = SimpleNamespace(**json.loads((HERE / "machine.json").read_text())), sys.modules["torch"]
    sys.modules["bitsandbytes"] = None  # the README does not install it
    import_module("torch.utils._triton").has_triton_package = lambda: False  # torch.compile needs all of it
    torch.manual_seed(0)
    if machine.kind == "cpu":
        return
    machine.gpu = torch.device("cuda" if machine.kind == "rocm" else machine.kind, 0)
    torch.version.cuda = machine.cuda if machine.kind == "cuda" else None
    torch.version.hip = "7.2" if machine.kind == "rocm" else None
    if machine.torch_release:
        torch.__version__ = type(torch.__version__)(machine.torch_release)
    if machine.is_driver_too_old:
        torch._C._cuda_getDeviceCount = lambda: warnings.warn(OLD_DRIVER, stacklevel=2) or 0
        torch._C._cuda_getCurrentRawStream = None  # torch imports it from a build with CUDA
        torch.cuda.device_count = lambda: int(os.environ.get("CUDA_VISIBLE_DEVICES") != "")  # it asks NVML
        torch.cuda._lazy_init = MagicMock(side_effect=RuntimeError(OLD_DRIVER))
        torch._C._cuda_setDevice = torch.cuda._lazy_init
        torch._C._accelerator_getAccelerator = lambda: torch.device("cuda")
        return
    _answer_queries()
    _keep_tensors_on_the_cpu()


def _sees_gpu():
    """Return whether the code that has called the caller sees the GPU."""
    return sys._getframe(2).f_globals.get("__name__", "").startswith(SEE_THE_GPU)


def _override(owner, name, answer):
    """Give this answer to those who see the GPU, and the true one to all others."""
    stock = getattr(owner, name)

    @wraps(stock)  # When it is imported, torch._dynamo reads __wrapped__ from some of these functions.
    def replacement(*args, **kwargs):
        return answer if _sees_gpu() else stock(*args, **kwargs)

    setattr(owner, name, replacement)


def _idle(kind):
    """Return a class of events or streams that do nothing. Torch uses these classes in annotations."""
    return type(kind.__name__, (kind,), {"__new__": lambda *_, **__: MagicMock()})


def _answer_queries():
    size = machine.memory_gib << 30
    major, minor = machine.capability
    properties = SimpleNamespace(
        name=machine.name, major=major, minor=minor, total_memory=size, is_integrated=False, uuid=""
    )
    answers = {
        "is_available": True,
        "device_count": 1,
        "current_device": 0,
        "get_device_properties": properties,
        "get_device_name": machine.name,
        "get_device_capability": (major, minor),
        "get_arch_list": machine.architectures,
        "mem_get_info": (size, size),
        "recommended_max_memory": size,
        "memory_reserved": 0,
        "memory_allocated": 0,
        "get_rng_state": torch.zeros(1, dtype=torch.uint8),
        "is_current_stream_capturing": False,
        **dict.fromkeys(["set_device", "set_rng_state", "manual_seed", "synchronize", "empty_cache"]),
    }
    module = torch.get_device_module(machine.gpu)
    for name, answer in answers.items():
        if hasattr(module, name):
            setattr(module, name, lambda *_, answer=answer, **__: answer)
    if machine.kind != "mps":  # for `with torch.cuda.device(...)`
        module._exchange_device = module._maybe_exchange_device = lambda _: 0
    torch.cuda.random.get_rng_state = lambda *_: answers["get_rng_state"]
    # A build with CUDA would believe those answers too, and its DataLoader would pin memory.
    torch._C._accelerator_getAccelerator = lambda: None
    _override(torch.accelerator, "current_accelerator", torch.device(machine.gpu.type))
    _override(torch.accelerator, "is_available", True)
    _override(torch.accelerator, "device_count", 1)
    _override(torch.accelerator, "device_index", MagicMock(**{"__exit__.return_value": False}))
    torch.Event = _idle(torch.Event)
    if machine.kind == "mps":
        _override(torch.backends.mps, "is_available", True)
        _override(torch.backends.mps, "is_built", True)
        _override(torch.backends.mps, "is_macos_or_newer", True)
    else:
        _override(torch.accelerator, "current_stream", MagicMock())
        _override(torch.accelerator, "set_stream", None)
        torch.Stream = _idle(torch.Stream)
    if machine.kind == "xpu":
        module.mem_get_info = MagicMock(side_effect=RuntimeError("It doesn't support querying free memory."))


def _on_cpu(value):
    """Replace the GPU, by name or as a device, with the CPU."""
    is_device = isinstance(value, str | torch.device) and str(value).partition(":")[0] == machine.gpu.type
    return "cpu" if is_device else value


def _use_gpu(*dtypes):
    record("gpu")
    if not machine.has_kernels:
        raise RuntimeError("CUDA error: no kernel image is available for execution on the device\nSearch...")
    if machine.kind == "mps" and threading.current_thread() is not threading.main_thread():
        raise RuntimeError("Another thread used MPS.")
    if machine.kind == "mps" and torch.float64 in dtypes:
        raise TypeError("MPS has no float64.")


def _redirected(function, args, kwargs):
    """Call a function of torch with the CPU in place of the GPU."""
    if type(kwargs.get("device")) is int:
        kwargs = kwargs | {"device": machine.gpu}
    if any(_on_cpu(value) is not value for value in (*args, *kwargs.values())):
        _use_gpu(kwargs.get("dtype"))
    kwargs = {name: _on_cpu(value) for name, value in kwargs.items() if name != "pin_memory"}
    return function(*map(_on_cpu, args), **kwargs)


def _multiply_into_float32(total, a, b, *, out_dtype, out):
    record(f"{a.dtype} product")
    if machine.kind == "cuda" and a.dtype == torch.bfloat16 and machine.capability[0] < 8:
        raise RuntimeError("BFloat16 with float output needs compute capability 8.0 or higher.")
    if machine.kind == "rocm" and torch.__version__ < "2.9":
        raise RuntimeError("Float output is not supported for ROCm.")
    return out.copy_(total + a.to(out_dtype) @ b.to(out_dtype))


def _keep_tensors_on_the_cpu():
    import safetensors

    class OnTheCpu(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            if function is torch.addmm and "out_dtype" in (kwargs or {}):
                return _multiply_into_float32(*args, **kwargs)
            if function is torch.device:
                return machine.gpu if args == (0,) else function(*args, **kwargs or {})
            return _redirected(function, args, kwargs or {})

    def device(tensor):
        real = torch._C.TensorBase.device.__get__(tensor)
        asks_for_the_default = sys._getframe(1).f_code.co_name == "get_torch_context_manager_or_global_device"
        return machine.gpu if real.type == "cpu" and _sees_gpu() and not asks_for_the_default else real

    def run_backward(*args, **kwargs):  # torch leaves the mode while it handles backward()
        with OnTheCpu():
            return stock_backward(*args, **kwargs)

    def autocast(self, device_type, *args, **kwargs):
        stock_autocast(self, _on_cpu(device_type), *args, **kwargs)

    def redirect(function):
        return lambda *args, **kwargs: _redirected(function, args, kwargs)

    stock_backward, torch.autograd._engine_run_backward = torch.autograd._engine_run_backward, run_backward
    stock_autocast, torch.autocast.__init__ = torch.autocast.__init__, autocast
    torch.Tensor.device = property(device)
    torch.Tensor.to = redirect(torch._C.TensorBase.to)  # the mode applies only to this thread
    torch.is_autocast_enabled = redirect(torch.is_autocast_enabled)
    torch.get_autocast_dtype = redirect(torch.get_autocast_dtype)
    safetensors.safe_open = redirect(safetensors.safe_open)
    OnTheCpu().__enter__()


# ---------------------------------------------------------------------------------------------- Triton
def jit(function):
    """Stand in for ``triton.jit``. TRL has a PyTorch version of each of its kernels, which runs instead."""

    def launch(*args, enable_fp_fusion=None, **kwargs):
        if not shutil.which("gcc"):
            raise RuntimeError("Failed to find C compiler.")
        if not Path(sysconfig.get_path("include"), "Python.h").exists():
            raise RuntimeError("Command gcc returned non-zero exit status 1.")
        record("Triton")
        function.__globals__[function.__name__.replace("_kernel", "_tile")](*args, **kwargs)

    return MagicMock(**{"__getitem__.return_value": launch, "side_effect": function})


def triton_attribute(name):
    if name.startswith("__"):
        raise AttributeError(name)
    operations = {"load": lambda tensor: tensor, "store": lambda tensor, value: tensor.copy_(value)}
    return operations.get(name) or MagicMock()
