"""Trains a head behind a 4-bit layer until a given step, and prints the steps that it ran and the head.

The layer is loaded from ``qlora-base.safetensors``, so that its scales are the same on every machine.
"""

import json
import sys
from pathlib import Path

import torch
from bitsandbytes.nn import Linear4bit, Params4bit
from safetensors.torch import load_file

import frogzmq


def train(directory, steps, change=lambda base: None):
    base = load_file(Path(__file__).with_name("qlora-base.safetensors"))
    change(base)
    layer = Linear4bit(64, 32, bias=False)
    layer.weight = Params4bit.from_prequantized(base.pop("weight"), base, device="cpu", module=layer)
    head = torch.nn.Linear(32, 1, bias=False)
    torch.nn.init.constant_(head.weight, 0.1)
    model = torch.nn.Sequential(layer, head)
    optimizer = torch.optim.SGD(head.parameters(), lr=0.01, momentum=0.5)
    team = frogzmq.Team(model, optimizer, checkpoint=directory, frozen="verify")
    seen = []
    for x in team.batches(torch.arange(768.0).view(12, 64) % 7 / 7, global_batch_size=2, steps=steps):
        seen.append(team.step)
        team.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    return {"steps": seen, "head": head.weight[0].tolist()}


if __name__ == "__main__":
    print(json.dumps(train(sys.argv[1], int(sys.argv[2]))))
