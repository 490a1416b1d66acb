"""The content-addressed store: files, directories and state dicts by BLAKE3 digest.

`put` and `get` are the public interface. They are defined in `frogzmq.sharing` and imported on first use,
because they depend on layers above this package.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from frogzmq.sharing import get, put

__all__ = ["get", "put"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module 'frogzmq.store' has no attribute {name!r}")
    return getattr(import_module("frogzmq.sharing"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
