"""Calls a function after a module's import. Nothing is imported early, because the order can matter."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

Patch = Callable[[Any], object]


class _PatchingLoader:
    """Wraps a module's loader until the module is executed."""

    def __init__(self, loader: Any, patch: Patch) -> None:
        self._loader = loader
        self._patch = patch

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._patch(module)


class _PatchingFinder:
    def __init__(self, patches: Mapping[str, Patch]) -> None:
        self._patches = patches

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in self._patches:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                loader: Any = _PatchingLoader(spec.loader, self._patches[name])
                spec.loader = loader
                return spec
        return None


def patch_after_import(patches: Mapping[str, Patch]) -> None:
    """Call each function with the module of that name, once that has been imported."""
    sys.meta_path.insert(0, _PatchingFinder(patches))
    for name, patch in patches.items():
        if name in sys.modules:
            patch(sys.modules[name])


def replace_in_torch(name: str, wrap: Callable[[Any], object]) -> None:
    """Wrap a function of ``distributed_c10d`` wherever torch has imported it, as in ``device_mesh``."""
    stock = getattr(sys.modules["torch.distributed.distributed_c10d"], name)
    replacement = wrap(stock)
    for module_name, module in list(sys.modules.items()):
        if module_name.startswith("torch.distributed") and vars(module).get(name) is stock:
            setattr(module, name, replacement)
