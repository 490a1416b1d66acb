"""The arena works with a container's 64 MB or 16 MB /dev/shm, with one warning and without SIGBUS."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import sys
from pathlib import Path
import numpy as np
from frogzmq.fabric.memory.arena import Arena
from frogzmq.fabric.memory.client import ArenaMap
from frogzmq.fabric.memory.arena import arena_directories

shm, fallback, filled = Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3])
if filled:
    (shm / "other").write_bytes(bytes(filled))
warnings = []
arena = Arena(arena_directories(fallback, shm)[0], fallback=fallback, warn=warnings.append)
ranks = [ArenaMap(arena.paths) for _ in range(2)]
size = 256 << 20
for step in range(3):
    extents = [arena.lease(f"rank{i}", size) for i in range(2)]
    for rank, extent in enumerate(extents):
        region = ranks[rank].view(*extent)
        region[:] = rank + step  # This touches every page, so an unallocated page would cause SIGBUS.
    total = arena.view(*extents[0])
    np.add(total, arena.view(*extents[1]), out=total)
    for rank in ranks:
        assert (rank.view(*extents[0])[::4096] == 1 + 2 * step).all()
    small = arena.lease("peer", 1 << 20)
    arena.view(*small)[:] = 1
    for extent in [*extents, small]:
        arena.release(extent)
if len(sys.argv) > 4:  # Simulate another program that fills the file system while the arena is in use.
    with open(shm / "late", "wb") as file:
        try:
            while True:
                file.write(bytes(1 << 16))
                file.flush()
        except OSError:
            pass
    blocks = [arena.lease("late", 1 << 20) for _ in range(12)]
    for block in blocks:
        arena.view(*block)[:] = 2
print(len(warnings), arena.usage()["places"], flush=True)
print(*warnings)
arena.close()
leftovers = [p.name for p in shm.iterdir() if p.name.startswith("frogzmq")]
assert not leftovers, leftovers
"""


def can_mount() -> bool:
    if os.getuid() != 0 or not shutil.which("unshare"):
        return False
    process = subprocess.run(
        ["unshare", "-m", "sh", "-c", "mount -t tmpfs -o size=1m tmpfs /mnt"],
        check=False,
        capture_output=True,
        timeout=30,
    )
    return process.returncode == 0


pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(not can_mount(), reason="needs root and a private mount namespace (unshare -m)"),
]


@pytest.mark.parametrize(
    ("size", "filled", "fill_later"),
    [("64m", 0, ""), ("16m", 0, ""), ("16m", 16 << 20, ""), ("16m", 0, "late")],
)
def test_arena_falls_back_to_disk_if_shared_memory_is_small_or_full(
    tmp_path: Path, size: str, filled: int, fill_later: str
) -> None:
    shm = tmp_path / "shm"
    fallback = tmp_path / "fallback"
    shm.mkdir()
    mount_command = f'mount -t tmpfs -o size={size} tmpfs "{shm}" && exec "$@"'
    process = subprocess.run(
        [
            "unshare",
            "-m",
            "sh",
            "-c",
            mount_command,
            "sh",
            sys.executable,
            "-c",
            SCRIPT,
            str(shm),
            str(fallback),
            str(filled),
            *([fill_later] if fill_later else []),
        ],
        check=False,
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert process.returncode == 0, f"exit {process.returncode}\n{process.stdout}\n{process.stderr}"
    summary, warning = process.stdout.splitlines()
    assert summary.startswith("1 "), process.stdout
    assert str(shm) in warning
    assert str(fallback) in warning
    assert not fallback.exists(), "segments and their directory are removed at close"
