"""Figures and reports of records: made-up ones for the arithmetic, a recorded one for the whole."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from support.campaigns import record, run

from frogzmq.workbench.campaign.figures import cells
from frogzmq.workbench.campaign.record import Record, read_record
from frogzmq.workbench.campaign.report import markdown, write_report
from frogzmq.workbench.campaign.systems import schedule

SAMPLE = Path(__file__).with_name("sample.json")


def told(systems: str, **outcomes: dict[str, object]) -> Record:
    """Two repeats of each system: the first takes ``s`` seconds, the second half as much more."""
    whole = record(systems)
    for turn in schedule(whole.settings):
        how = dict(outcomes[turn.system])
        seconds = float(str(how.pop("s"))) * (1 + 0.5 * turn.repeat)
        whole.runs.append(run(turn, seconds, seconds - 0.25, **how))  # type: ignore[arg-type]
    return whole


def test_medians_ratios_and_bands() -> None:
    (cell,) = cells(told("gloo,auto,shard", gloo={"s": 4}, auto={"s": 2}, shard={"s": 8}))
    gloo, auto, shard = cell.rows
    assert (gloo.median_s, gloo.ratio, gloo.of_floor, gloo.ranks_apart_s) == (5, 1, 2.5, 0.25)
    assert (auto.median_s, auto.ratio, auto.times_s) == (2.5, 2, [2, 3])
    assert auto.band == pytest.approx(0.4)
    assert shard.ratio == 0.5
    assert gloo.sent == [2_000_000, 1_000_000]


def test_losses_are_equal_to_the_last_printed_digit_or_not() -> None:
    outcomes = {
        "gloo": {"s": 1, "loss": 0.1234561},
        "auto": {"s": 1, "loss": 0.1234559, "digest": "bb"},
        "shard": {"s": 1, "loss": 0.123457},
    }
    (cell,) = cells(told("gloo,auto,shard", **outcomes))
    assert [row.losses for row in cell.rows] == [["0.123456"], ["0.123456"], ["0.123457"]]
    assert [row.same_loss for row in cell.rows] == [True, True, False]
    assert [row.as_gloo for row in cell.rows] == [True, False, True]


def test_ranks_that_differ_are_told() -> None:
    whole = told("gloo", gloo={"s": 1})
    whole.runs[1].shards[1].parameter_hash = "other"
    (row,) = cells(whole)[0].rows
    assert (row.ranks_equal, row.repeats_equal) == (False, False)
    assert "| gloo | 0.500000 |  | DIFFERENT | DIFFERENT | - |  |" in markdown([whole], [[]])


def test_a_loss_is_printed_as_plainly_as_a_win() -> None:
    text = markdown([told("gloo,auto,shard", gloo={"s": 4}, auto={"s": 2}, shard={"s": 8})], [[]])
    assert "| auto | 2 | 2.50 | 2.00 to 3.00 | 40% | 2.00 | 1.25 | 0.25 |" in text
    assert "| shard | 2 | 10.00 | 8.00 to 12.00 | 40% | 0.50 | 5.00 | 0.25 |" in text


def test_failed_runs_are_neither_counted_nor_dropped() -> None:
    whole = told("gloo,auto", gloo={"s": 4}, auto={"s": 2})
    turn = whole.runs[0].turn
    whole.runs[0] = run(turn, error="a rank ended with code 1; rank 0: `no`\nroom")
    (cell,) = cells(whole)
    assert (cell.rows[0].done, cell.rows[0].failed, cell.rows[0].median_s) == (1, 1, 6)
    text = markdown([whole], [[]])
    assert "| gloo | 1, 1 FAILED | 6.00 |" in text
    assert (
        "- gloo, 1 rank per machine, bucket view on, repeat 1: `a rank ended with code 1; rank 0: 'no' room`"
        in text
    )
    for each in whole.runs:
        each.error = "burnt"
        each.shards = []
    text = markdown([whole], [[]])
    assert "| auto | 0, 2 FAILED | - | - | - | - | - | - |" in text


def test_variants_have_a_table_of_their_own_and_no_ratio() -> None:
    whole = told("gloo,fresh_only", gloo={"s": 4}, fresh_only={"s": 1, "used": 30})
    (cell,) = cells(whole)
    assert [row.system for row in cell.rows] == ["gloo"]
    assert (cell.variants[0].ratio, cell.variants[0].of_floor) == (None, None)
    before, after = markdown([whole], [[]]).split("### Variants")
    assert "fresh_only" not in before
    assert "| 1.25 | 1.00 to 1.50 | 0.500000 | 75.0% |" in after


def test_an_unfinished_campaign_says_so() -> None:
    whole = told("gloo,auto", gloo={"s": 4}, auto={"s": 2})
    assert "Not finished" not in markdown([whole], [[]])
    whole.runs.pop()
    assert "**Not finished: 3 of 4 runs.**" in markdown([whole], [[]])


def test_several_records_begin_with_an_overview() -> None:
    one = told("gloo,auto", gloo={"s": 4}, auto={"s": 2})
    two = told("gloo,shard", gloo={"s": 4}, shard={"s": 8})
    text = markdown([one, two], [[], []])
    assert "| campaign | cell | Gloo, s | Gloo by auto | Gloo by shard |" in text
    assert "| 5.00 | 2.00 | - |" in text
    assert "| 5.00 | - | 0.50 |" in text


def test_the_report_of_a_recorded_campaign(tmp_path: Path) -> None:
    whole = read_record(SAMPLE)
    path = write_report([whole], tmp_path)
    text = path.read_text()
    pictures = sorted(entry.name for entry in tmp_path.glob("*.svg"))
    assert pictures == ["1-arrivals.svg", "1-elapsed.svg"], "single runs have no spread"
    assert all(f"]({name})\n\n*" in text for name in pictures), "each has a caption"
    twice = whole.model_copy(update={"runs": whole.runs * 2})
    assert "](1-spread.svg)" in write_report([twice], tmp_path / "twice").read_text()
    for name in whole.settings.systems:
        assert f"| {name} | " in text
    assert "lan-2" in (tmp_path / "1-arrivals.svg").read_text()
    before = {name: (tmp_path / name).read_bytes() for name in pictures}
    write_report([whole], tmp_path)
    assert before == {name: (tmp_path / name).read_bytes() for name in pictures}


def test_figures_are_plain_json() -> None:
    whole = read_record(SAMPLE)
    assert json.loads(json.dumps([cell.model_dump() for cell in cells(whole)]))
