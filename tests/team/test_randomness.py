"""Random numbers differ between members before the backward pass, and are equal after it."""

from __future__ import annotations

import random
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from support.team.members import Members, note
from support.team.scripted import ScriptedTeam
from support.team.teams import EXCHANGES, make_exchange
from torch import nn

from frogzmq import Team


def draw() -> list[float]:
    return [torch.rand((), dtype=torch.float64).item(), np.random.rand(), random.random()]


class Augmented:
    def __len__(self) -> int:
        return 24

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.tensor(draw(), dtype=torch.float64)


def train(kind: str, seed: int, workers: int = 0) -> dict[str, Any]:
    torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)
    model = nn.Linear(3, 1).double()
    optimizer = torch.optim.SGD(model.parameters())
    team = Team(model, optimizer, exchange=make_exchange(kind, model))
    for x in team.batches(Augmented(), 6, steps=48, num_workers=workers):
        row = {"step": team.step, "before": draw(), "samples": x.flatten().tolist()}
        team.backward(model(x).mean())
        optimizer.step()
        optimizer.zero_grad()
        row |= {"after": draw(), "rank": team.rank, "size": team.size, "shares": len(team.local_batch_sizes)}
        if team.global_indices:
            note(row)
    return {"after": draw(), "rank": team.rank, "size": team.size}


@pytest.mark.integration
@pytest.mark.parametrize("kind", EXCHANGES)
def test_random_numbers_ranks_and_sizes(scripted: ScriptedTeam, kind: str) -> None:
    a, b = scripted.start(*[partial(train, kind, 0)] * 2)
    scripted.run_to(6)
    late = scripted.join(partial(train, kind, 1))
    scripted.finish()
    team = [a, b, late]
    assert [member.error for member in team] == [None] * 3
    rows = [row for member in team for row in member.notes]
    private = [value for row in rows for value in row["before"]]
    private += [value for row in rows if row["shares"] for value in row["samples"]]  # not the placeholders
    assert len(set(private)) == len(private)
    assert all(0 <= row["rank"] < row["size"] <= 3 for row in rows)
    assert a.value["after"] == b.value["after"] == late.value["after"]
    assert sorted((member.value["rank"], member.value["size"]) for member in team) == [(0, 3), (1, 3), (2, 3)]
    assert late.value["rank"] == 2
    if kind == "diloco":  # Its members take different steps.
        return
    after = {row["step"]: row["after"] for row in a.notes}
    assert all(row["after"] == after[row["step"]] for row in rows)
    assert len({tuple(each) for each in after.values()}) == len(after)
    for step, size in ((0, 2), (max(after), 3)):
        places = sorted((row["rank"], row["size"], row["shares"]) for row in rows if row["step"] == step)
        assert places == [(rank, size, size) for rank in range(size)]


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["exact", "diloco"])
def test_loader_workers_of_different_members_draw_different_numbers(members: Members, kind: str) -> None:
    team = members.start(*[partial(train, kind, 0, workers=1)] * 2)
    members.finish()
    assert [member.error for member in team] == [None] * 2
    values = [value for member in team for row in member.notes for value in row["samples"]]
    assert len(set(values)) == len(values) >= 48 * 6 * 3
