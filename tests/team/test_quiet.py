"""An undisturbed run of two members prints only a few lines of frogzmq's, including the launcher's."""

from __future__ import annotations

import re
from contextlib import closing

import pytest
from support.frameworks.hooked import Launch

pytestmark = pytest.mark.integration

MAX_LINES = 6  # for each member
# The loop of the tutorial's third step, with fewer steps. It takes long enough for the line about its speed.
SCRIPT = """
import os
import time
from pathlib import Path

import torch
from torch.utils.data import TensorDataset

import frogzmq

torch.manual_seed(0)
dataset = TensorDataset(torch.randn(2048, 32), torch.randint(10, (2048,)))
model = torch.nn.Linear(32, 10)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
team = frogzmq.Team(model, optimizer, checkpoint={checkpoint})
Path(os.environ["LOCAL_RANK"] + ".ready").touch()
while len(list(Path().glob("*.ready"))) < 2:  # on a busy machine, one member could otherwise start alone
    time.sleep(0.01)
for x, y in team.batches(dataset, global_batch_size=128, epochs=3):
    team.backward(torch.nn.functional.cross_entropy(model(x), y))
    optimizer.step()
    optimizer.zero_grad()
    if {stops}:
        team.stop()
    if team.local_batch_sizes:
        time.sleep(0.1)
"""


@pytest.mark.parametrize(
    ("checkpoint", "stops"),
    [(None, False), ("'checkpoint'", "team.step == 40 and team.is_leader")],
    ids=["last epoch", "team.stop()"],
)
def test_an_undisturbed_run_prints_at_most_six_lines_for_each_member(peer, tmp_path, checkpoint, stops):
    (tmp_path / "train.py").write_text(SCRIPT.format(checkpoint=checkpoint, stops=stops))
    command = ("run", "--nnodes", "1:8", "--nproc-per-node", "2", "train.py")
    with closing(Launch(peer.runtime_dir, tmp_path, *command)) as launch:
        text = launch.finish()
    lines = text.splitlines()
    launcher_lines = [line for line in lines if not re.match(r"\[[01]\] ", line)]
    for prefix in ("[0] ", "[1] "):
        own_lines = [line for line in lines if line.startswith(prefix)]
        assert len(own_lines) + len(launcher_lines) / 2 <= MAX_LINES, text
        assert sum("times as fast" in line for line in own_lines) == 1, text
    for words in ("Local batch sizes", "lossy", "Stop that", "request to stop"):
        assert words not in text
