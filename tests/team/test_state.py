"""Content-addressed training state in memory and on disk, and the errors for invalid uses of ``Team``."""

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
from frogzmq.team.state.content import Assembly, Content
from frogzmq.team.state.shared import SharedState
from frogzmq.wire.team import Position, StateManifest

pytestmark = pytest.mark.torch
ROWS = torch.ones(8, 2)


def test_state_round_trips_and_corrupt_chunks_are_rejected() -> None:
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
    restored = assembly.contents()[0].value
    assert repr(restored) == repr(state)
    assert all(map(torch.equal, restored["tensors"], state["tensors"]))
    assert restored["model"]._metadata == state["model"]._metadata


def test_only_changed_chunks_are_written_and_a_damaged_checkpoint_is_skipped(tmp_path: Path) -> None:
    checkpoint = Checkpoint(tmp_path)
    frozen = torch.rand(300_000)
    written = set()
    for step in (1, 2, 3):
        content = Content.copy_of(Position(step=step), [frozen, torch.tensor(step)])
        checkpoint.save(content)
        written |= {(path.name, path.stat().st_mtime_ns) for path in (tmp_path / "chunks").iterdir()}
    assert (len(written), len([*(tmp_path / "chunks").iterdir()])) == (3 + 3, 3 + 2)
    (tmp_path / "chunks" / content.manifest.tensors[1].chunks[0]).write_bytes(bytes(8))
    checkpoint = Checkpoint(tmp_path)
    assert checkpoint.load().value[1] == 2
    checkpoint.save(content)
    assert checkpoint.load().value[1] == 3


def test_damaged_checkpoints_do_not_evict_a_new_one(tmp_path: Path) -> None:
    checkpoint = Checkpoint(tmp_path)
    for step in (900, 1000):
        (tmp_path / f"step-{step:012}.json").write_text("{")
    with pytest.raises(IntegrityError):
        checkpoint.load()
    checkpoint.save(Content(Position(step=300), "new"))
    assert Checkpoint(tmp_path).load().value == "new"


def test_divergence_is_attributed_to_the_minority_the_newer_member_or_nan() -> None:
    assert strays(np.array([[2.0], [1.0], [1.000001]])) == [0]
    assert strays(np.array([[2.0], [1.0]])) == [1]
    assert strays(np.array([[math.nan], [1.0]])) == [0]


def test_learning_rate_and_scaler_settings_are_part_of_the_setup() -> None:
    model = nn.Linear(2, 1)
    setups = set()
    for rate, enabled in ((0.1, True), (0.2, True), (0.1, False)):
        optimizer = torch.optim.SGD(model.parameters(), rate)
        scaler = torch.amp.GradScaler("cpu", enabled=enabled)
        setups.add(SharedState(model, {"optimizer": optimizer, "scaler": scaler}).describe())
    assert len(setups) == 3


def make_team(*args: Any, **options: Any) -> Team:
    model = nn.Linear(2, 1)
    return Team(model, torch.optim.SGD(model.parameters()), *args, **options)


class Unserializable:
    load_state_dict = None

    def state_dict(self) -> Any:
        return {"where": [Path()]}


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (lambda: make_team(alone="halt"), "must be 'continue' or 'wait'"),
        (lambda: make_team(nnodes="3:2"), "such as 2:8"),
        (lambda: make_team(checkpiont="here"), "checkpiont (str) must have state_dict"),
        (lambda: make_team(log=Unserializable()), "log.state_dict()['where'][0] is a PosixPath"),
        (lambda: make_team(torch.optim.SGD(nn.Linear(1, 1).parameters())), "not part of the model"),
        (lambda: make_team().batches(ROWS, 0), "global_batch_size=0"),
        (lambda: make_team().batches(torch.utils.data.DataLoader(ROWS), 2), "not a DataLoader"),
        (lambda: make_team().batches(iter(ROWS), 2), "more than once"),
        (lambda: make_team().batches({1, 2}, 2, num_workers=2), "reads the whole stream"),
        (lambda: next(make_team(checkpoint=__file__).batches(ROWS, 2)), "Cannot store checkpoints in"),
        (lambda: Checkpoint("here", steps=0), "greater than 0"),
    ],
)
def test_invalid_arguments_are_rejected(call: Any, expected: str) -> None:
    with pytest.raises(ConfigError) as raised:
        call()
    assert expected in str(raised.value)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with Fleet(tmp_path) as fleet:
        monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(fleet.start().runtime_dir))
        monkeypatch.setattr(membership, "LISTEN_S", 0.0)
        yield


def test_each_batch_needs_one_backward_pass(machine: None) -> None:
    team = make_team()
    batches = team.batches(ROWS, 2)
    team.model(next(batches)).mean().backward()
    team.model.zero_grad()
    with pytest.raises(ConfigError, match=r"backward\(\) was called a second time"):
        team.model(ROWS).mean().backward()
    with pytest.raises(ConfigError, match="Step 1 had no backward"):
        list(batches)
    with pytest.raises(ConfigError, match="called only once"):
        team.batches(ROWS, 2)
    team.model(ROWS).mean().backward()  # The team has removed its hooks from the model.


def test_gradients_are_not_carried_into_the_next_step(machine: None) -> None:
    team = make_team()
    batches = team.batches(ROWS, 2)
    team.model(next(batches)).mean().backward()
    with pytest.raises(ConfigError, match="Call optimizer.zero_grad"):
        team.model(next(batches)).mean().backward()
    team.leave()
    assert list(batches) == []


def test_fixed_length_scheduler_keeps_its_last_rate_for_extra_steps(machine: None) -> None:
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
