"""Compare the loss and wall time of plain DDP, the communication hooks and DiLoCo when one rank is slow.

::

    torchrun --nproc-per-node 3 examples/variants.py
    torchrun --nproc-per-node 3 examples/variants.py --slow 0.05 --steps 200

This trains on the UCI digits five times, with the last rank sleeping before every backward pass. The first
row of the table is plain DDP. The other rows (``fresh_only``, ``every_k``, ``quantized`` and DiLoCo) are
different algorithms, and each reports how many contributions it left out.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from train_ddp import evaluate, load_data, make_model

import frogzmq  # noqa: F401  registers the backend
from frogzmq.diloco import DiLoCo
from frogzmq.hooks import EveryKState, FreshState, QuantizedState, every_k, fresh_only, quantized


def parse() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--steps", type=int, default=120)
    parser.add_argument("--batch", type=int, default=32)
    parser.add_argument("--lr", type=float, default=0.05)
    parser.add_argument("--slow", type=float, default=0.02, help="seconds that the last rank sleeps per step")
    parser.add_argument("--k", type=int, default=4, help="steps per exchange of every_k")
    parser.add_argument("--every", type=int, default=20, help="inner steps per round of DiLoCo")
    return parser.parse_args()


LossFunction = Callable[[nn.Module, int], Tensor]


def take_steps(
    args: argparse.Namespace, wrapped: DistributedDataParallel, compute_loss: LossFunction
) -> None:
    """Run an ordinary training loop. Only the model's communication hook differs between the variants."""
    optimizer = torch.optim.SGD(wrapped.parameters(), lr=args.lr, momentum=0.9)
    for step in range(args.steps):
        optimizer.zero_grad()
        compute_loss(wrapped, step).backward()
        optimizer.step()


def train_plain_ddp(args: argparse.Namespace, model: nn.Module, compute_loss: LossFunction) -> str:
    """Train with plain DDP, as the baseline."""
    wrapped = DistributedDataParallel(model)
    take_steps(args, wrapped, compute_loss)
    return "every contribution in every step"


def train_fresh_only(args: argparse.Namespace, model: nn.Module, compute_loss: LossFunction) -> str:
    """Train with ``fresh_only``, which averages only the gradients that arrive in time."""
    wrapped = DistributedDataParallel(model)
    state = FreshState()
    wrapped.register_comm_hook(state, fresh_only)
    take_steps(args, wrapped, compute_loss)
    state.resync(model)
    return str(state.report)


def train_every_k(args: argparse.Namespace, model: nn.Module, compute_loss: LossFunction) -> str:
    """Train with ``every_k``, which exchanges the accumulated gradients of k steps at once."""
    wrapped = DistributedDataParallel(model)
    state = EveryKState(args.k)
    wrapped.register_comm_hook(state, every_k)
    optimizer = torch.optim.SGD(wrapped.parameters(), lr=args.lr, momentum=0.9)
    for step in range(args.steps):
        optimizer.zero_grad()
        compute_loss(wrapped, step).backward()
        state.step(optimizer)
    return str(state.report)


def train_quantized(args: argparse.Namespace, model: nn.Module, compute_loss: LossFunction) -> str:
    """Train with ``quantized``, which sends a quarter of the bytes."""
    wrapped = DistributedDataParallel(model)
    wrapped.register_comm_hook(QuantizedState(), quantized)
    take_steps(args, wrapped, compute_loss)
    return "every contribution in every step, as 8-bit numbers"


def train_diloco(args: argparse.Namespace, model: nn.Module, compute_loss: LossFunction) -> str:
    """Train with DiLoCo, which takes one outer step after each round of local steps."""
    inner = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)
    outer = DiLoCo(model, every=args.every, overlap=True)
    for step in range(args.steps):
        inner.zero_grad()
        compute_loss(model, step).backward()
        inner.step()
        outer.step()
    outer.finish()
    return str(outer.report)


def run(name: str, train: Callable[..., str], args: argparse.Namespace) -> None:
    """Train one variant from the same initial model. Rank 0 prints its row of the table."""
    rank = dist.get_rank()
    size = dist.get_world_size()
    train_x, train_y, test_x, test_y = load_data(0)
    model = make_model(128, 0)

    def compute_loss(net: nn.Module, step: int) -> Tensor:
        generator = torch.Generator().manual_seed(step * size + rank)
        indices = torch.randint(len(train_y), (args.batch,), generator=generator)
        loss = nn.functional.cross_entropy(net(train_x[indices]), train_y[indices])
        if rank == size - 1:
            time.sleep(args.slow)
        return loss

    dist.barrier()
    start = time.perf_counter()
    note = train(args, model, compute_loss)
    elapsed = time.perf_counter() - start
    loss, accuracy = evaluate(model, test_x, test_y)
    if rank == 0:
        print(f"{name:<16}{elapsed:>8.2f} s{loss:>10.4f}{accuracy:>10.4f}  {note}", flush=True)


def main() -> None:
    """Run all five variants in turn."""
    args = parse()
    torch.set_num_threads(1)
    dist.init_process_group("frogzmq")
    if dist.get_rank() == 0:
        print(f"{'':<16}{'rank 0':>10}{'held-out':>10}{'accuracy':>10}  contributions on rank 0")
    run("DDP", train_plain_ddp, args)
    run("fresh_only *", train_fresh_only, args)
    run(f"every_k({args.k}) *", train_every_k, args)
    run("quantized *", train_quantized, args)
    run(f"DiLoCo({args.every}) *", train_diloco, args)
    if dist.get_rank() == 0:
        print("* computes different updates than plain DDP")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
