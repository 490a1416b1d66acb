"""What all checks share: the two ranks, the comparison with the CPU, and a small model."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

CPU = torch.device("cpu")
TIMEOUT_S = 40.0
STEPS = 3
BATCH_SIZE = 32
WIDTH = 128
TOLERANCE = 1e-2  # relative to a tensor's largest value; it allows for TF32 matrix multiplication


class WrongResult(Exception):
    """The device's result differs from the CPU's."""


class Rank(NamedTuple):
    number: int
    device: torch.device
    directory: Path

    def record(self, **fields: object) -> None:
        if self.number == 0:
            with open(self.directory / "results", "a", encoding="utf-8", newline="\n") as results:
                results.write(json.dumps(fields) + "\n")

    def compare(self, name: str, actual: Tensor, expected: Tensor, tolerance: float = 0.0) -> float:
        """Return the difference relative to the largest value. On rank 0, raise if it is too large."""
        actual, expected = actual.detach().cpu().double(), expected.detach().double()
        difference = float((actual - expected).abs().max() / expected.abs().max())
        if self.number == 0 and not difference <= tolerance:
            raise WrongResult(f"{name} differs from the CPU's by {difference:.2%} of its largest value.")
        return difference


def make_model(seed: int = 0) -> nn.Module:
    torch.default_generator.manual_seed(seed)
    return nn.Sequential(*(layer for _ in range(4) for layer in (nn.Linear(WIDTH, WIDTH), nn.Tanh())))


def make_data() -> Tensor:
    return torch.randn(4 * BATCH_SIZE, WIDTH, generator=torch.Generator().manual_seed(0))


def compute_loss(model: nn.Module, batch: Tensor) -> Tensor:
    output: Tensor = model(batch)
    return (output - batch).square().mean()
