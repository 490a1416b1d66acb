"""The source uses only names that the installed torch has. ``make platforms`` runs this on torch 2.8."""

from __future__ import annotations

import ast
import re
from pathlib import Path
from pkgutil import resolve_name

import pytest

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("ignore")]  # deprecated names are allowed
ROOT = Path(__file__).parents[2]


def torch_names(source: str) -> set[str]:
    """Return the full names of what a module uses from torch, except those that it first checks for."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            imported |= {each.asname or each.name: each.name for each in node.names}
        elif isinstance(node, ast.ImportFrom):
            imported |= {each.asname or each.name: f"{node.module}.{each.name}" for each in node.names}
    names = set(imported.values())
    for node in nodes:
        if isinstance(node, ast.Attribute):
            attributes = []
            inner: ast.expr = node
            while isinstance(inner, ast.Attribute):
                attributes.insert(0, inner.attr)
                inner = inner.value
            if isinstance(inner, ast.Name) and inner.id in imported:
                names.add(".".join([imported[inner.id], *attributes]))
    optional = set(re.findall(r'hasattr\([\w.]+, "(\w+)"\)', source))
    return {name for name in names if name.startswith("torch.") and optional.isdisjoint(name.split("."))}


def exists(name: str) -> bool:
    try:
        resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


def test_a_missing_name_is_found() -> None:
    source = 'import torch.distributed as dist\ndist.barrier, dist.gone\nhasattr(dist, "new") and dist.new'
    assert [name for name in torch_names(source) if not exists(name)] == ["torch.distributed.gone"]


def test_every_name_exists() -> None:
    missing = [
        f"{path.relative_to(ROOT)}: {name}"
        for directory in ("frogzmq", "examples")
        for path in sorted((ROOT / directory).rglob("*.py"))
        if "torch" in (source := path.read_text())
        for name in torch_names(source)
        if not name.startswith("torch.utils.tensorboard") and not exists(name)  # that needs TensorBoard
    ]
    assert not missing, "\n".join(missing)
