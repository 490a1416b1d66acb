"""The options that several commands share."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from typer.testing import CliRunner

from frogzmq.cli import pairing, plan
from frogzmq.cli.main import app
from frogzmq.cli.options import read_duration
from frogzmq.fabric.config import as_seconds

VARIABLE = "FROGZMQ_RUNTIME_DIR"


@pytest.mark.parametrize("text", ["5400s", "90m", "90 min", "1.5H", "1h30m", " 1h 29m 60000ms "])
def test_all_options_and_files_read_a_duration_alike(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pairing.time, "time", lambda: 0.0)
    readers = [as_seconds, plan._parse_step_time, pairing._expiry]
    assert [read(text) for read in readers] == [read_duration("--time-limit", text)] * 3 == [5400] * 3


@pytest.mark.parametrize("has_variable", [False, True])
def test_runtime_dir_selects_the_peer_for_one_command_only(
    has_variable: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(VARIABLE, raising=False)
    if has_variable:
        monkeypatch.setenv(VARIABLE, str(tmp_path / "other"))
    before = os.environ.get(VARIABLE)
    commands = {
        "keygen --runtime-dir a": 0,
        "--runtime-dir b keygen": 0,
        "worker --runtime-dir c pause": 0,
        "worker --runtime-dir unused pause --runtime-dir d": 0,
        "store list --runtime-dir a": 0,
        "peek --runtime-dir unused --interval never": 2,
        "peer --stop --runtime-dir unused": 2,
    }
    for command, exit_code in commands.items():
        result = CliRunner().invoke(app, command.split())
        assert result.exit_code == exit_code, result.output
        assert os.environ.get(VARIABLE) == before
        assert "store" not in command or str(tmp_path / "a") in result.output
    assert sorted(path.name for path in tmp_path.iterdir()) == list("abcd")
