"""Checks that the workers can have the installed command that a job runs, such as ``trl``."""

from __future__ import annotations

import re
from collections.abc import Callable

from packaging.utils import canonicalize_name

from frogzmq.errors import ConfigError
from frogzmq.fleet.local.scripts import find_command, refuse_interpreter
from frogzmq.fleet.remote.dependencies.frameworks import framework_versions
from frogzmq.fleet.remote.dependencies.installed import Installed
from frogzmq.fleet.remote.dependencies.requirements import Requirements


def own_modules(command: str, wanted: Requirements) -> list[tuple[str, str]]:
    """Return the module of a shipped project's ``command``, with each directory that may contain it."""
    for project in wanted.editables:
        if match := re.search(rf"(?m)^{re.escape(command)}\s*=\s*([\w.]+)", project.entry_points):
            return [(match[1], directory) for directory in project.paths or ["."]]
    return []


def frameworks_for(command: str, wanted: Requirements) -> dict[str, str]:
    """Return the ``LocalEnvironment.frameworks``, if a framework that is not listed has the command."""
    entry = find_command(command)
    if entry is None or entry.dist is None or own_modules(command, wanted):
        return {}
    name, versions = canonicalize_name(entry.dist.name), framework_versions(Installed.of_this_process())
    if name not in versions.keys() - {"torch", *(item.name for item in wanted.dependencies)}:
        return {}
    return {name: versions[name], **versions}


def check_command(command: str, wanted: Requirements, report: Callable[[str], None]) -> None:
    """Report a command that this machine lacks. Raise ``ConfigError`` if the name must be wrong."""
    if own_modules(command, wanted) or find_command(command) is not None:
        return
    refuse_interpreter(command)
    if Installed.of_this_process().satisfies(wanted, {project.name for project in wanted.editables}):
        raise ConfigError(
            f"{command} is not a file, and neither this machine nor the job's dependencies have a command of "
            "that name. Check the name, and separate machines with commas, as in `frogzmq run --on a,b "
            f"train.py`. If it is a command, {how_to_add('its package', wanted)}."
        )
    report(f"{command} is not a file, so the workers look for that command after installing {wanted.source}.")


def how_to_add(package: str, wanted: Requirements) -> str:
    if wanted.source:
        return f"add {package} to the dependencies in {wanted.source}"
    return f"add {package} to a requirements.txt in the working directory"
