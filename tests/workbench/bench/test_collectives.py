"""Tests of the collectives benchmark: independently computed expected results, reports, and full runs."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
import typer
from rich.console import Console
from typer.testing import CliRunner

from frogzmq.fabric.wire.blocks import split_blocks
from frogzmq.workbench.bench.launch import LayoutResult
from frogzmq.workbench.bench.main import app, check_divisible, make_spec
from frogzmq.workbench.bench.measure import BackendStats
from frogzmq.workbench.bench.report import as_json, layout_table
from frogzmq.workbench.bench.spec import COLLECTIVES, TENSOR_EXTENTS, RankLayout, tensor_bytes

UNIT = 2.0**-20
COLLECTIVE_NAMES = (
    "all_reduce",
    "broadcast",
    "reduce",
    "all_gather",
    "gather",
    "scatter",
    "reduce_scatter",
    "all_to_all",
)


def test_collectives_option_defaults_to_eight_collectives_at_64_mib() -> None:
    spec = make_spec("", 8.0, "gloo,frogzmq", collectives=True)
    assert spec.collectives == COLLECTIVES == COLLECTIVE_NAMES
    assert spec.cells() == [(name, 64 << 20) for name in COLLECTIVE_NAMES]
    assert make_spec("4,4k", 8.0, "gloo,frogzmq").cells() == [("all_reduce", 4), ("all_reduce", 4096)]


def test_size_that_does_not_split_evenly_across_ranks_is_rejected() -> None:
    spec = make_spec("48,36", 1.0, "gloo,frogzmq", collectives=True)
    check_divisible(spec, [RankLayout(3, 1)])
    with pytest.raises(typer.BadParameter, match=r"36 bytes .* 4 ranks.*multiple of 16") as caught:
        check_divisible(spec, [RankLayout(3, 1), RankLayout(4, 1)])
    assert caught.value.param_hint == "--sizes"
    check_divisible(make_spec("36", 1.0, "gloo,frogzmq"), [RankLayout(4, 1)])


def test_command_rejects_an_indivisible_size_before_starting_ranks() -> None:
    result = CliRunner().invoke(app, ["--collectives", "--sizes", "4"], env={"COLUMNS": "200"})
    assert result.exit_code == 2
    assert "multiple of 16" in result.output


@pytest.mark.parametrize(
    ("collective", "expected_bytes"),
    [
        ("all_reduce", 600),
        ("broadcast", 600),
        ("all_gather", 700),
        ("gather", 500),
        ("scatter", 500),
        ("reduce_scatter", 700),
        ("all_to_all", 900),
    ],
)
def test_tensor_bytes_counts_inputs_outputs_and_references(collective: str, expected_bytes: int) -> None:
    assert tensor_bytes(collective, 100, 3) == expected_bytes


def make_result(sizes: tuple[int, ...], collectives: tuple[str, ...]) -> LayoutResult:
    cells = {
        (name, nbytes): [
            BackendStats(label, nbytes, 4, seconds, 0.5, 2.0, 1.0, 1.0, [0.0], None, collective=name)
            for label, seconds in (("gloo", 1.0), ("frogzmq", 0.5))
        ]
        for nbytes in sizes
        for name in collectives
    }
    return LayoutResult(RankLayout(4, 1), cells=cells)


def table_lines(result: LayoutResult) -> list[str]:
    console = Console(width=120)
    with console.capture() as captured:
        console.print(layout_table(result))
    return captured.get().splitlines()


def test_table_lists_collectives_and_shows_a_single_size_in_its_title() -> None:
    lines = table_lines(make_result((64 << 20,), COLLECTIVE_NAMES))
    assert lines[0].startswith("collectives of 64 MiB, 4 ranks on 1 peer")
    assert [
        name for name in COLLECTIVE_NAMES if any(line.split()[:2] == [name, "gloo"] for line in lines)
    ] == list(COLLECTIVE_NAMES)
    lines = table_lines(make_result((4, 4096), ("all_reduce",)))
    assert lines[0].startswith("all_reduce, 4 ranks on 1 peer")
    assert [line.split()[:3] for line in lines if "gloo" in line] == [
        ["4", "B", "gloo"],
        ["4", "KiB", "gloo"],
    ]


def test_json_report_names_the_collective_of_each_cell() -> None:
    spec = make_spec("4k", 1.0, "gloo,frogzmq", collectives=True)
    report = as_json(spec, [make_result((4096,), COLLECTIVE_NAMES)], 1.0)
    cells = report["layouts"][0]["cells"]
    assert [(cell["collective"], cell["nbytes"], cell["ratio"]) for cell in cells] == [
        (name, 4096, 2.0) for name in COLLECTIVE_NAMES
    ]
    assert [figures["collective"] for figures in cells[1]["figures"]] == ["broadcast"] * 2


@pytest.mark.torch
@pytest.mark.parametrize(
    ("collective", "rank", "expected"),
    [
        ("all_reduce", 1, [18, 36, 54, 72, 90, 108]),  # The first run multiplies by 6, and the second by 3.
        ("broadcast", 1, [1, 2, 3, 4, 5, 6]),
        ("reduce", 0, [6, 12, 18, 24, 30, 36]),
        ("reduce", 1, None),
        ("all_gather", 2, [1, 2, 2, 4, 3, 6]),
        ("gather", 0, [1, 2, 2, 4, 3, 6]),
        ("gather", 1, None),
        ("scatter", 1, [3, 4]),
        ("reduce_scatter", 2, [30, 36]),
        ("all_to_all", 1, [3, 4, 6, 8, 9, 12]),
    ],
)
def test_check_accepts_only_the_expected_output(
    collective: str, rank: int, expected: list[int] | None
) -> None:
    import torch

    from frogzmq.workbench.bench.collectives import CollectiveCase

    case = CollectiveCase(collective, 24, rank, 3)
    case.fill()
    runs = 1 if case.clobbers_inputs else 2
    if expected is None:
        assert case.expected_outputs(runs) == []
        return
    case.output.copy_(torch.tensor(expected) * UNIT)
    case.check("x", runs)
    for index in range(len(expected)):
        correct = case.output[index].clone()
        for wrong in (correct + UNIT, float("nan")):
            case.output[index] = wrong
            with pytest.raises(
                RuntimeError,
                match=rf"x returned a wrong result for {collective} of 24 bytes .* element {index} ",
            ):
                case.check("x", runs)
        case.output[index] = correct


@pytest.mark.torch
@pytest.mark.parametrize("collective", COLLECTIVE_NAMES)
def test_check_rejects_outputs_that_were_never_written(collective: str) -> None:
    from frogzmq.workbench.bench.collectives import CollectiveCase

    case = CollectiveCase(collective, 32, 1 if collective == "broadcast" else 0, 2)
    case.fill()
    with pytest.raises(RuntimeError, match="wrong result for .* on rank"):
        case.check("x", 1)
    assert (case.output is case.input) == (TENSOR_EXTENTS[collective][1].name == "IN_PLACE")


@pytest.mark.soak
@pytest.mark.torch
@pytest.mark.timeout(120)
def test_full_run_measures_every_collective_on_both_backends(tmp_path: Path) -> None:
    out = tmp_path / "bench.json"
    command = [
        sys.executable,
        "-m",
        "frogzmq",
        "bench",
        "--collectives",
        "--seconds",
        "0.2",
        "--sizes",
        "192k",
    ]
    command += ["--ranks", "3", "--peers", "2", "--json", str(out)]
    process = subprocess.run(command, capture_output=True, text=True, timeout=110, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    report = json.loads(out.read_text())
    (layout,) = report["layouts"]
    assert [(cell["collective"], cell["nbytes"]) for cell in layout["cells"]] == [
        (n, 192 << 10) for n in COLLECTIVE_NAMES
    ]
    for cell in layout["cells"]:
        assert [figures["label"] for figures in cell["figures"]] == ["gloo", "frogzmq"]
        assert all(figures["count"] >= 2 and figures["median_s"] > 0 for figures in cell["figures"])
    # Ranks 0 and 1 share a machine. It sends the root's tensor to the other machine once, not once per rank.
    broadcast = layout["cells"][1]["figures"][1]["sent_per_op"]
    assert 192 << 10 <= broadcast[0] < 1.1 * (192 << 10)


def test_ddp_option_measures_only_ddp_and_conflicts_with_collectives() -> None:
    spec = make_spec("", 8.0, "gloo,frogzmq", ddp=True)
    assert spec.cells() == [("ddp", 40 << 20)]
    check_divisible(make_spec("4", 8.0, "gloo,frogzmq", ddp=True), [RankLayout(4, 1)])
    result = CliRunner().invoke(app, ["--collectives", "--ddp"], env={"COLUMNS": "200"})
    assert result.exit_code == 2
    assert "--collectives" in result.output


@pytest.mark.torch
@pytest.mark.timeout(120)
@pytest.mark.soak
def test_full_run_times_and_checks_ddp_steps(tmp_path: Path) -> None:
    out = tmp_path / "bench.json"
    command = [sys.executable, "-m", "frogzmq", "bench", "--ddp", "--seconds", "0.2"]
    command += ["--sizes", "5M", "--ranks", "2", "--json", str(out)]
    process = subprocess.run(command, capture_output=True, text=True, timeout=110, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    (cell,) = json.loads(out.read_text())["layouts"][0]["cells"]
    assert (cell["collective"], cell["nbytes"]) == ("ddp", 5 << 20)
    assert all(figures["count"] >= 2 and figures["median_s"] > 0 for figures in cell["figures"])


@pytest.mark.torch
@pytest.mark.parametrize("collective", ["broadcast", "all_gather"])
def test_no_block_is_sent_twice(collective: str) -> None:
    from frogzmq.workbench.bench.collectives import CollectiveCase

    blocks = []
    for nbytes in (2 << 20, 4 << 20):
        case = CollectiveCase(collective, nbytes, 0, 2)
        for _ in range(2):
            case.fill()
            case.prepare()
            blocks += map(bytes, split_blocks(memoryview(case.input.numpy().tobytes())))
    assert len(set(blocks)) == len(blocks)
