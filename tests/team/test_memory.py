"""How much host memory a member needs in addition to a single process."""

from __future__ import annotations

import ctypes
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from support.running.waiting import wait_until
from support.team.members import Members
from torch import nn

import frogzmq
from frogzmq.team.gradients.exchange import GradientExchange

pytestmark = [pytest.mark.integration, pytest.mark.linux]

MODEL_BYTES = 128 << 20
FIXED_BYTES = 112 << 20  # less than the model, so that one more copy fails the test
M_MMAP_THRESHOLD = -3
MISSED_STEP = 3
ROWS = torch.arange(1.0, 65.0)


def take_peak() -> int:
    """Return the peak resident size since the last call."""
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    Path("/proc/self/clear_refs").write_text("5")
    return int(status["VmHWM"].split()[0]) << 10


def miss_one_result(team: frogzmq.Team, other_has_it: Path) -> None:
    finish = GradientExchange.finish

    def finish_and_fail(*args: Any) -> Any:
        outcome = finish(*args)
        if team.step != MISSED_STEP:
            return outcome
        wait_until(other_has_it.exists, "the other member's result")
        raise frogzmq.RankLost("the last chunk did not arrive")

    GradientExchange.finish = finish_and_fail


def train(directory: Path, misses_result: bool) -> dict[str, Any]:
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 128 << 10)  # freed tensors leave the resident size at once
    # The first parameter is larger than a bucket, like an embedding.
    model = nn.ParameterList(torch.zeros(MODEL_BYTES // 4 // parts) for parts in (2, 8, 8, 8, 8))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)
    peaks = []

    def run(batches: Iterable[torch.Tensor], backward: Any) -> None:
        for step, x in enumerate(batches):
            backward(sum(each.sum() for each in model) * x.mean(), len(x))
            optimizer.step()
            optimizer.zero_grad()
            if step == MISSED_STEP - 1:
                peaks.append(take_peak())
            elif step == MISSED_STEP:
                (directory / "applied").touch()
                take_peak()  # recovery is not steady training

    run([ROWS[:4]] * 2, lambda loss, _: loss.backward())
    alone = take_peak()
    team = frogzmq.Team(model, optimizer)
    if misses_result:
        miss_one_result(team, directory / "applied")
    # Without weights, the first step would be undone, which takes a copy of the state.
    run(team.batches(ROWS, 4, steps=MISSED_STEP + 3), team.backward)
    peaks.append(take_peak())
    values = {float(limit) for each in model for limit in each.detach().aminmax()}
    return {"extra": max(peaks) - alone, "values": values}


@pytest.mark.table("stress")
@pytest.mark.cold_start
def test_member_needs_two_copies_of_its_gradients_and_can_fetch_a_missed_result(
    members: Members, tmp_path: Path
) -> None:
    team = members.start(partial(train, tmp_path, False), partial(train, tmp_path, True))
    members.finish()
    for member in team:
        assert member.error is None
        assert MODEL_BYTES < member.value["extra"] <= 2 * MODEL_BYTES + FIXED_BYTES
        assert "has the state of step" not in member.log
    assert len(team[0].value["values"] | team[1].value["values"]) == 1
