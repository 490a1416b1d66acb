"""The disk of the runtime folder is full: whoever needs a peer is told so in a line, and which disk it is."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.fleet import ROOT

from frogzmq.config import PeerConfig
from frogzmq.daemon.build import _build_arena

COMMANDS = """
mount -t tmpfs -o size=1m,mode=700 none "$FROGZMQ_RUNTIME_DIR"
"$0" -m frogzmq keygen
cat /dev/zero > "$FROGZMQ_RUNTIME_DIR/filler"
for command in "-m frogzmq peer" "-m frogzmq invite" "-m frogzmq.daemon" "-m frogzmq doctor"; do
    echo "== $command"; "$0" $command; echo "code $?"
done 2>&1
"""


def can_mount() -> bool:
    """Whether this user may have a small disk of its own."""
    command = ["unshare", "--mount", "sh", "-c", "mount -t tmpfs -o size=1m none /mnt"]
    try:
        return subprocess.run(command, capture_output=True, timeout=20, check=False).returncode == 0
    except (OSError, subprocess.TimeoutExpired):
        return False


@pytest.mark.skipif(not can_mount(), reason="a small disk needs root (unshare --mount)")
def test_a_full_disk_is_named_in_a_line(tmp_path: Path) -> None:
    clean = {name: text for name, text in os.environ.items() if not name.startswith("FROGZMQ_")}
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-c", COMMANDS, sys.executable],
        env=clean | {"FROGZMQ_RUNTIME_DIR": str(tmp_path), "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    peer, invite, daemon, doctor = done.stdout.split("== ")[1:]
    said = f"the disk {tmp_path} is full (0 of 1 MiB free)"
    assert (peer.count("\n"), invite.count("\n"), daemon.count("\n")) == (3, 3, 3), done.stdout
    assert all(said in text for text in (peer, invite, daemon, doctor)), done.stdout
    assert f"BAD  {said}" in doctor
    assert [text.split()[-1] for text in (peer, invite, daemon, doctor)] == ["2", "2", "1", "1"]


def test_a_missing_folder_for_the_arena_is_made_and_not_passed_over(tmp_path: Path) -> None:
    chosen = tmp_path / "not" / "yet"
    arena = _build_arena(PeerConfig(arena_dir=str(chosen)), tmp_path / "run")
    try:
        assert len(list(chosen.iterdir())) == 1
    finally:
        arena.close()
