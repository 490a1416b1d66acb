"""Between two machines on a home network, an all-reduce sends little more than the size of its tensor."""

from __future__ import annotations

import json
import os
import sys

import pytest

from frogzmq.workbench.lab.lab import Lab
from frogzmq.workbench.lab.layout import Layout
from frogzmq.workbench.lab.run import run

RANK = """
import json, sys, time
from datetime import timedelta
from pathlib import Path
import torch, torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from frogzmq.workbench.lab.emulator import Emulator

control, nbytes = Path(sys.argv[1]), int(sys.argv[2])
torch.set_num_threads(1)
dist.init_process_group("frogzmq", timeout=timedelta(seconds=600))
rank, emulator = dist.get_rank(), Emulator(control)

def measure(name, work):
    dist.barrier()
    before, start_time = emulator.stats().up, time.monotonic()
    work()
    elapsed_s = time.monotonic() - start_time
    dist.barrier()
    if rank == 0:
        sent = [b.bytes - a.bytes for a, b in zip(before, emulator.stats().up)]
        print("MEASURED", name, json.dumps({"s": elapsed_s, "sent": sent}), flush=True)

noise = torch.randn(nbytes // 4, generator=torch.Generator().manual_seed(1))
tensor = noise * (rank + 1)
dist.all_reduce(torch.ones(250_000))
measure("all_reduce", lambda: dist.all_reduce(tensor))
assert torch.allclose(tensor, noise * 3)
del tensor

class Weights(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = torch.nn.Parameter(torch.zeros(nbytes // 4))
    def forward(self, factor):
        return (self.weights * noise * factor).sum()

model = DistributedDataParallel(Weights(), gradient_as_bucket_view=True)
model.register_comm_hook(None, fp16_compress_hook)
measure("float16", lambda: model(torch.tensor(float(rank + 1))).backward())
assert torch.allclose(model.module.weights.grad, noise * 1.5, rtol=1e-2, atol=1e-3)
dist.barrier()
"""


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("rate", "nbytes"),
    [
        (100e6, 25_000_000),
        pytest.param(100e6, 500_000_000, marks=pytest.mark.exhaustive),
        pytest.param(1e9, 500_000_000, marks=pytest.mark.exhaustive),
    ],
)
def test_all_reduce_sends_the_tensor_once_and_the_float16_hook_halves_the_traffic(
    rate: float, nbytes: int
) -> None:
    hosts = [{"name": name, "up": f"{rate:.0f}bit", "down": f"{rate:.0f}bit"} for name in "ab"]
    lines: list[str] = []
    with Lab(Layout.model_validate({"hosts": hosts, "delay": "300us"}), f"two-{os.getpid()}") as lab:
        command = [sys.executable, "-c", RANK, os.fspath(lab.manifest.control_path), str(nbytes)]
        code = run(lab, command, timeout_s=300, on_line=lambda _, line: lines.append(line))
    assert code == 0, "\n".join(lines)
    results = {
        line.split()[1]: json.loads(line.split(" ", 2)[2]) for line in lines if line.startswith("MEASURED")
    }
    for name, fraction in {"all_reduce": 1.0, "float16": 0.5}.items():
        minimum_s = fraction * nbytes * 8 / rate
        print(
            f"{name}: {results[name]['s'] / minimum_s:.2f} times the minimum time, "
            f"{max(results[name]['sent']) / (fraction * nbytes):.3f} times the payload bytes"
        )
        # The margin covers packet headers and acknowledgments.
        assert max(results[name]["sent"]) < 1.08 * fraction * nbytes
