"""The "gloo" alias, and groups whose names collide."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool

pytestmark = [pytest.mark.integration, pytest.mark.torch]


def use_gloo_alias(rank: int, size: int) -> tuple[str, str, float]:
    import frogzmq
    from frogzmq.backend.process_group import FrogProcessGroup

    frogzmq.install(as_gloo=True)
    frogzmq.install(as_gloo=True)
    try:
        aliased = dist.new_group(backend="gloo")
        aliased_by_device = dist.new_group([1, 0], backend="cpu:gloo")
    finally:
        frogzmq.install(as_gloo=False)
    frogzmq.install(as_gloo=False)
    real_gloo = dist.new_group(backend="gloo")
    assert isinstance(aliased, FrogProcessGroup)
    assert isinstance(aliased_by_device, FrogProcessGroup)
    assert not isinstance(real_gloo, FrogProcessGroup)
    # Without a GPU, every group reports "gloo", so pretend that there is one.
    with mock.patch("torch.accelerator.current_accelerator", return_value=torch.device("cuda")):
        assert [aliased.name(), aliased._get_backend_name(), aliased.getBackendName()] == [
            "gloo",
            "gloo",
            "frogzmq",
        ]
        assert dist.group.WORLD._get_backend_name() == "frogzmq"  # type: ignore[union-attr]
    group_names = [row["name"] for row in aliased._group.client.peek()["groups"]]
    assert sum(name.endswith(" as gloo") for name in group_names) == 2, group_names
    tensor = torch.ones(3)
    # Existing groups keep working after the alias is removed.
    for group in (aliased, aliased_by_device, real_gloo):
        dist.all_reduce(tensor, group=group)
    return dist.get_backend(aliased), dist.get_backend(real_gloo), float(tensor[0])


def test_alias_can_be_installed_and_removed(pool: Pool):
    assert pool.run(use_gloo_alias, [0, 1]) == [("gloo", "gloo", 8.0)] * 2


def test_alias_replaces_the_creator_even_if_gloo_is_not_registered_yet() -> None:
    import frogzmq

    if not hasattr(dist.Backend, "_ensure_backend_registered"):
        pytest.skip("this torch version creates Gloo groups by calling a class")
    plugins = dist.Backend._plugins
    with mock.patch.dict(plugins):
        plugins.pop("GLOO", None)
        frogzmq.install(as_gloo=True)
        try:
            assert plugins["GLOO"].creator_fn.__module__ == "frogzmq.backend.gloo_alias"
        finally:
            frogzmq.install(as_gloo=False)
        assert plugins["GLOO"].creator_fn.__module__ == "torch.distributed.distributed_c10d"


def shuffle_with_data_loader(rank: int, size: int) -> tuple[str, list[int]]:
    """Iterate a DataLoader, which creates its own "gloo" group to share the shuffle seed."""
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


def test_data_loaders_agree_on_the_shuffle_order(pool: Pool):
    (kind, first), second = pool.run(shuffle_with_data_loader, [0, 1])
    assert kind == "FrogProcessGroup"
    assert sorted(first) == list(range(40)) != first
    assert second == (kind, first)


def save_checkpoint_in_subprocess(rank: int, size: int, directory: str) -> list[float]:
    """Save an asynchronous checkpoint in a subprocess, which initializes its own "gloo" group."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

    import frogzmq

    os.environ["FROGZMQ_AS_GLOO"] = "1"  # The subprocess inherits this.
    frogzmq.install()
    try:
        state = {"mine": torch.arange(4.0) + rank, "step": 7} if rank else {"all": torch.ones(3), "step": 7}
        saving = dcp.async_save(
            state, checkpoint_id=directory, async_checkpointer_type=AsyncCheckpointerType.PROCESS
        )
        saving.result(timeout=100)
        loaded = {"all": torch.zeros(3), "mine": torch.zeros(4)}
        dcp.load(loaded, checkpoint_id=directory)
        return [float(loaded["all"].sum()), float(loaded["mine"].sum())]
    finally:
        del os.environ["FROGZMQ_AS_GLOO"]
        frogzmq.install(as_gloo=False)


@pytest.mark.soak
@pytest.mark.timeout(200)
def test_async_checkpoint_in_a_subprocess_works_with_the_alias(pool: Pool, tmp_path: Path):
    assert (
        pool.run(save_checkpoint_in_subprocess, [0, 0], str(tmp_path), deadline_s=150.0) == [[3.0, 10.0]] * 2
    )


@pytest.mark.parametrize(("variable", "want"), [("1", "True"), ("0", "False"), ("", "False")])
def test_environment_variable_installs_the_alias(variable: str, want: str):
    code = "import torch, frogzmq; from frogzmq.backend import backend_names; print('gloo' in backend_names)"
    env = {
        "PATH": "/usr/bin:/bin",
        "FROGZMQ_AS_GLOO": variable,
        "PYTHONPATH": ":".join(p for p in sys.path if p),
    }
    result = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, check=True)
    assert result.stdout.strip() == want


def create_own_pair_only(rank: int, size: int) -> float:
    """Each rank creates only the pair that it belongs to, so both pairs get the same name."""
    own_pair = [0, 1] if rank < 2 else [2, 3]
    group = dist.new_group(own_pair)
    local = dist.new_group(own_pair, use_local_synchronization=True)
    tensor = torch.tensor([1.0 + rank])
    dist.all_reduce(tensor, group=group)
    dist.all_reduce(tensor, group=local)
    return float(tensor)


def create_single_rank_groups(rank: int, size: int) -> float:
    """Each pair of ranks creates single-rank "gloo" groups, so group names collide across the pairs."""
    import frogzmq

    frogzmq.install(as_gloo=True)
    try:
        pair, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]], backend="gloo")
        single, _ = dist.new_subgroups(1, group=pair, backend="gloo")
    finally:
        frogzmq.install(as_gloo=False)
    tensor = torch.tensor([1.0 + rank])
    for group in (single, pair):
        dist.all_reduce(tensor, group=group)
    return float(tensor)


def test_single_rank_groups_with_the_same_name_stay_separate(pool: Pool):
    assert pool.run(create_single_rank_groups, [0, 1, 0, 0]) == [4.0, 6.0, 4.0, 6.0]


def test_pairs_created_only_by_their_members_stay_separate(pool: Pool):
    assert pool.run(create_own_pair_only, [0, 1, 0, 1]) == [6.0, 6.0, 14.0, 14.0]


def test_invalid_environment_value_warns_during_torch_import():
    env = {
        "PATH": "/usr/bin:/bin",
        "FROGZMQ_AS_GLOO": "maybe",
        "PYTHONPATH": ":".join(p for p in sys.path if p),
    }
    code = "import torch, frogzmq; print('frogzmq' in torch.distributed.Backend.backend_list)"
    result = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, check=True)
    assert result.stdout.strip() == "True"
    assert "FROGZMQ_AS_GLOO: Unknown value 'maybe'. Use 1 or 0." in result.stderr
