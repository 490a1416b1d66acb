"""NaN and infinity from one member, or from all of them, reach neither the model nor its checkpoint."""

from __future__ import annotations

import math
import re
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from support.team.members import note
from support.team.scripted import ScriptedMember, ScriptedTeam
from support.team.teams import make_exchange
from torch import nn

from frogzmq import Checkpoint, Team
from frogzmq.team.gradients.drift import Probe, diverged_ranks

ROWS = torch.randn(96, 3, generator=torch.Generator().manual_seed(0))


def make_model(norm: bool) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4) if norm else nn.Identity(), nn.Linear(4, 1))


def flat(tensors: Any) -> list[float]:
    return [value for tensor in tensors for value in tensor.flatten().tolist()]


def train(kind: str, bad_steps: set[int], norm: bool = True, scaled: bool = False) -> list[float]:
    """``bad_steps`` counts this member's own batches."""
    model = make_model(norm)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0, enabled=scaled)
    team = Team(model, optimizer, *[scaler] * scaled, exchange=make_exchange(kind, model))
    for number, x in enumerate(team.batches(ROWS, 12, epochs=4 if kind == "diloco" else 1)):
        before = flat(model.state_dict().values())
        team.backward(model(x * math.nan if number in bad_steps else x).square().mean())
        gradient = flat(each.grad for each in model.parameters() if each.grad is not None)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        row = {"before": before, "after": flat(model.state_dict().values()), "gradient": gradient}
        row |= {"own": team.indices, "used": team.global_indices, "skipped": team.skipped_indices}
        note(row | {"loss": team.loss, "scale": scaler.get_scale()})
    return flat(model.state_dict().values())


def column(member: ScriptedMember, name: str) -> list[Any]:
    return [row[name] for row in member.notes]


def is_finite(values: list[float]) -> bool:
    return all(map(math.isfinite, values))


@pytest.mark.integration
@pytest.mark.parametrize(("kind", "norm"), [("exact", False), ("exact", True), ("quantized", True)])
def test_a_non_finite_gradient_is_left_out_and_named(scripted: ScriptedTeam, kind: str, norm: bool) -> None:
    # The faster member's buffers are those that the team normally uses. In step 5, both members fail.
    fast, slow = scripted.run(
        partial(train, kind, {0, 5}, norm), partial(train, kind, {2, 5}, norm), speeds=[2, 1]
    )
    assert column(fast, "after") == column(slow, "after")
    assert is_finite(fast.value)
    for step, bad, good in ((0, fast, slow), (2, slow, fast)):
        row = good.notes[step]
        assert (row["used"], row["skipped"]) == (row["own"], [])
        assert (
            f"{bad} in step {step} contained NaN or infinity and was left out. Its samples had the "
            f"dataset indices {', '.join(map(str, bad.notes[step]['own']))}. Another member tries them next."
        ) in good.log
        model = make_model(norm)
        values = iter(row["before"])
        for tensor in model.state_dict().values():
            tensor.view(-1).copy_(torch.tensor([next(values) for _ in range(tensor.numel())]))
        loss = model(ROWS[row["used"]]).square().mean()
        expected = flat(torch.autograd.grad(loss, list(model.parameters())))
        assert row["gradient"] == pytest.approx(expected, abs=1e-5 if kind == "exact" else 0.03)
        assert row["loss"] == pytest.approx(loss.item())
    row = fast.notes[5]
    assert (row["used"], len(row["skipped"]), row["after"]) == ([], 12, row["before"])
    assert math.isnan(row["loss"])


def test_only_the_member_and_step_with_a_non_finite_gradient_are_logged(scripted: ScriptedTeam) -> None:
    good, bad = scripted.run(partial(train, "exact", set()), partial(train, "exact", {1}))
    named = re.findall(r"The gradient of (.+) in step (\d+) contained NaN", good.log)
    assert named == [(str(bad), "1")]
    assert good.notes[2]["own"] == bad.notes[1]["own"]
    assert not any(column(good, "skipped"))


@pytest.mark.parametrize("kind", ["exact", "quantized"])
def test_with_a_scaler_all_members_back_off_together(scripted: ScriptedTeam, kind: str) -> None:
    scripts = (partial(train, kind, bad, scaled=True) for bad in ({2, 5}, {3, 5}))
    fast, slow = scripted.run(*scripts, speeds=[2, 1])
    assert column(fast, "scale") == column(slow, "scale") == [64, 64, 32, 16, 16, 8, 8, 8]
    assert is_finite(fast.value)
    assert column(fast, "after") == column(slow, "after")


def test_a_diloco_member_with_non_finite_parameters_is_reset(scripted: ScriptedTeam) -> None:
    good, bad = scripted.run(partial(train, "diloco", set()), partial(train, "diloco", {1}))
    assert good.value == bad.value
    assert is_finite(good.value)
    assert all(map(is_finite, column(good, "after")))
    assert f"{bad}, contained NaN or infinity" in bad.log
    assert ", ".join(map(str, bad.notes[1]["own"])) in bad.log


@pytest.mark.usefixtures("in_process")
@pytest.mark.parametrize("is_used", [False, True])
def test_a_scaler_that_the_team_was_not_given(is_used: bool) -> None:
    model = make_model(norm=False)
    optimizer = torch.optim.SGD(model.parameters())
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
    scaler.scale(torch.ones(()))  # as in an earlier notebook cell
    team = Team(model, optimizer)
    for x in team.batches(ROWS, 48):
        loss = model(x * math.nan if team.step == 0 else x).mean()
        if is_used:
            team.backward(scaler.scale(loss))
            scaler.step(optimizer)
            scaler.update()
        else:
            team.backward(loss)
            optimizer.step()
        optimizer.zero_grad()
    assert is_finite(flat(model.parameters()))
    assert (scaler.get_scale(), team.loss) == (32 if is_used else 64, pytest.approx(loss.item()))


@pytest.mark.usefixtures("in_process")
def test_a_diverged_run_keeps_its_finite_checkpoint(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    model = make_model(norm=False)
    optimizer = torch.optim.SGD(model.parameters())
    checkpoint = Checkpoint(tmp_path, steps=1)
    team = Team(model, optimizer, checkpoint=checkpoint)
    for x in team.batches(ROWS, 12):
        checkpoint.wait()
        team.backward(model(x).mean())
        optimizer.step()
        optimizer.zero_grad()
        if team.step == 3:
            model[0].bias.data.fill_(math.inf)
    saved = Checkpoint(tmp_path).load()
    assert saved.position.step == 3
    assert is_finite(flat(saved.value["model"].values()))
    assert "no checkpoint of the last steps" in caplog.messages[-1]


def test_divergence_is_attributed_to_the_minority_the_newer_member_or_nan() -> None:
    assert diverged_ranks([[2.0], [1.0], [1.000001]], []) == [0]
    assert diverged_ranks([[2.0], [1.0]], []) == [1]
    assert diverged_ranks([[math.nan], [1.0]], []) == [0]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_the_tolerance_for_divergence_depends_on_each_parameters_dtype(dtype: torch.dtype) -> None:
    def diverges(narrow: float, wide: float) -> bool:
        ours, theirs = (
            Probe.of({"narrow": torch.tensor([first], dtype=dtype), "wide": torch.tensor([second])})
            for first, second in ((1.0, 1.0), (narrow, wide))
        )
        return bool(diverged_ranks([ours.values, theirs.values], ours.parameters))

    step = torch.finfo(dtype).eps
    assert not diverges(1 + 2 * step, 1.0)
    assert diverges(1 + 16 * step, 1.0)
    assert diverges(1.0, 1 + 2 * step)


def train_in_bfloat16(fused: bool) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 64), nn.LayerNorm(64), nn.GELU(), nn.Linear(64, 8)).bfloat16()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=fused)
    team = Team(model, optimizer)
    rows = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
    for x in team.batches(rows.bfloat16(), 16, steps=100):
        (model(x) - x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if team.step == 85 and fused:
            model[0].weight.detach().mul_(1.2)


@pytest.mark.integration
def test_rounding_in_bfloat16_is_not_divergence(scripted: ScriptedTeam) -> None:
    team = scripted.run(partial(train_in_bfloat16, False), partial(train_in_bfloat16, True))
    assert [member.error for member in team] == [None, None]
    assert re.findall(r"differ from the team's at step (\d+)", team[0].log) == ["90"]
