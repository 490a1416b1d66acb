"""Train a model that is split across the ranks, with PyTorch's pipeline parallelism.

::

    frogzmq run --nproc-per-node 2 examples/pipeline.py
    frogzmq run --on all examples/pipeline.py    # one stage on each worker

Each rank builds and trains only its own stage, so the model has as many stages as there are ranks. The last
rank prints the loss. This is a fixed job, which fails if any rank fails.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

WIDTH = 32
BATCH_SIZE = 64
MICRO_BATCHES = 4
STEPS = 10
LEARNING_RATE = 0.01


def make_stage(index: int) -> nn.Module:
    """Create one stage of the model. Its index is the seed of its weights."""
    torch.manual_seed(index)
    return nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))


def make_batch(step: int) -> tuple[Tensor, Tensor]:
    """Return random vectors and their targets, identical on every rank. The task is to reverse a vector."""
    inputs = torch.randn(BATCH_SIZE, WIDTH, generator=torch.Generator().manual_seed(step))
    return inputs, inputs.flip(1)


def main() -> None:
    """Train this rank's stage."""
    dist.init_process_group("frogzmq")
    rank = dist.get_rank()
    size = dist.get_world_size()
    layers = make_stage(rank)
    optimizer = torch.optim.Adam(layers.parameters(), lr=LEARNING_RATE)
    stage = PipelineStage(layers, rank, size, torch.device("cpu"))
    schedule = ScheduleGPipe(stage, MICRO_BATCHES, loss_fn=nn.functional.mse_loss)

    for step in range(1, STEPS + 1):
        inputs, targets = make_batch(step)
        losses: list[Tensor] = []  # the last stage gets one for each micro-batch
        optimizer.zero_grad()
        if stage.is_first:
            schedule.step(inputs, target=targets, losses=losses)
        else:
            schedule.step(target=targets, losses=losses)
        optimizer.step()
        if stage.is_last:
            print(f"step {step}/{STEPS}  loss {torch.stack(losses).mean().item():.6f}", flush=True)

    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
