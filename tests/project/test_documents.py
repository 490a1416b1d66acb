"""The documentation is correct: examples run, commands and files exist, and links resolve."""

from __future__ import annotations

import ast
import importlib
import os
import re
import shlex
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

import frogzmq
from frogzmq.base.digests import digest_chunk
from frogzmq.cli.main import app
from frogzmq.cli.model import app as model
from frogzmq.cli.service import app as service
from frogzmq.cli.worker import app as worker
from frogzmq.fabric.config import VARIABLES
from frogzmq.workbench.bench.lab.main import bench as lab_bench
from frogzmq.workbench.bench.main import app as bench
from frogzmq.workbench.campaign.main import app as campaign
from frogzmq.workbench.faults.main import team as lab_team
from frogzmq.workbench.lab.main import app as lab

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
README = (ROOT / "README.md").read_text()
PAGES = sorted([*ROOT.glob("*.md"), ROOT / "peers/README.md", ROOT / "tools/README.md", *DOCS.rglob("*.md")])


def relative_name(path: Path) -> str:
    return os.fspath(path.relative_to(ROOT))


def code_blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def frogzmq_commands(text: str) -> Iterator[str]:
    """Yield the ``frogzmq`` commands in a page's shell blocks, without comments."""
    for line in "".join(code_blocks(text, "bash")).replace("\\\n", " ").splitlines():
        match = re.search(r"(?:^ *|&& |^[A-Z_]+=\S+ )(frogzmq(?: [^#;]*)?)(?:$|#|;)", line)
        if match:
            yield match.group(1).strip()


def run_shell(script: str, directory: Path) -> str:
    """Run shell commands as a user with an active virtual environment would, and return their output."""
    env = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "FROGZMQ_RUNTIME_DIR": os.fspath(directory / "peer"),
        "OMP_NUM_THREADS": "1",
    }
    env.pop("PYTHONPATH", None)
    result = subprocess.run(
        ["bash", "-e"],
        input=script,
        cwd=directory,
        env=env,
        text=True,
        capture_output=True,
        timeout=280,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def assert_same_trained_model(output: str, processes: int) -> None:
    results = re.findall(r"accuracy (\S+), parameter checksum (\S+)", output)
    assert len(results) == processes, output
    assert len(set(results)) == 1, output
    assert float(results[0][0]) > 0.9, output


def save_tutorial_scripts(directory: Path, step: int) -> str:
    """Save each script of the tutorial under the name in its first line, and return the text of one step."""
    tutorial = (DOCS / "tutorial.md").read_text()
    for code in code_blocks(tutorial, "python"):
        (directory / code.splitlines()[0].removeprefix("# ")).write_text(code)
    return tutorial.partition(f"\n## {step}. ")[2].partition("\n## ")[0]


# ------------------------------------------------------------------------------ runnable examples
@pytest.mark.integration
@pytest.mark.timeout(300)
def test_the_readmes_backend_example_runs_in_an_empty_directory(tmp_path: Path) -> None:
    section = README.partition("## Train your own program")[2].partition("\n## ")[0]
    hello = code_blocks(section, "bash")[-1]
    (expected,) = re.findall(r"Both ranks print `(.*?)`", section)
    assert run_shell(hello, tmp_path).count(expected) == 2


@pytest.mark.table("commands")
@pytest.mark.integration
@pytest.mark.timeout(300)
def test_the_readme_shows_what_watching_contributions_prints(tmp_path: Path) -> None:
    example = shlex.quote(os.fspath(ROOT / "examples" / "watch_contributions.py"))
    output = run_shell(f"python {example}", tmp_path)
    assert output in code_blocks(README, "text")
    for rank in range(3):
        digest = digest_chunk(struct.pack("<4f", *[10.0**rank] * 4)).hex()
        assert f"rank {rank}: {digest[:16]}" in output


@pytest.mark.table("commands", in_ci=["2-2"])
@pytest.mark.integration
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("step", "processes"), [(1, 1), (2, 2), (4, 2)])
def test_the_tutorial_runs_in_an_empty_directory(tmp_path: Path, step: int, processes: int) -> None:
    """The next test covers step 3. Step 5 needs a second machine, so it is in ``fleet/install/``."""
    section = save_tutorial_scripts(tmp_path, step)
    output = run_shell("".join(code_blocks(section, "bash")), tmp_path)
    assert_same_trained_model(output, processes)


@pytest.mark.table("commands")
@pytest.mark.integration
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_tutorials_second_terminal_joins_the_team(tmp_path: Path) -> None:
    """Both commands start together, so that the first cannot finish before the second on a slow machine."""
    section = save_tutorial_scripts(tmp_path, step=3)
    (first_terminal,) = code_blocks(section, "bash")
    (second_terminal,) = re.findall(r"^1\. Run `(.*?)`", section, re.MULTILINE)
    script = f"""
        {first_terminal.strip()} > first.log &
        {second_terminal}
        wait $!
        cat first.log
    """
    output = run_shell(script, tmp_path)
    assert_same_trained_model(output, processes=3)


# --------------------------------------------------------------------------------- every page
@pytest.mark.parametrize("page", PAGES, ids=relative_name)
def test_links_resolve(page: Path) -> None:
    for target, anchor in re.findall(r"\]\(([^)#\s]*)(#[^)\s]*)?\)", page.read_text()):
        if target.startswith("http"):
            continue
        path = page.parent / target if target else page
        assert path.exists(), target
        if anchor:
            titles = re.findall(r"^#+ (.*)$", path.read_text(), re.MULTILINE)
            anchors = {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}
            assert anchor[1:] in anchors, f"{target}{anchor}"


@pytest.fixture(scope="module")
def command_tree() -> dict[str, Any]:
    """All commands by name, including the groups that the CLI loads lazily."""
    if "bench" not in {command.name for command in lab.registered_commands}:
        lab.command("bench")(lab_bench)
        lab.command("team")(lab_team)
    return get_command(app).commands | {  # type: ignore[attr-defined]
        "bench": get_command(bench),
        "lab": get_command(lab),
        "campaign": get_command(campaign),
        "model": get_command(model),
        "service": get_command(service),
        "worker": get_command(worker),
    }


def test_commands_and_their_flags_exist(command_tree: dict[str, Any]) -> None:
    lines = [line for page in PAGES for line in frogzmq_commands(page.read_text())]
    assert len(lines) > 50
    for line in lines:
        words = shlex.split(line)[1:]
        commands = command_tree
        flags = {"--help", "--version"}
        while words and commands and not words[0].startswith("-"):
            assert words[0] in commands, line
            command = commands[words.pop(0)]
            commands = getattr(command, "commands", {})
            flags |= {flag for option in command.params for flag in (*option.opts, *option.secondary_opts)}
        for word in words:
            if word in ("--", "accelerate", "trl", "swift") or word.endswith(".py"):
                break  # the rest belongs to the program
            assert not word.startswith("--") or word.partition("=")[0] in flags, f"{word} in: {line}"


@pytest.mark.parametrize("page", PAGES, ids=relative_name)
def test_python_snippets_compile_and_their_imports_exist(page: Path) -> None:
    for code in code_blocks(page.read_text(), "python"):
        for node in ast.walk(ast.parse(code)):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("frogzmq"):
                try:
                    module = importlib.import_module(node.module or "")
                except ModuleNotFoundError as error:
                    if error.name is None:  # an integration reports that its framework is not installed
                        continue
                    raise
                assert [alias.name for alias in node.names if not hasattr(module, alias.name)] == []


@pytest.mark.parametrize("page", PAGES, ids=relative_name)
def test_variables_and_source_paths_exist(page: Path) -> None:
    text = page.read_text()
    assert set(re.findall(r"FROGZMQ_[A-Z]+(?:_[A-Z]+)*", text)) <= set(VARIABLES)
    pattern = r"`((?:[a-z_]+/)+[a-z_]+\.py)`"
    if page.name in ("DESIGN.md", "code-layout.md"):
        pattern = r"`((?:[a-z_]+/)*[a-z_]+(?:\.py|/))`"  # also packages and top-level modules
    for path in re.findall(pattern, text):
        assert (ROOT / "frogzmq" / path).exists() or (ROOT / path).exists(), path


# --------------------------------------------------------------------------------- completeness
@pytest.mark.torch
def test_the_error_reference_lists_every_exception() -> None:
    from frogzmq import errors
    from frogzmq.backend import errors as backend_errors

    exceptions = {
        value.__name__
        for value in (*vars(errors).values(), *vars(backend_errors).values())
        if isinstance(value, type) and issubclass(value, errors.FrogError)
    }
    section = (DOCS / "reference" / "errors.md").read_text().partition("## Connection errors")[0]
    assert set(re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE)) == exceptions


def test_the_api_reference_lists_every_public_name() -> None:
    from frogzmq import errors

    page = (DOCS / "reference" / "api.md").read_text()
    documented = set(re.findall(r"^::: frogzmq\.(\w+)$", page, re.MULTILINE))
    assert "errors" in documented
    assert set(frogzmq.__all__) - documented - set(vars(errors)) == {"__version__"}
