"""``cpu_time``: a test's time includes that of an orphaned process."""

import os
from pathlib import Path

import pytest
from support.running import cgroups

pytestmark = [pytest.mark.integration, pytest.mark.linux]

TESTS = """
import subprocess, sys

def test_busy():
    orphan = "import os, time\\nif os.fork() == 0:\\n    while time.process_time() < 0.25: pass"
    subprocess.run([sys.executable, "-c", orphan], stdout=subprocess.PIPE)  # returns when the orphan exits
"""


def test_an_orphan_counts_for_its_test(pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)
    pytester.makepyfile(**{"tests/part/deep/test_sample": TESTS})
    plugins = ["-p", "xdist.plugin", "-p", "support.running.cpu_time"]
    result = pytester.runpytest_subprocess(*plugins, "-n1", "--cpu-times=times.tsv")
    assert result.ret == 0
    if "CPU times are not measured" in result.stdout.str():
        pytest.skip("needs permission to create a control group")
    name = "tests/part/deep/test_sample.py::test_busy"
    result.stdout.fnmatch_lines(["* s of CPU time *", "* s  tests/part", f"* s  {name}"])
    cpu_s, _, test = (pytester.path / "times.tsv").read_text().splitlines()[1].split("\t")
    assert test == name
    assert float(cpu_s) >= 0.25  # a lower bound on CPU time does not depend on the machine's load
    assert not list(cgroups.group_of(os.getpid()).glob("pytest-*"))
