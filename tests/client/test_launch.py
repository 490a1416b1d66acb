"""How a rank starts its machine's peer."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from frogzmq.client import lifecycle


@pytest.mark.parametrize("written", ["~/peer.toml", "$HOME/peer.toml", "peer.toml", "{home}/peer.toml"])
def test_the_peer_finds_the_settings_that_were_meant(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: str
) -> None:
    """It runs in another folder, and no shell may have read the variable."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(lifecycle, "_started_peers", [])
    env = {"HOME": str(tmp_path), "FROGZMQ_CONFIG": written.format(home=tmp_path)}
    with mock.patch("subprocess.Popen") as popen:
        lifecycle._spawn(tmp_path, env, False)
    assert popen.call_args.kwargs["env"]["FROGZMQ_CONFIG"] == str(tmp_path / "peer.toml")
