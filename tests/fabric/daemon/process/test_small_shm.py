"""A peer and its ranks work, with one warning, if /dev/shm has only 16 or 64 MB, as in containers."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.peers.processes import ROOT

from frogzmq.base.platform import PORTABLE

pytestmark = pytest.mark.integration

SCRIPT = """
import os, sys, threading
from pathlib import Path
import numpy as np
from support.peers.processes import Fleet
from frogzmq.fabric.client.client import Client
from frogzmq.base.types import Descriptor
from frogzmq.base.types import OpKind, ReduceOp
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member

COUNT = 64 << 20  # 256 MiB of float32
descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (COUNT,))
shm = os.statvfs("/dev/shm")
print("capacity", shm.f_blocks * shm.f_frsize, flush=True)
failures = []
base = np.resize(np.arange(1000, dtype=np.float32), COUNT)

def rank(number, client, members):
    try:
        group = client.join(JoinGroup(
            gid="ab" * 16, job="", name="default", rank=number, size=2, timeout_s=100.0,
            options=GroupOptions(), members=members,
        ))
        tensor = np.empty(COUNT, np.float32)
        for step in range(3):
            np.add(base, number + step, out=tensor)
            raw = tensor.view(np.uint8)
            group.post(descriptor, raw, [raw]).wait()
            assert np.array_equal(tensor, 2 * base + (1 + 2 * step)), (number, step)
    except BaseException as error:
        failures.append(repr(error))

with Fleet(Path(sys.argv[1])) as fleet:
    peer = fleet.start()
    clients = [Client(peer.runtime_dir) for _ in range(2)]
    members = [Member(rank=r, pid=os.getpid(), host="test", who=c.welcome.who) for r, c in enumerate(clients)]
    threads = [threading.Thread(target=rank, args=(r, c, members)) for r, c in enumerate(clients)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    arena = peer.peek()["arena"]
    for client in clients:
        client.close()
    print("failures", failures, flush=True)
    print("warnings", peer.text().count("WARNING"), flush=True)
    print("arena", arena, flush=True)
print("leftovers", os.listdir("/dev/shm"), flush=True)
"""


def can_mount() -> bool:
    """Return whether this user can mount a private /dev/shm."""
    try:
        result = subprocess.run(
            ["unshare", "--mount", "sh", "-c", "mount -t tmpfs -o size=1m none /dev/shm"],
            capture_output=True,
            timeout=20,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return False
    return result.returncode == 0


@pytest.mark.skipif(PORTABLE, reason="the portable implementation does not use /dev/shm")
@pytest.mark.skipif(not can_mount(), reason="a private /dev/shm needs root (unshare --mount)")
@pytest.mark.parametrize("megabytes", [16, pytest.param(64, marks=pytest.mark.slow)])
def test_two_ranks_reduce_256_mb_with_tiny_shared_memory(tmp_path: Path, megabytes: int) -> None:
    mount = f"mount -t tmpfs -o size={megabytes}m none /dev/shm"
    env = os.environ | {"PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'tests'}"}
    result = subprocess.run(
        [
            "unshare",
            "--mount",
            "--propagation",
            "private",
            "sh",
            "-c",
            f'{mount} && exec "$@"',
            "sh",
            sys.executable,
            "-c",
            SCRIPT,
            os.fspath(tmp_path),
        ],
        capture_output=True,
        text=True,
        env=env,
        timeout=110,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert f"capacity {megabytes << 20}" in result.stdout
    assert "failures []" in result.stdout, result.stdout
    assert "warnings 1\n" in result.stdout, result.stdout
    assert "leftovers []" in result.stdout, result.stdout
