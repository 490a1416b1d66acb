"""A team whose weights count the uses of each sample. Its steps are slow until ~/hurry exists."""

from __future__ import annotations

import json
import os
import secrets
import socket
import time
from pathlib import Path

import torch

import frogzmq

SAMPLES = 16_000


def main() -> None:
    torch.set_num_threads(1)
    path = Path.home() / "reports" / f"{secrets.token_hex(4)}.json"
    path.parent.mkdir(exist_ok=True)
    report = {"host": socket.gethostname(), "pid": os.getpid(), "steps": 0, "step": 0, "size": 0}

    def update(**changes: object) -> None:
        report.update(changes)
        path.with_suffix(".new").write_text(json.dumps(report))
        path.with_suffix(".new").replace(path)

    model = torch.nn.Embedding.from_pretrained(torch.zeros(SAMPLES, 1), freeze=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    team = frogzmq.Team(model, optimizer, job="digits", checkpoint="~/runs/digits")
    for indices in team.batches(torch.arange(SAMPLES), global_batch_size=16):
        team.backward(-model(indices).mean())
        model.weight.grad *= len(team.global_indices)  # the mean becomes a sum
        optimizer.step()
        optimizer.zero_grad()
        report.setdefault("first_step", team.step)
        update(step=team.step, size=team.size, steps=report["steps"] + 1)
        if team.local_batch_sizes and not (Path.home() / "hurry").exists():
            time.sleep(0.5)
    update(samples=SAMPLES, uses=model.weight.detach().round(decimals=3).unique().tolist())


if __name__ == "__main__":
    main()
