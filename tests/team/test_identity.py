"""Different experiments and different runs never merge, and members of the same run always do."""

from __future__ import annotations

import shutil
from argparse import Namespace
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from support.members import Member, Members, note
from support.teams import ENDLESS, make_exchange, stop_once_joined
from torch import nn

from frogzmq import Checkpoint, Mismatch, Team
from frogzmq.backend.state_content import Content
from frogzmq.team.protocol import agreement
from frogzmq.team.protocol.roster import Roster
from frogzmq.team.session import TeamSession

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("in_process")]
ROWS = torch.randn(32, 3, generator=torch.Generator().manual_seed(0))


@dataclass(frozen=True)
class Script:
    exchange: str = "exact"
    seed: int = 0
    dtype: torch.dtype = torch.float32
    lr: float = 0.01
    bias_lr: float | None = None
    gamma: float = 0.5
    samples: int = 32
    offset: float = 0.0  # It is added to all samples.
    steps: int = ENDLESS
    size: int = 2  # The run ends soon after it has this many members.
    optimizer: dict[str, Any] = field(default_factory=dict)
    team: dict[str, Any] = field(default_factory=dict)
    batches: dict[str, Any] = field(default_factory=dict)
    extra_option: bool = False  # The optimizer has an option that other torch versions lack.
    isolated_until: Path | None = None  # It receives no heartbeats until this file exists.


def isolate(until: Path) -> None:
    receive = Roster.receive
    Roster.receive = lambda *args: until.exists() and receive(*args)


def train(script: Script, report: Any = note) -> list[float]:
    if script.isolated_until:
        isolate(script.isolated_until)
    torch.manual_seed(script.seed)
    model = nn.Linear(3, 1).to(script.dtype)
    groups = [{"params": [model.weight]}, {"params": [model.bias], "lr": script.bias_lr or script.lr}]
    optimizer = torch.optim.Adam(groups, script.lr, **script.optimizer)
    if script.extra_option:
        optimizer.param_groups[0]["from_a_later_torch"] = True
    parts = {"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 1000, script.gamma)}
    parts = {} if script.exchange == "diloco" else parts
    team = Team(
        model, optimizer, job="a", exchange=make_exchange(script.exchange, model), **parts, **script.team
    )
    shared_steps: list[int] = []
    for item in team.batches(ROWS[: script.samples] + script.offset, 8, steps=script.steps, **script.batches):
        report((team.step, model.weight.tolist()))
        for x in item if "micro_batch_size" in script.batches else [item]:
            team.backward(model(x.to(script.dtype)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        if script.steps == ENDLESS:
            stop_once_joined(team, script.size, shared_steps)
    return model.weight.tolist()


def train_here(script: Script) -> list[float]:
    return train(script, lambda _: None)


def start_running(members: Members, script: Script, **options: Any) -> Member:
    (member,) = members.start(partial(train, script), **options)
    members.wait_until(lambda: len(member.notes) > 3 or member.has_exited)
    return member


def join_and_finish(members: Members, script: Script) -> Member:
    """Start the member that completes the team, and check that all end with the same model."""
    (member,) = members.start(partial(train, script))
    members.finish()
    assert [each.error or each.value for each in members.all] == [member.value] * len(members.all)
    return member


def refusal(script: Script) -> str:
    with pytest.raises(Mismatch) as raised:
        train_here(script)
    return str(raised.value)


def files_in(directory: Path) -> dict[Path, tuple[bytes, int]]:
    return {
        each: (each.read_bytes(), each.stat().st_mtime_ns) for each in directory.rglob("*") if each.is_file()
    }


@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_another_experiment_is_refused_with_the_field_and_both_values(
    members: Members, monkeypatch: pytest.MonkeyPatch, exchange: str
) -> None:
    script = Script(exchange, team={"config": {"dropout": 0.1, "name": "base"}})
    first = start_running(members, script)
    monkeypatch.setattr(agreement, "DISCOVERY_S", 60.0)  # It ends as soon as the team has been found.
    changes = [
        ({"dtype": torch.float64}, "model dtypes is float64 here, but float32 there"),
        ({"bias_lr": 0.5}, "optimizer.param_groups[1].lr is 0.5 here, but 0.01 there"),
        ({"team": {"config": {"dropout": 0.2, "name": "base"}}}, "dropout is 0.2 here, but 0.1 there"),
        ({"offset": 1.0}, "is a different sample, with the summary statistics"),
        ({"samples": 30}, "30 samples with seed 0 here, but 32 samples with seed 0 there"),
        ({"exchange": "quantized"}, "exchange is QuantizedState(bits=8) here"),
    ]
    if exchange != "diloco":
        changes.append(({"gamma": 0.9}, "scheduler.gamma is 0.9 here, but 0.5 there"))
    for change, expected in changes:
        assert expected in refusal(replace(script, **change))
    join_and_finish(members, script)
    assert "rolled back" not in first.log


@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_machine_specific_options_raise_no_false_alarm(members: Members, exchange: str) -> None:
    config = {"dropout": 0.1, "name": "base"}
    start_running(
        members, Script(exchange, optimizer={"foreach": False}, team={"config": config, "nnodes": "1:4"})
    )
    other = Script(
        exchange,
        optimizer={"fused": True},
        extra_option=True,
        offset=1e-4,
        team={"config": Namespace(name="base", dropout=0.1), "timeout": 500},
        batches={"micro_batch_size": 3, "num_workers": 1},
    )
    join_and_finish(members, other)


@pytest.mark.parametrize(
    ("exchange", "change", "expected"),
    [
        ("exact", {"seed": 1}, "the initial weights or optimizer state differ"),
        ("quantized", {"lr": 0.3}, "lr is 0.3 here, but 0.01 there"),
        ("diloco", {"lr": 0.3}, "lr is 0.3 here, but 0.01 there"),
    ],
)
def test_the_checkpoint_of_another_run_is_refused_and_untouched(
    members: Members,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    exchange: str,
    change: Any,
    expected: str,
) -> None:
    stale = Checkpoint(tmp_path / "stale")
    train_here(Script(exchange, steps=8, team={"checkpoint": stale}, **change))
    content = stale.load()
    stale.save(Content(content.position.model_copy(update={"step": ENDLESS // 2}), content.value))
    files = files_in(stale.folder)
    first = start_running(members, Script(exchange))
    monkeypatch.setattr(agreement, "DISCOVERY_S", 60.0)
    message = refusal(Script(exchange, team={"checkpoint": stale}))
    assert "checkpoint is from a different run" in message
    assert expected in message
    assert files_in(stale.folder) == files
    join_and_finish(members, Script(exchange))
    assert max(step for step, _ in first.notes) < ENDLESS // 2
    assert "rolled back" not in first.log


@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_resuming_with_changed_settings_keeps_the_identity(
    members: Members, tmp_path: Path, exchange: str
) -> None:
    new, old = tmp_path / "new", tmp_path / "old"
    train_here(Script(exchange, steps=4, team={"checkpoint": new}))
    shutil.copytree(new, old)
    changed = Script(exchange, seed=5, lr=0.002, team={"checkpoint": new, "resume_settings": "script"})
    train_here(replace(changed, steps=8))
    start_running(members, changed)
    late = join_and_finish(members, replace(changed, team=changed.team | {"checkpoint": old}))
    assert "Loaded the checkpoint" in late.log
    assert Checkpoint(old).load().position == Checkpoint(new).load().position


@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_members_that_began_separately_merge_into_one_run(
    members: Members, tmp_path: Path, exchange: str
) -> None:
    scripts = [
        Script(
            exchange,
            seed,
            isolated_until=tmp_path / "connected",
            team={"checkpoint": Checkpoint(tmp_path / str(seed), steps=1)},
        )
        for seed in (1, 2)
    ]
    a, b = members.start(*(partial(train, script) for script in scripts), others=0)
    members.wait_until(lambda: min(len(a.notes), len(b.notes)) > 8)
    (tmp_path / "connected").touch()
    members.finish()
    assert (a.error, b.error, a.value) == (None, None, b.value)
    assert "rolled back" in a.log + b.log
    assert len({script.team["checkpoint"].load().position.origin for script in scripts}) == 1


def announce_and_train(script: Script) -> list[float]:
    start = TeamSession.start
    TeamSession.start = lambda *args: (start(*args), note("started"))
    return train(script)


@pytest.mark.parametrize(("exchange", "seeds"), [("exact", (1, 2)), ("exact", (2, 1)), ("diloco", (1, 2))])
def test_the_first_starters_weights_win(members: Members, exchange: str, seeds: tuple[int, int]) -> None:
    (first,) = members.start(partial(announce_and_train, Script(exchange, seeds[0], steps=8)), others=1)
    members.wait_until(lambda: first.notes)
    second = join_and_finish(members, Script(exchange, seeds[1], steps=8))
    torch.manual_seed(seeds[0])
    assert first.notes[1][1] == second.notes[0][1] == nn.Linear(3, 1).weight.tolist()
    assert ["were replaced" in member.log for member in (first, second)] == [False, True]


def test_a_member_without_nnodes_follows_the_teams(members: Members) -> None:
    scripts = [Script(team={"nnodes": 2, "timeout": 600}), Script()]
    team = members.start(*(partial(train, script) for script in scripts))
    members.wait_until(lambda: all("1 of at least 2 have joined" in member.log for member in team))
    assert not any(member.notes for member in team)
