"""The frameworks that a worker gets by name, although no file of the user's lists them."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping

from packaging.specifiers import SpecifierSet

from frogzmq.fleet.remote.dependencies.installed import Installed
from frogzmq.fleet.remote.dependencies.requirements import Dependency, Requirements

FRAMEWORKS = ("torch", "transformers", "accelerate", "peft", "trl", "lightning")


def framework_versions(installed: Installed) -> dict[str, str]:
    """Return specifiers for the frameworks that came from an index, without a suffix such as +cpu."""
    specifiers = {}
    for package in filter(None, map(installed.get, FRAMEWORKS)):
        if not package.origin.url or package.read("INSTALLER").strip() == "conda":
            release = re.fullmatch(r"([\d.]+)(\+.*)?", str(package.version))  # an index has no nightly builds
            specifiers[package.name] = f"=={release[1]}" if release else ""
    return specifiers


def with_frameworks(wanted: Requirements, frameworks: Mapping[str, str], base: Installed) -> Requirements:
    """Add the missing ``LocalEnvironment.frameworks``. If the project chooses a framework, none is pinned.

    The launching machine's versions are upper bounds, because this machine's Python may be too old for them.
    """
    if base.get(next(iter(frameworks))):
        return wanted
    declared = {item.name for item in (*wanted.dependencies, *wanted.constraints)}
    is_pinned = not declared & (frameworks.keys() - {"torch"})
    added = [
        Dependency(name, SpecifierSet(frameworks[name].replace("==", "<=") if is_pinned else ""))
        for name in FRAMEWORKS
        if name in frameworks and name != "torch" and not base.get(name)
    ]
    source = wanted.source or f"the package {next(iter(frameworks))}"
    return dataclasses.replace(wanted, source=source, dependencies=[*wanted.dependencies, *added])
