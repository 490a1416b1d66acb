"""Standing behind the name "gloo", and groups whose names collide."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.pool import Pool

pytestmark = pytest.mark.torch


def behind_gloo(rank: int, size: int) -> tuple[str, str, float]:
    import frogzmq
    from frogzmq.backend.process_group import FrogProcessGroup

    frogzmq.install(as_gloo=True)
    frogzmq.install(as_gloo=True)
    try:
        ours = dist.new_group(backend="gloo")
        again = dist.new_group([1, 0], backend="cpu:gloo")
    finally:
        frogzmq.install(as_gloo=False)
    frogzmq.install(as_gloo=False)
    theirs = dist.new_group(backend="gloo")
    assert isinstance(ours, FrogProcessGroup)
    assert isinstance(again, FrogProcessGroup)
    assert not isinstance(theirs, FrogProcessGroup)
    with mock.patch("torch.cuda.is_available", return_value=True):  # a CPU's backend is taken for Gloo anyway
        assert [ours.name(), ours._get_backend_name(), ours.getBackendName()] == ["gloo", "gloo", "frogzmq"]
        assert dist.group.WORLD._get_backend_name() == "frogzmq"  # type: ignore[union-attr]
    shown = [row["name"] for row in ours._group.client.peek()["groups"]]
    assert sum(name.endswith(" as gloo") for name in shown) == 2, shown
    tensor = torch.ones(3)
    for group in (ours, again, theirs):  # what exists goes on
        dist.all_reduce(tensor, group=group)
    return dist.get_backend(ours), dist.get_backend(theirs), float(tensor[0])


def test_the_name_is_taken_and_given_back(pool: Pool):
    assert pool.run(behind_gloo, [0, 1]) == [("gloo", "gloo", 8.0)] * 2


def test_the_creator_is_replaced_though_torch_has_not_registered_gloo_yet() -> None:
    import frogzmq

    if not hasattr(dist.Backend, "_ensure_backend_registered"):
        pytest.skip("this torch calls a class")
    plugins = dist.Backend._plugins
    with mock.patch.dict(plugins):
        plugins.pop("GLOO", None)
        frogzmq.install(as_gloo=True)
        try:
            assert plugins["GLOO"].creator_fn.__module__ == "frogzmq.backend.gloo_alias"
        finally:
            frogzmq.install(as_gloo=False)
        assert plugins["GLOO"].creator_fn.__module__ == "torch.distributed.distributed_c10d"


def shuffled(rank: int, size: int) -> tuple[str, list[int]]:
    """A DataLoader makes a group "gloo" of its own, by which ranks agree on how to shuffle."""
    from torch.utils.data import DataLoader
    from torch.utils.data.datapipes.iter import IterableWrapper

    import frogzmq

    frogzmq.install(as_gloo=True)
    try:
        loader = DataLoader(IterableWrapper(range(40)).shuffle())
        batches = iter(loader)
        return type(batches._pg).__name__, [int(batch) for batch in batches]  # type: ignore[attr-defined]
    finally:
        frogzmq.install(as_gloo=False)


def test_data_loaders_agree_on_how_to_shuffle(pool: Pool):
    (kind, first), second = pool.run(shuffled, [0, 1])
    assert kind == "FrogProcessGroup"
    assert sorted(first) == list(range(40)) != first
    assert second == (kind, first)


def saved_aside(rank: int, size: int, folder: str) -> list[float]:
    """An asynchronous checkpoint in a process of its own, which begins a job "gloo" there."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

    import frogzmq

    os.environ["FROGZMQ_AS_GLOO"] = "1"  # for that process
    frogzmq.install()
    try:
        state = {"mine": torch.arange(4.0) + rank, "step": 7} if rank else {"all": torch.ones(3), "step": 7}
        saving = dcp.async_save(
            state, checkpoint_id=folder, async_checkpointer_type=AsyncCheckpointerType.PROCESS
        )
        saving.result(timeout=100)
        loaded = {"all": torch.zeros(3), "mine": torch.zeros(4)}
        dcp.load(loaded, checkpoint_id=folder)
        return [float(loaded["all"].sum()), float(loaded["mine"].sum())]
    finally:
        del os.environ["FROGZMQ_AS_GLOO"]
        frogzmq.install(as_gloo=False)


@pytest.mark.soak
@pytest.mark.timeout(200)
def test_checkpoints_are_saved_by_a_process_of_their_own(pool: Pool, tmp_path: Path):
    assert pool.run(saved_aside, [0, 0], str(tmp_path), deadline_s=150.0) == [[3.0, 10.0]] * 2


@pytest.mark.parametrize(("variable", "want"), [("1", "True"), ("0", "False"), ("", "False")])
def test_the_environment_asks_for_it(variable: str, want: str):
    code = "import torch, frogzmq; from frogzmq.backend import names; print('gloo' in names)"
    env = {
        "PATH": "/usr/bin:/bin",
        "FROGZMQ_AS_GLOO": variable,
        "PYTHONPATH": ":".join(p for p in sys.path if p),
    }
    done = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == want


def own_groups_only(rank: int, size: int) -> float:
    """Each rank makes its own pair only, so that both pairs bear one name."""
    mine = [0, 1] if rank < 2 else [2, 3]
    group = dist.new_group(mine)
    local = dist.new_group(mine, use_local_synchronization=True)
    tensor = torch.tensor([1.0 + rank])
    dist.all_reduce(tensor, group=group)
    dist.all_reduce(tensor, group=local)
    return float(tensor)


def singles(rank: int, size: int) -> float:
    """Groups of one rank, made behind "gloo" by the members of each pair only: all bear the same names."""
    import frogzmq

    frogzmq.install(as_gloo=True)
    try:
        pair, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]], backend="gloo")
        alone, _ = dist.new_subgroups(1, group=pair, backend="gloo")
    finally:
        frogzmq.install(as_gloo=False)
    tensor = torch.tensor([1.0 + rank])
    for group in (alone, pair):
        dist.all_reduce(tensor, group=group)
    return float(tensor)


def test_groups_of_one_that_bear_one_name_do_not_cross(pool: Pool):
    assert pool.run(singles, [0, 1, 0, 0]) == [4.0, 6.0, 4.0, 6.0]


def test_pairs_made_by_their_members_only_do_not_cross(pool: Pool):
    assert pool.run(own_groups_only, [0, 1, 0, 1]) == [6.0, 6.0, 14.0, 14.0]


def test_a_wrong_word_in_the_environment_is_said_while_torch_is_loaded():
    env = {
        "PATH": "/usr/bin:/bin",
        "FROGZMQ_AS_GLOO": "maybe",
        "PYTHONPATH": ":".join(p for p in sys.path if p),
    }
    code = "import torch, frogzmq; print('frogzmq' in torch.distributed.Backend.backend_list)"
    done = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "True"
    assert "FROGZMQ_AS_GLOO: 'maybe' is not known; allowed: 1 or 0" in done.stderr
