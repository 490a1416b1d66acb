"""Tests of campaign reports. Synthetic records check the arithmetic, and a real one checks the plots."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from support.cli.campaigns import record, run

from frogzmq.workbench.campaign.figures import cells
from frogzmq.workbench.campaign.record import Record, read_record
from frogzmq.workbench.campaign.report import markdown, write_report
from frogzmq.workbench.campaign.systems import schedule

SAMPLE = Path(__file__).with_name("sample.json")


def finished_record(systems: str, **outcomes: dict[str, object]) -> Record:
    """Return a record with two runs per system. The first takes ``s`` seconds, and the second 50% longer."""
    campaign = record(systems)
    for spec in schedule(campaign.settings):
        options = dict(outcomes[spec.system])
        seconds = float(str(options.pop("s"))) * (1 + 0.5 * spec.repeat)
        campaign.runs.append(run(spec, seconds, seconds - 0.25, **options))  # type: ignore[arg-type]
    return campaign


def test_medians_speedups_and_spreads() -> None:
    (cell,) = cells(finished_record("gloo,auto,shard", gloo={"s": 4}, auto={"s": 2}, shard={"s": 8}))
    gloo, auto, shard = cell.rows
    assert (gloo.median_s, gloo.ratio, gloo.of_floor, gloo.ranks_apart_s) == (5, 1, 2.5, 0.25)
    assert (auto.median_s, auto.ratio, auto.times_s) == (2.5, 2, [2, 3])
    assert auto.band == pytest.approx(0.4)
    assert shard.ratio == 0.5
    assert gloo.sent == [2_000_000, 1_000_000]


def test_losses_are_compared_up_to_the_last_printed_digit() -> None:
    outcomes = {
        "gloo": {"s": 1, "loss": 0.1234561},
        "auto": {"s": 1, "loss": 0.1234559, "digest": "bb"},
        "shard": {"s": 1, "loss": 0.123457},
    }
    (cell,) = cells(finished_record("gloo,auto,shard", **outcomes))
    assert [row.losses for row in cell.rows] == [["0.123456"], ["0.123456"], ["0.123457"]]
    assert [row.same_loss for row in cell.rows] == [True, True, False]
    assert [row.as_gloo for row in cell.rows] == [True, False, True]


def test_ranks_with_different_parameters_are_reported() -> None:
    campaign = finished_record("gloo", gloo={"s": 1})
    campaign.runs[1].shards[1].parameter_hash = "other"
    (row,) = cells(campaign)[0].rows
    assert (row.ranks_equal, row.repeats_equal) == (False, False)
    assert "| gloo | 0.500000 |  | DIFFERENT | DIFFERENT | - |  |" in markdown([campaign], [[]])


def test_slowdowns_and_speedups_are_reported_in_the_same_format() -> None:
    text = markdown([finished_record("gloo,auto,shard", gloo={"s": 4}, auto={"s": 2}, shard={"s": 8})], [[]])
    assert "| auto | 2 | 2.50 | 2.00 to 3.00 | 40% | 2.00 | 1.25 | 0.25 |" in text
    assert "| shard | 2 | 10.00 | 8.00 to 12.00 | 40% | 0.50 | 5.00 | 0.25 |" in text


def test_failed_runs_are_listed_but_excluded_from_statistics() -> None:
    campaign = finished_record("gloo,auto", gloo={"s": 4}, auto={"s": 2})
    spec = campaign.runs[0].turn
    campaign.runs[0] = run(spec, error="a rank ended with code 1; rank 0: `no`\nspace")
    (cell,) = cells(campaign)
    assert (cell.rows[0].done, cell.rows[0].failed, cell.rows[0].median_s) == (1, 1, 6)
    text = markdown([campaign], [[]])
    assert "| gloo | 1, 1 FAILED | 6.00 |" in text
    assert (
        "- gloo, 1 rank per machine, bucket view on, repeat 1: `a rank ended with code 1; rank 0: 'no' space`"
        in text
    )
    for result in campaign.runs:
        result.error = "injected failure"
        result.shards = []
    text = markdown([campaign], [[]])
    assert "| auto | 0, 2 FAILED | - | - | - | - | - | - |" in text


def test_variants_have_a_separate_table_without_speedups() -> None:
    campaign = finished_record("gloo,fresh_only", gloo={"s": 4}, fresh_only={"s": 1, "used": 30})
    (cell,) = cells(campaign)
    assert [row.system for row in cell.rows] == ["gloo"]
    assert (cell.variants[0].ratio, cell.variants[0].of_floor) == (None, None)
    before, after = markdown([campaign], [[]]).split("### Variants")
    assert "fresh_only" not in before
    assert "| 1.25 | 1.00 to 1.50 | 0.500000 | 75.0% |" in after


def test_unfinished_campaign_is_marked_incomplete() -> None:
    campaign = finished_record("gloo,auto", gloo={"s": 4}, auto={"s": 2})
    assert "Incomplete" not in markdown([campaign], [[]])
    campaign.runs.pop()
    assert "**Incomplete: 3 of 4 runs have finished.**" in markdown([campaign], [[]])


def test_report_of_several_records_starts_with_an_overview() -> None:
    one = finished_record("gloo,auto", gloo={"s": 4}, auto={"s": 2})
    two = finished_record("gloo,shard", gloo={"s": 4}, shard={"s": 8})
    text = markdown([one, two], [[], []])
    assert "| campaign | configuration | Gloo (s) | auto speedup | shard speedup |" in text
    assert "| 5.00 | 2.00 | - |" in text
    assert "| 5.00 | - | 0.50 |" in text


@pytest.mark.integration
def test_report_of_a_recorded_campaign_has_reproducible_plots(tmp_path: Path) -> None:
    campaign = read_record(SAMPLE)
    path = write_report([campaign], tmp_path)
    text = path.read_text()
    plots = sorted(entry.name for entry in tmp_path.glob("*.svg"))
    assert plots == ["1-arrivals.svg", "1-elapsed.svg"]
    assert all(f"]({name})\n\n*" in text for name in plots), "every plot must have a caption"
    for name in campaign.settings.systems:
        assert f"| {name} | " in text
    assert "lan-2" in (tmp_path / "1-arrivals.svg").read_text()
    before = {name: (tmp_path / name).read_bytes() for name in plots}
    write_report([campaign], tmp_path)
    assert before == {name: (tmp_path / name).read_bytes() for name in plots}


def test_cells_are_json_serializable() -> None:
    campaign = read_record(SAMPLE)
    assert json.loads(json.dumps([cell.model_dump() for cell in cells(campaign)]))
