"""Adapts other libraries' trainers to a `Team`, and loads and merges Transformers models.

Each of the modules `transformers`, `accelerate` and `lightning` needs the library of the same name, and is
imported on first use. `programs` patches unedited programs, for `frogzmq run --team`, `--as-backend` and
`--sync-output`. The other modules hold what they have in common.
"""

from __future__ import annotations

from importlib import import_module
from types import ModuleType

__all__: list[str] = []  # Listing the modules would make `import *` need all three libraries.


def __getattr__(name: str) -> ModuleType:
    if name not in ("accelerate", "lightning", "transformers"):
        raise AttributeError(f"module 'frogzmq.integrations' has no attribute {name!r}")
    return import_module(f"frogzmq.integrations.{name}")
