"""One machine is ten times slower than the other. The results stay correct, and the report names it."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.peers.processes import ROOT, Fleet
from support.running.ports import free_port

from frogzmq.cli.monitor.details import stragglers

pytestmark = [pytest.mark.integration, pytest.mark.torch]

THROTTLE_SCRIPT = """
import os, select, signal, sys, time
rank = int(sys.argv[1])
print("ready", flush=True)
while not select.select([0], [], [], 0.02)[0]:  # until the rank exits or closes our stdin
    os.kill(rank, signal.SIGSTOP)
    time.sleep(0.18)
    os.kill(rank, signal.SIGCONT)
"""

SCRIPT = """
import hashlib, json, os, subprocess, sys, time
from datetime import timedelta
from pathlib import Path
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

directory, peers, throttle_script = Path(sys.argv[1]), sys.argv[2:4], sys.argv[4]
torch.set_num_threads(1)
torch.manual_seed(1)
dist.init_process_group("frogzmq", timeout=timedelta(seconds=60))
rank = dist.get_rank()
model = DistributedDataParallel(torch.nn.Sequential(torch.nn.Linear(256, 256), torch.nn.Linear(256, 1)))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)


def cpu_s():
    tasks = [task for pid in ("self", peers[rank]) for task in Path(f"/proc/{pid}/task").iterdir()]
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e9


def train(steps):
    "Return the wall time, and the CPU time of this rank and its peer."
    start, cpu = time.monotonic(), cpu_s()
    for step in range(steps):
        optimizer.zero_grad()
        model(torch.full((512, 256), 0.01 * (step + rank))).square().mean().backward()
        optimizer.step()
    return time.monotonic() - start, cpu_s() - cpu


train(5)
baseline = train(50)
if rank == 1:
    command = [sys.executable, "-S", "-c", throttle_script, str(os.getpid())]
    throttle = subprocess.Popen(command, stdin=-1, stdout=-1)
    throttle.stdout.readline()
throttled = train(50)
if rank == 1:
    throttle.stdin.close()
    throttle.wait()
weights = b"".join(value.detach().numpy().tobytes() for value in model.parameters())
result = {"baseline": baseline, "throttled": throttled, "weights": hashlib.sha256(weights).hexdigest()}
(directory / f"result.{rank}").write_text(json.dumps(result))
"""


@pytest.mark.table("stress")
@pytest.mark.skipif(
    not Path("/proc/self/schedstat").exists(), reason="this kernel has no precise CPU accounting"
)
def test_straggler_is_reported_and_waiting_uses_little_cpu(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    port = free_port()
    launchers = []
    script.write_text(SCRIPT)
    with Fleet(tmp_path) as fleet:
        fleet.start(name="a", config=f'encryption = "off"\nport = {port}')
        fleet.start(name="b", config=f'encryption = "off"\npeers = ["tcp://127.0.0.1:{port}"]')
        pids = [str(peer.pid) for peer in fleet.peers]
        command = [sys.executable, "-m", "frogzmq", "run", "--nnodes", "2", os.fspath(script)]
        for peer in fleet.peers:
            env = os.environ | {
                "FROGZMQ_RUNTIME_DIR": os.fspath(peer.runtime_dir),
                "PYTHONPATH": os.fspath(ROOT),
            }
            launchers.append(
                subprocess.Popen(
                    [*command, os.fspath(tmp_path), *pids, THROTTLE_SCRIPT],
                    env=env,
                    text=True,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                )
            )
        outputs = [launcher.communicate(timeout=100)[0] for launcher in launchers]
        assert [launcher.returncode for launcher in launchers] == [0, 0], outputs
        past_groups = [peer.peek()["past_groups"][-1] for peer in fleet.peers]

    first, second = (json.loads((tmp_path / f"result.{rank}").read_text()) for rank in range(2))
    assert first["weights"] == second["weights"]
    for text in outputs:
        print(text)
        match = re.search(r"The other ranks waited for rank 1 on b during (\d+) % of the time\.\n", text)
        assert match, text
        assert int(match[1]) > 30
    for group in past_groups:
        print(stragglers(group))
        assert group["waits"]["for"][0]["ranks"] == [1]
    # Subtract the CPU time of the same steps without a straggler, which is the rank's own work.
    waited_s = first["throttled"][0]
    cpu_s = first["throttled"][1] - first["baseline"][1]
    print(f"baseline {first['baseline']}, throttled {first['throttled']}: waiting {cpu_s / waited_s:.1%} CPU")
    assert cpu_s / waited_s < 0.1
