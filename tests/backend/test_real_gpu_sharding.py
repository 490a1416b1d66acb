"""Both versions of FSDP, DTensor and tensor parallelism on a real GPU, compared with one process."""

import pytest
import torch
from support.devices.real_gpu import (
    GPU,
    IS_REHEARSAL,
    ROWS,
    STEPS,
    assert_equals_one_process,
    batch_of,
    delay_kernels,
    flatten,
    loss_of,
    make_model,
    make_optimizer,
    not_rehearsed,
    train,
    weights_of,
)
from torch import nn

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.cuda]
MAX_NORM = 0.05  # below the norm of the gradients


def clip(model):
    nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)


def train_with_fsdp2(rank, size, name, tolerance):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard

    bf16 = {"mp_policy": MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.float32)}
    offload = {"offload_policy": CPUOffloadPolicy()}  # clipping then reduces host tensors in a mesh of GPUs
    options = {
        "float32": {},
        "prefetch": {},
        "bf16": bf16,
        "reduced in bf16": {"mp_policy": MixedPrecisionPolicy(torch.bfloat16)},
        "offload": offload,
        "offload and bf16": offload | bf16,
    }[name]
    model = make_model()
    mesh = init_device_mesh(GPU.type, (size,))
    for module in [*model, model]:
        fully_shard(module, mesh=mesh, **options)
    if name == "prefetch":
        first, *others = model

        def unshard_first(*_):
            first.unshard(async_op=True)

        first.set_modules_to_forward_prefetch(others)
        model.register_forward_pre_hook(unshard_first)
    train(model, rank, size, clip=clip)
    assert_equals_one_process(weights_of(model), tolerance, clip=clip)


@pytest.mark.parametrize(
    ("name", "tolerance"),
    [
        ("float32", 1e-3),
        ("prefetch", 1e-3),
        ("bf16", 0.05),
        ("reduced in bf16", 0.05),
        pytest.param("offload", 1e-3, marks=not_rehearsed),
        pytest.param("offload and bf16", 0.05, marks=not_rehearsed),
    ],
)
def test_fsdp2_equals_one_process(pool, name, tolerance):
    pool.run(train_with_fsdp2, [0, 1], name, tolerance)


def test_fsdp2_on_one_machine_equals_one_process(pool):
    pool.run(train_with_fsdp2, [0, 0], "float32", 1e-3)


def train_with_fsdp1(rank, size, name, tolerance):
    from torch.distributed import fsdp
    from torch.distributed.fsdp.sharded_grad_scaler import ShardedGradScaler
    from torch.distributed.fsdp.wrap import ModuleWrapPolicy

    options = {
        "float32": {"sync_module_states": not IS_REHEARSAL, "forward_prefetch": True},
        "whole weights": {"sharding_strategy": fsdp.ShardingStrategy.SHARD_GRAD_OP},
        "bf16": {"mixed_precision": fsdp.MixedPrecision(torch.bfloat16), "use_orig_params": True},
        "fp16": {"mixed_precision": fsdp.MixedPrecision(torch.float16)},
        "offload": {"cpu_offload": fsdp.CPUOffload(offload_params=True)},
    }[name]
    policy = ModuleWrapPolicy([nn.Linear])
    model = fsdp.FullyShardedDataParallel(make_model(), device_id=GPU, auto_wrap_policy=policy, **options)
    optimizer = make_optimizer(model)
    # Its default group is the one that existed at its import, which is that of an earlier job.
    scaler = ShardedGradScaler(GPU.type, 1024.0, enabled=name == "fp16", process_group=model.process_group)
    for step in range(STEPS):
        loss = loss_of(model, batch_of(step).chunk(size)[rank])
        delay_kernels()
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        model.clip_grad_norm_(MAX_NORM)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    config = fsdp.FullStateDictConfig(offload_to_cpu=not IS_REHEARSAL, rank0_only=True)
    with model.state_dict_type(model, fsdp.StateDictType.FULL_STATE_DICT, config):
        state = model.state_dict()
    if rank == 0:
        assert_equals_one_process(flatten(map(state.get, make_model().state_dict())), tolerance, clip=clip)


@pytest.mark.parametrize(
    ("name", "tolerance"),
    [
        ("float32", 1e-3),
        ("whole weights", 1e-3),
        ("bf16", 0.05),
        ("fp16", 0.02),
        pytest.param("offload", 1e-3, marks=not_rehearsed),
    ],
)
def test_fsdp1_equals_one_process(pool, name, tolerance):
    pool.run(train_with_fsdp1, [0, 1], name, tolerance)


def split_tensors(rank, size, url):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    device = None if IS_REHEARSAL else GPU
    torch.distributed.init_process_group("frogzmq", url, rank=rank, world_size=size, device_id=device)
    whole = ROWS[:7].to(GPU)
    mesh = init_device_mesh(GPU.type, (1, size), mesh_dim_names=("data", "tensor"))["tensor"]
    sharded = distribute_tensor(whole, mesh, [Shard(0)])
    for placement in (Shard(1), Replicate()):
        delay_kernels()
        assert torch.equal((sharded * 2).redistribute(mesh, [placement]).full_tensor(), whole * 2)
    summed = DTensor.from_local(whole.clone(), mesh, [Partial()]).redistribute(mesh, [Shard(0)])
    assert torch.equal(summed.full_tensor(), whole * size)

    model, oracle = (make_model(depth=2, width=64) for _ in range(2))
    train(parallelize_module(model, mesh, {"0.0": ColwiseParallel(), "1.0": RowwiseParallel()}))
    assert_equals_one_process(weights_of(model), oracle=oracle)


def test_dtensor_and_tensor_parallelism_equal_one_process(pool, tmp_path):
    pool.run(split_tensors, [0, 1], f"file://{tmp_path}/store", init=False)
