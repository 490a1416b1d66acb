"""Tests of the benchmark command: its options, and full runs against Gloo."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from frogzmq.workbench.bench.main import app, make_layouts, make_spec
from frogzmq.workbench.bench.spec import DEFAULT_SIZES, RankLayout


def test_defaults_measure_the_five_sizes_against_gloo() -> None:
    spec = make_spec("", 8.0, "gloo,frogzmq")
    assert spec.sizes == DEFAULT_SIZES == (4, 4096, 262144, 4194304, 67108864)
    assert spec.backends == ("gloo", "frogzmq")


def test_layouts_with_more_peers_than_ranks_are_omitted() -> None:
    assert make_layouts("2,4", "1,2") == [
        RankLayout(2, 1),
        RankLayout(4, 1),
        RankLayout(2, 2),
        RankLayout(4, 2),
    ]
    assert make_layouts("1,2", "2") == [RankLayout(2, 2)]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--sizes", "3"], "multiple of 4"),
        (["--sizes", "4q"], "Cannot parse the size"),
        (["--backends", "gloo"], "name at least two backends"),
        (["--ranks", "two"], "comma-separated list of numbers"),
        (["--ranks", "1", "--peers", "2"], "Cannot distribute"),
        (["--ranks", "0"], "numbers from 1 up"),
        (["--seconds", "0"], "greater than 0"),
        (["--lan", "1000"], "use --lan 1Gbit"),
        (["--lan", ""], "use --lan 1Gbit"),
        (["--lan", "1kbit"], "between 10Mbit and 100Gbit"),
        (["--lan", "1Gbit", "--ranks", "4"], "cannot be used with --lan"),
        (["--workers", "4"], "only with --lan"),
        (["--lan", "1Gbit", "--cores", "0"], "greater than or equal to 1"),
    ],
)
def test_invalid_option_is_rejected_with_the_reason(arguments: list[str], message: str) -> None:
    result = CliRunner().invoke(app, arguments, env={"COLUMNS": "200"})
    assert result.exit_code == 2
    assert message in result.output


def test_error_names_the_invalid_option() -> None:
    with pytest.raises(typer.BadParameter) as caught:
        make_spec("4,5", 1.0, "gloo,frogzmq")
    assert caught.value.param_hint == "--sizes"


def run_benchmark(tmp_path: Path, *arguments: str) -> dict[str, Any]:
    out = tmp_path / "bench.json"
    command = [sys.executable, "-m", "frogzmq", "bench", "--quick", "--json", str(out), *arguments]
    process = subprocess.run(command, capture_output=True, text=True, timeout=110, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    loaded: dict[str, Any] = json.loads(out.read_text())
    return loaded


def check_cells(layout: dict[str, Any], labels: list[str], sizes: list[int]) -> None:
    assert [cell["nbytes"] for cell in layout["cells"]] == sizes
    for cell in layout["cells"]:
        assert [figures["label"] for figures in cell["figures"]] == labels
        for figures in cell["figures"]:
            assert figures["count"] >= 2
            assert 0 < figures["p10_s"] <= figures["median_s"] <= figures["p90_s"]
            assert figures["cpu_s_per_op"] > 0
            assert len(figures["sent_per_op"]) == layout["peers"]
        assert cell["ratio"] == pytest.approx(
            cell["figures"][0]["median_s"] / cell["figures"][-1]["median_s"]
        )


@pytest.mark.table("commands")
@pytest.mark.integration
@pytest.mark.torch
@pytest.mark.timeout(120)
def test_gloo_against_itself(tmp_path: Path) -> None:
    report = run_benchmark(
        tmp_path, "--backends", "gloo,gloo", "--ranks", "2", "--peers", "2", "--sizes", "4,1M"
    )
    (layout,) = report["layouts"]
    check_cells(layout, ["gloo", "gloo#2"], [4, 1 << 20])
    # In a ring of two, each rank sends half the tensor twice. That is one tensor, plus protocol overhead.
    for figures in layout["cells"][1]["figures"]:
        for sent in figures["sent_per_op"]:
            assert 1 << 20 <= sent < 1.05 * (1 << 20)
        assert figures["memory_bytes"] is None or figures["memory_bytes"] < 1 << 30


@pytest.mark.integration
@pytest.mark.torch
@pytest.mark.timeout(120)
def test_frogzmq_against_gloo_on_two_peers(tmp_path: Path) -> None:
    report = run_benchmark(tmp_path, "--ranks", "2", "--peers", "2", "--sizes", "4,1M")
    (layout,) = report["layouts"]
    check_cells(layout, ["gloo", "frogzmq"], [4, 1 << 20])
    frogzmq = layout["cells"][1]["figures"][1]
    # Each machine sends its contribution to the other once.
    for sent in frogzmq["sent_per_op"]:
        assert 1 << 20 <= sent < 1.05 * (1 << 20)
    # Each machine keeps a 1 MiB contribution and a 1 MiB result in shared memory.
    assert frogzmq["memory_bytes"] >= 4 << 20
    assert layout["peer_idle_bytes"] > 1 << 20


@pytest.mark.table("commands")
@pytest.mark.integration
@pytest.mark.torch
@pytest.mark.timeout(120)
def test_unknown_backend_is_named_in_the_error(tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-m",
        "frogzmq",
        "bench",
        "--quick",
        "--backends",
        "gloo,nosuch",
        "--ranks",
        "1",
    ]
    command += ["--peers", "1", "--sizes", "4"]
    process = subprocess.run(command, capture_output=True, text=True, timeout=110, check=False)
    assert process.returncode == 2
    assert "nosuch" in process.stderr
    assert process.stderr.startswith("frogzmq: Rank 0 ")
