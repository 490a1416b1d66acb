"""Peers measure their links, and adapt their plans and congestion control to the results."""

from __future__ import annotations

import json
import os
import shutil
import sys
import time

import pytest
from support.running.tcp import needs_tcp_statistics

from frogzmq.fabric.daemon.bandwidth.meter import UplinkMeter
from frogzmq.workbench.lab.lab import Lab, allow_congestion_control
from frogzmq.workbench.lab.layout import Layout
from frogzmq.workbench.lab.run import run

pytestmark = pytest.mark.integration

# A command prefix with which the slow machine measures its link from acknowledgments.
PORTABLE_SLOW_MACHINE = ["sh", "-c", '[ "$RANK" != 1 ] || export FROGZMQ_PLATFORM=portable; exec "$@"', "sh"]
RANK = """
import json, subprocess, sys
import torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("frogzmq")
rank = dist.get_rank()
command = [sys.executable, "-m", "frogzmq", "peek", "--once", "--json"]
links = {"shares": None}
for op in range(1, 25):
    tensor = torch.full((250_001,), rank + op, dtype=torch.int32)  # Constant floats would be compressed.
    tensor[-1] = links["shares"] is not None
    dist.all_reduce(tensor)
    assert (tensor[:-1] == 3 + 3 * op).all()
    if tensor[-1]:
        break
    if rank == 0:
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        links = json.loads(output)["groups"][0]["lines"]
if rank == 0:
    print("LINKS", json.dumps(links), flush=True)
if rank == 1:  # The next job on this machine starts with the measured bandwidth.
    from frogzmq.fabric.client.client import Client
    client = Client()
    print("UPLINK", client.welcome.who.uplink, flush=True)
    client.close()
dist.barrier()
"""


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.timeout(180)
@pytest.mark.parametrize("prefix", [[], PORTABLE_SLOW_MACHINE], ids=["default", "slow-machine-is-portable"])
def test_slow_link_is_detected_and_gets_the_smallest_shard(prefix: list[str]) -> None:
    rates = {"a": "30Mbit", "b": "5Mbit", "c": "30Mbit"}
    hosts = [{"name": name, "up": up, "down": "100Mbit"} for name, up in rates.items()]
    lines: list[str] = []
    with Lab(Layout.model_validate({"hosts": hosts, "delay": "5ms"}), f"links-{os.getpid()}") as lab:
        code = run(
            lab,
            [*prefix, sys.executable, "-c", RANK],
            timeout_s=120,
            on_line=lambda _, line: lines.append(line),
        )
    assert code == 0, "\n".join(lines)
    link_report = json.loads(next(line for line in lines if line.startswith("LINKS")).removeprefix("LINKS"))
    assert 2.5e6 < link_report["bits_per_s"][1] < 10e6
    uplink_line = next(line for line in lines if line.startswith("UPLINK"))
    assert 2.5e6 < float(uplink_line.split()[1]) < 10e6
    assert link_report["shares"][1] < min(link_report["shares"][0], link_report["shares"][2]), link_report


BANDWIDTH_DROP = """
import json, subprocess, sys, time
import torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("frogzmq")
torch.manual_seed(1)
rank, start_time, ready, ops_since_ready = dist.get_rank(), time.monotonic(), False, 0
command = [sys.executable, "-m", "frogzmq", "peek", "--once", "--json"]
for op in range(1, 400):
    noise = torch.randn(50_001)  # Constant values would compress to almost nothing.
    tensor = noise * (rank + 1)
    tensor[-1] = ops_since_ready < 0
    dist.all_reduce(tensor)
    assert torch.allclose(tensor[:-1], 6 * noise[:-1], atol=1e-5)
    if tensor[-1]:
        break
    if rank == 0:
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        links = json.loads(output)["groups"][0]["lines"]
        if not ready and time.monotonic() - start_time > 5:
            assert links["shares"] is None, links
            ready = True
            print("READY", flush=True)
        elif ready:
            ops_since_ready += 1
            if links["shares"] is not None:
                print("PLANNED", ops_since_ready, json.dumps(links), flush=True)
                ops_since_ready = -1
dist.barrier()
"""


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.timeout(180)
def test_bandwidth_drop_during_a_job_changes_the_plan() -> None:
    hosts = [{"name": name, "up": "40Mbit", "down": "100Mbit"} for name in "abc"]
    first_seen: dict[str, float] = {}
    lines: list[str] = []
    with Lab(Layout.model_validate({"hosts": hosts, "delay": "5ms"}), f"drops-{os.getpid()}") as lab:

        def on_line(_: int, line: str) -> None:
            lines.append(line)
            word = line.partition(" ")[0]
            first_seen.setdefault(word, time.monotonic())
            if word == "READY":
                lab.manifest.apply_layout(lab.manifest.current_layout.with_changes("c", {"up": "4Mbit"}))

        code = run(lab, [sys.executable, "-c", BANDWIDTH_DROP], timeout_s=120, on_line=on_line)
    assert code == 0, lines
    _, ops, table = next(line for line in lines if line.startswith("PLANNED")).split(" ", 2)
    link_report = json.loads(table)
    elapsed_s = first_seen["PLANNED"] - first_seen["READY"]
    print(f"The plan changed after {ops} operations and {elapsed_s:.1f} s.")
    assert int(ops) <= 20 or elapsed_s < 40.0  # An idle machine needs 8 operations and 7 s.
    assert link_report["shares"][2] < min(link_report["shares"][:2]), link_report


LOSSY = """
import subprocess
import torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("frogzmq")
for op in range(1, 60):
    # Use integers, because constant floats would be compressed.
    tensor = torch.full((250_000,), dist.get_rank() + op, dtype=torch.int32)
    tensor[-1] = " bbr " in subprocess.run(["ss", "-Htin"], capture_output=True, text=True, check=True).stdout
    dist.all_reduce(tensor)
    assert (tensor[:-1] == 1 + 2 * op).all()
    if tensor[-1] == 2:
        print("BBR", op, flush=True)
        break
dist.barrier()
"""


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.timeout(180)
@pytest.mark.skipif(shutil.which("ss") is None, reason="requires ss from iproute2")
@needs_tcp_statistics
def test_connections_on_a_lossy_path_switch_to_bbr() -> None:
    hosts = [{"name": name, "up": "50Mbit", "down": "50Mbit"} for name in "ab"]
    paths = [{"between": ["a", "b"], "loss": "1%"}]
    layout = Layout.model_validate({"hosts": hosts, "delay": "10ms", "paths": paths})
    lines: list[str] = []
    with Lab(layout, f"lossy-{os.getpid()}", congestion="cubic") as lab:
        allow_congestion_control("bbr")
        code = run(
            lab, [sys.executable, "-c", LOSSY], timeout_s=120, on_line=lambda _, line: lines.append(line)
        )
    assert code == 0, lines
    assert sum(line.startswith("BBR") for line in lines) == 2, lines


def test_uplink_meter_ignores_connections_within_the_machine() -> None:
    meter = UplinkMeter()
    meter.start_sampling(1.0)
    assert meter.sample(1.1) is None
    assert meter.deadline == float("inf")
