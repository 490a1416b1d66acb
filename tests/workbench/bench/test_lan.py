"""The benchmark of two machines on a LAN."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from support.networks.netns import netns_unavailable_reason

from frogzmq.base.platform.processes import usable_cpu_count
from frogzmq.workbench.bench.lan.cpus import default_cores_per_machine, divide_cpus
from frogzmq.workbench.bench.lan.main import summarize
from frogzmq.workbench.bench.measure import SampleBlock, merge_ranks


def test_summary_takes_the_slower_machine_and_the_median_pass() -> None:
    def result(system: str, *seconds: float) -> SampleBlock:
        return merge_ranks(
            [SampleBlock(system, "all_reduce", 8, 2, [s], cpu_s=2 * s, sent=[8]) for s in seconds]
        )

    jobs = [
        ("gloo", 6, 5),
        ("frogzmq", 1, 3),
        ("gloo", 60, 1),
        ("frogzmq", 2, 2),
        ("gloo", 4, 4),
        ("frogzmq", 9, 9),
    ]
    rows = summarize([result(*job) for job in jobs])
    assert [(row["system"], row["seconds"], row["speedup"], row["cpu_s"]) for row in rows] == [
        ("gloo", 6, 1, 11),
        ("frogzmq", 3, 2, 4),
    ]


def test_bound_follows_from_the_busiest_thread_of_either_machine_in_the_median_pass() -> None:
    def result(loop_s: float, rank_s: float) -> SampleBlock:
        threads = [("loop", loop_s), ("rank", 0.25), ("loop", 0.25), ("rank", rank_s)]
        return SampleBlock("gloo", "all_reduce", 10**9, 1, [1], sent=[1, 1], threads=threads)

    (row,) = summarize([result(9, 1), result(1, 2), result(0.5, 0.25)])
    assert (row["busiest_thread"], row["busiest_thread_s"], row["bound_bps"]) == ("rank", 2, 4e9)
    assert row["all_threads_s"] == 1.75


@pytest.mark.parametrize(
    ("cores", "quota", "expected"),
    [
        pytest.param("aa", 2, ([0], [1]), id="one core with two threads"),
        pytest.param("abc", 3, ([0], [1]), id="three cores"),
        pytest.param("aabbccdd", 8, ([0, 2], [4, 6]), id="adjacent hyper-threads"),
        pytest.param("abcdabcd", 8, ([0, 1], [2, 3]), id="distant hyper-threads"),
        pytest.param("abcdefgh", 4, ([0, 1], [2, 3]), id="a quota"),
        pytest.param(range(64), 64, ([*range(8)], [*range(8, 16)]), id="a server"),
    ],
)
def test_each_machine_gets_half_of_the_physical_cores(cores, quota, expected) -> None:
    core_of_cpu = dict(enumerate(cores))
    assert divide_cpus(core_of_cpu, default_cores_per_machine(core_of_cpu, quota)) == expected


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("options", "systems"),
    [(["--workers", "4"], ["gloo", "frogzmq"]), (["--ddp"], ["gloo", "frogzmq", "team"])],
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
    if "--ddp" not in options:
        assert "CPU time by thread" in process.stdout
        assert [row["busiest_thread"].partition(":")[0] for row in rows] == ["rank", "peer"]
        assert all(row["all_threads_s"] > row["busiest_thread_s"] / 2 > 0 for row in rows)
