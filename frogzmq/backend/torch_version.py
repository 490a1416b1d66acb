"""Rejects a PyTorch that is too old, and hides the differences between the supported releases.

pip does not check the version, because torch is an optional dependency.
"""

from __future__ import annotations

import re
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
