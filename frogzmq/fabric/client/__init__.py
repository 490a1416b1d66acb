"""The rank's side of frogzmq: the connection to this machine's peer, process groups and operations.

This package depends on NumPy and never imports torch.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from frogzmq.fabric.client.client import Client
    from frogzmq.fabric.client.group import GroupHandle
    from frogzmq.fabric.client.handles import OpHandle
    from frogzmq.fabric.client.segments import Series

__all__ = ["Client", "GroupHandle", "OpHandle", "Series"]
_MODULES = {"Client": "client", "GroupHandle": "group", "OpHandle": "handles", "Series": "segments"}


def __getattr__(name: str) -> object:
    """Import a class on first use, so that commands can query the peer without loading NumPy."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
