"""Finds Lightning's classes. It is published as two packages with the same code but distinct classes."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from contextlib import AbstractContextManager
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from frogzmq.integrations.attributes import replaced
from frogzmq.integrations.versions import require_attributes, require_version

MINIMUM_VERSION = (2, 6)
_DISTRIBUTIONS = {"lightning.pytorch": "lightning", "pytorch_lightning": "pytorch-lightning"}


def candidate_packages() -> tuple[str, ...]:
    """Return the packages that the script has imported, or otherwise those that are installed."""
    imported = tuple(name for name in _DISTRIBUTIONS if name in sys.modules)
    return imported or tuple(name for name in _DISTRIBUTIONS if find_spec(name.partition(".")[0]))


def require_lightning(package: str | None = None) -> None:
    """Check the version of ``package``, or of the one that the script is most likely to use."""
    package = package or next(iter(candidate_packages()), "lightning.pytorch")
    require_version(_DISTRIBUTIONS[package], MINIMUM_VERSION, "lightning")


def package_of(instance: object) -> str:
    """Return the package from which ``instance``, or its class, derives."""
    kind = instance if isinstance(instance, type) else type(instance)
    modules = [base.__module__ for base in kind.__mro__]
    return next(name for module in modules for name in _DISTRIBUTIONS if module.startswith(f"{name}."))


def lookup(instance: object, path: str) -> Any:
    """Return an object such as ``callbacks.Timer`` from the package that ``instance`` belongs to."""
    module, _, name = path.rpartition(".")
    return getattr(import_module(f"{package_of(instance)}.{module}"), name)


def require(instance: object, names: Iterable[str]) -> None:
    """Refuse a release of Lightning in which ``instance`` lacks something that a team replaces or sets."""
    require_attributes("TeamStrategy", _DISTRIBUTIONS[package_of(instance)], instance, names)


def overridden(instance: object, **methods: Any) -> AbstractContextManager[None]:
    """Replace methods of one of Lightning's loop objects, which have no public extension points."""
    require(instance, methods)
    return replaced(instance, **methods)
