"""A fast LAN and a slow VPN between two machines, and a job that meets at the VPN's address."""

from __future__ import annotations

import json
import os
import sys
import threading
import time

import pytest

from frogzmq.workbench.lab.emulator import Emulator
from frogzmq.workbench.lab.lab import Lab, unavailable_reason
from frogzmq.workbench.lab.layout import load_layout
from frogzmq.workbench.lab.run import run

pytestmark = [pytest.mark.netns, pytest.mark.soak, pytest.mark.timeout(240)]

JOB = """
import json, os, subprocess, sys, time
import torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("frogzmq")
rank, began, over = dist.get_rank(), time.monotonic(), torch.zeros(1)
rows = [torch.rand(500_000, generator=torch.Generator().manual_seed(n)) for n in range(2)]
while not over[0]:
    given, start = rows[rank].clone(), time.monotonic()
    dist.all_reduce(given)
    took = time.monotonic() - start
    assert torch.equal(given, rows[0] + rows[1])
    said = subprocess.run([sys.executable, "-m", "frogzmq", "peek", "--once", "--json"], capture_output=True)
    (row,) = json.loads(said.stdout)["peers"]
    if rank == 0:
        print("way", json.dumps([took, row["endpoint"], row["why"]]), flush=True)
    over[0] = os.path.exists(sys.argv[1])
    dist.all_reduce(over)
dist.destroy_process_group()
"""


def test_bytes_take_the_fast_network_and_go_on_over_the_slow_one(tmp_path) -> None:
    if unavailable_reason():
        pytest.skip(unavailable_reason())
    layout = load_layout("lan-and-vpn")
    over = tmp_path / "over"
    said: list[list] = []

    def at(network: str | None, seconds: float) -> str:
        """Wait until rank 0 reaches the other machine by that network; why it does."""
        until = time.monotonic() + seconds
        address = lab.address(1, network)
        while not said or f"/{address}:" not in said[-1][1]:
            assert time.monotonic() < until, said
            time.sleep(0.1)
        return str(said[-1][2])

    def heard(rank: int, line: str) -> None:
        if line.startswith("way "):
            said.append(json.loads(line[4:]))

    def sent() -> tuple[int, int]:
        """Bytes that left the first machine, by the LAN and by the VPN."""
        lan, vpn = (Emulator(path).stats().up[0].bytes for path, _ in lab.manifest.emulators)
        return lan, vpn

    with Lab(layout, f"ways-{os.getpid()}") as lab:
        codes: list[int] = []
        command = [sys.executable, "-c", JOB, os.fspath(over)]
        job = threading.Thread(target=lambda: codes.append(run(lab, command, timeout_s=200, on_line=heard)))
        job.start()
        try:
            why = at(None, 60)
            # Where the fast network's address answered first, there was nothing better to look for.
            assert "ms instead of" in why or why == "the first address that responded"
            before = sent()
            time.sleep(5.0)
            lan, vpn = (now - then for now, then in zip(sent(), before, strict=True))
            assert lan > 20 * vpn
            lab.manifest.apply_layout(layout.with_changes("desk:attic", {"loss": "100%"}))
            assert at("vpn", 30).endswith("stopped responding")
            lab.manifest.apply_layout(layout)
            at(None, 60)
        finally:
            over.touch()
            job.join()
        assert codes == [0]
