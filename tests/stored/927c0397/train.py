"""Trains for two epochs with a checkpoint, and prints the samples of each step and the parameters."""

import json
import os
import signal
import sys

import torch

import frogzmq

torch.manual_seed(7)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=float(sys.argv[1]))
team = frogzmq.Team(model, optimizer, checkpoint="checkpoint")
samples = {}
for x in team.batches(torch.arange(24.0).view(12, 2) / 10, global_batch_size=3, epochs=2):
    if str(team.step) == os.environ.get("STOP_AT"):
        os.kill(os.getpid(), signal.SIGTERM)
    samples[team.step] = team.indices
    team.backward(model(x).square().mean())
    optimizer.step()
    optimizer.zero_grad()
print(json.dumps({"samples": samples, "parameters": [*model.weight[0].tolist(), model.bias.item()]}))
