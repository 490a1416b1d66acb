"""``frogzmq run --as-backend`` runs programs that name another backend."""

from __future__ import annotations

import os

import pytest
import torch
from support.devices import device

from frogzmq.fleet.local.failure_cause import find_cause

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.timeout(600)]

DDP = """
import sys, torch, torch.distributed as dist
from torch.distributed import init_process_group
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

def train(wrap):
    torch.manual_seed(0)
    model = wrap(torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    torch.manual_seed(1 + dist.get_rank())
    for _ in range(3):
        model(torch.randn(5, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return [p.full_tensor() if hasattr(p, "full_tensor") else p.detach() for p in model.parameters()]

backend = sys.argv[1]
init_process_group(backend)
mesh = init_device_mesh("cpu", (2, 1))
groups = [dist.group.WORLD, dist.new_group(None, None, backend), dist.new_group(backend="gloo")]
groups += mesh.get_all_groups()
print("groups:", {type(group).__module__ for group in groups})
weights = train(torch.nn.parallel.DistributedDataParallel) + train(fully_shard)
torch.save(weights, f"{backend}-{dist.get_rank()}.pt")
if backend == "nccl":  # A background save takes no turn in the sequence of the training's collectives.
    import torch.distributed.checkpoint as dcp

    calls = dist.group.WORLD._get_sequence_number_for_group()
    for name in ("first", "second"):
        dcp.async_save({"weight": weights[0]}, checkpoint_id=name).result()
    dcp.load(loaded := {"weight": weights[0] * 0}, checkpoint_id="second", no_dist=True)
    assert loaded["weight"].equal(weights[0]) and dist.group.WORLD._get_sequence_number_for_group() == calls
dist.destroy_process_group()
"""
ON_DEVICE = """
import torch, torch.distributed as dist
from support.devices import device

where = device.register()
dist.init_process_group("cpu:gloo,cuda:nccl", pg_options=object(), device_id=where)
group = dist.new_group(backend="nccl", device_id=where)
model = torch.nn.Linear(1, 1, bias=False).to(where)
ddp = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
ddp(torch.full((1, 1), dist.get_rank() + 1.0).to(where)).sum().backward()
dist.all_reduce(model.weight.grad, group=group)
print("sum", model.weight.grad.cpu().item(), "on", model.weight.grad.device, "by", type(group).__module__)
dist.destroy_process_group()
"""
STEP = """
import torch
weight = torch.zeros(1, requires_grad=True)
weight.sum().backward()
try:
    torch.optim.SGD([weight], lr=1).step()
except Exception:
    pass
print("updated")
"""


def test_ddp_and_fsdp_with_nccl_match_gloo(frogzmq, tmp_path):
    (tmp_path / "train.py").write_text(DDP)
    stock = frogzmq("run", "--nproc-per-node", "2", "train.py", "gloo").finish()
    assert stock.count("groups: {'torch.") == 2  # without the option, there is no hook
    hooked = frogzmq("run", "--as-backend", "--nproc-per-node", "2", "train.py", "nccl").finish()
    assert hooked.count("groups: {'frogzmq.backend.process_group'}") == 2
    for rank in range(2):
        ours, expected = (torch.load(tmp_path / f"{backend}-{rank}.pt") for backend in ("nccl", "gloo"))
        torch.testing.assert_close(ours, expected, rtol=0, atol=0)


@pytest.mark.table("commands")
@device.required
def test_a_program_on_a_device_uses_frogzmq(frogzmq, tmp_path):
    (tmp_path / "train.py").write_text(ON_DEVICE)
    text = frogzmq("run", "--as-backend", "--nproc-per-node", "2", "train.py").finish()
    assert text.count(f"sum 3.0 on {device.NAME}:0 by frogzmq.backend") == 2


@pytest.mark.cold_start  # The hooks of --as-backend are installed before torch is imported.
@pytest.mark.table("commands", in_ci=["no group"])
@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        (["--as-backend", "--nproc-per-node", "2"], STEP, "every rank would train alone"),
        (
            ["--as-backend"],
            "import torch\ntorch.distributed.init_process_group('nccl', rank=0, world_size=4)",
            "is rank 0 of 1 in the job, but the program makes it rank 0 of 4",
        ),
        (
            ["--as-backend"],
            "import subprocess, sys\n"
            "sys.exit(subprocess.call([sys.executable, '-m', 'torch.distributed.run', 'inner.py', 'a b']))",
            "let `frogzmq run` start what torchrun would: inner.py 'a b'",
        ),
        (
            ["--as-backend"],
            "from torch.distributed.launcher import LaunchConfig, elastic_launch\n"
            "elastic_launch(LaunchConfig(1, 1, 2), print)('updated')",
            "a script that calls the launched function",
        ),
        (["--team"], STEP, "has its own loop. Use --as-backend"),
        (
            ["--team"],
            "import torch\ntorch.distributed.init_process_group('nccl')",
            "Use --as-backend instead",
        ),
    ],
    ids=["no group", "own ranks", "own torchrun", "own function", "own loop in a team", "group in a team"],
)
def test_what_would_be_wrong_is_refused_before_the_first_update(frogzmq, tmp_path, options, code, message):
    (tmp_path / "train.py").write_text(code)
    text = frogzmq("run", *options, "train.py").finish(2)
    assert message in text
    assert find_cause(text.encode()).startswith("frogzmq: error: ")
    assert "updated" not in text
    assert "Traceback" not in text


def test_the_users_sitecustomize_runs_and_nothing_heavy_is_imported(frogzmq, tmp_path, request):
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "sitecustomize.py").write_text("value = 7")
    (tmp_path / "train.py").write_text(
        "import sitecustomize, sys\nprint(sitecustomize.value, {'torch', 'pydantic'} & set(sys.modules))"
    )
    search_path = os.pathsep.join([os.fspath(request.config.rootpath), "site"])
    assert "7 set()" in frogzmq("run", "--team", "train.py", PYTHONPATH=search_path).finish()
