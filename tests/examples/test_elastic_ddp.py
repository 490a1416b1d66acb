"""The guide's recipe for restarting a DDP job resumes from the newest checkpoint, wherever that is."""

from __future__ import annotations

import os
import re
from unittest import mock

import pytest
import torch
from support.peers.processes import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.torch]

# For each start of the job: the machine of each rank, the step it must resume from, and the step it ends at.
STARTS = [
    ("abc", 0, 105),
    ("bc", 100, 205),
    ("aabb", 200, 205),  # rank 0 returns with step 100
    ("da", 200, 210),  # rank 0 has nothing, and the machines that reached step 200 are gone
]


def create_model_and_optimizer():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1).double()
    return model, torch.optim.Adam(model.parameters(), lr=0.01)


def get_batch(step, rank, size):
    samples = torch.randn(12, 5, generator=torch.Generator().manual_seed(step)).double()
    return samples[rank::size].split(4, dim=1)


def train_alone(total_steps):
    model, optimizer = create_model_and_optimizer()
    for step in range(total_steps):
        x, y = get_batch(step, 0, 1)
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
    return model.weight[0].tolist()


def run_recipe(rank, size, machines, directories, total_steps):
    """Return the first step that this rank trains, and its final weights."""
    section = (ROOT / "docs/guides/fault-tolerance.md").read_text().partition("## Restarting a DDP job")[2]
    model, optimizer = create_model_and_optimizer()
    batches = mock.Mock(wraps=get_batch)
    names = {
        "model": model,
        "optimizer": optimizer,
        "total_steps": total_steps,
        "get_batch": batches,
        "loss_fn": torch.nn.functional.mse_loss,
    }
    os.makedirs(directories[rank], exist_ok=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(directories[rank])
        patch.setenv("LOCAL_RANK", str(machines[:rank].count(machines[rank])))
        exec("".join(re.findall(r"```python\n(.*?)```", section, re.DOTALL)), names)
    return batches.call_args_list[0].args[0], model.weight[0].tolist()


@pytest.mark.parametrize("is_shared", [False, True], ids=["separate disks", "shared disk"])
def test_restarts_on_changing_machines_match_one_process(pool, tmp_path, is_shared):
    for machines, first_step, total_steps in STARTS:
        placement = [sorted(set(machines)).index(machine) for machine in machines]
        directories = [tmp_path if is_shared else tmp_path / machine for machine in machines]
        results = pool.run(run_recipe, placement, machines, directories, total_steps)
        expected = (first_step, pytest.approx(train_alone(total_steps), abs=1e-12))
        assert results == [expected] * len(machines)
