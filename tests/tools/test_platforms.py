"""The parts of ``make platforms`` that need no downloads. The jobs themselves do not run in CI."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

TOOL = Path(__file__).parents[2] / "tools" / "platforms"


def python(*arguments: str | Path, **options) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=100, check=False, **options)


def test_an_unknown_job_is_rejected() -> None:
    result = python(TOOL, "amiga")
    assert result.returncode == 2
    assert (
        "There is no job 'amiga'. The jobs are arm64, windows, versions, lowest, transformers, slurm, ray, "
        "llamafactory, swift, axolotl, programs." in result.stderr
    )


def test_jobs_fail_with_a_hint_if_a_program_is_missing(tmp_path: Path) -> None:
    result = python(TOOL, "windows", "lowest", "--cache", tmp_path, env={"PATH": str(tmp_path)})
    assert result.returncode == 1
    assert result.stdout.count(": FAILED") == 2
    assert "The program `micromamba` is missing." in result.stdout or "x86-64" in result.stdout
    assert list(tmp_path.iterdir()) == []


def test_the_programs_job_runs_one_job_for_each_program(tmp_path: Path) -> None:
    result = python(TOOL, "programs", "--cache", tmp_path, env={"PATH": str(tmp_path)})
    assert all(f"{job}: FAILED" in result.stdout for job in ("llamafactory", "swift", "axolotl"))


def test_every_recipe_follows_from_the_project_files() -> None:
    code = """
import pathlib
from environments import Arm64, Newest, Oldest, OldestTransformers, Windows
for kind in (Oldest, Newest, Arm64, Windows, OldestTransformers):
    print(*(word for command in kind(pathlib.Path("cache")).recipe() for word in map(repr, command)))
"""
    result = python("-c", code, cwd=TOOL)
    assert result.returncode == 0, result.stderr
    oldest, newest, arm64, windows, transformers = result.stdout.splitlines()
    assert all(
        f"'{word}" in oldest for word in ("python=3.10", "pytorch-cpu=2.8.0", "tomli==", "hatchling==")
    )
    assert all(f"'{word}" in newest for word in ("python=3.14", "pyzmq>="))
    assert "'transformers[kernels]==5.6'" in transformers
    assert "'accelerate==1.11'" in transformers
    assert "tomli" not in newest + arm64 + windows
    assert all("'pyzmq==" in recipe and "'torch==" in recipe for recipe in (arm64, windows))
