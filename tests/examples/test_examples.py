"""Runs the examples as a user would: as separate processes that get their rank from the environment."""

from __future__ import annotations

import json
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from frogzmq.workbench.bench.launch import Ranks
from frogzmq.workbench.bench.spec import RankLayout

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
DEADLINE_S = 100
pytestmark = [pytest.mark.torch, pytest.mark.timeout(240)]


def allreduce(layout: RankLayout, *arguments: str) -> list[str]:
    lines: list[str] = []
    command = [sys.executable, str(EXAMPLES / "allreduce.py"), "--elements", "100003", *arguments]
    with Ranks(layout, command, on_line=lambda rank, line: lines.append(line)) as ranks:
        ranks.wait(DEADLINE_S)
    return sorted(line for line in lines if line.startswith("rank "))


def train(
    tmp_path: Path, layout: RankLayout, *arguments: str, script: Path = EXAMPLES / "train_ddp.py"
) -> list[dict[str, Any]]:
    """Run ``train_ddp.py``, and return the JSON result of each rank."""
    out = tmp_path / "rank-{rank}.json"
    command = [sys.executable, str(script), "--epochs", "3", "--json", str(out), *arguments]
    with Ranks(layout, command) as ranks:
        ranks.wait(DEADLINE_S)
    return [json.loads((tmp_path / f"rank-{rank}.json").read_text()) for rank in range(layout.ranks)]


def check_ranks_agree(outcomes: list[dict[str, Any]]) -> None:
    hashes = [outcome["parameter_hash"] for outcome in outcomes]
    assert len(set(hashes)) == 1
    assert all(re.fullmatch("[0-9a-f]{64}", digest) for digest in hashes)
    assert all(outcome["hashes"] == hashes for outcome in outcomes)
    assert len({outcome["held_out_loss"] for outcome in outcomes}) == 1
    # With ten classes, random guessing has a loss of ln 10 = 2.3026.
    assert 0 < outcomes[0]["held_out_loss"] < 2.0
    assert 0.2 < outcomes[0]["accuracy"] <= 1


@pytest.mark.table("commands", in_ci=["frogzmq"])
@pytest.mark.integration
@pytest.mark.parametrize("backend", ["gloo", "frogzmq"])
def test_allreduce_sums_on_every_rank(backend: str) -> None:
    lines = allreduce(RankLayout(2, 1), "--backend", backend)
    assert [line.split(",")[0] for line in lines] == [f"rank {r}/2: 100003 elements" for r in range(2)]
    assert all("sum 3.0 ok" in line for line in lines)


@pytest.fixture(scope="module")
def gloo_outcome(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    outcomes = train(tmp_path_factory.mktemp("gloo"), RankLayout(4, 2), "--backend", "gloo")
    check_ranks_agree(outcomes)
    return outcomes[0]


@pytest.mark.slow
@pytest.mark.parametrize("view", ["--bucket-view", "--no-bucket-view"])
@pytest.mark.soak
def test_training_over_frogzmq_equals_gloo(tmp_path: Path, gloo_outcome: dict[str, Any], view: str) -> None:
    outcomes = train(tmp_path, RankLayout(4, 2), "--backend", "frogzmq", view)
    check_ranks_agree(outcomes)
    assert outcomes[0]["backend"] == "frogzmq"
    assert outcomes[0]["bucket_view"] is (view == "--bucket-view")
    assert outcomes[0]["held_out_loss"] == pytest.approx(gloo_outcome["held_out_loss"], abs=1e-4)
    assert outcomes[0]["steps"] == gloo_outcome["steps"] == 36


@pytest.mark.soak
def test_training_on_different_processors_ends_with_identical_parameters(tmp_path: Path) -> None:
    """Rank 1 runs torch's kernels without vector instructions, so its optimizer rounds differently."""
    script = tmp_path / "different_processors.py"
    script.write_text(
        "import os, runpy\n"
        "if os.environ['RANK'] == '1':\n"
        "    os.environ['ATEN_CPU_CAPABILITY'] = 'default'\n"
        f"runpy.run_path({str(EXAMPLES / 'train_ddp.py')!r}, run_name='__main__')\n"
    )
    check_ranks_agree(train(tmp_path, RankLayout(2, 2), script=script))


@pytest.mark.soak
def test_training_with_file_rendezvous(tmp_path: Path) -> None:
    outcomes = train(
        tmp_path, RankLayout(2, 1), "--backend", "gloo", "--init", f"file://{tmp_path}/rendezvous"
    )
    check_ranks_agree(outcomes)
    assert [outcome["rank"] for outcome in outcomes] == [0, 1]


@pytest.mark.table("commands")
@pytest.mark.integration
def test_training_without_a_launcher_explains_how_to_start_it() -> None:
    env = {name: value for name, value in os.environ.items() if name not in ("RANK", "WORLD_SIZE")}
    env["OMP_NUM_THREADS"] = "1"
    command = [sys.executable, str(EXAMPLES / "train_ddp.py")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False, env=env)
    assert done.returncode == 2
    assert "RANK and WORLD_SIZE must be set for each rank. Start this script with torchrun." in done.stderr


@pytest.mark.table("commands")
@pytest.mark.integration
def test_pipeline_losses_equal_those_of_a_single_process() -> None:
    import torch

    script = str(EXAMPLES / "pipeline.py")
    layout = RankLayout(3, 1)  # a first, a middle and a last stage
    lines: list[str] = []
    with Ranks(layout, [sys.executable, script], on_line=lambda rank, line: lines.append(line)) as ranks:
        ranks.wait(DEADLINE_S)
    losses = [float(line.split()[-1]) for line in lines if line.startswith("step ")]

    example = runpy.run_path(script)
    model = torch.nn.Sequential(*(example["make_stage"](index) for index in range(layout.ranks)))
    optimizer = torch.optim.Adam(model.parameters(), lr=example["LEARNING_RATE"])
    expected = []
    for step in range(1, example["STEPS"] + 1):
        inputs, targets = example["make_batch"](step)
        loss = torch.nn.functional.mse_loss(model(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        expected.append(loss.item())
    assert losses == pytest.approx(expected, abs=1e-4)
    assert losses[-1] < losses[0]


def test_allreduce_is_short_enough_to_read() -> None:
    assert len((EXAMPLES / "allreduce.py").read_text().splitlines()) < 60


@pytest.mark.soak
def test_variants_example_reports_used_and_skipped_contributions() -> None:
    lines: list[str] = []
    command = [
        sys.executable,
        str(EXAMPLES / "variants.py"),
        "--steps",
        "24",
        "--slow",
        "0.02",
        "--every",
        "8",
    ]
    with Ranks(RankLayout(2, 1), command, on_line=lambda rank, line: lines.append(line)) as ranks:
        ranks.wait(DEADLINE_S)
    assert not [line for line in lines if "warning" in line.lower()]
    rows = {line.split(" ")[0]: line for line in lines}
    assert "24 steps" in rows["fresh_only"]
    assert rows["every_k(4)"].endswith("24 steps: 48 contributions used (100.0%), 0 skipped")
    assert rows["DiLoCo(8)"].endswith("3 steps: 6 contributions used (100.0%), 0 skipped")
    for name in ("DDP", "fresh_only", "every_k(4)", "quantized", "DiLoCo(8)"):
        figures = re.search(r" s +(\d\.\d+) +(\d\.\d+)  ", rows[name])
        assert figures is not None, rows[name]
        assert 0 < float(figures[1]) < 2.5
