"""State by content, in memory and on disk; and what a team says of what it cannot take."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support.fleet import Fleet
from torch import nn

from frogzmq import Checkpoint, ConfigError, IntegrityError, Team
from frogzmq.team import membership
from frogzmq.team.gradients import strays
from frogzmq.team.state.content import Assembly, Content, SharedState
from frogzmq.wire.team import Position, StateManifest

pytestmark = pytest.mark.torch
ROWS = torch.ones(8, 2)


def test_a_state_comes_back_as_it_was_and_only_from_its_own_bytes() -> None:
    state = {
        0: (None, True, -math.inf, 0.1, 1 << 70, "tensor", b"\0", ["tensor", 0], torch.bfloat16),
        "kinds": [Counter({3: 1}), deque([1], 4), np.float64(2), np.arange(3), {}],
        "tensors": [torch.rand(3, 2).t(), torch.ones(()), torch.ones(0), torch.rand(400_000).bfloat16()],
        "model": nn.BatchNorm1d(2).state_dict(),
    }
    content = Content.copy_of(Position(), state)
    assembly = Assembly([StateManifest.model_validate_json(content.manifest.model_dump_json())])
    assembly.fill(lambda digest: content.chunks[digest].data ^ 1)
    assert not assembly.found
    assembly.fill(lambda digest: content.chunks[digest].data)
    back = assembly.contents()[0].value
    assert repr(back) == repr(state)
    assert all(map(torch.equal, back["tensors"], state["tensors"]))
    assert back["model"]._metadata == state["model"]._metadata


def test_only_what_changed_is_written_and_a_torn_checkpoint_gives_way(tmp_path: Path) -> None:
    kept = Checkpoint(tmp_path)
    frozen = torch.rand(300_000)
    written = set()
    for step in (1, 2, 3):
        content = Content.copy_of(Position(step=step), [frozen, torch.tensor(step)])
        kept.save(content)
        written |= {(path.name, path.stat().st_mtime_ns) for path in (tmp_path / "chunks").iterdir()}
    assert (len(written), len([*(tmp_path / "chunks").iterdir()])) == (3 + 3, 3 + 2)
    (tmp_path / "chunks" / content.manifest.tensors[1].chunks[0]).write_bytes(bytes(8))
    kept = Checkpoint(tmp_path)
    assert kept.load().value[1] == 2
    kept.save(content)
    assert kept.load().value[1] == 3


def test_damaged_checkpoints_push_no_new_one_out(tmp_path: Path) -> None:
    kept = Checkpoint(tmp_path)
    for step in (900, 1000):
        (tmp_path / f"step-{step:012}.json").write_text("{")
    with pytest.raises(IntegrityError):
        kept.load()
    kept.save(Content(Position(step=300), "new"))
    assert Checkpoint(tmp_path).load().value == "new"


def test_strays_are_the_fewer_the_junior_and_who_has_nan() -> None:
    assert strays(np.array([[2.0], [1.0], [1.000001]])) == [0]
    assert strays(np.array([[2.0], [1.0]])) == [1]
    assert strays(np.array([[math.nan], [1.0]])) == [0]


def test_other_rates_and_disabled_scalers_are_other_trainings() -> None:
    model = nn.Linear(2, 1)
    setups = set()
    for rate, enabled in ((0.1, True), (0.2, True), (0.1, False)):
        optimizer = torch.optim.SGD(model.parameters(), rate)
        scaler = torch.amp.GradScaler("cpu", enabled=enabled)
        setups.add(SharedState(model, {"optimizer": optimizer, "scaler": scaler}).describe())
    assert len(setups) == 3


def team_of(*more: Any, **options: Any) -> Team:
    model = nn.Linear(2, 1)
    return Team(model, torch.optim.SGD(model.parameters()), *more, **options)


class Odd:
    load_state_dict = None

    def state_dict(self) -> Any:
        return {"where": [Path()]}


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: team_of(alone="halt"), "allowed: 'continue', 'wait'"),
        (lambda: team_of(nnodes="3:2"), "as in 2:8"),
        (lambda: team_of(checkpiont="here"), "checkpiont (str) has no state_dict"),
        (lambda: team_of(log=Odd()), "log.state_dict()['where'][0] is a PosixPath"),
        (lambda: team_of(torch.optim.SGD(nn.Linear(1, 1).parameters())), "not the model's"),
        (lambda: team_of().batches(ROWS, 0), "batch=0"),
        (lambda: team_of().batches(torch.utils.data.DataLoader(ROWS), 2), "not a DataLoader"),
        (lambda: team_of().batches(iter(ROWS), 2), "more than once"),
        (lambda: team_of().batches({1, 2}, 2, num_workers=2), "reads the whole stream"),
        (lambda: next(team_of(checkpoint=__file__).batches(ROWS, 2)), "cannot keep checkpoints in"),
        (lambda: Checkpoint("here", steps=0), "above 0"),
    ],
)
def test_what_cannot_work_is_refused(call: Any, words: str) -> None:
    with pytest.raises(ConfigError) as refused:
        call()
    assert words in str(refused.value)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with Fleet(tmp_path) as fleet:
        monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(fleet.start().runtime_dir))
        monkeypatch.setattr(membership, "LISTEN_S", 0.0)
        yield


def test_each_batch_needs_one_backward_pass(machine: None) -> None:
    team = team_of()
    batches = team.batches(ROWS, 2)
    team.model(next(batches)).mean().backward()
    team.model.zero_grad()
    with pytest.raises(ConfigError, match="a second backward"):
        team.model(ROWS).mean().backward()
    with pytest.raises(ConfigError, match="step 1 had no backward"):
        list(batches)
    with pytest.raises(ConfigError, match="called once"):
        team.batches(ROWS, 2)
    team.model(ROWS).mean().backward()  # the model is its owner's again


def test_gradients_are_not_carried_into_the_next_step(machine: None) -> None:
    team = team_of()
    batches = team.batches(ROWS, 2)
    team.model(next(batches)).mean().backward()
    with pytest.raises(ConfigError, match="call optimizer.zero_grad"):
        team.model(next(batches)).mean().backward()
    team.leave()
    assert list(batches) == []


def test_a_schedule_of_fixed_length_outlasts_added_steps(machine: None) -> None:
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
