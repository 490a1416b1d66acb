"""A team with quantized gradients sums inside its sites, and its members stay identical."""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from functools import partial

import pytest
from support.team.memory_session import MemorySession
from support.team.scripted import ScriptedTeam
from support.team.teams import Script, check_training, loss_of, single_process_result, steps_of, train

from frogzmq.algorithms.site_all_reduce import SiteAllReduce
from frogzmq.workbench.lab.emulator import Emulator
from frogzmq.workbench.lab.lab import Lab
from frogzmq.workbench.lab.layout import load_layout
from frogzmq.workbench.lab.run import run


@pytest.mark.integration
@pytest.mark.usefixtures("small_buckets")
def test_sites_are_found_late_and_a_member_crashes(scripted: ScriptedTeam, monkeypatch) -> None:
    groups = []
    used_sites = set()
    join_group, run_all_reduce = MemorySession.join_group, SiteAllReduce.run

    def set_sites(group) -> None:
        group.sites = tuple(rank % 2 for rank in range(group.size))

    def join(session, request, on_offered):
        group = join_group(session, request, on_offered)
        groups.append(group)
        if group.size == 3:
            set_sites(group)
        return group

    def record_sites(all_reduce, group, sites, *values):
        used_sites.add(tuple(map(int, sites)))
        return run_all_reduce(all_reduce, group, sites, *values)

    monkeypatch.setattr(MemorySession, "join_group", join)
    monkeypatch.setattr(SiteAllReduce, "run", record_sites)
    script = Script(bits=8)
    scripts = [script, script, script, replace(script, kill_at=6)]
    *survivors, _ = scripted.start(*(partial(train, script) for script in scripts))
    scripted.run_to(3)
    for group in groups:
        set_sites(group)
    scripted.finish()

    assert used_sites == {(0, 1, 2, 3), (0, 1, 0, 1), (0, 1, 0)}
    check_training(*survivors, exact=False)
    exact = single_process_result([row["indices"] for row in steps_of(survivors[0]).values()])
    assert loss_of(survivors[0].value, script) == pytest.approx(loss_of(exact, script), rel=0.01)


NUMEL = 2_000_000
STEPS = 4
MEMBER = f"""
import hashlib, json, os, subprocess, sys
import torch, frogzmq
from frogzmq.hooks import QuantizedState

def has_found_sites():
    command = [sys.executable, "-m", "frogzmq", "peek", "--once", "--json"]
    groups = json.loads(subprocess.run(command, capture_output=True).stdout)["groups"]
    return any(group["lines"]["sites"] for group in groups)

torch.set_num_threads(1)
model = torch.nn.ParameterList([torch.zeros({NUMEL})])
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
team = frogzmq.Team(model, optimizer, job="sites", nnodes=4, exchange=QuantizedState(bits=8))
noise = torch.randn({NUMEL}, generator=torch.Generator().manual_seed(0))
for batch in team.batches(torch.ones(4 * {STEPS}), 4):
    while team.step == 0 and os.environ["RANK"] == "0" and not has_found_sites():
        pass
    team.backward(batch.mean() * model[0] @ noise, weight=len(batch))
    optimizer.step()
    optimizer.zero_grad()
assert (model[0] + {STEPS} * noise).abs().max() < 0.1
print("digest", hashlib.sha256(model[0].detach().numpy()).hexdigest())
"""


@pytest.mark.integration
@pytest.mark.netns
@pytest.mark.timeout(240)
def test_real_sites_upload_one_quantized_copy_in_each_step() -> None:
    lines = []
    with Lab(load_layout("buildings"), f"quantized-{os.getpid()}") as lab:
        command = [sys.executable, "-c", MEMBER]
        code = run(lab, command, timeout_s=200, on_line=lambda _, line: lines.append(line))
        uplinks = Emulator(lab.manifest.control_path).stats().uplinks
    assert code == 0, lines
    digests = [line for line in lines if line.startswith("digest")]
    assert digests == digests[:1] * 4
    copies = [uplink["up"].bytes / (NUMEL * STEPS) for uplink in uplinks]
    assert max(copies) < 1.35, copies  # without the sum inside each site, it would be at least 1.5
