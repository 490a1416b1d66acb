"""Machines find out by themselves which of their lines is thin, and plan by it."""

from __future__ import annotations

import json
import os
import shutil
import sys
import time

import pytest

from frogzmq.daemon.bandwidth.meter import UplinkMeter
from frogzmq.workbench.lab.lab import Lab, allow_congestion_control
from frogzmq.workbench.lab.layout import Layout
from frogzmq.workbench.lab.run import run

RANK = """
import json, subprocess, sys
import torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("frogzmq")
rank = dist.get_rank()
command = [sys.executable, "-m", "frogzmq", "peek", "--once", "--json"]
lines = {"shares": None}
for op in range(1, 25):
    tensor = torch.full((250_001,), rank + op, dtype=torch.int32)  # equal floats would be packed
    tensor[-1] = lines["shares"] is not None
    dist.all_reduce(tensor)
    assert (tensor[:-1] == 3 + 3 * op).all()
    if tensor[-1]:
        break
    if rank == 0:
        seen = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        lines = json.loads(seen)["groups"][0]["lines"]
if rank == 0:
    print("LINES", json.dumps(lines), flush=True)
if rank == 1:  # the next job on this machine begins with what was measured
    from frogzmq.client import Client
    client = Client()
    print("KNOWN", client.welcome.who.uplink, flush=True)
    client.close()
dist.barrier()
"""


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.timeout(180)
def test_a_thin_line_is_noticed_and_reduces_for_nobody() -> None:
    rates = {"a": "30Mbit", "b": "5Mbit", "c": "30Mbit"}
    hosts = [{"name": name, "up": up, "down": "100Mbit"} for name, up in rates.items()]
    lines: list[str] = []
    with Lab(Layout.model_validate({"hosts": hosts, "delay": "5ms"}), f"lines-{os.getpid()}") as lab:
        code = run(
            lab, [sys.executable, "-c", RANK], timeout_s=120, on_line=lambda _, line: lines.append(line)
        )
    assert code == 0, lines
    seen = json.loads(next(line for line in lines if line.startswith("LINES")).removeprefix("LINES"))
    assert 2.5e6 < seen["bits_per_s"][1] < 10e6
    known = next(line for line in lines if line.startswith("KNOWN"))
    assert 2.5e6 < float(known.split()[1]) < 10e6
    assert seen["shares"][1] < min(seen["shares"][0], seen["shares"][2]), seen


DROPS = """
import json, subprocess, sys, time
import torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("frogzmq")
torch.manual_seed(1)
rank, began, told, after = dist.get_rank(), time.monotonic(), False, 0
command = [sys.executable, "-m", "frogzmq", "peek", "--once", "--json"]
for op in range(1, 400):
    noise = torch.randn(50_001)  # constants would travel packed in next to nothing
    tensor = noise * (rank + 1)
    tensor[-1] = after < 0
    dist.all_reduce(tensor)
    assert torch.allclose(tensor[:-1], 6 * noise[:-1], atol=1e-5)
    if tensor[-1]:
        break
    if rank == 0:
        seen = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        lines = json.loads(seen)["groups"][0]["lines"]
        if not told and time.monotonic() - began > 5:
            assert lines["shares"] is None, lines
            told = True
            print("READY", flush=True)
        elif told:
            after += 1
            if lines["shares"] is not None:
                print("PLANNED", after, json.dumps(lines), flush=True)
                after = -1
dist.barrier()
"""


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.timeout(180)
def test_a_line_that_drops_in_mid_run_is_noticed_and_the_plan_changes() -> None:
    hosts = [{"name": name, "up": "40Mbit", "down": "100Mbit"} for name in "abc"]
    at: dict[str, float] = {}
    lines: list[str] = []
    with Lab(Layout.model_validate({"hosts": hosts, "delay": "5ms"}), f"drops-{os.getpid()}") as lab:

        def on_line(_: int, line: str) -> None:
            lines.append(line)
            word = line.partition(" ")[0]
            at.setdefault(word, time.monotonic())
            if word == "READY":
                lab.manifest.apply_layout(lab.manifest.current_layout.with_changes("c", {"up": "4Mbit"}))

        code = run(lab, [sys.executable, "-c", DROPS], timeout_s=120, on_line=on_line)
    assert code == 0, lines
    _, ops, table = next(line for line in lines if line.startswith("PLANNED")).split(" ", 2)
    seen = json.loads(table)
    took = at["PLANNED"] - at["READY"]
    print(f"a new plan after {ops} ops and {took:.1f} s")
    assert int(ops) <= 20 or took < 40.0  # 8 ops and 7 s where the machine does nothing else
    assert seen["shares"][2] < min(seen["shares"][:2]), seen


LOSSY = """
import subprocess
import torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("frogzmq")
for op in range(1, 60):
    tensor = torch.full((250_000,), dist.get_rank() + op, dtype=torch.int32)  # equal floats would be packed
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
@pytest.mark.skipif(shutil.which("ss") is None, reason="needs ss, of iproute2")
def test_a_lossy_path_gets_a_congestion_control_that_bears_it() -> None:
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


def test_connections_within_a_machine_are_no_line() -> None:
    meter = UplinkMeter()
    meter.start_sampling(1.0)
    assert meter.sample(1.1) is None
    assert meter.deadline == float("inf")
