"""Checks that the installed PyTorch is recent enough. pip cannot, because torch is an optional dependency."""

from __future__ import annotations

import re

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
