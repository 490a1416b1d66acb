"""Real peers in two emulated buildings find their sites, and send each tensor over an uplink once."""

from __future__ import annotations

import os
import re
import sys

import pytest

from frogzmq.workbench.lab.emulator import Emulator
from frogzmq.workbench.lab.lab import Lab
from frogzmq.workbench.lab.layout import load_layout
from frogzmq.workbench.lab.run import run

pytestmark = [pytest.mark.integration, pytest.mark.netns]

NUMEL = 1_500_000
RANK = f"""
import json, subprocess, sys
import torch, torch.distributed as dist

def frogzmq(*arguments):
    command = [sys.executable, "-m", "frogzmq", *arguments]
    return subprocess.run(command, capture_output=True, text=True).stdout

def agreed_sites():
    return json.loads(frogzmq("peek", "--once", "--json"))["groups"][0]["lines"]["sites"]

torch.set_num_threads(1)
dist.init_process_group("frogzmq")
rank = dist.get_rank()
while rank == 0 and agreed_sites() != [0, 0, 1, 1]:
    pass
dist.barrier()
torch.manual_seed(0)
inputs = torch.randn(4, {NUMEL})
total, copy = inputs[rank].clone(), inputs[rank].clone()
dist.all_reduce(total)
assert torch.equal(total, inputs[0] + inputs[1] + inputs[2] + inputs[3])
dist.broadcast(copy, 1)
assert torch.equal(copy, inputs[1])
dist.barrier()
if rank == 0:
    print(frogzmq("peek", "--once"), frogzmq("doctor"))
dist.barrier()
"""


@pytest.mark.table("networks")
@pytest.mark.timeout(240)
def test_two_buildings_need_no_settings():
    lines = []
    with Lab(load_layout("buildings"), f"sites-{os.getpid()}") as lab:
        code = run(
            lab, [sys.executable, "-c", RANK], timeout_s=200, on_line=lambda _, line: lines.append(line)
        )
        uplinks = Emulator(lab.manifest.control_path).stats().uplinks
    output = " ".join(" ".join(lines).split())
    assert code == 0, output
    east, west = (uplink["up"].bytes / (4 * NUMEL) for uplink in uplinks)
    assert east < 2.4
    assert west < 1.2
    two_sites = r"\([^,()]+, [^,()]+\), \([^,()]+, [^,()]+\)"
    assert re.search(f"Sites: {two_sites}", output)
    assert re.search(rf"one uplink\): {two_sites}", output)
