"""If the runtime directory's disk is full, commands that need a peer print one line that names the disk."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.peers.processes import ROOT

from frogzmq.fabric.config import PeerConfig
from frogzmq.fabric.daemon.build import _build_arena

COMMANDS = """
mount -t tmpfs -o size=1m,mode=700 none "$FROGZMQ_RUNTIME_DIR"
"$0" -m frogzmq keygen
cat /dev/zero > "$FROGZMQ_RUNTIME_DIR/filler"
for command in "-m frogzmq peer" "-m frogzmq invite" "-m frogzmq.fabric.daemon" "-m frogzmq doctor"; do
    echo "== $command"; "$0" $command; echo "code $?"
done 2>&1
"""


def can_mount() -> bool:
    """Return whether this user can mount a tmpfs in a private mount namespace."""
    command = ["unshare", "--mount", "sh", "-c", "mount -t tmpfs -o size=1m none /mnt"]
    try:
        return subprocess.run(command, capture_output=True, timeout=20, check=False).returncode == 0
    except (OSError, subprocess.TimeoutExpired):
        return False


@pytest.mark.integration
@pytest.mark.skipif(not can_mount(), reason="mounting a tmpfs needs root (unshare --mount)")
def test_full_disk_is_named_in_a_one_line_error(tmp_path: Path) -> None:
    inherited_env = {name: text for name, text in os.environ.items() if not name.startswith("FROGZMQ_")}
    result = subprocess.run(
        ["unshare", "--mount", "sh", "-c", COMMANDS, sys.executable],
        env=inherited_env | {"FROGZMQ_RUNTIME_DIR": str(tmp_path), "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    peer, invite, daemon, doctor = result.stdout.split("== ")[1:]
    expected = f"the disk {tmp_path} is full (0 of 1 MiB free)"
    assert (peer.count("\n"), invite.count("\n"), daemon.count("\n")) == (3, 3, 3), result.stdout
    assert all(expected in text for text in (peer, invite, daemon, doctor)), result.stdout
    assert f"BAD  No peer can start: {expected}" in doctor
    assert [text.split()[-1] for text in (peer, invite, daemon, doctor)] == ["2", "2", "1", "1"]


def test_missing_arena_directory_is_created_instead_of_skipped(tmp_path: Path) -> None:
    arena_dir = tmp_path / "not" / "yet"
    arena = _build_arena(PeerConfig(arena_dir=str(arena_dir)), tmp_path / "run")
    try:
        assert len(list(arena_dir.iterdir())) == 1
    finally:
        arena.close()
