"""Route selection between a fast LAN and a slow VPN, for a job whose rendezvous address is on the VPN."""

from __future__ import annotations

import json
import os
import sys
import threading
import time

import pytest
from support.running.waiting import wait_until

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
rank, start_time, stop = dist.get_rank(), time.monotonic(), torch.zeros(1)
inputs = [torch.rand(500_000, generator=torch.Generator().manual_seed(n)) for n in range(2)]
while not stop[0]:
    tensor, start = inputs[rank].clone(), time.monotonic()
    dist.all_reduce(tensor)
    elapsed_s = time.monotonic() - start
    assert torch.equal(tensor, inputs[0] + inputs[1])
    peek = subprocess.run([sys.executable, "-m", "frogzmq", "peek", "--once", "--json"], capture_output=True)
    (row,) = json.loads(peek.stdout)["peers"]
    if rank == 0:
        print("route", json.dumps([elapsed_s, row["endpoint"], row["why"]]), flush=True)
    stop[0] = os.path.exists(sys.argv[1])
    dist.all_reduce(stop)
dist.destroy_process_group()
"""


def test_traffic_uses_the_fast_network_and_fails_over_to_the_slow_one(tmp_path) -> None:
    if unavailable_reason():
        pytest.skip(unavailable_reason())
    layout = load_layout("lan-and-vpn")
    stop_file = tmp_path / "stop"
    reports: list[list] = []

    def wait_for_route(network: str | None) -> str:
        """Wait until rank 0 reaches the other machine through ``network``. Return the reported reason."""
        address = lab.address(1, network)
        wait_until(lambda: reports and f"/{address}:" in reports[-1][1], lambda: f"{address} in {reports}")
        return str(reports[-1][2])

    def on_line(rank: int, line: str) -> None:
        if line.startswith("route "):
            reports.append(json.loads(line.removeprefix("route ")))

    def bytes_sent() -> tuple[int, int]:
        """Return the bytes that the first machine has sent over the LAN and over the VPN."""
        paths = lab.manifest.control_path, lab.manifest.control_path_for("vpn")
        lan, vpn = (Emulator(path).stats().up[0].bytes for path in paths)
        return lan, vpn

    with Lab(layout, f"routes-{os.getpid()}") as lab:
        codes: list[int] = []
        command = [sys.executable, "-c", JOB, os.fspath(stop_file)]
        job = threading.Thread(target=lambda: codes.append(run(lab, command, timeout_s=200, on_line=on_line)))
        job.start()
        try:
            reason = wait_for_route(None)
            # If the LAN address responded first, the route never had to change.
            assert "ms instead of" in reason or reason == "the first address that responded"
            before = bytes_sent()
            time.sleep(5.0)
            lan, vpn = (now - then for now, then in zip(bytes_sent(), before, strict=True))
            assert lan > 20 * vpn
            lab.manifest.apply_layout(layout.with_changes("desk:attic", {"loss": "100%"}))
            assert wait_for_route("vpn").endswith("stopped responding")
            lab.manifest.apply_layout(layout)
            wait_for_route(None)
        finally:
            stop_file.touch()
            job.join()
        assert codes == [0]
