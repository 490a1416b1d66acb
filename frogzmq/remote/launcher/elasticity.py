"""Detects whether a script uses an elastic API, by reading it and the local modules that it imports."""

from __future__ import annotations

import ast
import warnings
from collections import deque
from collections.abc import Container, Iterator
from pathlib import Path, PurePosixPath

ELASTIC_APIS = ("frogzmq.Team", "frogzmq.team", "frogzmq.integrations")
ELASTIC_INIT_METHOD = "frogzmq://"  # such a script does its own rendezvous, and needs no ranks
MAX_MODULES = 500
MAX_SOURCE_BYTES = 2 << 20


def module_files(name: str, directory: PurePosixPath) -> list[str]:
    """Return the files that importing ``name`` from ``directory`` could execute."""
    parts = [part for part in name.split(".") if part]
    packages = [directory.joinpath(*parts[:count]) for count in range(1, len(parts) + 1)]
    return [path for package in packages for path in (f"{package}/__init__.py", f"{package}.py")]


def find_elastic_api(
    root: Path, files: Container[str], entry_points: list[str], search_path: list[str]
) -> str:
    """Return a clause such as ``train.py uses frogzmq.Team``, or "" if no elastic API is used.

    Args:
        files: The files of the project. All paths are POSIX paths relative to ``root``.
        search_path: The directories from which absolute imports are resolved.
    """
    pending = deque(entry_points)
    seen = set(entry_points)
    while pending:
        path = pending.popleft()
        nodes = _parse(root / path)
        if api := _elastic_api(nodes):
            return f"{path} uses {api}"
        for imported in _imported_files(nodes, PurePosixPath(path).parent, search_path):
            if imported in files and imported not in seen and len(seen) < MAX_MODULES:
                seen.add(imported)
                pending.append(imported)
    return ""


def _parse(path: Path) -> list[ast.AST]:
    """Return all nodes. A file that cannot be parsed has none, because the worker's Python may be newer."""
    try:
        if path.stat().st_size > MAX_SOURCE_BYTES:
            return []
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # invalid escape sequences
            return list(ast.walk(ast.parse(path.read_bytes())))
    except (OSError, SyntaxError, ValueError, RecursionError):
        return []


def _elastic_api(nodes: list[ast.AST]) -> str:
    imports = [alias for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    package_names = {"frogzmq"} | {alias.asname for alias in imports if alias.name == "frogzmq"}
    used = [alias.name for alias in imports]
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and not node.level:
            used += [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Attribute) and getattr(node.value, "id", "") in package_names:
            used.append(f"frogzmq.{node.attr}")
        elif isinstance(node, ast.Name) and node.id == "Team" and "frogzmq.*" in used:
            used.append("frogzmq.Team")
        elif isinstance(node, ast.Constant) and _is_elastic_url(node.value):
            return f"a {ELASTIC_INIT_METHOD} rendezvous with a range of sizes"
    return next((api for api in ELASTIC_APIS for name in used if f"{name}.".startswith(f"{api}.")), "")


def _is_elastic_url(value: object) -> bool:
    if not isinstance(value, str) or not value.startswith(ELASTIC_INIT_METHOD):
        return False
    return ":" in value.partition("size=")[2].partition("&")[0]


def _imported_files(nodes: list[ast.AST], package: PurePosixPath, search_path: list[str]) -> Iterator[str]:
    for node in nodes:
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        directories = [PurePosixPath(directory) for directory in search_path]
        prefix = ""
        if isinstance(node, ast.ImportFrom):
            prefix = f"{node.module or ''}."
            if node.level:
                directories = [package, *package.parents][node.level - 1 : node.level]
        for directory in directories:
            for alias in node.names:
                yield from module_files(prefix + alias.name, directory)
