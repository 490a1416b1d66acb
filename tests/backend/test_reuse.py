"""Unedited DDP and FSDP2 programs reuse what a machine has, between real peers, and get Gloo's results."""

import os
from contextlib import closing
from datetime import timedelta
from functools import partial

import pytest
import torch
import torch.distributed as dist
from support.devices import device
from support.ranks.spawned import run_ranks
from support.team.members import Members
from torch import nn
from torch.distributed.fsdp import fully_shard

from frogzmq.fabric.memory.block_cache import default_limit

pytestmark = [pytest.mark.integration, pytest.mark.torch]
MIB = 1 << 20


def reused(fleet, machine):
    return fleet.peers[machine].peek()["counters"]["bytes_reused"]


def fine_tune(rank, size, wrapper):
    """Train the biases of 3 MiB of frozen weights. Under DDP, they start differently on each rank."""
    torch.manual_seed(0)
    model = nn.Sequential(*[nn.Linear(512, 512) for _ in range(3)])
    torch.manual_seed(rank)
    for layer in model:
        layer.weight.requires_grad_(False)
        nn.init.normal_(layer.bias)
    if wrapper == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        for module in (*model, model):
            fully_shard(module, mesh=dist.init_device_mesh("cpu", (size,)))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    losses = []
    for _ in range(5):
        loss = model(torch.randn(4, 512)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return losses


@pytest.mark.skipif(not default_limit(), reason="needs MADV_FREE")
@pytest.mark.parametrize(
    ("wrapper", "min_bytes", "max_bytes"), [("ddp", 2.8 * MIB, 3 * MIB), ("fsdp", 6 * MIB, 13 * MIB)]
)
def test_every_launch_matches_gloo_and_starts_with_an_empty_cache(pool, wrapper, min_bytes, max_bytes):
    expected = pool.run(fine_tune, [0, 2], wrapper, backend="gloo")
    for _ in range(2):
        before = reused(pool.fleet, 2)
        assert pool.run(fine_tune, [0, 2], wrapper) == expected
        assert min_bytes < reused(pool.fleet, 2) - before < max_bytes
        pool.fleet.peers[2].wait_for(lambda state: state["gather_cache"]["used_bytes"] == 0)


def repeat_collectives(rank, size):
    model = torch.randn(1024, 1024, generator=torch.Generator().manual_seed(0))
    for tensor in (model.clone(), model.t().contiguous().t()):
        tensor[100 * rank : 100 * rank + 30] += rank
        dist.barrier()
        dist.broadcast(tensor, 0)
        assert torch.equal(tensor, model)
    for step in range(4):
        model[::100] += 1
        shards = model.tensor_split([200 * other for other in range(1, size)])
        outputs = [torch.empty_like(shard) for shard in shards]
        dist.all_gather(outputs, shards[rank], async_op=True).wait()
        assert torch.equal(torch.cat(outputs), model), step


def test_interleaved_ranks_with_strided_tensors_and_uneven_shards(pool):
    pool.machine(1)
    before = reused(pool.fleet, 1)
    pool.run(repeat_collectives, [0, 1, 2, 1])
    assert reused(pool.fleet, 1) - before > 7 * MIB


@device.required
def test_broadcast_compares_the_tensor_on_an_accelerator(fleet, tmp_path):
    peers = [fleet.start() for _ in range(3)]
    with closing(Members(peers[0].runtime_dir, tmp_path)) as members:
        url = (tmp_path / "store").as_uri()
        started = members.start(
            *[partial(broadcast_on_device, rank, peer.runtime_dir, url) for rank, peer in enumerate(peers)]
        )
        members.finish()
    assert [member.error for member in started] == [None] * 3
    assert min(reused(fleet, 1), reused(fleet, 2)) > 3.9 * MIB


def broadcast_on_device(rank, runtime_dir, url):
    os.environ["FROGZMQ_RUNTIME_DIR"] = str(runtime_dir)
    accelerator = device.register(like_mps=rank == 2)
    dist.init_process_group("frogzmq", init_method=url, rank=rank, world_size=3)
    values = torch.arange(MIB, dtype=torch.float32)
    expected = values * 2
    values[5] += rank
    tensor = values.to(accelerator).mul_(2)  # This kernel is still queued.
    dist.broadcast(tensor, 0)
    assert torch.equal(tensor.cpu(), expected)
    dist.destroy_process_group()


WITHHOLD_HASHES = """
from frogzmq.fabric.core.collectives.hashes import ContributionHashes
ContributionHashes.held_for = lambda *_: None
"""


def gather_with_timeout(rank, size):
    dist.barrier()
    work = dist.all_gather([torch.empty(1 << 20) for _ in range(size)], torch.rand(1 << 20), async_op=True)
    if rank == 1:
        work.wait()
        return dist.recv(torch.empty(1), 0)
    for _ in range(100):  # until all chunks are here
        try:
            work.wait(timedelta(seconds=0.3))
        except RuntimeError as error:
            text = str(error)
        if "hash" in text:
            break
    dist.send(torch.empty(1), 1)
    return text


def test_timeout_names_the_rank_whose_hash_is_withheld(fleet, tmp_path):
    peers = [fleet.start(), fleet.start(before=WITHHOLD_HASHES)]
    text, _ = run_ranks(tmp_path, gather_with_timeout, 2, [peer.runtime_dir for peer in peers])
    assert "Timed out" in text
    assert "the contribution hash of rank 1 has not arrived" in text
