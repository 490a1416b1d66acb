"""Adapts a job's requirements to a worker, whose Python, torch and frogzmq are given."""

from __future__ import annotations

import dataclasses
import platform
import re
from collections.abc import Sequence

from packaging.specifiers import SpecifierSet

from frogzmq.errors import ConfigError
from frogzmq.fleet.remote.dependencies.installed import Installed, Package, pins_torch
from frogzmq.fleet.remote.dependencies.requirements import TORCH_COMPANIONS, Dependency, Requirements

_TORCH_LIBRARY = re.compile(
    r"triton|cuda-toolkit|nvidia-(cublas|cuda-(cupti|nvrtc|runtime)|cudnn|cufft|cufile|curand|cusolver|cusparse"
    r"|cusparselt|nccl|nvjitlink|nvshmem|nvtx)(-cu\d+)?"
)


def for_this_machine(wanted: Requirements) -> Requirements:
    """Check the Python version, and drop the requirements whose markers do not hold here."""
    version = platform.python_version().rstrip("+")
    if not wanted.python.contains(version, prereleases=True):
        raise ConfigError(
            f"{wanted.source} requires Python {wanted.python}, but the worker runs Python {version}. Change "
            "requires-python, or start the worker in an environment with a matching Python."
        )
    return dataclasses.replace(
        wanted,
        dependencies=[item for item in wanted.dependencies if item.applies()],
        constraints=[item for item in wanted.constraints if item.applies()],
    )


def adapt(wanted: Requirements, base: Installed) -> tuple[Requirements, list[str]]:
    """Return the requirements without the protected packages, and warnings about those that differ."""
    warnings = _mismatches(wanted.source, [*wanted.dependencies, *wanted.constraints], base)
    editables = [project for project in wanted.editables if project.name not in base.protected]
    warnings += [
        f"Warning: The job uses the worker's own {project.name}, and not the one in {project.directory}/."
        for project in wanted.editables
        if project.name in base.protected and project.name != "frogzmq"
    ]
    given = {*base.protected, *(project.name for project in editables if project.name)}
    dependencies = _without_protected(_fit_to_torch(wanted.dependencies, base), base)
    remaining = dataclasses.replace(
        wanted,
        dependencies=[item for item in dependencies if item.name not in given],
        constraints=[item for item in wanted.constraints if item.name not in given],
        overrides=[item for item in wanted.overrides if item.name not in given],
        editables=editables,
    )
    return remaining, warnings


def warnings_about(added: Package, base: Installed) -> list[str]:
    """Return the ways in which a newly installed package may not fit the protected ones."""
    return _mismatches(str(added), added.dependencies(), base) + _accelerator_mismatch(added, base)


def _fit_to_torch(dependencies: Sequence[Dependency], base: Installed) -> list[Dependency]:
    """Undo the pins that belong to the author's torch, such as those in the output of ``pip freeze``.

    Its CUDA libraries would shadow the worker's, and its torchvision would not load with another torch.
    """
    torch = base.get("torch")
    if torch is None:
        return list(dependencies)
    dependencies = [  # the index of the author's torch has builds for the author's accelerator
        item._replace(source={}) if item.name in TORCH_COMPANIONS and item.is_from_index else item
        for item in dependencies
    ]
    torch_requirements = [item for item in dependencies if item.name == "torch"]
    if not torch_requirements:
        return dependencies
    kept = [item for item in dependencies if not (item.is_pinned and _TORCH_LIBRARY.fullmatch(item.name))]
    if all(map(torch.satisfies, torch_requirements)):
        return kept
    return [
        item._replace(specifier=SpecifierSet(), hashes=()) if item.name in TORCH_COMPANIONS else item
        for item in kept
    ]


def _accelerator_mismatch(package: Package, base: Installed) -> list[str]:
    """Warn if a compiled extension of torch may be for another accelerator, as the +cu128 label tells."""
    torch = base.get("torch")
    if not (torch and torch.version and package.version and pins_torch(package)):
        return []
    if torch.version.local == package.version.local:
        return []
    return [
        f"Warning: {package} may not be built for the worker's {torch}. If it fails to load, install "
        f"{package.name} in the worker's environment, from the same index as torch."
    ]


def _without_protected(dependencies: Sequence[Dependency], base: Installed) -> list[Dependency]:
    """Replace each protected package with the dependencies of its requested extras."""
    result, pending = [], list(dependencies)
    seen: set[tuple[str, str]] = set()
    while pending:
        item = pending.pop(0)
        if item.name not in base.protected:
            result.append(item)
            continue
        for extra in sorted(item.extras):
            if (item.name, extra) not in seen:
                seen.add((item.name, extra))
                pending += base.protected[item.name].dependencies(extra)
    return result


def _mismatches(origin: str, dependencies: Sequence[Dependency], base: Installed) -> list[str]:
    return [
        f"Warning: {origin} requires {item}, but the job uses the worker's own {package}."
        for item in dependencies
        if (package := base.protected.get(item.name)) and not package.satisfies(item)
    ]
