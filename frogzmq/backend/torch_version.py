"""Rejects a PyTorch that is too old, and hides the differences between the supported releases.

pip does not check the version, because torch is an optional dependency.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from inspect import unwrap
from types import FunctionType
from typing import Any

from frogzmq.errors import ConfigError

OLDEST_TORCH = (2, 8)


def is_supported() -> bool:
    """Return whether frogzmq supports the installed PyTorch. Prereleases count as their release."""
    import torch

    release = re.match(r"(\d+)\.(\d+)", torch.__version__)
    return release is None or (int(release[1]), int(release[2])) >= OLDEST_TORCH


def require_supported() -> None:
    """Raise ``ConfigError`` unless frogzmq supports the installed PyTorch."""
    import torch

    if not is_supported():
        oldest = ".".join(map(str, OLDEST_TORCH))
        raise ConfigError(
            f"frogzmq needs PyTorch {oldest} or later, but this Python has PyTorch {torch.__version__}. "
            f'Upgrade it with `pip install "torch>={oldest}"`.'
        )


def all_gather_single(*args: Any, **kwargs: Any) -> Any:
    """Call the collective that older releases name ``all_gather_into_tensor``. Newer ones deprecate that."""
    import torch.distributed as dist

    return (getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor)(*args, **kwargs)


def reduce_scatter_single(*args: Any, **kwargs: Any) -> Any:
    """Call the collective that older releases name ``reduce_scatter_tensor``. Newer ones deprecate that."""
    import torch.distributed as dist

    return (getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor)(*args, **kwargs)


@cache
def patch_barrier_and_timeout(group_class: type[Any]) -> None:
    """Make torch's ``monitored_barrier`` and ``_set_pg_timeout`` delegate to groups of ``group_class``.

    torch 2.14 does that itself. Earlier releases reject or ignore every backend except Gloo and NCCL.
    """
    import torch.distributed as dist

    def monitored_barrier(group: Any = None, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        group = group or dist.group.WORLD
        run = group_class.monitored_barrier if isinstance(group, group_class) else stock_barrier
        run(group, timeout, wait_all_ranks)

    def set_timeout(timeout: Any, group: Any = None) -> None:
        group = group or dist.group.WORLD
        if isinstance(group, group_class):
            group.set_timeout(timeout)
        else:
            stock_set_timeout(timeout, group)

    if not hasattr(dist, "set_timeout"):
        stock_barrier = _replace_body(unwrap(dist.distributed_c10d.monitored_barrier), monitored_barrier)
        stock_set_timeout = _replace_body(unwrap(dist.distributed_c10d._set_pg_timeout), set_timeout)


def _replace_body(function: Any, replacement: Callable[..., None]) -> Any:
    """Make ``function`` call ``replacement``, and return a copy of the original.

    Unlike an assignment to the module's attribute, this also reaches scripts that have imported the name.
    """
    if not isinstance(function, FunctionType) or function.__closure__:
        return function  # The program has replaced torch's function with its own.
    original = FunctionType(function.__code__, function.__globals__, argdefs=function.__defaults__)
    function.__code__ = (lambda *args, _target, **kwargs: _target(*args, **kwargs)).__code__
    function.__kwdefaults__ = {"_target": replacement}
    original.__annotations__ = function.__annotations__
    vars(function)["__wrapped__"] = original  # for `inspect.signature`
    return original
