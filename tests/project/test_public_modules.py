"""The modules that the documentation names are public, and ``__all__`` lists what they offer."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

import frogzmq

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]


def source_of(module: str) -> Path | None:
    path = ROOT.joinpath(*module.split("."))
    candidates = (path / "__init__.py", path.with_suffix(".py"))
    # Compare the names, because some file systems ignore case.
    return next((each for each in candidates if each in each.parent.glob("*.py")), None)


def documented_names() -> dict[str, set[str]]:
    """Return each module that the documentation names, with the names that it takes from that module."""
    text = "\n".join(page.read_text() for page in PAGES)
    text = re.sub(r"getLogger\(.*?\)", "", text)  # a logger's name is not an import
    dotted = re.findall(r"(?<![\w./-])frogzmq(?:\.\w+)+", text)
    for module, names in re.findall(r"from (frogzmq[\w.]*) import (\w+(?:, \w+)*)", text):
        dotted += [f"{module}.{name}" for name in names.split(", ")]
    found: dict[str, set[str]] = {}
    for name in dotted:
        module, *rest = name.split(".")
        while rest and source_of(f"{module}.{rest[0]}"):
            module += f".{rest.pop(0)}"
        found.setdefault(module, set()).update(rest[:1])
    return found


def declared_names(module: str) -> set[str]:
    """Read ``__all__`` from the source, because the integrations need optional libraries."""
    for node in ast.parse(source_of(module).read_text()).body:
        match node:
            case ast.Assign(targets=[ast.Name("__all__")]) | ast.AnnAssign(target=ast.Name("__all__")):
                return set(ast.literal_eval(node.value))
    pytest.fail(f"The documentation names {module}, so it needs __all__.")


DOCUMENTED = documented_names()


@pytest.mark.parametrize("module", sorted(DOCUMENTED))
def test_documented_module_lists_its_documented_names(module: str) -> None:
    assert DOCUMENTED[module] <= declared_names(module)


def test_tab_completion_lists_the_lazily_imported_names() -> None:
    assert set(frogzmq.__all__) <= set(dir(frogzmq))
