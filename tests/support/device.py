"""A PrivateUse1 device whose tensors wrap CPU tensors. Autograd gives it a thread of its own, like a GPU.

``register`` cannot be undone, so call it only in a process that the test has started.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from frogzmq.team.state import content

NAME = "testdevice"


class DeviceTensor(Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, host: Tensor) -> DeviceTensor:
        tensor = Tensor._make_wrapper_subclass(
            cls, host.shape, strides=host.stride(), dtype=host.dtype, device=torch.device(NAME, 0)
        )
        tensor.host = host
        return tensor

    def tolist(self) -> Any:
        return self.host.tolist()

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        host_args, host_kwargs = tree_map_only(cls, on_host, (args, dict(kwargs or {})))
        target = host_kwargs.pop("device", None)
        result = function(*host_args, **host_kwargs)
        if function._schema.is_mutable:
            return args[0]
        return result if target == torch.device("cpu") else tree_map_only(Tensor, cls, result)


def on_host(tensor: Tensor) -> Tensor:
    return tensor.host if isinstance(tensor, DeviceTensor) else tensor


class ToHost(torch.autograd.Function):
    """A differentiable ``tensor.cpu()``."""

    @staticmethod
    def forward(context: Any, tensor: DeviceTensor) -> Tensor:
        return tensor.host.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> DeviceTensor:
        return DeviceTensor(gradient.clone())


def register() -> None:
    """Create the device, and let a team accept its tensors as it accepts CUDA tensors."""
    _setup_privateuseone_for_python_backend(NAME)
    dtype_name = content.dtype_name
    content.dtype_name = lambda tensor: dtype_name(on_host(tensor))


def move(model: nn.Module) -> nn.Module:
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False)):
            setattr(module, name, nn.Parameter(DeviceTensor(parameter.detach().clone())))
    return model
