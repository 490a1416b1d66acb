"""Trains until a given step with a checkpoint, and prints the steps that it ran and the parameters."""

import json
import sys

import torch

import frogzmq
from frogzmq.diloco import DiLoCo

directory, steps = sys.argv[1:]
model = torch.nn.Linear(2, 1)
for parameter in model.parameters():
    torch.nn.init.constant_(parameter, 0.5)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
exchange = DiLoCo(model, every=2) if directory.endswith("diloco") else None
team = frogzmq.Team(model, optimizer, checkpoint=directory, exchange=exchange)
seen = []
for x in team.batches(torch.arange(24.0).view(12, 2) / 10, global_batch_size=2, steps=int(steps)):
    seen.append(team.step)
    team.backward(model(x).square().mean())
    optimizer.step()
    optimizer.zero_grad()
print(json.dumps({"steps": seen, "parameters": [*model.weight[0].tolist(), model.bias.item()]}))
