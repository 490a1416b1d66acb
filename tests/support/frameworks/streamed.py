"""A small plain PyTorch model, and a loader that streams its weights without Transformers."""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.checkpoint import checkpoint

from frogzmq.streaming.blocks import find_blocks
from frogzmq.streaming.checkpoint import SafetensorsCheckpoint
from frogzmq.streaming.collector import Collector
from frogzmq.streaming.files import OffloadFile
from frogzmq.streaming.placement import Budgets, ModelSize, Placement, Tier

WIDTH = 48
BLOCKS = 8
BLOCK_BYTES = 3 * WIDTH * WIDTH * 4


class Block(nn.Module):
    """Frozen layers, and a small trainable bypass like LoRA's."""

    def __init__(self):
        super().__init__()
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(WIDTH, WIDTH)
        self.scale = nn.Parameter(torch.randn(WIDTH))

    def forward(self, x):
        gate, value = self.up(x * self.scale).chunk(2, -1)
        return x + self.down(gate.sigmoid() * value)


class Stack(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList(Block() for _ in range(BLOCKS))
        self.reentrant = None  # or the kind of activation checkpointing

    def forward(self, x):
        for block in self.blocks:
            x = block(x) if self.reentrant is None else checkpoint(block, x, use_reentrant=self.reentrant)
        return x


def make_model():
    torch.manual_seed(0)
    model = Stack()
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(name.endswith("scale"))
    return model


def save_checkpoint(directory) -> Path:
    path = Path(directory, "model.safetensors")
    save_file(make_model().state_dict(), path)
    return path


def load_streamed(path, tiers=(Tier.DISK,), device="cpu", convert=lambda tensor: tensor, offload=None):
    """Load the checkpoint at ``path`` as a library's loader would. ``tiers`` is repeated over the blocks."""
    model = make_model()
    weights = find_blocks(model)
    by_block = {name: tiers[index % len(tiers)] for index, name in enumerate(weights)}
    placement = Placement(ModelSize(0, dict.fromkeys(weights, BLOCK_BYTES)), Budgets(0, 0), by_block)
    files = SafetensorsCheckpoint([str(path)])
    offload = offload or OffloadFile(path.parent / "offload")
    collector = Collector(model, weights, placement, torch.device(device), files, offload)
    with collector.collecting():
        for name, old in list(model.named_parameters()):
            values = convert(files.tensors[name][...])
            values = values if name in collector.names else values.to(device)
            owner, _, attribute = name.rpartition(".")
            setattr(model.get_submodule(owner), attribute, nn.Parameter(values, old.requires_grad))
    return model


def make_input(seed=0, samples=5):
    return torch.randn(samples, WIDTH, generator=torch.Generator().manual_seed(seed))


def backward_pass(model, seed=0):
    """Add the gradients of a micro-batch, and return all gradients so far as one tensor."""
    like = model.blocks[0].scale
    model(make_input(seed).to(like.dtype).to(like.device).requires_grad_()).square().mean().backward()
    return torch.cat([each.grad.cpu() for each in model.parameters() if each.requires_grad])
