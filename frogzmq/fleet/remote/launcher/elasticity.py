"""Detects whether a script uses an elastic API, by reading it and the local modules that it imports."""

from __future__ import annotations

import ast
from collections.abc import Container
from pathlib import Path

from frogzmq.fleet.remote.launcher.sources import walk_sources

ELASTIC_APIS = ("frogzmq.Team", "frogzmq.team", "frogzmq.integrations")
# These need no team, so a DDP script may import them.
MODEL_FUNCTIONS = (".transformers.load_model", ".transformers.merge_adapter")
ELASTIC_INIT_METHOD = "frogzmq://"  # such a script does its own rendezvous, and needs no ranks


def find_elastic_api(
    root: Path, files: Container[str], entry_points: list[str], search_path: list[str]
) -> str:
    """Return a clause such as ``train.py uses frogzmq.Team``, or "" if no elastic API is used.

    The arguments are those of ``walk_sources``.
    """
    for path, nodes in walk_sources(root, files, entry_points, search_path):
        if api := _elastic_api(nodes):
            return f"{path} uses {api}"
    return ""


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
    used = [name for name in used if not name.endswith(MODEL_FUNCTIONS)]
    return next((api for api in ELASTIC_APIS for name in used if f"{name}.".startswith(f"{api}.")), "")


def _is_elastic_url(value: object) -> bool:
    if not isinstance(value, str) or not value.startswith(ELASTIC_INIT_METHOD):
        return False
    return ":" in value.partition("size=")[2].partition("&")[0]
