"""The facts about a source directory that can be read from its files without a build."""

from __future__ import annotations

import os
import posixpath
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from packaging.markers import Marker
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from frogzmq.base.files import decode, read_limited
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import EditableProject
from frogzmq.fleet.remote.dependencies.syntax import pyproject, strings, table, tables

_NATIVE_BACKENDS = ("maturin", "mesonpy", "scikit_build_core")
_EDITABLE_BACKENDS = ("setuptools", "hatchling", "flit_core", "poetry.core", "pdm", "uv_build")
_SETUP_NAMES = {
    "setup.cfg": re.compile(r"(?ms)^\[metadata\](?:(?!^\[).)*?^name\s*=\s*([\w.-]+)"),
    "setup.py": re.compile(r"(?ms)\bsetup\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*?\bname\s*=\s*['\"]([\w.-]+)"),
}


def name_of(directory: Path) -> str:
    """Return the normalized name of the project in ``directory``, or "" if its files do not state one."""
    with suppress(ConfigError, ValueError):  # the file is reported if its dependencies are read
        document = pyproject(directory)
        if name := table(document, "project").get("name") or table(document, "tool", "poetry").get("name"):
            return canonicalize_name(str(name))
    for file, pattern in _SETUP_NAMES.items():
        with suppress(ConfigError):
            if match := pattern.search(decode(read_limited(directory / file, "metadata"), lenient=True)):
                return canonicalize_name(match[1])
    return ""


def _backend(document: dict[str, Any]) -> str:
    return str(table(document, "build-system").get("build-backend", "setuptools"))


def needs_build(directory: Path, document: dict[str, Any]) -> bool:
    """Whether a project may have compiled code, or has dependencies that only its build backend knows."""
    if (directory / "setup.py").is_file():
        return True
    if not document:
        raise ValueError("The file does not exist, so the directory is not an installable project")
    if "project" not in document:
        return True
    dynamic = strings(table(document, "project"), "dynamic")
    return "dependencies" in dynamic or _backend(document).startswith(_NATIVE_BACKENDS)


def can_be_editable(document: dict[str, Any]) -> bool:
    """Whether the backend's editable installs need nothing but the source directory."""
    return _backend(document).startswith(_EDITABLE_BACKENDS)


def describe(directory: Path, root: Path, document: dict[str, Any]) -> EditableProject:
    """Return what an editable install of a pure Python project provides.

    Asking the build backend would need a package index, even if the worker has all dependencies. A project
    with invalid metadata is still importable, because its script may never have needed an installation.
    """
    try:
        return _describe(directory, root, document)
    except (ValueError, TypeError):
        return _describe(directory, root, {})


def _describe(directory: Path, root: Path, document: dict[str, Any]) -> EditableProject:
    project, relative = table(document, "project"), directory.relative_to(root).as_posix()
    paths, modules = _layout(directory, document)
    groups = table(project, "entry-points")
    groups |= {"console_scripts": table(project, "scripts"), "gui_scripts": table(project, "gui-scripts")}
    lines = []
    for group in filter(groups.get, groups):
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in table(groups, group).items())]
    return EditableProject(
        name=canonicalize_name(str(project["name"]), validate=True) if "name" in project else "",
        version=str(Version(str(project.get("version", "0")))),
        directory=relative,
        paths=[posixpath.normpath(f"{relative}/{path}") for path in paths],
        modules={name: posixpath.normpath(f"{relative}/{path}") for name, path in modules.items()},
        entry_points="\n".join(lines),
    )


def requirement_fields(directory: Path) -> list[str]:
    """Return the lines of a project's metadata that state its static dependencies and extras."""
    with suppress(ConfigError, ValueError):
        project = table(pyproject(directory), "project")
        lines = [f"Requires-Dist: {Requirement(text)}" for text in strings(project, "dependencies")]
        extras = table(project, "optional-dependencies")
        for key in extras:
            extra = canonicalize_name(key, validate=True)
            lines.append(f"Provides-Extra: {extra}")
            for item in map(Requirement, strings(extras, key)):
                condition = f"extra == '{extra}'"
                item.marker = Marker(f"({item.marker}) and {condition}" if item.marker else condition)
                lines.append(f"Requires-Dist: {item}")
        return lines
    return []


def _layout(directory: Path, document: dict[str, Any]) -> tuple[list[str], dict[str, str]]:
    """Return the directories that contain the top-level modules, and the modules that are elsewhere."""
    tool = table(document, "tool")
    setuptools = table(tool, "setuptools")
    modules = table(setuptools, "package-dir")
    paths = [modules.pop("")] if "" in modules else []
    if isinstance(setuptools.get("packages"), dict):
        paths += strings(table(setuptools, "packages", "find"), "where")
    if not paths and not modules and setuptools.keys() & {"packages", "py-modules"}:
        paths = ["."] if _lists_root_package(directory, setuptools) else []
    hatch = table(tool, "hatch", "build") | table(tool, "hatch", "build", "targets", "wheel")
    paths += [posixpath.dirname(path.rstrip("/")) for path in strings(hatch, "packages")]
    paths += list(hatch.get("sources", []))
    paths += [package.get("from", ".") for package in tables(table(tool, "poetry"), "packages")]
    paths += [table(tool, "pdm", "build").get("package-dir")]
    paths += [table(tool, "uv", "build-backend").get("module-root")]
    found = [str(path) for path in dict.fromkeys(paths) if path is not None]
    return found or ["src" if (directory / "src").is_dir() else "."], modules


def _lists_root_package(directory: Path, setuptools: dict[str, Any]) -> bool:
    """Whether setuptools looks for packages beside ``src``, which may itself be one of them."""
    if isinstance(setuptools.get("packages"), dict):
        return not (directory / "src").is_dir() or (directory / "src/__init__.py").is_file()
    names = [*strings(setuptools, "packages"), *(f"{name}.py" for name in strings(setuptools, "py-modules"))]
    return any(os.path.exists(directory / name) for name in names)


def workspace_members(directory: Path, document: dict[str, Any]) -> list[Path]:
    """Return the projects of the uv workspace whose root is ``directory``, if it is one."""
    workspace = table(document, "tool", "uv", "workspace")
    members, excluded = (
        {path for pattern in strings(workspace, key) if pattern != "." for path in directory.glob(pattern)}
        for key in ("members", "exclude")
    )
    return [directory, *sorted(members - excluded)] if workspace else []
