"""The scripts that earlier releases documented can still be run by their old paths."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

TOOLS = Path(__file__).resolve().parents[2] / "tools"
RELEASED_SCRIPTS = {
    "benchmarks": "finetune_bench launch_bench looking queue_bench rivals store_bench streaming_bench "
    "team_memory",
    "generate": "clidoc settingsdoc tuningdoc wiredoc wirerecord wirevectors",
}

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Git checks out links as text files")


@pytest.mark.parametrize("directory", RELEASED_SCRIPTS)
def test_released_paths_are_relative_links(directory):
    for name in RELEASED_SCRIPTS[directory].split():
        link = TOOLS / f"{name}.py"
        assert link.readlink() == Path(directory, link.name)
        assert link.is_file()


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark needs Linux")
def test_a_script_that_imports_its_neighbor_runs_through_its_link(tmp_path):
    command = [sys.executable, TOOLS / "launch_bench.py", "--help"]
    assert "--baseline" in subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60)
