"""Log ``frogzmq.stats()`` with the loss, to the console, TensorBoard or wandb.

    frogzmq run --nproc-per-node 2 examples/stats.py [print|tensorboard|wandb] [--steps 300]

TensorBoard and wandb must be installed separately. To watch the job, run `frogzmq peek` in another terminal.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

import torch
import torch.distributed as dist
from torch import nn

import frogzmq

Log = Callable[[dict[str, float], int], object]


@contextmanager
def to_print() -> Iterator[Log]:
    def log(metrics: dict[str, float], step: int) -> None:
        if step % 50 == 0:
            print(
                ", ".join(f"{name.removeprefix('frogzmq/')} {value:.4g}" for name, value in metrics.items())
            )

    yield log


@contextmanager
def to_tensorboard() -> Iterator[Log]:
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter() as writer:
        yield lambda metrics, step: [writer.add_scalar(name, value, step) for name, value in metrics.items()]


@contextmanager
def to_wandb() -> Iterator[Log]:
    import wandb

    with wandb.init(project="frogzmq-example") as run:
        yield run.log


def main() -> None:
    sinks = {"print": to_print, "tensorboard": to_tensorboard, "wandb": to_wandb}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("to", nargs="?", choices=sinks, default="print")
    parser.add_argument("--steps", type=int, default=300)
    args = parser.parse_args()

    dist.init_process_group("frogzmq")
    layers = nn.Sequential(nn.Linear(256, 1024), nn.GELU(), nn.Linear(1024, 1))
    model = nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with sinks[args.to]() if dist.get_rank() == 0 else nullcontext() as log:
        for step in range(1, args.steps + 1):
            x = torch.randn(64, 256)
            loss = nn.functional.mse_loss(model(x), x[:, :1].sin())
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            if log:
                log({"loss": loss.item(), **frogzmq.stats()}, step)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
