"""TRL's unedited commands under ``frogzmq run --team``, compared with their stock runs.

``tools/platforms/program_checks.py`` has the scenarios, which ``make platforms`` runs for other programs.
"""

from __future__ import annotations

import functools
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.peers.processes import ROOT

from frogzmq.workbench.lab.sandbox import sandboxed

pytestmark = [
    pytest.mark.ecosystem,
    pytest.mark.integration,
    pytest.mark.netns,
    pytest.mark.cold_start,  # the hooks depend on the order of imports
    pytest.mark.slow,
    pytest.mark.timeout(900),
]


@functools.cache
def has_sandbox() -> bool:
    try:
        return subprocess.run(sandboxed(["true"]), capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False


def check(program: str, scenario: str, directory: Path, *options: str) -> None:
    if find_spec("trl") is None:
        pytest.skip("needs TRL")
    if not has_sandbox():
        pytest.skip("needs root or user namespaces")
    script = ROOT / "tools/platforms/program_checks.py"
    command = sandboxed(
        [sys.executable, os.fspath(script), program, scenario, os.fspath(directory), *options]
    )
    subprocess.run(command, check=True)


@pytest.mark.table("trainers")
def test_sft_survives_a_join_a_stop_and_a_kill(tmp_path: Path) -> None:
    check("trl-sft", "interruptions", tmp_path)


@pytest.mark.table("trainers")
@pytest.mark.parametrize("program", ["trl-dpo", "trl-grpo"])
def test_two_members_match_the_stock_adapter(tmp_path: Path, program: str) -> None:
    check(program, "together", tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("program", ["trl-dpo", "trl-grpo"])
def test_a_run_survives_a_join_a_stop_and_a_kill(tmp_path: Path, program: str) -> None:
    check(program, "interruptions", tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("options", [(), ("--packing",)], ids=["padded", "packed"])
def test_sft_on_two_members_matches_the_stock_adapter(tmp_path: Path, options: tuple[str, ...]) -> None:
    check("trl-sft", "together", tmp_path, *options)
