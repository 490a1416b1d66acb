"""Public names that have two spellings: both work, mean the same, and raise no warning."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import warnings
from pathlib import Path
from typing import Any

import pytest
import torch
from pydantic import ValidationError
from support.peers.processes import Fleet
from support.ranks.pool import Pool
from support.running.waiting import wait_until

import frogzmq
from frogzmq.diloco import DiLoCo
from frogzmq.fabric.config import PeerConfig, load_config

SETTINGS = [("encryption", "secrecy", "off"), ("compression", "packing", False), ("tcp_mss", "segment", 1180)]
each_setting = pytest.mark.parametrize(("new", "old", "value"), SETTINGS)


def write_settings(directory: Path, values: dict[str, object]) -> Path:
    path = directory / "peer.toml"
    path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items()))
    return path


@each_setting
def test_a_setting_accepts_either_spelling(tmp_path: Path, new: str, old: str, value: Any) -> None:
    assert getattr(PeerConfig(), new) == getattr(PeerConfig(), old) != value
    for key in (new, old):
        settings = load_config(write_settings(tmp_path, {key: value}), {})
        assert getattr(settings, new) == getattr(settings, old) == value
        assert settings == PeerConfig(**{new: value}) == PeerConfig(**{old: value})


def test_old_and_new_spellings_of_different_settings_can_be_mixed() -> None:
    settings = PeerConfig(secrecy="Control", compression=False, segment=1180)
    assert (settings.encryption, settings.packing, settings.tcp_mss) == ("control", False, 1180)


@each_setting
def test_both_spellings_of_a_setting_are_an_error(tmp_path: Path, new: str, old: str, value: Any) -> None:
    message = f"{new} and {old} are two names for the same setting"
    with pytest.raises(frogzmq.ConfigError, match=f"peer.toml: {message}"):
        load_config(write_settings(tmp_path, {new: value, old: value}), {})
    with pytest.raises(ValidationError, match=message):
        PeerConfig(**{new: value, old: value})


@pytest.mark.parametrize("key", [key for new, old, _ in SETTINGS for key in (new, old)])
def test_an_error_names_the_setting_as_it_was_written(tmp_path: Path, key: str) -> None:
    with pytest.raises(frogzmq.ConfigError, match=f"peer.toml: {key} = 12 "):
        load_config(write_settings(tmp_path, {key: 12}), {})


def test_a_misspelled_setting_suggests_the_new_name(tmp_path: Path) -> None:
    with pytest.raises(frogzmq.ConfigError, match="mean 'encryption'"):
        load_config(write_settings(tmp_path, {"encrytion": "off"}), {})


@each_setting
def test_dumped_settings_keep_the_old_keys(new: str, old: str, value: Any) -> None:
    settings = PeerConfig(**{new: value})
    for dump in (settings.model_dump(exclude_defaults=True), json.loads(settings.model_dump_json())):
        assert dump[old] == value
        assert new not in dump
    assert PeerConfig.model_validate(settings.model_dump(exclude_defaults=True)) == settings


@each_setting
def test_settings_are_read_only_under_both_names(new: str, old: str, value: Any) -> None:
    for key in (new, old):
        with pytest.raises((ValidationError, AttributeError)):
            setattr(PeerConfig(), key, value)


def test_num_nodes_waiting_and_waiting_are_both_exported() -> None:
    assert {"num_nodes_waiting", "waiting"} <= set(frogzmq.__all__)
    assert frogzmq.num_nodes_waiting() == frogzmq.waiting() == 0


@pytest.mark.parametrize(
    ("args", "kwargs", "message"),
    [
        ((), {}, "global_batch_size is missing"),
        ((4,), {"batch": 4}, "global_batch_size and batch are two names"),
        ((), {"global_batch_size": 4, "batch": 4}, "global_batch_size and batch are two names"),
        ((0,), {}, ": global_batch_size=0 "),
        ((), {"global_batch_size": 0}, ": global_batch_size=0 "),
        ((), {"batch": 0}, ": batch=0 "),
    ],
)
def test_batches_needs_one_valid_batch_size(args: tuple[int], kwargs: dict[str, int], message: str) -> None:
    model = torch.nn.Linear(1, 1)
    team = frogzmq.Team(model, torch.optim.SGD(model.parameters(), lr=0.1))
    with pytest.raises(frogzmq.ConfigError, match=message):
        team.batches(range(6), *args, **kwargs)


TRAIN_ONE_EPOCH = """
import json, warnings, torch, frogzmq

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
team = frogzmq.Team(model, optimizer, job="aliases")
warnings.filterwarnings("error", module="frogzmq|__main__")
for x in team.batches(list(torch.ones(6, 1)), {arguments}, shuffle=False):
    model(x).mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    new = [team.is_leader, team.is_epoch_end, team.global_indices, team.local_batch_sizes]
    assert new == [team.leads, team.epoch_ends, team.counted, team.shares]
    print(json.dumps([*new[:3], list(team.local_batch_sizes.values())]))
"""


@pytest.mark.table("trainers", in_ci=["4, 1"])
@pytest.mark.integration
@pytest.mark.torch
@pytest.mark.parametrize("arguments", ["4, 1", "global_batch_size=4", "batch=4"])
def test_a_team_trains_with_either_spelling(tmp_path: Path, arguments: str) -> None:
    with Fleet(tmp_path) as fleet:
        env = os.environ | {"FROGZMQ_RUNTIME_DIR": os.fspath(fleet.start().runtime_dir)}
        command = [sys.executable, "-c", TRAIN_ONE_EPOCH.format(arguments=arguments)]
        result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 0, result.stderr
    assert [json.loads(line) for line in result.stdout.splitlines()] == [
        [True, False, [0, 1, 2, 3], [4]],
        [True, True, [4, 5], [2]],
    ]


def watch_the_other_rank_finish(rank: int, size: int) -> list[tuple[bool, bool]]:
    """Return ``(finished, over)`` at the start and, on rank 1, after rank 0 has called ``finish()``."""
    outer = DiLoCo(torch.nn.Linear(2, 2), every=4, quorum=1)
    with warnings.catch_warnings(action="error"):
        seen = [(outer.finished, outer.over)]
    # No quorum can finish before both ranks have recorded the initial values.
    torch.distributed.barrier()
    if rank == 1:
        wait_until(lambda: outer.finished)
        seen.append((outer.finished, outer.over))
    outer.finish()
    return seen


@pytest.mark.integration
@pytest.mark.torch
def test_diloco_finished_and_over_agree(pool: Pool) -> None:
    assert pool.run(watch_the_other_rank_finish, [0, 0])[1] == [(False, False), (True, True)]
