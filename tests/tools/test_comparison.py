"""`make comparison`: its arithmetic, its checks, and the tables that it has published."""

import importlib
import json
import re
import sys
from pathlib import Path

import pytest

from frogzmq.workbench.lab.emulator import LabError

ROOT = Path(__file__).parents[2]
TOOL = ROOT / "tools" / "comparison"

pytestmark = pytest.mark.linux


@pytest.fixture
def load(monkeypatch):
    monkeypatch.setattr(sys, "path", [str(TOOL), *sys.path])
    return lambda name: importlib.import_module(f"comparison_{name}")


def output_of(lab, *steps):
    """Return the output of steps that are given as (machine, number, machines, time, loss)."""
    output = lab.Output()
    for step in steps:
        output.add("step " + json.dumps(["torchrun", *step]))
    return output


@pytest.mark.parametrize(("name", "rows"), [("README.md", "SUMMARY_ROWS"), ("docs/benchmarks.md", "ROWS")])
def test_the_published_tables_follow_from_the_raw_results(load, name, rows):
    report = load("report")
    published = report.Report(TOOL / "results")
    page = (ROOT / name).read_text()
    assert published.fill(page) == page
    for row in getattr(report, rows):
        assert len(published.speedups(row)) >= 3
        assert report.with_spread(published.speedups(row)) in page


def test_the_chart_has_the_figures_of_the_benchmarks_and_of_its_description(load):
    report = load("report")
    lora, *others = [f"{speedup:.2f}" for speedup in report.Report(TOOL / "results").bars().values()]
    benchmarks = (ROOT / "docs/benchmarks.md").read_text()
    lora_section = benchmarks.partition("\n## LoRA fine-tuning")[2].partition("\n## ")[0]
    _, gloo, _, team, _ = [line.split("|")[4] for line in lora_section.splitlines() if line.startswith("| ")]
    assert (float(gloo), float(team)) == (report.LORA_GLOO_STEP_S, report.LORA_TEAM_STEP_S)
    assert all(f"| {speedup} (" in benchmarks for speedup in others)
    (description,) = re.findall(r"!\[(.*)\]\(docs/pictures/comparison.png", (ROOT / "README.md").read_text())
    assert re.findall(r"\d\.\d\d", description) == [lora, *others]


def test_a_speedup_compares_the_runs_of_one_repeat(load, tmp_path):
    results = json.loads((TOOL / "results" / "links.json").read_text())
    times = [("gloo", 4), ("frogzmq", 2), ("frogzmq", 4), ("gloo", 6), ("gloo", 3), ("frogzmq", 6)]
    results["runs"] = [{"case": "two homes", "system": system, "seconds": s} for system, s in times]
    (tmp_path / "links.json").write_text(json.dumps(results))
    table = load("report").Report(tmp_path).summary()
    assert table.splitlines()[2:] == ["| DDP on home internet | 2 | Gloo | 1.50 (0.50-2.00) |"]


@pytest.mark.parametrize(("speedup", "expected"), [(1.6, False), (1.75, True), (2.9, True), (3.1, False)])
def test_a_second_run_agrees_within_the_spread_or_the_tolerance(load, speedup, expected):
    assert load("report").agrees([0.1, speedup, 9.0], [1.9, 2.0, 3.0]) is expected


def test_repeated_steps_count_but_the_warm_up_does_not(load):
    before = [(0, 3, 3, 0, None), (0, 4, 3, 5, None), (0, 5, 3, 6, None), (2, 5, 3, 6, None)]
    after = [(0, 5, 2, 16, None), (0, 6, 2, 18, 0.5), (1, 6, 2, 18, 0.5)]
    assert output_of(load("lab"), *before, *after).timed_steps("torchrun", 3) == ([1, 10, 2], 0.5)


@pytest.mark.parametrize(
    ("steps", "message"),
    [
        ([(0, 4, 3, 0, 0.5), (1, 4, 3, 0, 0.6)], "ended with the losses"),
        ([(0, 4, 3, 0, None)], "ended with the losses"),
        ([(0, 4, 2, 0, 0.5)], "only 2 machines"),
    ],
)
def test_an_invalid_run_is_refused(load, steps, message):
    with pytest.raises(LabError, match=message):
        output_of(load("lab"), *steps).timed_steps("torchrun", 3)


@pytest.mark.integration
@pytest.mark.netns
@pytest.mark.table("commands")
@pytest.mark.timeout(600)
def test_exact_systems_train_the_same_model_and_lossy_ones_another(load):
    lab = load("lab")
    exact = ["gloo", "gloo:balanced", "frogzmq", "team"]
    systems = [*exact, "gloo:powersgd", "frogzmq:4-bit"]
    plan = lab.Plan(systems=systems, steps=6, seed=0, samples_per_s=[3000, 1000])
    runs = list(lab.measure_steps("test", lab.first_machines("gigabit", 2), plan))
    assert [run.system for run in runs if run.loss == pytest.approx(runs[0].loss, rel=1e-6)] == exact
