"""Collectives, DDP and FSDP on a real GPU, compared with one process."""

import pytest
import torch
import torch.distributed as dist
from support.devices.real_gpu import GPU, delay_kernels, on_side_stream
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import frogzmq

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.cuda]
placements = pytest.mark.parametrize("placement", [[0, 0], [0, 1]], ids=["one machine", "two machines"])
STEPS = 6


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


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(*(layer for _ in range(4) for layer in (nn.Linear(512, 512), nn.Tanh())))


def train(model, rank=0, size=1, prepare=lambda *_: None):
    where = next(model.parameters()).device
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)
    prepare(model, optimizer)
    for batch in torch.randn(STEPS, 16, 512, generator=torch.Generator().manual_seed(1)):
        loss = (model(batch.chunk(size)[rank].to(where)) - 1).square().mean()
        delay_kernels()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def assert_equals_one_process(parameters):
    train(reference := make_model())
    torch.testing.assert_close([each.cpu() for each in parameters], list(reference.parameters()))


def train_with_ddp(rank, size, devices):
    model = make_model().to(devices[rank])
    wrapped = DistributedDataParallel(model, bucket_cap_mb=1, gradient_as_bucket_view=True)
    train(wrapped, rank, size, prepare=lambda *both: frogzmq.keep_in_sync(*both, every=STEPS))
    assert_equals_one_process(model.parameters())
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach().cpu().numpy().tobytes()


@placements
@pytest.mark.parametrize("other", [GPU, torch.device("cpu")], ids=["two GPU ranks", "a GPU and a CPU"])
def test_ddp_equals_one_process(pool, placement, other):
    first, second = pool.run(train_with_ddp, placement, [GPU, other])
    assert first == second


def train_with_fsdp(rank, size):
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    torch.cuda.set_device(GPU)
    mesh = DeviceMesh.from_group(dist.group.WORLD, GPU.type)
    model = make_model().to(GPU)
    for module in [*model[::2], model]:
        fully_shard(module, mesh=mesh)
    train(model, rank, size)
    assert_equals_one_process(each.full_tensor() for each in model.parameters())


@placements
def test_fsdp_equals_one_process(pool, placement):
    pool.run(train_with_fsdp, placement)
