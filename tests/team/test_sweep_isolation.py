"""Queued jobs never share a team, and the lines of a sweep never share a checkpoint directory."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier
from unittest.mock import Mock

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn

from frogzmq import Checkpoint, ConfigError, Team
from frogzmq.backend.rendezvous import init_method
from frogzmq.backend.rendezvous.torchrun import job_of
from frogzmq.diloco import DiLoCo
from frogzmq.fabric.client.jobs import qualify_job_name, validate_job_name
from frogzmq.fabric.config import (
    JOB_OUTPUT_VARIABLE,
    QUEUED_JOB_VARIABLE,
    SWEEP_LINE_VARIABLE,
    unknown_variables,
)
from frogzmq.fabric.store import checkpoint_owner
from frogzmq.fabric.store.checkpoint_owner import OWNER_FILE
from frogzmq.fabric.store.checkpoints import KEPT_CHECKPOINTS, CheckpointFiles

pytestmark = [
    pytest.mark.usefixtures("in_process"),
    pytest.mark.filterwarnings("ignore:torch.distributed is"),
]


def make_team(*, diloco: bool = False, **options) -> tuple[Team, torch.optim.SGD]:
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return Team(model, optimizer, exchange=DiLoCo(model, every=2) if diloco else None, **options), optimizer


def train(directory: Path, steps: int = 4, *, diloco: bool = False) -> int:
    """Return the number of steps that were left to take."""
    team, optimizer = make_team(diloco=diloco, checkpoint=Checkpoint(directory, steps=1), resume="always")
    count = 0
    for x in team.batches(torch.arange(16.0).reshape(8, 2) / 16, 2, steps=steps):
        team.backward(team.model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        count += 1
    return count


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_the_variables_are_known():
    variables = (JOB_OUTPUT_VARIABLE, QUEUED_JOB_VARIABLE, SWEEP_LINE_VARIABLE)
    assert not unknown_variables(dict.fromkeys(variables, "a"))


@pytest.mark.parametrize("script", ["train.py", "t" * 48])
@pytest.mark.parametrize("name", ["digits", "d" * 64])
def test_chosen_names_differ_between_queued_jobs_and_the_default_stays(monkeypatch, script, name):
    assert qualify_job_name(name) == name
    names = []
    for job in (f"{script}-000001", f"{script}-000002"):
        monkeypatch.setenv(QUEUED_JOB_VARIABLE, job)
        monkeypatch.setenv("TORCHELASTIC_RUN_ID", job)
        assert make_team()[0]._options.job == f"team {job}"
        names += [make_team(job=name)[0]._options.job, job_of(name), qualify_job_name(name)]
    assert len(set(map(validate_job_name, names))) == 6


@pytest.mark.parametrize("diloco", [False, True])
def test_a_directory_belongs_to_the_first_line_that_uses_it(tmp_path, monkeypatch, diloco):
    monkeypatch.setenv(SWEEP_LINE_VARIABLE, "rates:1")
    train(tmp_path, 4, diloco=diloco)
    before = contents(tmp_path)
    monkeypatch.setenv(SWEEP_LINE_VARIABLE, "rates:2")
    with pytest.raises(ConfigError, match=r"Line rates:2 .* belongs to line rates:1.*'runs/\{n\}'"):
        train(tmp_path, diloco=diloco)
    assert Checkpoint(tmp_path).reader()
    assert contents(tmp_path) == before
    monkeypatch.setenv(SWEEP_LINE_VARIABLE, "rates:1")
    assert train(tmp_path, 8, diloco=diloco) == 4
    assert len(CheckpointFiles(tmp_path).saved()) == KEPT_CHECKPOINTS
    monkeypatch.delenv(SWEEP_LINE_VARIABLE)
    assert train(tmp_path, 10, diloco=diloco) == 2


def test_an_earlier_run_is_resumed_only_in_the_output_directory(tmp_path, monkeypatch):
    directory = tmp_path / "runs" / "10"
    train(directory)
    before = contents(tmp_path)
    monkeypatch.setenv(SWEEP_LINE_VARIABLE, "rates:1")
    monkeypatch.setenv(JOB_OUTPUT_VARIABLE, str(tmp_path / "runs" / "1"))
    for path in (directory, tmp_path / "runs" / "1" / ".." / "10"):
        with pytest.raises(ConfigError, match="already has checkpoints of an earlier run"):
            train(path)
    assert contents(tmp_path) == before
    monkeypatch.setenv(JOB_OUTPUT_VARIABLE, str(directory))
    assert train(directory, 6) == 2
    assert not (directory / OWNER_FILE).exists()


def test_a_line_can_start_from_a_state_that_it_has_written(tmp_path, monkeypatch):
    monkeypatch.setenv(SWEEP_LINE_VARIABLE, "rates:1")
    dcp.save({"model": nn.Linear(2, 1)}, storage_writer=Checkpoint(tmp_path).writer())
    make_team(checkpoint=tmp_path)


def test_members_of_one_line_can_start_together(tmp_path, monkeypatch):
    monkeypatch.setenv(SWEEP_LINE_VARIABLE, "rates:1")
    barrier = Barrier(4)

    def claim(_: int) -> None:
        checkpoint_owner.claim_for_sweep_line(tmp_path / "new", lambda: barrier.wait() < 0)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(claim, range(4)))
    assert contents(tmp_path) == {tmp_path / "new" / OWNER_FILE: b"rates:1\n"}


def test_a_directory_that_cannot_be_claimed_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv(SWEEP_LINE_VARIABLE, "rates:1")
    monkeypatch.setattr(checkpoint_owner, "WRITE_TIMEOUT_S", 0)
    (tmp_path / OWNER_FILE).touch()
    with pytest.raises(ConfigError, match="belongs to another line"):
        make_team(checkpoint=tmp_path)
    with pytest.raises(ConfigError, match="cannot be written"):
        make_team(checkpoint=tmp_path / OWNER_FILE / "a")


def test_a_rendezvous_by_name_is_qualified(monkeypatch):
    monkeypatch.setenv(QUEUED_JOB_VARIABLE, "train.py-000001")
    client = Mock()
    client.jobs.join.side_effect = InterruptedError
    monkeypatch.setattr(init_method, "Client", lambda: client)
    with pytest.raises(InterruptedError):
        next(init_method.rendezvous_by_name("frogzmq://digits?size=2"))
    assert client.jobs.join.call_args.args[0].job == "train.py-000001/digits"
