"""Checks the collectives and DDP, with rank 0 on the device and rank 1 on the CPU."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C._distributed_c10d import FileStore
from torch.nn.parallel import DistributedDataParallel

from frogzmq.devices.accelerator import accelerator_of
from frogzmq.fleet.device_checks.rank import (
    CPU,
    STEPS,
    TIMEOUT_S,
    TOLERANCE,
    Rank,
    WrongResult,
    compute_loss,
    make_data,
    make_model,
)


@contextmanager
def _process_group(rank: Rank, name: str) -> Iterator[None]:
    """Create a group for one check, so that its failure does not affect the next."""
    store = FileStore(str(rank.directory / name), 2)
    timeout = timedelta(seconds=TIMEOUT_S)
    dist.init_process_group("frogzmq", store=store, rank=rank.number, world_size=2, timeout=timeout)
    try:
        yield
        dist.barrier()
    finally:
        dist.destroy_process_group()


def check_collectives(rank: Rank) -> str:
    device = CPU if rank.number else rank.device
    accelerator = None if device == CPU else accelerator_of(device)
    side_stream: Any = nullcontext()
    if accelerator is not None and accelerator.is_asynchronous:
        side_stream = accelerator.use_stream(accelerator.side_stream())
    count = 0
    with _process_group(rank, "collectives"):
        for dtype, stream in ((torch.float16, nullcontext()), (torch.float32, side_stream)):
            with stream:
                expected = dict(_run_collectives(rank.number, CPU, dtype))
                for name, result in _run_collectives(rank.number, device, dtype):
                    rank.compare(f"The result of {name} in {dtype}", result, expected[name])
                    count += 1
    return f"{count} results are identical to the CPU's."


def _run_collectives(rank: int, device: torch.device, dtype: torch.dtype) -> Iterator[tuple[str, Tensor]]:
    def values() -> Tensor:
        """Return small integers, whose last kernels may still be queued."""
        tensor = (torch.arange(1 << 18) % 251).view(512, 512).to(dtype).to(device)
        for _ in range(20):
            tensor.add_(rank + 1)
        return tensor

    operations: dict[str, Callable[[Tensor], object]] = {
        "all_reduce": dist.all_reduce,
        "a non-contiguous all_reduce": lambda out: dist.all_reduce(out.t(), dist.ReduceOp.MAX),
        "an asynchronous all_reduce": _all_reduce_with_callback,
        "broadcast": lambda out: dist.broadcast(out, 1),
        "all_gather": lambda out: dist.all_gather(list(out.chunk(2)), values()[:256]),
        "reduce_scatter": lambda out: dist.reduce_scatter(out[:256], list(values().chunk(2))),
        "all_to_all": lambda out: dist.all_to_all_single(out, values()),
        "send and recv": lambda out: _echo(out, rank),
    }
    for name, operation in operations.items():
        tensor = values()
        operation(tensor)
        yield name, tensor


def _all_reduce_with_callback(tensor: Tensor) -> None:
    work: Any = dist.all_reduce(tensor, async_op=True)
    work.get_future().then(lambda _: tensor.mul_(2)).wait()


def _echo(tensor: Tensor, rank: int) -> None:
    if rank == 0:
        dist.send(tensor, 1)
        dist.recv(tensor, 1)
    else:
        dist.recv(tensor, 0)
        dist.send(tensor.add_(1), 0)


def _compare_step(rank: Rank, model: nn.Module, optimizer: torch.optim.SGD, batch: Tensor) -> float:
    """Take the optimizer's step. Compare it and the gradients with the CPU's for the global batch."""
    reference = make_model()
    reference.load_state_dict(model.state_dict())
    torch.autograd.backward(compute_loss(reference, batch))
    torch.optim.SGD(reference.parameters(), lr=optimizer.defaults["lr"]).step()
    optimizer.step()
    differences = []
    for (name, ours), expected in zip(model.named_parameters(), reference.parameters(), strict=True):
        if ours.grad is None or expected.grad is None:
            raise WrongResult(f"{name} has no gradient.")
        differences.append(rank.compare(f"The gradient of {name}", ours.grad, expected.grad, TOLERANCE))
        differences.append(rank.compare(f"The parameter {name}", ours, expected, TOLERANCE))
    optimizer.zero_grad(set_to_none=False)
    return max(differences)


def check_ddp(rank: Rank) -> str:
    device = CPU if rank.number else rank.device
    model = make_model().to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    differences = []
    with _process_group(rank, "ddp"):
        ddp = DistributedDataParallel(model)
        for batch in make_data().chunk(4)[:STEPS]:
            torch.autograd.backward(compute_loss(ddp, batch.chunk(2)[rank.number].to(device)))
            differences.append(_compare_step(rank, model, optimizer, batch))
    return f"{STEPS} steps match the CPU's (largest relative difference {max(differences):.1e})."
