"""Sets up the imports of a job. A copy of this module runs whenever the job's interpreter starts.

Modules are searched in the installed dependencies, then in the worker's packages, then in the job's editable
projects, and last in the worker's own editable installs. This module imports only the standard library.
"""

from __future__ import annotations

import os
import site
import sys
from importlib.machinery import ModuleSpec, PathFinder

PROJECT_VARIABLE = "_FROGZMQ_PROJECT_DIR"  # jobs in different directories share an environment
_activated = False


class _MappingFinder:
    """Finds modules whose directories are not on ``sys.path``, as setuptools' ``package-dir`` allows."""

    def __init__(self, locations: dict[str, str]) -> None:
        self._locations = locations

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name in self._locations:
            from importlib.util import spec_from_file_location

            location = self._locations[name]
            for file in (os.path.join(location, "__init__.py"), f"{location}.py"):
                if os.path.isfile(file):
                    return spec_from_file_location(name, file)
        elif not any(other.startswith(f"{name}.") for other in self._locations):
            return None
        namespace = ModuleSpec(name, None, is_package=True)
        namespace.submodule_search_locations = [self._locations[name]] if name in self._locations else []
        return namespace


class _HidingFinder:
    """Skips the worker's own copy of a project, which ``pip install -e`` would have uninstalled."""

    def __init__(self, names: list[str], sites: list[str], mapping: _MappingFinder) -> None:
        self._names = names
        self._sites = sites
        self._mapping = mapping

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in self._names:
            return None
        spec = PathFinder.find_spec(name, [entry for entry in sys.path if entry not in self._sites])
        if spec is not None and spec.origin is not None:
            return spec
        return self._mapping.find_spec(name)  # a namespace package may have parts among the worker's packages


def activate(sites: list[str], paths: list[str], modules: dict[str, str], hidden: list[str]) -> None:
    """Add the worker's ``sites`` without their ``hidden`` modules and .pth files, and the job's projects."""
    global _activated
    if _activated:  # Python reads the .pth files of a virtual environment twice
        return
    _activated = True
    sys.path += [directory for directory in sites if directory not in sys.path]
    if root := os.environ.get(PROJECT_VARIABLE):  # noqa: TID251
        sys.path += [os.path.normpath(os.path.join(root, path)) for path in paths]
        mapping = _MappingFinder({k: os.path.normpath(os.path.join(root, v)) for k, v in modules.items()})
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _HidingFinder(hidden, sites, mapping))
        sys.meta_path.append(mapping)
    for directory in filter(os.path.isdir, sites):
        for name in sorted(os.listdir(directory)):
            if name.endswith(".pth") and not name.startswith(".") and name not in hidden:
                site.addpackage(directory, name, None)
