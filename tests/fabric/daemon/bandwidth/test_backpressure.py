"""Backpressure: if the sender is much faster than the receiver, no data is lost and memory stays bounded."""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support.peers.processes import ROOT, Fleet
from support.running.waiting import DEADLINE_S

pytestmark = [pytest.mark.integration, pytest.mark.linux]

GIGABYTE = 1 << 30

RANK = """
import json, os, sys
import numpy as np
from frogzmq.fabric.client.client import Client
from frogzmq.base.types import Descriptor
from frogzmq.base.types import OpKind, ReduceOp
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member

rank, gid, small, large = int(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
client = Client(os.environ["FROGZMQ_RUNTIME_DIR"])
print(client.welcome.who.model_dump_json(), flush=True)
identities = [Identity.model_validate(row) for row in json.loads(sys.stdin.readline())]
group = client.join(JoinGroup(
    gid=gid, job="", name="default", rank=rank, size=2, timeout_s=100.0, options=GroupOptions(),
    members=[Member(rank=r, pid=1, host="test", who=identity) for r, identity in enumerate(identities)],
))

def resident(field):
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) << 10 for line in status if line.startswith(field))

sizes = [1024] * small + [262144] * large
tensors = [np.full(size, number % 997 + rank, np.float32) for number, size in enumerate(sizes)]
before = resident("VmRSS")
ops = []
for tensor in tensors:
    raw = tensor.view(np.uint8)
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", tensor.shape)
    ops.append(group.post(descriptor, raw, [raw]))
print("posted", flush=True)
sys.stdin.readline()
for op in ops:
    op.wait()
wrong = [n for n, tensor in enumerate(tensors) if not (tensor == 2 * (n % 997) + 1).all()]
print(json.dumps({"wrong": wrong[:10], "extra": resident("VmHWM") - before}), flush=True)
client.close()
"""


def start_rank(rank: int, runtime_dir: Path, gid: str, small: int, large: int) -> subprocess.Popen[str]:
    env = os.environ | {"PYTHONPATH": os.fspath(ROOT), "FROGZMQ_RUNTIME_DIR": os.fspath(runtime_dir)}
    return subprocess.Popen(
        [sys.executable, "-c", RANK, str(rank), gid, str(small), str(large)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=env,
    )


def write_line(rank: subprocess.Popen[str], line: str) -> None:
    assert rank.stdin is not None
    rank.stdin.write(line + "\n")
    rank.stdin.flush()


def read_line(rank: subprocess.Popen[str]) -> str:
    assert rank.stdout is not None
    line = rank.stdout.readline()
    assert line, "the rank has exited"
    return line


@pytest.mark.cold_start  # because the test measures memory
def test_nothing_is_lost_while_the_receiver_is_stopped(fleet: Fleet, pytestconfig: pytest.Config) -> None:
    full = pytestconfig.getoption("--repeats")
    small, large, pause_s = (10_000, 300, 10.0) if full else (1000, 40, 2.0)
    peers = [fleet.start(ready=False) for _ in range(2)]
    gid = secrets.token_hex(16)
    ranks = [start_rank(n, peer.wait_ready().runtime_dir, gid, small, large) for n, peer in enumerate(peers)]
    try:
        identities = [json.loads(read_line(rank)) for rank in ranks]
        idle_rss = peers[0].peek()["process"]["rss_bytes"]
        for rank in ranks:
            write_line(rank, json.dumps(identities))
        assert read_line(ranks[0]) == "posted\n"
        peers[1].process.send_signal(signal.SIGSTOP)
        try:
            peak_rss = 0
            deadline = time.monotonic() + pause_s
            while time.monotonic() < deadline:
                peak_rss = max(peak_rss, peers[0].peek()["process"]["rss_bytes"])
                time.sleep(0.2)
        finally:
            peers[1].process.send_signal(signal.SIGCONT)
        assert read_line(ranks[1]) == "posted\n"
        for rank in ranks:
            write_line(rank, "wait")
        reports = [json.loads(read_line(rank)) for rank in ranks]
        assert [report["wrong"] for report in reports] == [[], []]
        peak_rss = max(peak_rss, peers[0].peek()["process"]["rss_bytes"])
        print(
            f"memory overhead: rank {reports[0]['extra'] >> 20} MiB, peer {(peak_rss - idle_rss) >> 20} MiB"
        )
        assert reports[0]["extra"] + peak_rss - idle_rss < GIGABYTE
        for peer in peers:
            counters = peer.peek()["counters"]
            assert counters["drops"] == 0, counters
            assert counters["rejected_chunks"] == 0
        assert [rank.wait(DEADLINE_S) for rank in ranks] == [0, 0]
    finally:
        for rank in ranks:
            if rank.poll() is None:
                rank.kill()
            rank.communicate()
