"""The benchmark of two machines on a LAN."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from support.netns import netns_unavailable_reason

from frogzmq.platform.processes import usable_cpu_count
from frogzmq.workbench.bench.lan.spec import Measurement, RoundResult, summarize


def test_summary_takes_the_slower_machine_and_the_median_round() -> None:
    def result(system: str, *seconds: float) -> RoundResult:
        common = {"system": system, "nbytes": 8, "sent_bytes": 8, "peak_memory_bytes": 1}
        return RoundResult(machines=[Measurement(seconds=each, cpu_s=each, **common) for each in seconds])

    rounds = [
        ("gloo", 6, 5),
        ("frogzmq", 1, 3),
        ("gloo", 60, 1),
        ("frogzmq", 2, 2),
        ("gloo", 4, 4),
        ("frogzmq", 9, 9),
    ]
    rows = summarize(result(*each) for each in rounds)
    assert [(row["system"], row["seconds"], row["speedup"], row["cpu_s"]) for row in rows] == [
        ("gloo", 6, 1, 11),
        ("frogzmq", 3, 2, 4),
    ]


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("options", "systems"), [([], ["gloo", "frogzmq"]), (["--ddp"], ["gloo", "frogzmq", "team"])]
)
def test_each_system_sends_the_data_over_the_link(tmp_path: Path, options: list, systems: list) -> None:
    if netns_unavailable_reason() or usable_cpu_count() < 2:
        pytest.skip("needs network namespaces and two cores")
    out = tmp_path / "lan.json"
    arguments = ["bench", "--lan", "1Gbit", "--quick", "--sizes", "2M", "--json", str(out), *options]
    process = subprocess.run(
        [sys.executable, "-m", "frogzmq", *arguments], capture_output=True, text=True, check=False
    )
    assert process.returncode == 0, process.stdout + process.stderr
    assert "2 machines at 1 Gbit/s" in process.stdout
    rows = json.loads(out.read_text())["results"]
    assert [row["system"] for row in rows] == systems
    assert all(1 << 20 < row["sent_bytes"] < 4 << 20 for row in rows)
