"""Project-wide checks: packaging, generated documentation, example settings and import rules."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
import zipfile
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest
from hatchling.builders.wheel import WheelBuilder
from pydantic import BaseModel

import frogzmq
from frogzmq.base.compat import tomllib
from frogzmq.fabric.config import VARIABLES, PeerConfig, load_config
from frogzmq.workbench.lab.layout import Layout
from frogzmq.workbench.simulator.scenario import Scenario

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
SOURCES = sorted((ROOT / "frogzmq").rglob("*.py"))


# ------------------------------------------------------------------ packaging
def test_public_names_are_pinned() -> None:
    assert sorted(frogzmq.__all__) == [
        "BestWeights",
        "Checkpoint",
        "Client",
        "ConfigError",
        "ContentNotFound",
        "DeadlineExceeded",
        "DuplicateIdentity",
        "FrogError",
        "GroupBroken",
        "IntegrityError",
        "InternalError",
        "Mismatch",
        "Options",
        "PeerUnreachable",
        "RankLost",
        "StoreFull",
        "Team",
        "VersionMismatch",
        "WireError",
        "__version__",
        "compare_fingerprints",
        "compare_receipts",
        "fingerprint",
        "install",
        "keep_in_sync",
        "log",
        "num_nodes_waiting",
        "receipts",
        "register",
        "stats",
    ]
    assert all(getattr(frogzmq, name) is not None for name in frogzmq.__all__)


def test_entry_points_exist() -> None:
    groups = PROJECT["project"]["entry-points"]
    for group in ("torch.backends", "torch.distributed.backends"):
        module, _, name = groups[group]["frogzmq"].partition(":")
        assert module == "frogzmq"
        assert callable(getattr(frogzmq, name))


@pytest.mark.integration
@pytest.mark.cold_start
@pytest.mark.parametrize(
    ("module", "heavy"),
    [
        ("frogzmq", ["torch", "zmq", "numpy", "pydantic"]),
        ("frogzmq.fabric.daemon.main", ["torch", "numpy", "sqlite3", "cryptography", "zeroconf"]),
    ],
)
def test_importing_loads_nothing_heavy(module: str, heavy: list[str]) -> None:
    code = f"import sys, {module}; print([name for name in {heavy} if name in sys.modules])"
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True
    )
    assert result.stdout == "[]\n"


def test_the_wheel_holds_the_package_and_nothing_else(tmp_path: Path) -> None:
    path = next(WheelBuilder(os.fspath(ROOT)).build(directory=os.fspath(tmp_path), versions=["standard"]))
    with zipfile.ZipFile(path) as wheel:
        names = wheel.namelist()
    info = f"frogzmq-{frogzmq.__version__}.dist-info/"
    assert [name for name in names if not name.startswith(("frogzmq/", info))] == []
    assert "frogzmq/py.typed" in names
    assert f"{info}licenses/LICENSE" in names
    packaged = {name for name in names if name.endswith(".py")}
    example = "frogzmq/workbench/campaign/train_ddp.py"  # campaigns train the example script
    assert packaged == {os.fspath(path.relative_to(ROOT)) for path in SOURCES} | {example}


def test_the_version_is_written_once_and_has_a_changelog_entry() -> None:
    assert PROJECT["project"]["dynamic"] == ["version"]
    assert f"## {frogzmq.__version__} " in (ROOT / "CHANGELOG.md").read_text()


def test_constraints_pin_every_dependency() -> None:
    pins = dict(re.findall(r"^([\w.-]+)==(\S+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE))
    wanted = list(PROJECT["project"]["dependencies"])
    for extra in PROJECT["project"]["optional-dependencies"].values():
        wanted += [each for each in extra if not each.startswith("frogzmq[")]
    wanted.remove("pip>=22.2")  # a pin would replace the pip that is reading the file
    for requirement in wanted:
        name, _, minimum = re.split("[,;]", requirement)[0].partition(">=")
        assert minimum, f"{requirement} has no lower bound"
        assert _numbers(pins[name.partition("[")[0].lower().replace("_", "-")]) >= _numbers(minimum), (
            requirement
        )


def _numbers(version: str) -> list[int]:
    return [int(part) for part in re.findall(r"\d+", version)]


# --------------------------------------------------------------------- documentation
@pytest.mark.integration
@pytest.mark.parametrize("tool", ["clidoc.py", "settingsdoc.py", "tuningdoc.py"])
def test_generated_pages_are_up_to_date(tool: str) -> None:
    command = [sys.executable, os.fspath(ROOT / "tools" / "generate" / tool), "--check"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr


def test_the_configuration_page_describes_every_setting() -> None:
    page = (ROOT / "docs" / "reference" / "configuration.md").read_text()
    listed = set(re.findall(r"^\| `(FROGZMQ_[A-Z_]+)`", page, re.MULTILINE))
    assert listed <= set(VARIABLES)
    for name in set(VARIABLES) - listed:  # only variables that frogzmq itself sets may be left out
        assert re.search(r"\bsets? this\b", VARIABLES[name][0]), name
    peer = page[page.index("## Peer settings") :]
    rows = re.findall(r"^\| `(\w+)` \| [^|]+ \| (.*?) \|", peer, re.MULTILINE)
    assert [key for key, _ in rows] == list(PeerConfig.model_fields)
    assert all(meaning for _, meaning in rows)


@pytest.mark.parametrize(("heading", "model"), [("Lab layouts", Layout), ("Simulator scenarios", Scenario)])
def test_the_commented_example_is_valid_and_shows_every_key(heading: str, model: type[BaseModel]) -> None:
    section = (ROOT / "peers" / "README.md").read_text().partition(f"## {heading}")[2]
    example = re.findall(r"```toml\n(.*?)```", section, re.DOTALL)[0]
    model.model_validate(tomllib.loads(example))
    schema = model.model_json_schema()
    keys = {key for part in (schema, *schema["$defs"].values()) for key in part.get("properties", ())}
    assert keys == set(re.findall(r"^\[*(\w+)(?: = |\])", example, re.MULTILINE))


@pytest.mark.parametrize("path", [".ci/run", "tools/peek"])
def test_scripts_are_executable(path: str) -> None:
    assert os.access(ROOT / path, os.X_OK)


# ----------------------------------------------------------------------- example settings
@pytest.mark.parametrize("path", sorted((ROOT / "peers" / "examples").glob("*.toml")), ids=lambda p: p.name)
def test_example_settings_can_be_read(path: Path) -> None:
    settings = load_config(path, {})
    assert settings.name
    assert settings != PeerConfig(name=settings.name)


# ----------------------------------------------------------------------- code structure
@pytest.mark.integration
@pytest.mark.parametrize(
    "module",
    [
        "fabric.core.peer",
        "fabric.core.plan",
        "fabric.wire.frames",
        "fabric.core.collectives.receipts",
        "base.digests",
    ],
)
def test_the_core_loads_no_sockets_threads_or_torch(module: str) -> None:
    code = (
        f"import sys, frogzmq.{module};"
        "print([m for m in ('zmq', 'torch', 'asyncio', 'frogzmq.fabric.daemon') if m in sys.modules])"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True
    )
    assert result.stdout == "[]\n"


def long_functions(path: Path) -> list[str]:
    """Return the functions whose bodies have 60 or more lines of code. Documentation does not count."""
    source = path.read_text()
    nodes = list(ast.walk(ast.parse(source)))
    code = {n for n, line in enumerate(source.splitlines(), 1) if line.strip()[:1] not in ("", "#")}
    for node in nodes:
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            code -= set(range(node.lineno, node.end_lineno + 1))
    return [
        f"{path.relative_to(ROOT)}:{node.lineno} {node.name}"
        for node in nodes
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and len(code.intersection(range(node.body[0].lineno, node.end_lineno + 1))) >= 60
    ]


def test_functions_stay_small() -> None:
    assert [name for path in SOURCES for name in long_functions(path)] == []


def test_every_module_has_a_docstring() -> None:
    assert [str(path) for path in SOURCES if not ast.get_docstring(ast.parse(path.read_text()))] == []


def test_there_are_no_import_cycles() -> None:
    graph = grimp.build_graph("frogzmq", cache_dir=None)  # imports for type checkers count as well
    files = graph.modules - {"frogzmq"}
    needs = {name: graph.find_modules_directly_imported_by(name) & files for name in files}
    TopologicalSorter(needs).prepare()  # raises an error that lists the cycle
