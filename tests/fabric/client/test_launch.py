"""How a rank starts its machine's peer."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from frogzmq.fabric.client import lifecycle


@pytest.mark.parametrize("config_path", ["~/peer.toml", "$HOME/peer.toml", "peer.toml", "{home}/peer.toml"])
def test_config_path_is_expanded_and_made_absolute_for_the_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, config_path: str
) -> None:
    """The peer runs in another directory, and the variable may not have been expanded by a shell."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(lifecycle, "_started_peers", [])
    env = {"HOME": str(tmp_path), "FROGZMQ_CONFIG": config_path.format(home=tmp_path)}
    with mock.patch("subprocess.Popen") as popen:
        lifecycle._spawn(tmp_path, env, False)
    assert popen.call_args.kwargs["env"]["FROGZMQ_CONFIG"] == str(tmp_path / "peer.toml")
