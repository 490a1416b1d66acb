"""Decides where in a project a job's other files may be stored. A worker must not change code or data."""

from __future__ import annotations

import fnmatch
import os
import re
import unicodedata
from collections.abc import Callable, Iterable
from pathlib import Path

from frogzmq.fabric.keys.keys import KEY_FILE
from frogzmq.fleet.remote.project import is_environment

_LOADED_PATTERNS = (
    # Python, and what makes a directory an environment
    "*.py *.py[cdiowxz] *.pxd *.pxi *.so *.so.* *.dylib *.dll *._pth __pycache__ __pypackages__ *-packages",
    "pyvenv.cfg conda-meta *.dist-info *.egg-info *.egg-link *.egg *.whl",
    # installers and test runners
    "pyproject.toml setup.cfg manifest.in uv.toml pip.conf pip.ini pipfile *.lock pylock*.toml pixi.toml",
    "*requirements*.txt *requirements*.in constraints*.txt environment.yml environment.yaml",
    "pytest.ini pytest.toml tox.ini tox.toml mypy.ini hatch.toml poetry.toml",
    # build tools, and programs that Windows runs without an execute bit
    "makefile gnumakefile *.mk cmakelists.txt *.cmake meson.build build.ninja justfile dockerfile",
    "cargo.toml *.rs package.json package-lock.json *.[ch] *.cc *.[ch]pp *.cu *.cuh *.exe *.bat *.cmd",
)
_LOADED = re.compile("|".join(fnmatch.translate(name) for line in _LOADED_PATTERNS for name in line.split()))
_TORCH_MAGIC = (b"PK\x03\x04", b"\x80")  # a zip archive, or a pickle


class Protection:
    """The paths in the project ``root`` at which no job may store a file.

    Args:
        apart: The relative paths of shared data and of output directories.
        is_output: Tests for further output directories.
    """

    def __init__(self, root: Path, apart: Iterable[str], is_output: Callable[[Path], bool]) -> None:
        self._root = root
        self._apart = set(map(_fold, apart))
        self._is_output = is_output
        self._reasons = {"": ""}

    def explain(self, path: str, content: Path) -> str:
        """Return why the file or link ``content`` must not be stored at ``path``, or "" if it may."""
        if content.is_symlink():
            return "a link"
        if _fold(path).endswith(".pth"):
            with content.open("rb") as file:
                if not file.read(4).startswith(_TORCH_MAGIC):
                    return "code"
        return self._explain_path(path)

    def _explain_path(self, path: str) -> str:
        if path not in self._reasons:
            parent, _, name = path.rpartition("/")
            self._reasons[path] = self._explain_path(parent) or self._explain_name(path, _fold(name))
        return self._reasons[path]

    def _explain_name(self, path: str, name: str) -> str:
        location = self._root / path
        if name.startswith("."):
            return "hidden"
        if _LOADED.match(name) or _fold(path).startswith("requirements/"):
            return "code"
        if _fold(path) in self._apart or self._is_output(location):
            return "under --share or --output, now or in an earlier launch"
        if os.path.islink(location):
            return "behind a link"
        if os.path.isdir(location) and (is_environment(location) or os.path.lexists(location / KEY_FILE)):
            return "in an environment"
        return ""


def _fold(path: str) -> str:
    """Return the same text for the paths that a file system may not tell apart."""
    return unicodedata.normalize("NFKC", path).casefold()
