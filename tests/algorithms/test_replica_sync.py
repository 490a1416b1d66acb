"""``keep_in_sync`` on real ranks. A small change to a weight stands in for another processor."""

from __future__ import annotations

import warnings
import weakref

import pytest
import torch
from support.ranks.pool import Pool
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import frogzmq
from frogzmq.algorithms.replica_sync import BLOCK_BYTES

pytestmark = [pytest.mark.integration, pytest.mark.torch]


def _setup(lr: float = 1e-3, dtype: torch.dtype = torch.float32):
    torch.manual_seed(0)
    ddp = DistributedDataParallel(nn.Sequential(nn.Linear(128, 128), nn.Linear(128, 3)).to(dtype))
    return ddp, torch.optim.Adam(ddp.parameters(), lr=lr)


def _step(ddp, optimizer, rank: int) -> None:
    optimizer.zero_grad()
    ddp(torch.full((2, 128), rank + 1.0, dtype=ddp.module[0].weight.dtype)).square().mean().backward()
    optimizer.step()


def _nudge(tensor: torch.Tensor, row: int) -> None:
    integers = {2: torch.int16, 4: torch.int32}[tensor.itemsize]
    tensor.detach().view(integers)[row, 0] += 4


def _state(ddp, optimizer) -> str:
    tensors = dict(ddp.named_parameters())
    for index, state in enumerate(optimizer.state.values()):
        tensors |= {f"{index}.{key}": value for key, value in state.items()}
    return str(frogzmq.fingerprint(tensors))


def drifting_run(rank: int, size: int, dtype: str) -> list[tuple[str, int]]:
    ddp, optimizer = _setup(dtype=getattr(torch, dtype))
    replicas = frogzmq.keep_in_sync(ddp, optimizer, every=2)
    weight = ddp.module[0].weight
    history = []
    with warnings.catch_warnings():
        warnings.simplefilter("error", RuntimeWarning)
        for step in range(1, 7):
            _step(ddp, optimizer, rank)
            if step == 3 and rank == 1:
                _nudge(weight, 0)
            if step == 3 and rank == 2:
                _nudge(weight, 127)
            history.append((_state(ddp, optimizer), replicas.synced_bytes))
    return history


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_only_differing_blocks_are_sent_at_the_next_comparison(pool: Pool, dtype: str):
    histories = pool.run(drifting_run, [0, 1, 1], dtype)
    assert [len(set(states)) for states in zip(*histories, strict=True)] == [1, 1, 3, 1, 1, 1]
    assert [sent for _, sent in histories[0]] == [0] * 3 + [2 * BLOCK_BYTES] * 3


def manual_sync(rank: int, size: int) -> tuple[list[int], str, str, float]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(4, 4, 3), nn.Conv2d(4, 4, 1)).to(memory_format=torch.channels_last)
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["1.bias"])
    ddp = DistributedDataParallel(model)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9)
    replicas = frogzmq.keep_in_sync(ddp, optimizer, every=1)
    replicas.remove()
    ddp(torch.ones(1, 4, 3, 3)).sum().backward()
    with torch.no_grad():
        model[0].weight[1, 2, 0, 1] += rank * 1e-6
    optimizer.step()
    momentum = optimizer.state[model[0].weight]["momentum_buffer"]
    momentum[0] += rank
    nn.init.constant_(model[1].bias, rank)
    before = str(frogzmq.fingerprint({"weight": model[0].weight, "momentum": momentum}))
    sent = [replicas.sync(), replicas.sync()]
    after = str(frogzmq.fingerprint({"weight": model[0].weight, "momentum": momentum}))
    return sent, before, after, model[1].bias[0].item()


@pytest.mark.end_to_end
def test_sync_copies_rank_0s_strided_tensors_and_optimizer_state_but_no_ignored_parameter(pool: Pool):
    first, second = pool.run(manual_sync, [0, 1])
    assert first[0] == second[0] == [2 * 4 * 4 * 3 * 3 * 4, 0]
    assert second[1] != first[1] == first[2] == second[2]
    assert (first[3], second[3]) == (0, 1)


def different_learning_rates(rank: int, size: int) -> list[str]:
    ddp, optimizer = _setup(lr=0.1 if rank else 1e-3)
    frogzmq.keep_in_sync(ddp, optimizer, every=1)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(3):
            _step(ddp, optimizer, rank)
    return [str(warning.message) for warning in caught if warning.category is RuntimeWarning]


def test_a_difference_beyond_rounding_is_reported_once(pool: Pool):
    on_rank_0, (message,) = pool.run(different_learning_rates, [0, 1])
    assert not on_rank_0
    assert "0.weight on rank 1 differed from rank 0 by 0.099" in message


def is_freed_with_its_optimizer(rank: int, size: int) -> bool:
    _setup()  # the first optimizer imports modules, which can keep the calling frames alive
    ddp, optimizer = _setup()
    frogzmq.keep_in_sync(ddp, optimizer)
    reference = weakref.ref(ddp)
    del ddp, optimizer
    return reference() is None


def test_the_model_does_not_outlive_the_training(pool: Pool):
    """With Gloo, freeing DDP after ``destroy_process_group`` can deadlock."""
    assert pool.run(is_freed_with_its_optimizer, [0]) == [True]


def mistakes(rank: int, size: int) -> None:
    ddp, optimizer = _setup()
    with pytest.raises(
        frogzmq.ConfigError, match="needs a DistributedDataParallel model, but got Sequential"
    ):
        frogzmq.keep_in_sync(ddp.module, optimizer)
    with pytest.raises(frogzmq.ConfigError, match="positive number of steps, but is 0"):
        frogzmq.keep_in_sync(ddp, optimizer, every=0)
    with pytest.raises(frogzmq.ConfigError, match="updates none of the model's parameters"):
        frogzmq.keep_in_sync(ddp, torch.optim.SGD(nn.Linear(1, 1).parameters()))
    with pytest.raises(frogzmq.ConfigError, match="needs an optimizer, but got list"):
        frogzmq.keep_in_sync(ddp, [optimizer])
    if rank == 1:
        optimizer = torch.optim.SGD(ddp.parameters())
    frogzmq.keep_in_sync(ddp, optimizer, every=1)
    with pytest.raises(frogzmq.Mismatch, match="optimizer state of rank 1 have different names"):
        _step(ddp, optimizer, rank)


def test_mistakes_are_reported_on_all_ranks(pool: Pool):
    assert pool.run(mistakes, [0, 1]) == [None, None]
