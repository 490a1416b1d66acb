"""What the ranks run: ``workload.py ddp`` or ``workload.py team``. Results are printed as JSON."""

from __future__ import annotations

import hashlib
import json
import platform
import sys
import time
from collections.abc import Iterator
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import frogzmq

TIMEOUT = timedelta(minutes=10)
FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
INTEGERS = (torch.uint8, torch.int32, torch.int64)
SMALL, LARGE = 1001, 1_100_003  # elements; a large tensor has several chunks
OPS = {"SUM": torch.add, "PRODUCT": torch.mul, "MIN": torch.minimum, "MAX": torch.maximum, "AVG": None}
SPECIAL = torch.tensor([torch.inf, -torch.inf, torch.nan, -torch.nan, 0.0, -0.0, 1.0])
DDP_STEPS = 10
STEP_S = (
    0.05  # a Team's step sleeps as if a GPU were computing it, which leaves CPU time for the other machine
)


def report(kind: str, **values: object) -> None:
    print("record", json.dumps({"kind": kind, **values}), flush=True)


def digest(*tensors: Tensor) -> str:
    data = b"".join(tensor.detach().contiguous().view(torch.uint8).numpy().tobytes() for tensor in tensors)
    return hashlib.sha256(data).hexdigest()[:16]


def random_bits(seed: str, count: int, dtype: torch.dtype) -> Tensor:
    """Return arbitrary bit patterns. Unlike torch's random numbers, they are the same on every platform."""
    data = hashlib.shake_128(seed.encode()).digest(count * dtype.itemsize)
    return torch.frombuffer(bytearray(data), dtype=dtype)


def contribution(rank: int, count: int, dtype: torch.dtype) -> Tensor:
    """Return a rank's input. In floating point, the two inputs start with all pairs of special values."""
    tensor = random_bits(f"rank {rank}", count, dtype)
    if dtype.is_floating_point:
        pairs = torch.cartesian_prod(SPECIAL, SPECIAL)
        tensor[: len(pairs)] = pairs[:, rank]
    return tensor


def all_reduces(group: dist.ProcessGroup) -> Iterator[tuple[str, Tensor]]:
    """Run all-reduces, check their values against torch's arithmetic, and yield their names and results."""
    cases = [(dtype, SMALL, op) for dtype in FLOATS + INTEGERS for op in OPS]
    cases += [(dtype, LARGE, "SUM") for dtype in (torch.bfloat16, torch.float32, torch.int64)]
    for dtype, count, op in cases:
        name = f"all_reduce {op} of {count} {dtype}"
        first, second = (contribution(rank, count, dtype) for rank in range(2))
        result = (first, second)[dist.get_rank()].clone()
        dist.all_reduce(result, getattr(dist.ReduceOp, op), group)
        if reference := OPS[op]:
            # In Gloo's order, MIN and MAX drop some NaNs.
            checked = ~(first.isnan() | second.isnan()) if op in ("MIN", "MAX") else slice(None)
            expected = reference(first, second)[checked]
            torch.testing.assert_close(result[checked], expected, rtol=0, atol=0, equal_nan=True, msg=name)
        yield name, result


def transfers(count: int) -> Iterator[tuple[str, Tensor]]:
    """Run the other operations. Yield their names, and tensors that must be the same on both ranks."""
    rank = dist.get_rank()
    inputs = [random_bits(f"rank {sender}", 2 * count, torch.int32) for sender in range(2)]
    mine = inputs[rank]

    def checked(name: str, result: Tensor, expected: Tensor) -> tuple[str, Tensor]:
        assert torch.equal(result, expected), f"{name} of {count} elements gave a wrong result."
        return f"{name} of {count}", result

    def gathered(part: Tensor) -> Tensor:
        parts = [torch.empty_like(part) for _ in range(2)]
        dist.all_gather(parts, part)
        return torch.cat(parts)

    yield checked("all_gather", gathered(mine), torch.cat(inputs))
    for source in range(2):
        tensor = mine.clone()
        dist.broadcast(tensor, source)
        yield checked(f"broadcast from {source}", tensor, inputs[source])
        tensor = mine.clone()
        (dist.send if rank == source else dist.recv)(tensor, 1 - rank)
        yield checked(f"send from {source}", tensor, inputs[source])
    shard = mine.new_empty(count)
    dist.reduce_scatter(shard, list(mine.chunk(2)))
    yield checked("reduce_scatter", gathered(shard), inputs[0] + inputs[1])
    received = torch.empty_like(mine)
    dist.all_to_all_single(received, mine)
    transposed = torch.stack(inputs).view(2, 2, count).transpose(0, 1).flatten()
    yield checked("all_to_all", gathered(received), transposed)


def make_training(seed: int) -> tuple[nn.Module, torch.optim.Optimizer, TensorDataset]:
    """Return a model whose initial weights depend on ``seed``, its optimizer, and a fixed dataset."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(32, 128), nn.GELU(), nn.Linear(128, 4))
    x = random_bits("samples", 256 * 32, torch.int8).view(256, 32) / 128
    dataset = TensorDataset(x, x[:, :4].argmax(1))
    return model, torch.optim.Adam(model.parameters(), lr=0.01), dataset


def dataset_loss(model: nn.Module, dataset: TensorDataset) -> float:
    x, y = dataset.tensors
    return nn.functional.cross_entropy(model(x), y).item()


def collectives_and_ddp() -> None:
    dist.init_process_group("frogzmq", timeout=TIMEOUT)
    rank = dist.get_rank()
    gloo_order = dist.new_group(timeout=TIMEOUT, pg_options=frogzmq.Options(order="gloo"))
    digests = {name: digest(result) for name, result in all_reduces(dist.group.WORLD)}
    digests |= {f"{name} in Gloo's order": digest(result) for name, result in all_reduces(gloo_order)}
    digests |= {name: digest(result) for count in (SMALL, LARGE // 2) for name, result in transfers(count)}
    report("collectives", digests=digests)

    model, optimizer, dataset = make_training(seed=rank)
    ddp = nn.parallel.DistributedDataParallel(model)
    frogzmq.keep_in_sync(ddp, optimizer, every=1)
    x, y = dataset[rank::2]
    first_loss = dataset_loss(model, dataset)
    digests = {}
    for step in range(DDP_STEPS):
        optimizer.zero_grad()
        nn.functional.cross_entropy(ddp(x), y).backward()
        digests[f"gradients of step {step}"] = digest(*(param.grad for param in model.parameters()))
        optimizer.step()
        digests[f"parameters after step {step}"] = digest(*model.parameters())
    assert dataset_loss(model, dataset) < first_loss, "DDP did not reduce the loss."
    report("ddp", digests=digests)
    dist.barrier()
    dist.destroy_process_group()


def team_member() -> None:
    """Train until ``frogzmq stop``."""
    model, optimizer, dataset = make_training(seed=time.time_ns() % 2**32)
    first_loss = dataset_loss(model, dataset)
    team = frogzmq.Team(model, optimizer, timeout=TIMEOUT.total_seconds())
    for x, y in team.batches(dataset, global_batch_size=64, epochs=1_000_000):
        team.backward(nn.functional.cross_entropy(model(x), y))
        optimizer.step()
        optimizer.zero_grad()
        if team.local_batch_sizes:  # empty while this member is catching up
            report("step", step=team.step, members=team.size, run=team.run_id)
            time.sleep(STEP_S)
    assert dataset_loss(model, dataset) < first_loss, "The Team did not reduce the loss."
    report("team", digests={"final parameters": digest(*model.parameters())})


if __name__ == "__main__":
    torch.set_num_threads(1)
    report(
        "platform",
        system=platform.system(),
        architecture=platform.machine(),
        python=platform.python_version(),
        torch=torch.__version__,
    )
    {"ddp": collectives_and_ddp, "team": team_member}[sys.argv[1]]()
