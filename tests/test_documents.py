"""What documents promise: snippets run, commands exist, links lead somewhere, files are where they say."""

from __future__ import annotations

import ast
import importlib
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from frogzmq.cli.main import app
from frogzmq.cli.service import app as service
from frogzmq.workbench.bench.lab.main import bench as lab_bench
from frogzmq.workbench.bench.main import app as bench
from frogzmq.workbench.campaign.main import app as campaign
from frogzmq.workbench.faults.main import team as lab_team
from frogzmq.workbench.lab.main import app as lab

ROOT = Path(__file__).parents[1]
README = (ROOT / "README.md").read_text()
PAGES = [ROOT / name for name in ("README.md", "DESIGN.md", "SECURITY.md", "CHANGELOG.md", "peers/README.md")]
PAGES += sorted((ROOT / "docs").glob("*.md"))
TREE = re.compile(r"```\nfrogzmq/\n(.*?)```", re.DOTALL)


def named(path: Path) -> str:
    return os.fspath(path.relative_to(ROOT))


def commands(text: str) -> Iterator[str]:
    """Lines of commands: indented by four spaces or more, without their comments; joined where they go on."""
    joined = text.replace("\\\n", " ")
    for line in re.findall(r"^ {4,}(\S.*)$", joined, re.MULTILINE):
        found = re.search(r"(?:^|&& |; (?:do )?|^[A-Z_]+=\S+ )(frogzmq(?: [^#;]*)?)(?:$|#|;)", line)
        if found and ": " not in found.group(1):
            yield found.group(1).strip()


# ------------------------------------------------------------------------------ the first screen
def test_the_first_screen_runs_in_an_empty_folder(tmp_path: Path) -> None:
    screen = "\n".join(README.splitlines()[:40])
    script = re.search(r"^    (cat > hello\.py.*? hello\.py)\n\n", screen, re.MULTILINE | re.DOTALL)
    assert script is not None
    assert "make demo" in screen
    assert "make test" in screen
    typed = re.sub(r"^    ", "", script.group(1), flags=re.MULTILINE)
    env = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "FROGZMQ_RUNTIME_DIR": os.fspath(tmp_path / "peer"),
        "OMP_NUM_THREADS": "1",
    }
    env.pop("PYTHONPATH", None)
    done = subprocess.run(
        ["bash", "-e"],
        input=typed,
        cwd=tmp_path,
        env=env,
        text=True,
        capture_output=True,
        timeout=110,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    promised = re.search(r"Both print `(.*?)`", screen)
    assert promised is not None
    assert done.stdout.count(promised.group(1)) == 2, done.stdout + done.stderr


# --------------------------------------------------------------------------------- every page
@pytest.mark.parametrize("page", PAGES, ids=named)
def test_links_lead_somewhere(page: Path) -> None:
    for target, part in re.findall(r"\]\(([^)#\s]*)(#[^)\s]*)?\)", page.read_text()):
        if target.startswith("http"):
            continue
        there = page.parent / target if target else page
        assert there.exists(), target
        if part:
            titles = re.findall(r"^#+ (.*)$", there.read_text(), re.MULTILINE)
            anchors = {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}
            assert part[1:] in anchors, f"{target}{part}"


@pytest.fixture(scope="module")
def tree() -> dict[str, Any]:
    """Every command, and what it hands its arguments on to."""
    if "bench" not in {command.name for command in lab.registered_commands}:
        lab.command("bench")(lab_bench)
        lab.command("team")(lab_team)
    return get_command(app).commands | {  # type: ignore[attr-defined]
        "bench": get_command(bench),
        "lab": get_command(lab),
        "campaign": get_command(campaign),
        "service": get_command(service),
    }


@pytest.mark.parametrize("page", PAGES, ids=named)
def test_commands_and_their_flags_exist(page: Path, tree: dict[str, Any]) -> None:
    for line in commands(page.read_text()):
        words = shlex.split(line)[1:]
        known = tree
        flags = {"--help", "--version"}
        while words and known and not words[0].startswith("-"):
            assert words[0] in known, line
            command = known[words.pop(0)]
            known = getattr(command, "commands", {})
            flags |= {flag for option in command.params for flag in (*option.opts, *option.secondary_opts)}
        for word in words:
            if word == "--" or word.endswith(".py"):  # what comes now is the user's own
                break
            assert not word.startswith("--") or word.partition("=")[0] in flags, f"{word} in: {line}"


@pytest.mark.parametrize("page", PAGES, ids=named)
def test_python_snippets_compile_and_import_what_exists(page: Path) -> None:
    for code in re.findall(r"^```python\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL):
        for node in ast.walk(ast.parse(code)):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("frogzmq"):
                module = importlib.import_module(node.module or "")
                assert [alias.name for alias in node.names if not hasattr(module, alias.name)] == []


def test_every_page_is_in_the_readmes_table() -> None:
    assert [page.name for page in (ROOT / "docs").glob("*.md") if f"](docs/{page.name})" not in README] == []


# --------------------------------------------------------------------------------- the design
def test_files_are_where_the_design_says() -> None:
    text = (ROOT / "DESIGN.md").read_text()
    tree = TREE.search(text)
    assert tree is not None
    outer = inner = Path()
    for line in tree.group(1).splitlines():
        indent = len(line) - len(line.lstrip())
        first = line.split()[0]
        if indent == 2:
            outer = inner = Path(first) if first.endswith("/") else Path()
        elif first.endswith("/"):
            inner = outer / first
        assert (ROOT / "frogzmq" / inner).is_dir(), line
        for name in re.findall(r"(?<![\w/])([a-z_]+\.py)\b", line):
            assert any((ROOT / "frogzmq" / place / name).exists() for place in (inner, outer)), (
                f"{name}: {line}"
            )
    for path in re.findall(r"`((?:[a-z_]+/)+[a-z_]+(?:\.py)?)`", text):
        assert (ROOT / "frogzmq" / path).exists() or (ROOT / path).exists(), path
