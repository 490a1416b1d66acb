"""Commands refuse an unsupported system or an invalid FROGZMQ_PLATFORM with a single line."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from frogzmq.base import platform
from frogzmq.cli.main import app
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.client import Client
from frogzmq.workbench.lab import lab


@pytest.mark.parametrize(("command", "advice"), [("service", "frogzmq peer"), ("lab", "WSL 2")])
def test_a_linux_command_suggests_an_alternative(
    command: str, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(platform, "IS_LINUX", False)
    result = CliRunner().invoke(app, [command, "--help"])
    assert result.exit_code == 2
    (line,) = result.output.splitlines()
    assert f"`frogzmq {command}` needs Linux" in line
    assert advice in line


def test_a_campaign_learns_that_the_lab_needs_linux(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lab, "IS_LINUX", False)
    assert "needs Linux" in lab.unavailable_reason()


@pytest.mark.integration
@pytest.mark.parametrize("arguments", [("frogzmq", "peers"), ("frogzmq.fabric.daemon",)])
def test_an_invalid_platform_is_a_one_line_error(arguments: tuple[str, ...], tmp_path: Path) -> None:
    env = {**os.environ, "FROGZMQ_PLATFORM": "beos", "FROGZMQ_RUNTIME_DIR": str(tmp_path)}
    result = subprocess.run(
        [sys.executable, "-m", *arguments], env=env, capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode
    (line,) = result.stderr.splitlines()
    assert "FROGZMQ_PLATFORM is 'beos'" in line


def test_a_client_rejects_an_invalid_platform(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "_REQUESTED_NAME", "beos")
    with pytest.raises(ConfigError, match="FROGZMQ_PLATFORM"):
        Client(tmp_path)
