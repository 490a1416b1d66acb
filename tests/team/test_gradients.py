"""Every step's gradient and loss equal those of a single process on ``team.global_indices``."""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import pytest
import torch
from support.team.members import crash, note
from support.team.scripted import ScriptedMember, ScriptedTeam
from support.team.teams import make_exchange
from torch import Tensor, nn
from torch.utils.data import default_collate

from frogzmq import Team

pytestmark = pytest.mark.usefixtures("small_buckets")
SAMPLES = 150
BATCH = 28
LENGTH = 12
WORDS = 11


def make_sample(index: int) -> dict[str, Tensor]:
    tokens = torch.randint(WORDS, (LENGTH,), generator=torch.Generator().manual_seed(index))
    labels = tokens.roll(1).masked_fill(torch.arange(LENGTH) > index * 5 % LENGTH, -100)
    return {"tokens": tokens, "labels": labels}


SEQUENCES = [make_sample(index) for index in range(SAMPLES)]


@dataclass(frozen=True)
class Script:
    """One member. A pair ``(step, n)`` selects a step's micro-batch ``n``, which may be negative."""

    speed: float = 20.0
    micro_batch_size: int | None = None
    by_tokens: bool = True
    plain: bool = False  # It calls loss.backward().
    dtype: torch.dtype = torch.float32
    exchange: str = "exact"
    scaler: bool = False
    scales_itself: bool = False
    token_factor: int = 1  # It multiplies the weights, as longer sequences would.
    kill_at: int = -1
    skips: tuple[tuple[int, int], ...] = ()
    fails: tuple[tuple[int, int], ...] = ()  # The backward pass raises halfway, and the loop continues.
    all_padding_at: tuple[int, ...] = ()


def make_model(dtype: torch.dtype = torch.float32) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(WORDS, 6), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, WORDS)).to(dtype)


def mean_loss(model: nn.Module, batch: dict[str, Tensor], by_tokens: bool) -> Tensor:
    logits = model(batch["tokens"]).float().transpose(1, 2)
    if by_tokens:
        return nn.functional.cross_entropy(logits, batch["labels"])
    return nn.functional.cross_entropy(logits, batch["labels"], reduction="none").mean()


def flat(tensors: Any) -> Tensor:
    return torch.cat([tensor.detach().float().flatten() for tensor in tensors])


def run_out_of_memory(_: Tensor) -> None:
    raise torch.OutOfMemoryError


def run_backward(script: Script, team: Team, scaler: Any, batch: dict[str, Tensor]) -> None:
    if team.step in script.all_padding_at:
        batch["labels"].fill_(-100)
    loss = mean_loss(team.model, batch, script.by_tokens)
    if script.scales_itself:
        loss = scaler.scale(loss)
    if script.plain:
        loss.backward()
    else:
        team.backward(
            loss, (batch["labels"] != -100).sum() * script.token_factor if script.by_tokens else None
        )


def train(script: Script) -> None:
    model = make_model(script.dtype)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    scaler = torch.amp.GradScaler("cpu", init_scale=256.0, growth_interval=3, enabled=script.scaler)
    parts = {} if script.exchange == "diloco" else {"scaler": scaler}
    team = Team(model, optimizer, exchange=make_exchange(script.exchange, model), **parts)
    model[0].weight.register_hook(lambda _: crash() if team.step == script.kill_at else None)
    for item in team.batches(SEQUENCES, BATCH, epochs=2, micro_batch_size=script.micro_batch_size):
        step = item if script.micro_batch_size else [item]
        fails = script.fails if len(team.indices) > 1 else ()  # The placeholder of a replay fits in memory.
        for number, batch in enumerate(step):
            here = {(team.step, number), (team.step, number - len(step))}
            if here & set(fails):
                with model[0].weight.register_hook(run_out_of_memory), suppress(torch.OutOfMemoryError):
                    run_backward(script, team, scaler, batch)
            elif not here & set(script.skips):
                run_backward(script, team, scaler, batch)
        if not script.micro_batch_size and (team.step, 0) in fails:
            continue
        scaler.unscale_(optimizer)
        has_gradient = model[0].weight.grad is not None
        row = {
            "step": team.step,
            "epoch": team.epoch,
            "parameters": flat(model.parameters()),
            "gradient": flat(each.grad for each in model.parameters()) if has_gradient else None,
            "loss": None if script.plain else team.loss,
            "own": team.indices,
            "indices": team.global_indices,
            "skipped": team.skipped_indices,
            "shares": sorted(team.local_batch_sizes.values()),
        }
        note(row)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()


def run(scripted: ScriptedTeam, *scripts: Script) -> list[ScriptedMember]:
    team = scripted.start(
        *(partial(train, each) for each in scripts), speeds=[each.speed for each in scripts]
    )
    scripted.run_to(max(each.kill_at for each in scripts))  # all have their shares when one is killed
    scripted.finish()
    assert [member.error for member in team] == [None] * len(team)
    return team


def check_step(row: dict[str, Any], by_tokens: bool = True, tolerance: float = 1e-5) -> None:
    model = make_model()
    nn.utils.vector_to_parameters(row["parameters"], model.parameters())
    loss = mean_loss(model, default_collate([SEQUENCES[index] for index in row["indices"]]), by_tokens)
    expected = flat(torch.autograd.grad(loss, list(model.parameters())))
    assert (row["gradient"] - expected).norm() <= tolerance * expected.norm(), f"step {row['step']}"
    assert row["loss"] in (None, pytest.approx(loss.item(), rel=tolerance))


def check_run(*team: ScriptedMember, by_tokens: bool = True, tolerance: float = 1e-5) -> None:
    """Check every step, that the members agree exactly, and that each sample is consumed once per epoch."""
    rows = team[0].notes
    for row in rows:
        check_step(row, by_tokens, tolerance)
    for member in team[1:]:
        for ours, theirs in zip(rows, member.notes, strict=True):
            assert torch.equal(ours["gradient"], theirs["gradient"])
            assert (ours["loss"], ours["indices"]) == (theirs["loss"], theirs["indices"])
    for epoch in range(2):
        consumed = [i for row in rows if row["epoch"] == epoch for i in row["indices"] + row["skipped"]]
        assert sorted(consumed) == [*range(SAMPLES)]


def unequal(script: Script) -> list[Script]:
    """Return three members with shares of 4:2:1 and different micro-batch sizes."""
    return [
        replace(script, speed=speed, micro_batch_size=size) for speed, size in ((80, 5), (40, 3), (20, None))
    ]


@pytest.mark.integration
@pytest.mark.parametrize(("exchange", "tolerance"), [("exact", 1e-5), ("quantized", 0.05)])
def test_padded_sequences_unequal_shares_micro_batches_and_a_kill(
    scripted: ScriptedTeam, exchange: str, tolerance: float
) -> None:
    fast, medium, slow = unequal(Script(exchange=exchange))
    a, killed, c = run(scripted, fast, replace(medium, kill_at=3), replace(slow, micro_batch_size=1))
    check_run(a, c, tolerance=tolerance)
    assert [row["shares"] for row in a.notes[1:4]] == [[4, 8, 16], [4, 8, 16], [4, 16]]
    assert len(killed.notes) == 3


def test_a_mean_over_padded_positions_is_weighted_by_samples(scripted: ScriptedTeam) -> None:
    team = run(scripted, *unequal(Script(plain=True, by_tokens=False)))
    check_run(*team, by_tokens=False)


@pytest.mark.integration
@pytest.mark.parametrize("plain", [False, True])
def test_skipped_and_failed_micro_batches_are_left_out(scripted: ScriptedTeam, plain: bool) -> None:
    fast, medium, slow = unequal(Script(plain=plain, by_tokens=not plain))
    fast = replace(fast, skips=((1, 0), (2, -1), (3, 1)), fails=((7, 1), (8, -1)))
    medium = replace(medium, skips=((4, 0), (4, 1), (4, 2)))
    team = run(scripted, fast, medium, replace(slow, fails=((9, 0),)))
    check_run(*team, by_tokens=not plain)
    assert [len(row["skipped"]) for row in team[0].notes] == [0, 1, 5, 5, 8, 0, 0, 6, 16, 4, 0, 0]


def test_a_weight_of_zero_hides_a_nan_loss(scripted: ScriptedTeam) -> None:
    scripts = [Script(micro_batch_size=5, all_padding_at=(1, 3)), Script(all_padding_at=(2, 3))]
    a, b = run(scripted, *scripts)
    for step, other in ((1, b), (2, a)):
        check_step(a.notes[step] | {"indices": other.notes[step]["own"]})
    for member in (a, b):
        assert member.notes[3]["gradient"] is None
        assert math.isnan(member.notes[3]["loss"])
        check_step(member.notes[4])
        assert "NaN" not in member.log


@pytest.mark.integration
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float16, 0.01), (torch.bfloat16, 0.05)], ids=str)
def test_half_precision_with_many_tokens(
    scripted: ScriptedTeam, dtype: torch.dtype, tolerance: float
) -> None:
    team = run(scripted, *unequal(Script(dtype=dtype, token_factor=10**6)))
    check_run(*team, tolerance=tolerance)
    assert not any(row["skipped"] for row in team[0].notes)


def test_a_loss_is_scaled_once_whether_or_not_the_script_scales_it(scripted: ScriptedTeam) -> None:
    fast, medium, slow = unequal(Script(scaler=True))
    check_run(*run(scripted, fast, replace(medium, scales_itself=True), replace(slow, scales_itself=True)))


@pytest.mark.parametrize(
    "script",
    [Script(scaler=True, scales_itself=True), Script(plain=True, by_tokens=False)],
    ids=["tokens and scaler", "plain"],
)
def test_diloco_accumulates_the_gradient_of_each_members_batch(
    scripted: ScriptedTeam, script: Script
) -> None:
    script = replace(script, exchange="diloco", skips=tuple((step, -1) for step in range(0, 12, 2)))
    team = run(scripted, replace(script, micro_batch_size=4), replace(script, micro_batch_size=11))
    rows = [row for member in team for row in member.notes]
    assert len(rows) == 12
    for row in rows:
        check_step(row, script.by_tokens)


def train_with_batch_norm(micro_batch_size: int) -> Any:
    torch.manual_seed(0)
    rows = torch.randn(29, 3) + 5
    model = nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    team = Team(model, optimizer)
    for step in team.batches(rows, 14, epochs=4, micro_batch_size=micro_batch_size):
        for x in step:  # Some have a single sample, which batch normalization would reject.
            team.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        note(flat(model.state_dict().values()).tolist())
    return model[0].running_mean.tolist()


def test_members_with_different_micro_batches_agree_on_batch_norm_statistics(scripted: ScriptedTeam) -> None:
    a, b = scripted.run(partial(train_with_batch_norm, 3), partial(train_with_batch_norm, 6))
    assert a.notes == b.notes
    assert a.value == b.value == pytest.approx([5] * 3, abs=2.5)


@pytest.mark.usefixtures("in_process")
def test_a_loss_with_a_factor_equal_to_the_scale_is_still_scaled() -> None:
    model = nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters())
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0)
    team = Team(model, optimizer, scaler)
    for x in team.batches(torch.ones(2, 1), 2):
        team.backward(model(x).mean() * 2)
        assert model.weight.grad.item() == 4
