"""A member's speed determines its share of the batch, so it must not depend on the clock's resolution."""

import time

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import frogzmq
from frogzmq.team.gradients import timing

pytestmark = pytest.mark.torch


@pytest.mark.usefixtures("in_process")
def test_a_coarse_monotonic_clock_does_not_inflate_the_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    """On Windows before Python 3.13, a short step can begin and end within one tick of that clock."""
    speeds = []
    monkeypatch.setattr(timing, "median_high", lambda values: speeds.extend(values) or max(values))
    monotonic = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() // 0.0156 * 0.0156)
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    team = frogzmq.Team(model, optimizer, job="coarse-clock")
    for (x,) in team.batches(TensorDataset(torch.ones(80, 1)), global_batch_size=4, epochs=1):
        time.sleep(0.001)
        team.backward(model(x).mean())
        optimizer.step()
        optimizer.zero_grad()
    assert 0 < max(speeds) <= 4 / 0.001
