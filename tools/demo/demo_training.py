"""What the processes of ``make demo`` run: the digits classifier of ``examples/train_ddp.py``."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

import sklearn.datasets  # noqa: F401  imported once here, instead of in every forked process
import torch
import torch._dynamo  # the same; optimizers import it
from torch import nn
from torch.utils.data import TensorDataset

import frogzmq
import frogzmq.team.team

sys.path.append(str(Path(__file__).resolve().parents[2] / "examples"))
import train_ddp

STEP_S = 0.1  # the model is tiny, so each step sleeps as if a GPU were computing it


def team_member(records: Path, stop_file: Path) -> None:
    """Train until ``stop_file`` exists. Append a JSON line to ``records`` for each step and the result."""
    torch.set_num_threads(1)
    train_x, train_y, test_x, test_y = train_ddp.load_data(seed=0)
    model = train_ddp.make_model(hidden=256, seed=0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    team = frogzmq.Team(model, optimizer, job="demo")
    with open(records, "a", buffering=1) as file:
        for x, y in team.batches(TensorDataset(train_x, train_y), global_batch_size=128, epochs=10_000):
            team.backward(nn.functional.cross_entropy(model(x), y))
            optimizer.step()
            optimizer.zero_grad()
            if team.local_batch_sizes:  # empty while this member is catching up
                step = {
                    "step": team.step + 1,
                    "members": team.size,
                    "loss": team.loss,
                    "at": time.monotonic(),
                }
                file.write(json.dumps(step) + "\n")
                time.sleep(STEP_S)
            if stop_file.exists():
                team.stop()
        with torch.no_grad():
            loss = nn.functional.cross_entropy(model(test_x), test_y).item()
        result = {"parameter_hash": train_ddp.parameter_hash(model), "held_out_loss": loss}
        file.write(json.dumps(result) + "\n")


def ddp_rank(rank: int, world_size: int, backend: str, epochs: int, directory: Path) -> None:
    """Run the unchanged example script, which writes its result to ``RANK.json`` in ``directory``."""
    # With this reduction order, frogzmq rounds exactly as Gloo does.
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(world_size), FROGZMQ_ORDER="gloo")
    sys.argv = [train_ddp.__file__, "--backend", backend, "--epochs", str(epochs)]
    sys.argv += ["--init", f"file://{directory}/store", "--json", f"{directory}/{{rank}}.json"]
    train_ddp.main()  # the demo compares the ranks' hashes itself
