"""Resuming a team from its checkpoint: changed settings, added groups, old formats, and failing disks."""

from __future__ import annotations

import errno
import math
import os
import shutil
import stat
import subprocess
import threading
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from support.cli import commands
from support.running.waiting import wait_until
from support.team.members import Members, note
from support.team.scripted import ScriptedTeam
from support.team.teams import EXCHANGES, make_exchange, steps_of
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

from frogzmq import Checkpoint, Team
from frogzmq.diloco import DiLoCo
from frogzmq.fabric.store.checkpoints import CheckpointFiles
from frogzmq.fabric.store.runs import teams_using

pytestmark = [
    pytest.mark.usefixtures("in_process"),
    pytest.mark.filterwarnings("ignore:torch.distributed is"),
]
ROWS = torch.randn(8, 2, generator=torch.Generator().manual_seed(0))


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1))


def take_step(team: Team, optimizer: Any, x: torch.Tensor) -> None:
    team.backward(team.model(x).square().mean())
    optimizer.step()
    optimizer.zero_grad()


def flat(model: nn.Module) -> list[float]:
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


# ------------------------------------------------------------------------------ changed settings
def scheduled_rates(
    directory: Path, steps: int, lr: float, length: int, by_framework: bool = False
) -> dict[int, float]:
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr, momentum=0.9)
    cosine = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, length)
    team = Team(
        model, optimizer, scheduler=cosine, checkpoint=directory, resume=None if by_framework else "always"
    )
    if by_framework:
        team._request_resume()
    rates = {}
    for x in team.batches(ROWS, 2, steps=steps):
        rates[team.step] = optimizer.param_groups[0]["lr"]
        take_step(team, optimizer, x)
        cosine.step()
    return rates


def cosine_rates(steps: range, lr: float, length: int) -> Any:
    return pytest.approx({step: lr * (1 + math.cos(math.pi * step / length)) / 2 for step in steps})


def test_a_requested_resume_applies_the_scripts_settings(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    scheduled_rates(tmp_path, 2, 0.1, 10)
    origin = Checkpoint(tmp_path).load().position.origin
    assert scheduled_rates(tmp_path, 4, 0.1, 10) == cosine_rates(range(2, 4), 0.1, 10)
    assert "Applied" not in caplog.text

    assert scheduled_rates(tmp_path, 6, 0.02, 20) == cosine_rates(range(4, 6), 0.02, 20)
    assert "Applied" in caplog.text
    caplog.clear()
    assert scheduled_rates(tmp_path, 8, 0.02, 20) == cosine_rates(range(6, 8), 0.02, 20)
    assert "Applied" not in caplog.text
    assert Checkpoint(tmp_path).load().position.origin == origin


def test_a_frameworks_resume_keeps_the_checkpoints_settings(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    scheduled_rates(tmp_path, 4, 0.1, 10)
    assert scheduled_rates(tmp_path, 6, 0.02, 20, by_framework=True) == cosine_rates(range(4, 6), 0.1, 10)
    assert "lr is 0.02 in the script, but 0.1 in the checkpoint" in caplog.text
    assert "scheduler.T_max is 20 in the script, but 10 in the checkpoint" in caplog.text


@pytest.mark.parametrize("kind", ["exact", "diloco"])
def test_a_requested_resume_with_a_changed_config_keeps_the_identity(tmp_path: Path, kind: str) -> None:
    assert train(tmp_path, kind, 2, config={"dropout": 0.1}) == [0, 1]
    first = Checkpoint(tmp_path).load().position
    assert train(tmp_path, kind, 4, config={"dropout": 0.2}) == [2, 3]
    last = Checkpoint(tmp_path).load().position
    assert (last.origin, last.setup) == (first.origin, first.setup)


def test_fixed_length_scheduler_keeps_its_last_rate_for_extra_steps() -> None:
    model = nn.Linear(2, 1)
    rates = []
    optimizer = torch.optim.SGD(model.parameters())
    cycle = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=5)
    for x in Team(model, optimizer, cycle).batches(ROWS, 3, steps=8):
        model(x).mean().backward()
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        optimizer.zero_grad()
        cycle.step()
    assert rates[4:] == pytest.approx([0.1 / 25 / 1e4] * 4)


# ------------------------------------------------------------------------------ added parameter groups
def unfreeze_in_step_2(
    steps: int, report: Any = lambda _: None, **options: Any
) -> tuple[list[float], list[float]]:
    model = make_model()
    model[0].requires_grad_(False)
    optimizer = torch.optim.Adam(model[1].parameters(), 0.01)
    team = Team(model, optimizer, **options)
    for x in team.batches(ROWS, 4, steps=steps):
        if team.step == 2:
            optimizer.add_param_group({"params": model[0].requires_grad_().parameters(), "lr": 0.003})
        take_step(team, optimizer, x)
        report((team.step, flat(model)))
    return flat(model), [group["lr"] for group in optimizer.param_groups]


@pytest.mark.parametrize("interrupted_at", [2, 3])
def test_added_groups_are_restored_on_resume(tmp_path: Path, interrupted_at: int) -> None:
    unfreeze_in_step_2(interrupted_at, checkpoint=tmp_path)
    resumed: list[Any] = []
    assert unfreeze_in_step_2(6, resumed.append, checkpoint=tmp_path, resume="always") == unfreeze_in_step_2(
        6
    )
    assert [step for step, _ in resumed] == [*range(interrupted_at, 6)]


def test_added_groups_are_restored_for_a_joining_member(scripted: ScriptedTeam) -> None:
    script = partial(unfreeze_in_step_2, 10, note)
    (first,) = scripted.start(script)
    scripted.run_to(5)
    late = scripted.join(script)
    scripted.finish()
    assert late.value == first.value
    assert late.value[1] == [0.01, 0.003]
    assert list(steps_of(late).items())[-3:] == list(steps_of(first).items())[-3:]


# ------------------------------------------------------------------------------ other formats
def continue_format_1(directory: Path, diloco: bool, steps: int) -> tuple[list[int], list[float]]:
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    exchange = DiLoCo(model, every=2) if diloco else None
    team = Team(model, optimizer, checkpoint=directory, resume="always", exchange=exchange)
    seen = []
    for x in team.batches(ROWS, global_batch_size=2, steps=steps):
        seen.append(team.step)
        take_step(team, optimizer, x)
    return seen, flat(model)


@pytest.mark.parametrize("name", ["checkpoint-format-1", "checkpoint-format-1-diloco"])
def test_a_format_1_run_continues_and_keeps_its_identity(
    tmp_path: Path, scripted: ScriptedTeam, name: str
) -> None:
    new, old = (shutil.copytree(Path(__file__).parent / name, tmp_path / each) for each in ("new", "old"))
    diloco = name.endswith("diloco")
    saved = Checkpoint(old).load()
    weights = [value for tensor in saved.value["model"].values() for value in tensor.flatten().tolist()]
    assert continue_format_1(new, diloco, 4) == ([], weights)
    assert continue_format_1(new, diloco, 8)[0] == [4, 5, 6, 7]
    a, b = scripted.run(*(partial(continue_format_1, each, diloco, 12) for each in (old, new)))
    assert a.value[1] == b.value[1]
    assert min(a.value[0] + b.value[0]) == 8
    assert Checkpoint(old).load().position.origin == saved.position.origin


def test_torchs_get_state_dict_recipe_restores_the_optimizer(tmp_path: Path) -> None:
    def build() -> tuple[nn.Module, Any]:
        model = make_model()
        groups = [{"params": model[1].parameters()}, {"params": model[0].parameters(), "weight_decay": 0.5}]
        return model, torch.optim.AdamW(groups, 0.01)

    model, optimizer = build()
    team = Team(model, optimizer, checkpoint=tmp_path)
    for x in team.batches(ROWS, 2):
        take_step(team, optimizer, x)
    new_model, new_optimizer = build()
    model_state, optimizer_state = get_state_dict(new_model, new_optimizer)
    state = {"model": model_state, "optimizer": optimizer_state}
    dcp.load(state, storage_reader=Checkpoint(tmp_path).reader(), no_dist=True)
    set_state_dict(new_model, new_optimizer, model_state_dict=model_state, optim_state_dict=optimizer_state)
    assert flat(new_model) == flat(model)
    torch.testing.assert_close(new_optimizer.state_dict(), optimizer.state_dict(), rtol=0, atol=0)


# ------------------------------------------------------------------------------ failing disks
def train(directory: Path, kind: str, steps: int, blocks_at: int = -1, **options: Any) -> list[int]:
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    options |= {"checkpoint": Checkpoint(directory, steps=1), "resume": "always"}
    team = Team(model, optimizer, exchange=make_exchange(kind, model), **options)
    seen = []
    for x in team.batches(ROWS, 2, steps=steps):
        seen.append(team.step)
        take_step(team, optimizer, x)
        if len(seen) == blocks_at:
            threading.Event().wait()  # until the test ends the process
    return seen


def fail_with_a_full_disk(_: int) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize("kind", ["exact", "diloco"])
def test_a_failed_save_is_logged_at_once_and_at_the_end(
    scripted: ScriptedTeam, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(os, "fsync", fail_with_a_full_disk)
    (member,) = scripted.start(partial(train, tmp_path, kind, 12))
    scripted.run_to(6)
    wait_until(lambda: "No space left on device" in member.log, "the background save")
    scripted.finish()
    assert member.error is None
    assert "no checkpoint of the last steps" in member.log.splitlines()[-1]
    assert "No space left on device" in member.log.splitlines()[-1]


def train_on_a_full_disk(directory: Path, kind: str) -> None:
    os.fsync = fail_with_a_full_disk
    train(directory, kind, 100, blocks_at=6)


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["exact", "diloco"])
def test_peek_shows_a_failed_save(members: Members, tmp_path: Path, kind: str) -> None:
    members.start(partial(train_on_a_full_disk, tmp_path / "run", kind))
    members.collect_until(lambda: "CHECKPOINT FAILED" in commands.frogzmq(members.runtime, "peek"))


@pytest.mark.parametrize("kind", EXCHANGES)
def test_training_never_waits_for_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    last_step_reached = threading.Event()

    def fsync(fd: int) -> None:
        assert last_step_reached.wait(60)
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    monkeypatch.setattr(os, "fsync", fsync)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    checkpoint = Checkpoint(tmp_path, steps=1)
    team = Team(model, optimizer, checkpoint=checkpoint, exchange=make_exchange(kind, model))
    for number, x in enumerate(team.batches(ROWS, 2, steps=12)):
        take_step(team, optimizer, x)
        assert not checkpoint.error
        if number == 11:
            last_step_reached.set()
    assert not checkpoint.error
    assert train(tmp_path, kind, 13) == [12]


@pytest.mark.integration
def test_a_read_only_directory_is_refused_unless_its_run_is_complete(
    members: Members, tmp_path: Path
) -> None:
    directory = tmp_path / "run"
    train(directory, "exact", 2)
    prefix = ["unshare", "-m", "sh", "-c", 'mount --bind -o ro "$0" "$0" && exec "$@"', str(directory)]
    if not shutil.which("unshare") or subprocess.run([*prefix, "true"], timeout=60, check=False).returncode:
        pytest.skip("needs a mount namespace")
    for steps in (2, 4):
        members.start(partial(train, directory, "exact", steps), prefix=prefix)
        members.finish()
    complete, longer = members.all
    assert complete.value == []
    assert longer.error.startswith("ConfigError: Cannot store checkpoints")
    assert "Read-only file system" in longer.error


@pytest.mark.parametrize("kind", ["exact", "diloco"])
@pytest.mark.parametrize("problem", ["make this one writable", "each needs 52 B, but its disk has 51 B free"])
def test_a_directory_that_cannot_hold_the_state_is_refused_before_the_first_step(
    scripted: ScriptedTeam, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, problem: str
) -> None:
    if "writable" in problem:
        monkeypatch.setattr(
            CheckpointFiles, "prepare", lambda _: "Cannot store checkpoints: it is read-only."
        )
    else:
        monkeypatch.setattr("frogzmq.team.state.checkpoint.disk_of", lambda _: SimpleNamespace(free=51))
    (member,) = scripted.start(partial(train, tmp_path, kind, 4))
    scripted.run_to(0)
    assert member.error.startswith("ConfigError")
    assert problem in member.error
    assert not teams_using(tmp_path)
