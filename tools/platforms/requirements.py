"""Reads the supported and the pinned versions from ``pyproject.toml`` and ``constraints.txt``."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from frogzmq.base.compat import tomllib

ROOT = Path(__file__).resolve().parents[2]
_PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
_PROJECT = _PYPROJECT["project"]


def lower_bound(requirement: Requirement) -> str:
    [bound] = [specifier.version for specifier in requirement.specifier if specifier.operator == ">="]
    return bound


OLDEST_PYTHON = _PROJECT["requires-python"].removeprefix(">=")
NEWEST_PYTHON = re.findall(r"Python :: (3\.\d+)", "\n".join(_PROJECT["classifiers"]))[-1]
OLDEST_TORCH = lower_bound(Requirement(_PROJECT["optional-dependencies"]["torch"][0]))
_TRAINER = {
    package.name: package for package in map(Requirement, _PROJECT["optional-dependencies"]["transformers"])
}
OLDEST_TRANSFORMERS = lower_bound(_TRAINER["transformers"])
OLDEST_ACCELERATE = lower_bound(_TRAINER["accelerate"])  # for the Trainer, not for TeamAccelerator
BUILD = [Requirement(text) for text in _PYPROJECT["build-system"]["requires"]]


def runtime(python: str, system: str = "Linux") -> list[Requirement]:
    """Return frogzmq's dependencies on a Python version and an operating system, which may be Windows."""
    markers = {"python_version": python, "python_full_version": f"{python}.0", "platform_system": system}
    if system == "Windows":
        markers |= {"sys_platform": "win32", "os_name": "nt"}
    requirements = map(Requirement, _PROJECT["dependencies"])
    return [package for package in requirements if package.marker is None or package.marker.evaluate(markers)]


def lowest(requirements: Iterable[Requirement]) -> list[str]:
    """Pin each requirement to its lower bound."""
    return [f"{package.name}=={lower_bound(package)}" for package in requirements]


def pinned(names: Iterable[str]) -> list[str]:
    """Pin each package to its version in ``constraints.txt``."""
    lines = re.findall(r"^[\w.-]+==\S+", (ROOT / "constraints.txt").read_text(), re.MULTILINE)  # no markers
    pins = {canonicalize_name(line.partition("==")[0]): line for line in lines}
    pins[canonicalize_name("pip")] = "pip"  # a pin there would replace the pip that is reading the file
    return sorted({pins[canonicalize_name(name)] for name in names})
