"""Collectives and process groups on a real GPU."""

import pytest
import torch
import torch.distributed as dist
from support.devices.real_gpu import GPU, IS_REHEARSAL, cuda, delay_kernels, on_side_stream

import frogzmq

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.cuda]
placements = pytest.mark.parametrize("placement", [[0, 0], [0, 1]], ids=["one machine", "two machines"])


def late(values):
    """Return a copy on the GPU that a queued kernel has yet to fill."""
    source = values.to(GPU)
    tensor = torch.zeros_like(source)
    delay_kernels()
    return tensor.copy_(source)


def run_collectives(rank, size):
    with on_side_stream():
        for dtype in (torch.float32, torch.bfloat16, torch.float16, torch.int64):
            for numel in (2, 1000, 4 << 20):
                values = (torch.randn(size, numel, generator=torch.Generator().manual_seed(0)) * 9).to(dtype)
                total = values[0] + values[1]

                dist.all_reduce(summed := late(values[rank]))
                assert torch.equal(summed.cpu(), total)

                work = dist.all_reduce(summed := late(values[rank]), async_op=True)
                doubled = work.get_future().then(lambda done: done.value()[0] * 2).wait()
                assert torch.equal(doubled.cpu(), total * 2)

                dist.broadcast(received := late(values[rank]), 1)
                assert torch.equal(received.cpu(), values[1])

                dist.all_gather_into_tensor(gathered := late(-values.flatten()), late(values[rank]))
                assert torch.equal(gathered.cpu(), values.flatten())

                dist.reduce_scatter_tensor(part := late(total[: numel // 2]), late(values[rank]))
                assert torch.equal(part.cpu(), total.chunk(size)[rank])

                message = late(values[rank])
                dist.recv(message, 0) if rank else dist.send(message, 1)
                assert torch.equal(message.cpu(), values[0])


@placements
def test_collectives_follow_the_kernels_of_the_callers_stream(pool, placement):
    pool.run(run_collectives, placement)


def gather_freed_inputs(rank, size):
    numel = 1 << 18
    streams = [cuda.Stream() for _ in range(3)]
    pending = []
    for number in range(9):
        with cuda.stream(streams[number % len(streams)]):
            delay_kernels()
            gathered = torch.zeros(size, numel, device=GPU)
            source = torch.full((1, numel), 100.0 * rank + number, device=GPU)
            pending.append((dist.all_gather_into_tensor(gathered, source, async_op=True), gathered))
            del source
            torch.full((1, numel), -1.0, device=GPU)  # gets its memory, unless the backend still holds that
    for number, (work, gathered) in enumerate(pending):
        work.wait()
        assert [row.unique().tolist() for row in gathered] == [[number], [100 + number]]


def test_collectives_on_several_streams_outlive_their_inputs(pool):
    pool.run(gather_freed_inputs, [0, 1])


def sum_of_ranks(group=None):
    dist.all_reduce(total := torch.tensor(dist.get_rank() + 1.0, device=GPU), group=group)
    return total.item()


def exchange_objects(rank):
    dist.barrier()
    dist.barrier(device_ids=[0])
    dist.monitored_barrier()

    dist.all_gather_object(losses := [None, None], {"loss": torch.tensor(rank, device=GPU)})
    assert [(entry["loss"].item(), entry["loss"].device) for entry in losses] == [(0, GPU), (1, GPU)]

    dist.broadcast_object_list(names := [f"rank {rank}"], 1, device=GPU)
    assert names == ["rank 1"]

    dist.gather_object(rank + 10, gathered := [None, None] if rank == 0 else None)
    dist.scatter_object_list(returned := [None], gathered)
    assert returned == [rank + 10]


def use_subgroups(rank):
    alone = [dist.new_group([0]), dist.new_group([1], device_id=None if IS_REHEARSAL else GPU)]
    assert sum_of_ranks(alone[rank]) == rank + 1
    assert sum_of_ranks(dist.new_group([0, 1])) == 3
    assert sum_of_ranks(dist.new_group([0, 1], backend="gloo")) == 3

    other = 1 - rank
    sent, received = late(torch.full((4,), rank + 1.0)), torch.zeros(4, device=GPU)
    operations = [dist.P2POp(dist.isend, sent, other), dist.P2POp(dist.irecv, received, other)]
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    assert received.tolist() == [other + 1] * 4


def run_in_bound_group(rank, size, url, name):
    device = None if IS_REHEARSAL else GPU
    dist.init_process_group("frogzmq", url, rank=rank, world_size=size, device_id=device)
    globals()[name](rank)


@pytest.mark.parametrize("function", [exchange_objects, use_subgroups])
def test_a_group_that_is_bound_to_the_gpu(pool, tmp_path, function):
    pool.run(run_in_bound_group, [0, 1], f"file://{tmp_path}/store", function.__name__, init=False)


def sum_in_mesh_of_gloo(rank, size, url):
    from torch.distributed.device_mesh import init_device_mesh

    frogzmq.install(as_gloo=True)
    dist.init_process_group("gloo", url, rank=rank, world_size=size)
    group = init_device_mesh(GPU.type, (size,)).get_group()  # torch gives real Gloo an NCCL group here
    return type(group).__name__, sum_of_ranks(group)


def test_a_mesh_of_gpus_uses_the_gloo_alias(own_pool, tmp_path):
    results = own_pool.run(sum_in_mesh_of_gloo, [0, 1], f"file://{tmp_path}/store", init=False)
    assert results == [("FrogProcessGroup", 3)] * 2
