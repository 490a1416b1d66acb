"""DDP with PyTorch's other features on a real GPU, compared with one process."""

import pytest
import torch
import torch.distributed as dist
from support.devices.real_gpu import (
    CPU,
    GPU,
    IS_REHEARSAL,
    STEPS,
    Recomputed,
    assert_equals_one_process,
    assert_same_update,
    compiled,
    delay_kernels,
    flatten,
    loss_of,
    make_graphed_model,
    make_model,
    make_optimizer,
    needs_compiler,
    not_rehearsed,
    train,
    weights_of,
)
from support.running.waiting import HOUR_S
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import frogzmq

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.cuda]
LAYER_MB = 0.2  # as the size of buckets, this gives each layer its own


def train_in_sync(rank, size, devices):
    model = make_model(device=devices[rank])
    wrapped = DistributedDataParallel(model, bucket_cap_mb=LAYER_MB, gradient_as_bucket_view=True)
    optimizer = make_optimizer(model)
    frogzmq.keep_in_sync(wrapped, optimizer, every=STEPS)
    train(wrapped, rank, size, optimizer=optimizer)
    assert_equals_one_process(weights_of(model))
    return weights_of(model).numpy().tobytes()


@pytest.mark.parametrize("placement", [[0, 0], [0, 1]], ids=["one machine", "two machines"])
@pytest.mark.parametrize("other", [GPU, CPU], ids=["two GPU ranks", "a GPU and a CPU"])
def test_ddp_equals_one_process(pool, placement, other):
    first, second = pool.run(train_in_sync, placement, [GPU, other])
    assert first == second


# ------------------------------------------------------------------------------ compilers and CUDA graphs
class Compilable(nn.Module):
    """A model of more than 1 MiB. Within DDP, Dynamo would skip a bare ``nn.Sequential``."""

    def __init__(self):
        super().__init__()
        self.layers = make_model(depth=6)

    def forward(self, rows):
        for layer in self.layers:
            rows = layer(rows)
        return rows


def train_compiled(rank, size, mode):
    model = Compilable()
    train(compiled(DistributedDataParallel(model, bucket_cap_mb=1), mode), rank, size)
    assert torch._dynamo.utils.counters["aot_autograd"]["total"] > 1, "The graph was not split at a bucket."
    assert_equals_one_process(weights_of(model), oracle=Compilable())


@pytest.mark.timeout(240)
@pytest.mark.parametrize("mode", ["default", pytest.param("reduce-overhead", marks=not_rehearsed)])
@needs_compiler
def test_a_compiled_model_equals_one_process(own_pool, mode):
    own_pool.run(train_compiled, [0, 1], mode, timeout_s=150, deadline_s=180)


def train_graphed(rank, size):
    model = make_graphed_model()
    train(DistributedDataParallel(model, bucket_cap_mb=LAYER_MB), rank, size)
    assert_equals_one_process(weights_of(model))


def test_layers_with_cuda_graphs_equal_one_process(own_pool):
    own_pool.run(train_graphed, [0, 1])


# ------------------------------------------------------------------------------- activation checkpointing
def train_recomputed(rank, size, is_reentrant, options):
    model = Recomputed(is_reentrant)
    train(DistributedDataParallel(model, bucket_cap_mb=LAYER_MB, **options), rank, size)
    assert_equals_one_process(weights_of(model))


@pytest.mark.parametrize(
    ("is_reentrant", "options"),
    [(True, {}), (True, {"static_graph": True}), (False, {"find_unused_parameters": True})],
    ids=["reentrant", "static graph", "not reentrant"],
)
def test_activation_checkpointing_equals_one_process(pool, is_reentrant, options):
    pool.run(train_recomputed, [0, 1], is_reentrant, options)


# ------------------------------------------------------------------------------------------ SyncBatchNorm
def make_convolutions():
    torch.manual_seed(0)
    layers = [nn.Unflatten(1, (3, 5, 17))]
    for channels in (3, 8):
        norm = nn.GroupNorm(2, 8) if IS_REHEARSAL else nn.BatchNorm2d(8)  # SyncBatchNorm refuses the CPU
        layers += [nn.Conv2d(channels, 8, 3, padding=1, bias=False), norm, nn.Tanh()]
    return nn.Sequential(*layers).to(GPU, memory_format=torch.channels_last)


def statistics_of(model):
    return flatten(buffer for buffer in model.buffers() if buffer.is_floating_point())


def train_with_sync_batch_norm(rank, size, first_share, is_bf16, tolerance):
    whole_loss = torch.autocast(GPU.type, torch.bfloat16, enabled=is_bf16)(loss_of)

    def own_loss(model, batch):
        rows = batch.tensor_split([first_share])[rank]
        return whole_loss(model, rows) * (size * len(rows) / len(batch))

    model = nn.SyncBatchNorm.convert_sync_batchnorm(make_convolutions())
    oracle = make_convolutions()
    with torch.backends.cudnn.flags(enabled=True, allow_tf32=False):
        train(DistributedDataParallel(model, bucket_cap_mb=1e-4, gradient_as_bucket_view=True), loss=own_loss)
        assert_equals_one_process(weights_of(model), tolerance, oracle, loss=whole_loss)
    if not IS_REHEARSAL:
        assert_same_update(*map(statistics_of, [model, oracle, make_convolutions()]), tolerance)


@pytest.mark.parametrize(
    ("first_share", "is_bf16", "tolerance"),
    [(8, False, 1e-3), (5, False, 1e-3), (8, True, 0.1)],
    ids=["float32", "unequal batches", "bf16"],
)
def test_sync_batch_norm_equals_batch_norm_in_one_process(pool, first_share, is_bf16, tolerance):
    pool.run(train_with_sync_batch_norm, [0, 1], first_share, is_bf16, tolerance)


# ------------------------------------------------------------------------- ZeRO and communication hooks
def train_with_zero(rank, size, option):
    from torch.distributed.algorithms.join import Join
    from torch.distributed.optim import ZeroRedundancyOptimizer

    adam = {"lr": 1e-3, "eps": 1e-4}  # a large eps, so that rounding cannot flip the update of a weight
    model = DistributedDataParallel(make_model())
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, **adam, **{option: True})
    with Join([model, optimizer]):
        train(model, rank, size, optimizer=optimizer)
    optimizer.consolidate_state_dict()
    if rank == 0:
        assert len(optimizer.state_dict()["state"]) == len(list(model.parameters()))
    oracle = make_model()
    stock = torch.optim.AdamW(oracle.parameters(), **adam)
    assert_equals_one_process(weights_of(model), oracle=oracle, optimizer=stock)


@pytest.mark.parametrize("option", ["fused", "parameters_as_bucket_view"])
def test_a_sharded_optimizer_equals_one_process(pool, option):
    pool.run(train_with_zero, [0, 1], option)


def average_slowly(_, bucket):
    def divide(summed):
        delay_kernels()
        return summed.value()[0] / dist.get_world_size()

    return dist.all_reduce(bucket.buffer(), async_op=True).get_future().then(divide)


def state_and_hook(name):
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

    from frogzmq import hooks

    return {
        "slow callback": (None, average_slowly),
        "every_k": (hooks.EveryKState(1), hooks.every_k),
        "fresh_only": (hooks.FreshState(grace_s=HOUR_S), hooks.fresh_only),
        "8 bits": (hooks.QuantizedState(bits=8), hooks.quantized),
        "4 bits": (hooks.QuantizedState(bits=4), hooks.quantized),
        "fp16": (None, default_hooks.fp16_compress_hook),
        "bf16": (None, default_hooks.bf16_compress_hook),
        "PowerSGD": (powerSGD_hook.PowerSGDState(None, 16, 2), powerSGD_hook.powerSGD_hook),
    }[name]


def train_with_hook(rank, size, name, tolerance):
    # PowerSGD posts collectives from callbacks, so those of several buckets would have no fixed order.
    bucket_mb = 25 if name == "PowerSGD" else LAYER_MB
    model = DistributedDataParallel(make_model(), bucket_cap_mb=bucket_mb, gradient_as_bucket_view=True)
    model.register_comm_hook(*state_and_hook(name))
    train(model, rank, size)
    assert_equals_one_process(weights_of(model), tolerance)
    return weights_of(model).numpy().tobytes()


@pytest.mark.parametrize(
    ("name", "tolerance"),
    [
        ("slow callback", 1e-3),
        ("every_k", 1e-3),
        ("fresh_only", 1e-3),
        ("8 bits", 0.05),
        ("4 bits", 0.3),
        ("fp16", 0.01),
        pytest.param("bf16", 0.03, marks=not_rehearsed),
        ("PowerSGD", 0.1),
    ],
)
def test_a_communication_hook_stays_close_to_one_process(pool, name, tolerance):
    first, second = pool.run(train_with_hook, [0, 1], name, tolerance)
    assert first == second
