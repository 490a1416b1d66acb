"""The command: its errors, and one small campaign in a real lab."""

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


def refused(*words: str) -> str:
    """The one line with which a command says what it could not do."""
    done = CliRunner().invoke(app, words, catch_exceptions=False)
    assert (done.exit_code, done.stdout, done.stderr.count("\n")) == (2, "", 1)
    return done.stderr


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (["hommes"], "no layout is called 'hommes'; known: gigabit, homes"),
        (["lan", "--training", "images"], "--training: 'images' is not known; allowed: digits, text"),
        (["lan", "--systems", "gloo,shrad"], "'shrad' is not known .did you mean 'shard'"),
        (["lan", "--ranks-per-host", "1,0"], "write 1 to 16"),
        (["lan", "--bucket-view", "maybe"], "write on, off or on,off"),
        (["lan", "--cc", "reno"], "allowed: bbr, cubic"),
        (["lan", "--systems", "every_k", "--steps", "6"], "every_k needs a multiple of 4"),
    ],
)
def test_wrong_options_say_what_is_allowed(words: list[str], why: str) -> None:
    assert re.search(why, refused("run", *words))


def test_without_root_it_says_how(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert re.search("a campaign needs a lab.*need root; run it with sudo", refused("run", "lan"))


def test_without_torchft_it_says_how(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torchft", None)
    assert "not installed: pip install torchft" in refused("run", "lan", "--systems", "gloo,torchft")


def test_without_matplotlib_it_says_how(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    monkeypatch.delitem(sys.modules, "frogzmq.workbench.campaign.plots", raising=False)
    words = ["report", str(SAMPLE), "--out", str(tmp_path / "report")]
    assert "pip install 'frogzmq[report]'; or leave them out with --no-plots" in refused(*words)
    assert not list(tmp_path.iterdir())
    done = CliRunner().invoke(app, [*words, "--no-plots"], catch_exceptions=False)
    assert done.output.strip() == str(tmp_path / "report" / "report.md")


def test_figures_as_json() -> None:
    done = CliRunner().invoke(app, ["report", str(SAMPLE), "--json"], catch_exceptions=False)
    (told,) = json.loads(done.output)
    assert told["settings"]["layout"] == "lan"
    assert told["cells"][0]["rows"][0]["system"] == "gloo"


def campaign(out: Path, layout: str, *words: str, timeout: float = 200) -> tuple[Record, str]:
    """The record, and what the command said while it ran."""
    if unavailable_reason():
        pytest.skip(unavailable_reason())
    command = [sys.executable, "-m", "frogzmq", "campaign", "run", layout, "--out", str(out), *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False)
    assert done.returncode == 0, done.stderr
    return read_record(out), done.stderr


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.torch
@pytest.mark.timeout(240)
def test_a_small_campaign(tmp_path: Path) -> None:
    layout = tmp_path / "pair.toml"
    hosts = "".join(f'[[hosts]]\nname = "{name}"\nup = "200Mbit"\ndown = "200Mbit"\n' for name in "ab")
    layout.write_text(f'delay = "150us"\n{hosts}')
    words = ["--systems", "gloo,auto:gloo", "--repeats", "1", "--steps", "12"]
    whole, said = campaign(tmp_path / "record.json", str(layout), *words)
    assert "[2/2] auto:gloo" in said
    ((gloo, ours),) = [cell.rows for cell in cells(whole)]
    assert ours.same_loss
    assert ours.as_gloo
    assert gloo.ranks_equal
    for row in (gloo, ours):  # each gives all its gradients away, and gets all of the other's
        assert min(row.sent) > 12 * whole.gradient_bytes
        assert min(row.received) > 12 * whole.gradient_bytes
    arrivals = {(tuple(row.ranks), row.seen_by) for row in whole.runs[1].arrivals}
    assert arrivals == {((rank,), machine) for rank in range(2) for machine in range(2)}


@pytest.mark.netns
@pytest.mark.torch
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("exhaustive")
def test_a_campaign_of_every_system(tmp_path: Path) -> None:
    systems = ["--systems", "gloo,auto,shard,faithful,shard:gloo,fresh_only,every_k"]
    words = ["--repeats", "1", "--steps", "8", "--bucket-view", "off"]
    whole, _ = campaign(tmp_path / "record.json", "seattle-newyork", *words, *systems, timeout=850)
    (cell,) = cells(whole)
    assert [row.done for row in (*cell.rows, *cell.variants)] == [1] * 7
    assert all(row.ranks_equal for row in cell.rows)
    assert len({tuple(row.hashes) for row in cell.rows[1:4]}) == 1  # every mode gives the same bits
    assert cell.rows[4].as_gloo
