"""Reads editable installs, and recreates them for a job whose directory changes with every launch."""

from __future__ import annotations

import ast
import os
import re
import zipfile
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import url2pathname

from frogzmq.fabric.wire.launch import EditableProject
from frogzmq.fleet.remote.dependencies.installed import Package
from frogzmq.fleet.remote.dependencies.projects import requirement_fields

_MAPPING = re.compile(r"(?m)^MAPPING\b.*?= (\{.*\})$")  # in the import hook that setuptools generates


def is_legacy(package: Package) -> bool:
    """Whether ``setup.py develop`` installed the package, as older versions of pip do for ``-e``."""
    return package.path.suffix == ".egg-link"


def source_directory(package: Package) -> Path | None:
    """Return the directory of an editable install, or None for any other package."""
    if is_legacy(package):
        return Path(*package.read("").splitlines()).resolve()
    url, is_editable = package.origin
    return Path(url2pathname(urlsplit(url).path)).resolve() if is_editable else None


def read_installed(package: Package, directory: Path, root: Path) -> EditableProject | None:
    """Describe the editable install of ``directory``. Returns None unless it is pure Python in ``root``."""
    paths: list[str] = []
    modules: dict[str, str] = {}
    if is_legacy(package):
        paths = package.read("").splitlines()[:1]
        infos = Path(*paths).glob("*.egg-info")
        package = Package(package.name, next(infos, package.path))
        if re.search(r"(?m)\.(c|cc|cpp|cu|pyx)$", package.read("SOURCES.txt")):
            return None
    for name in package.top_level_files():
        with suppress(OSError, ValueError, SyntaxError):
            if name.endswith(".pth"):
                paths += filter(os.path.isabs, (package.path.parent / name).read_text("utf-8").splitlines())
            elif name.startswith("__editable__") and name.endswith(".py"):
                for mapping in _MAPPING.findall((package.path.parent / name).read_text("utf-8")):
                    modules |= ast.literal_eval(mapping)
    if "Root-Is-Purelib: false" in package.read("WHEEL") or not (paths or modules):
        return None
    try:
        return EditableProject(
            name=package.name,
            version=str(package.version or 0),
            directory=_relative(directory, root),
            paths=[_relative(path, root) for path in paths],
            modules={name: _relative(path, root) for name, path in modules.items()},
            entry_points=package.read("entry_points.txt"),
        )
    except ValueError:
        return None


def _relative(path: str | Path, root: Path) -> str:
    return Path(path).resolve().relative_to(root.resolve()).as_posix()


def write_wheel(project: EditableProject, root: Path, directory: Path) -> Path:
    """Write a wheel without modules, from which uv installs the project's metadata and console scripts."""
    stem = f"{project.name.replace('-', '_')}-{project.version}"
    fields = ["Metadata-Version: 2.1", f"Name: {project.name}", f"Version: {project.version}"]
    content = {
        "METADATA": "\n".join([*fields, *requirement_fields(root / project.directory), ""]),
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "entry_points.txt": project.entry_points,
    }
    content["RECORD"] = "".join(f"{stem}.dist-info/{name},,\n" for name in (*content, "RECORD"))
    path = directory / f"{stem}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for name, text in content.items():
            wheel.writestr(f"{stem}.dist-info/{name}", text)
    return path
