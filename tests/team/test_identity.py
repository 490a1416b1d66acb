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
from support.team.members import note
from support.team.scripted import ScriptedMember, ScriptedTeam
from support.team.teams import make_exchange
from torch import nn

from frogzmq import Checkpoint, Team
from frogzmq.team.setup.settings import model_fields
from frogzmq.team.state.content import Content

STEPS = 24
OWN_FIELDS = {"record": None, "latest_setup": None}  # which describe the member that has saved a checkpoint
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
    steps: int = STEPS
    optimizer: dict[str, Any] = field(default_factory=dict)
    team: dict[str, Any] = field(default_factory=dict)
    batches: dict[str, Any] = field(default_factory=dict)
    extra_option: bool = False  # The optimizer has an option that other torch versions lack.


def train(script: Script) -> list[float]:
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
    for item in team.batches(ROWS[: script.samples] + script.offset, 8, steps=script.steps, **script.batches):
        note((team.step, model.weight.tolist()))
        for x in item if "micro_batch_size" in script.batches else [item]:
            team.backward(model(x.to(script.dtype)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    return model.weight.tolist()


def start_running(scripted: ScriptedTeam, script: Script, step: int = 4) -> ScriptedMember:
    (member,) = scripted.start(partial(train, script))
    scripted.run_to(step)
    return member


def join_and_finish(scripted: ScriptedTeam, first: ScriptedMember, script: Script) -> ScriptedMember:
    """Check that a member joins ``first``, and that both end with the same model."""
    member = scripted.join(partial(train, script))
    scripted.finish()
    assert (first.error, member.error, first.value) == (None, None, member.value)
    assert f"{member} joined" in first.log
    return member


def refusal(scripted: ScriptedTeam, script: Script) -> str:
    member = scripted.join(partial(train, script))
    assert member.error.startswith("Mismatch")
    return member.error


def files_in(directory: Path) -> dict[Path, tuple[bytes, int]]:
    return {
        each: (each.read_bytes(), each.stat().st_mtime_ns) for each in directory.rglob("*") if each.is_file()
    }


@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_another_experiment_is_refused_with_the_field_and_both_values(
    scripted: ScriptedTeam, exchange: str
) -> None:
    script = Script(exchange, team={"config": {"dropout": 0.1, "name": "base"}})
    first = start_running(scripted, script)
    changes = [
        ({"dtype": torch.float64}, "model dtypes is float64 here, but float32 there"),
        ({"bias_lr": 0.5}, "optimizer.param_groups[1].lr is 0.5 here, but 0.01 there"),
        ({"team": {"config": {"dropout": 0.2, "name": "base"}}}, "dropout is 0.2 here, but 0.1 there"),
        ({"offset": 1.0}, "the data differs in dataset[4]. The likely causes are"),
        ({"samples": 30}, "30 samples with seed 0 here, but 32 samples with seed 0 there"),
        ({"exchange": "quantized"}, "exchange is QuantizedState(bits=8) here"),
    ]
    if exchange != "diloco":
        changes.append(({"gamma": 0.9}, "scheduler.gamma is 0.9 here, but 0.5 there"))
    for change, expected in changes:
        assert expected in refusal(scripted, replace(script, **change))
    join_and_finish(scripted, first, script)
    assert "rolled back" not in first.log


@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_machine_specific_options_raise_no_false_alarm(scripted: ScriptedTeam, exchange: str) -> None:
    config = {"dropout": 0.1, "name": "base"}
    first = start_running(
        scripted, Script(exchange, optimizer={"foreach": False}, team={"config": config, "nnodes": "1:4"})
    )
    other = Script(
        exchange,
        optimizer={"fused": True},
        extra_option=True,
        offset=1e-4,
        team={"config": Namespace(name="base", dropout=0.1), "timeout": 500},
        batches={"micro_batch_size": 3, "pin_memory": False},
    )
    join_and_finish(scripted, first, other)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("exchange", "change", "expected"),
    [
        ("exact", {"seed": 1}, "the initial weights or optimizer state differ"),
        ("quantized", {"lr": 0.3}, "lr is 0.3 here, but 0.01 there"),
        ("diloco", {"lr": 0.3}, "lr is 0.3 here, but 0.01 there"),
    ],
)
def test_the_checkpoint_of_another_run_is_refused_and_untouched(
    scripted: ScriptedTeam,
    tmp_path: Path,
    exchange: str,
    change: Any,
    expected: str,
) -> None:
    stale = Checkpoint(tmp_path / "stale")
    scripted.run(partial(train, Script(exchange, steps=8, team={"checkpoint": stale}, **change)))
    content = stale.load()
    stale.save(Content(content.position.model_copy(update={"step": 1000}), content.value))
    files = files_in(stale.folder)
    first = start_running(scripted, Script(exchange))
    message = refusal(scripted, Script(exchange, team={"checkpoint": stale, "resume": "always"}))
    assert "checkpoint is from a different run" in message
    assert expected in message
    assert files_in(stale.folder) == files
    join_and_finish(scripted, first, Script(exchange))
    assert max(step for step, _ in first.notes) < 1000
    assert "rolled back" not in first.log


@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_resuming_with_changed_settings_keeps_the_identity(
    scripted: ScriptedTeam, tmp_path: Path, exchange: str
) -> None:
    new, old = tmp_path / "new", tmp_path / "old"
    scripted.run(partial(train, Script(exchange, steps=4, team={"checkpoint": new})))
    shutil.copytree(new, old)
    changed = Script(exchange, seed=5, lr=0.002, team={"checkpoint": new, "resume": "always"})
    scripted.run(partial(train, replace(changed, steps=8)))
    first = start_running(scripted, changed, step=10)
    late = join_and_finish(scripted, first, replace(changed, team=changed.team | {"checkpoint": old}))
    assert "Loaded the checkpoint" in late.log
    positions = [Checkpoint(path).load().position.model_copy(update=OWN_FIELDS) for path in (old, new)]
    assert positions[0] == positions[1]


@pytest.mark.integration
@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_members_that_began_separately_merge_into_one_run(
    scripted: ScriptedTeam, tmp_path: Path, exchange: str
) -> None:
    scripts = [
        Script(
            exchange,
            seed,
            team={"checkpoint": Checkpoint(tmp_path / str(seed), steps=1)},
        )
        for seed in (1, 2)
    ]
    a, b = scripted.start(*(partial(train, script) for script in scripts), isolated=True)
    scripted.run_to(9)
    scripted.connect()
    scripted.finish()
    assert (a.error, b.error, a.value) == (None, None, b.value)
    assert "rolled back" in a.log + b.log
    assert len({script.team["checkpoint"].load().position.origin for script in scripts}) == 1


@pytest.mark.parametrize(("exchange", "seeds"), [("exact", (1, 2)), ("exact", (2, 1)), ("diloco", (1, 2))])
def test_the_first_starters_weights_win(
    scripted: ScriptedTeam, exchange: str, seeds: tuple[int, int]
) -> None:
    first, second = scripted.start(*(partial(train, Script(exchange, seed, steps=8)) for seed in seeds))
    scripted.run_to(0)  # With DiLoCo, a late member would begin with the other's progress.
    scripted.finish()
    assert (first.error, second.error, first.value) == (None, None, second.value)
    torch.manual_seed(seeds[0])
    assert first.notes[0][1] == second.notes[0][1] == nn.Linear(3, 1).weight.tolist()
    assert ["were replaced" in member.log for member in (first, second)] == [False, True]


def test_a_member_without_nnodes_follows_the_teams(scripted: ScriptedTeam) -> None:
    scripts = [Script(team={"nnodes": 3}), Script()]
    team = scripted.start(*(partial(train, script) for script in scripts))
    scripted.advance_until(lambda: all("2 of at least 3 have joined" in member.log for member in team), *team)
    assert not any(member.notes for member in team)


def test_many_unnumbered_tensors_share_fields_that_still_locate_a_difference() -> None:
    names = [first + second for first in "abcdefghij" for second in "abcdefghij"]
    model = nn.ParameterDict({name: torch.zeros(2) for name in names})
    before = model_fields(model)
    model["cb"] = torch.zeros(3)
    changed = dict(model_fields(model).items() - before.items())
    assert changed == {"model.ca to cb": "float32 [2] (ca), float32 [3] (cb)"}
