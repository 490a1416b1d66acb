"""Tests of the campaign command: its error messages, and small campaigns in a real lab."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from frogzmq.workbench.campaign.figures import cells
from frogzmq.workbench.campaign.main import app
from frogzmq.workbench.campaign.record import Record, read_record
from frogzmq.workbench.lab.lab import unavailable_reason

SAMPLE = Path(__file__).with_name("sample.json")


def error_message(*arguments: str) -> str:
    """Run a command that must fail, and return its one-line error message."""
    result = CliRunner().invoke(app, arguments, catch_exceptions=False)
    assert (result.exit_code, result.stdout, result.stderr.count("\n")) == (2, "", 1)
    return result.stderr


@pytest.mark.parametrize(
    ("arguments", "pattern"),
    [
        (["hommes"], r"Unknown layout 'hommes'\. .*known name: buildings, gigabit, homes"),
        (["lan", "--systems", "gloo,shrad"], r"Unknown system 'shrad' for --systems \(did you mean 'shard'"),
        (["lan", "--ranks-per-host", "1,0"], "Use numbers from 1 to 16"),
        (["lan", "--bucket-view", "maybe"], "Use on, off or on,off"),
        (["lan", "--systems", "every_k", "--steps", "6"], "every_k needs a multiple of 4"),
    ],
)
def test_invalid_option_error_lists_the_allowed_values(arguments: list[str], pattern: str) -> None:
    assert re.search(pattern, error_message("run", *arguments))


@pytest.mark.parametrize(
    ("flag", "choices"), [("--training", "'digits', 'text'"), ("--cc", "'bbr', 'cubic'")]
)
def test_an_unknown_choice_is_refused_with_the_known_ones(flag: str, choices: str) -> None:
    result = CliRunner().invoke(app, ["run", "lan", flag, "other"], catch_exceptions=False)
    assert (result.exit_code, result.stdout) == (2, "")
    assert re.search(f"{flag}.*'other'.*{choices}", result.stderr)


def test_error_without_root_suggests_sudo(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert re.search(
        "A campaign needs a lab.*need root, so run the command with sudo", error_message("run", "lan")
    )


def test_error_without_torchft_explains_how_to_install_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torchft", None)
    assert "not installed. Install it with: pip install torchft" in error_message(
        "run", "lan", "--systems", "gloo,torchft"
    )


def test_report_without_matplotlib_requires_no_plots(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    monkeypatch.delitem(sys.modules, "frogzmq.workbench.campaign.plots", raising=False)
    arguments = ["report", str(SAMPLE), "--out", str(tmp_path / "report")]
    assert "`pip install 'frogzmq[report]'`, or pass --no-plots" in error_message(*arguments)
    assert not list(tmp_path.iterdir())
    result = CliRunner().invoke(app, [*arguments, "--no-plots"], catch_exceptions=False)
    assert result.output.strip() == str(tmp_path / "report" / "report.md")


def test_report_can_be_printed_as_json() -> None:
    result = CliRunner().invoke(app, ["report", str(SAMPLE), "--json"], catch_exceptions=False)
    (report,) = json.loads(result.output)
    assert report["settings"]["layout"] == "lan"
    assert report["cells"][0]["rows"][0]["system"] == "gloo"


def run_campaign(out: Path, layout: str, *arguments: str, timeout: float = 200) -> tuple[Record, str]:
    """Run a campaign, and return its record and its progress log."""
    if unavailable_reason():
        pytest.skip(unavailable_reason())
    command = [sys.executable, "-m", "frogzmq", "campaign", "run", layout, "--out", str(out), *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False)
    assert result.returncode == 0, result.stderr
    assert "| speedup vs Gloo |" in result.stdout
    return read_record(out), result.stderr


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.torch
@pytest.mark.timeout(240)
def test_small_campaign_matches_gloo_and_records_traffic(tmp_path: Path) -> None:
    layout = tmp_path / "pair.toml"
    hosts = "".join(f'[[hosts]]\nname = "{name}"\nup = "200Mbit"\ndown = "200Mbit"\n' for name in "ab")
    layout.write_text(f'delay = "150us"\n{hosts}')
    arguments = ["--systems", "gloo,auto:gloo", "--repeats", "1", "--steps", "12"]
    record, log = run_campaign(tmp_path / "record.json", str(layout), *arguments)
    assert "[2/2] auto:gloo" in log
    ((gloo, ours),) = [cell.rows for cell in cells(record)]
    assert ours.same_loss
    assert ours.as_gloo
    assert gloo.ranks_equal
    for row in (gloo, ours):  # Each machine sends all of its gradients and receives all of the other's.
        assert min(row.sent) > 12 * record.gradient_bytes
        assert min(row.received) > 12 * record.gradient_bytes
    arrivals = {(tuple(row.ranks), row.seen_by) for row in record.runs[1].arrivals}
    assert arrivals == {((rank,), machine) for rank in range(2) for machine in range(2)}


@pytest.mark.integration
@pytest.mark.netns
@pytest.mark.torch
@pytest.mark.timeout(900)
@pytest.mark.exhaustive
def test_campaign_runs_every_system(tmp_path: Path) -> None:
    systems = ["--systems", "gloo,auto,shard,faithful,shard:gloo,fresh_only,every_k"]
    arguments = ["--repeats", "1", "--steps", "8", "--bucket-view", "off"]
    record, _ = run_campaign(tmp_path / "record.json", "seattle-newyork", *arguments, *systems, timeout=850)
    (cell,) = cells(record)
    assert [row.done for row in (*cell.rows, *cell.variants)] == [1] * 7
    assert all(row.ranks_equal for row in cell.rows)
    assert len({tuple(row.hashes) for row in cell.rows[1:4]}) == 1  # All modes are bitwise identical.
    assert cell.rows[4].as_gloo
