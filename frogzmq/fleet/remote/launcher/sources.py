"""Parses a script and the local modules that it imports, without running them."""

from __future__ import annotations

import ast
import warnings
from collections import deque
from collections.abc import Container, Iterator
from pathlib import Path, PurePosixPath

MAX_MODULES = 500
MAX_SOURCE_BYTES = 2 << 20


def module_files(name: str, directory: PurePosixPath) -> list[str]:
    """Return the files that importing ``name`` from ``directory`` could execute."""
    parts = [part for part in name.split(".") if part]
    packages = [directory.joinpath(*parts[:count]) for count in range(1, len(parts) + 1)]
    return [path for package in packages for path in (f"{package}/__init__.py", f"{package}.py")]


def walk_sources(
    root: Path, files: Container[str], entry_points: list[str], search_path: list[str]
) -> Iterator[tuple[str, list[ast.AST]]]:
    """Yield the path and all syntax nodes of each entry point, and of each file that they import.

    Args:
        files: The files of the project. All paths are POSIX paths relative to ``root``.
        search_path: The directories from which absolute imports are resolved.
    """
    pending = deque(entry_points)
    seen = set(entry_points)
    while pending:
        path = pending.popleft()
        nodes = _parse(root / path)
        yield path, nodes
        for imported in _imported_files(nodes, PurePosixPath(path).parent, search_path):
            if imported in files and imported not in seen and len(seen) < MAX_MODULES:
                seen.add(imported)
                pending.append(imported)


def _parse(path: Path) -> list[ast.AST]:
    """Return all nodes. A file that cannot be parsed has none, because the worker's Python may be newer."""
    try:
        if path.stat().st_size > MAX_SOURCE_BYTES:
            return []
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # invalid escape sequences
            return list(ast.walk(ast.parse(path.read_bytes())))
    except (OSError, SyntaxError, ValueError, RecursionError, MemoryError):  # the last two for deep nesting
        return []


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
