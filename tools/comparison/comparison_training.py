"""The training program on each emulated machine. Arguments: a shared directory, and a ``Plan`` as JSON.

Every system trains the same model on the same samples, and prints a ``Step`` after each step.
"""

import gc
import json
import os
import sys
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from comparison_gradients import ReplayedModel
from comparison_records import STEP_PREFIX, Plan, Step
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import frogzmq
from frogzmq.hooks import QuantizedState, quantized
from frogzmq.workbench.campaign.workloads import CONTEXT_BYTES, load_text

GLOBAL_BATCH = 96
CHECKPOINT_STEPS = 5
RESTART_TIMEOUT = timedelta(seconds=10)  # about as long as a team waits for a silent machine
MACHINE = int(os.environ.get("MACHINE") or os.environ["RANK"])  # torchrun renumbers the ranks


class Training:
    """A next-byte model with 4 MB of gradients, its optimizer, and the samples of all steps."""

    def __init__(self, plan: Plan) -> None:
        torch.manual_seed(plan.seed)
        self.plan = plan
        self.x, self.y, self.held_out_x, self.held_out_y = load_text()
        self.samples = torch.randint(len(self.y), (plan.steps, GLOBAL_BATCH))
        self.model = nn.Sequential(
            nn.Embedding(256, 16),
            nn.Flatten(),
            nn.Linear(16 * CONTEXT_BYTES, 688),
            nn.GELU(),
            nn.Linear(688, 688),
            nn.GELU(),
            nn.Linear(688, 256),
        )
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-3, fused=True)

    def loss(self, model: nn.Module, samples: Tensor) -> Tensor:
        if self.plan.samples_per_s:
            time.sleep(len(samples) / self.plan.samples_per_s[MACHINE])
        return nn.functional.cross_entropy(model(self.x[samples].long()), self.y[samples])

    def weight(self, samples: Tensor) -> int:
        """Return the weight of the loss in a team. Without one, a replayed gradient would not be split."""
        return len(samples)

    def update(self) -> None:
        self.optimizer.step()
        self.optimizer.zero_grad()

    @torch.no_grad()
    def held_out_loss(self) -> float:
        return nn.functional.cross_entropy(self.model(self.held_out_x.long()), self.held_out_y).item()


class ReplayedTraining(Training):
    """Replays real gradients. Each sample stands for a text with 32 to 95 tokens."""

    def __init__(self, plan: Plan) -> None:
        torch.manual_seed(plan.seed)
        self.plan = plan
        self.samples = torch.randint(32, 96, (plan.steps, GLOBAL_BATCH))
        self.model = ReplayedModel(torch.load(plan.gradients, mmap=True)[MACHINE])
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3)

    def loss(self, model: nn.Module, samples: Tensor) -> Tensor:
        return model(samples)

    def weight(self, samples: Tensor) -> int:
        return int(samples.sum())

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """Return the norm of the weights, by which machines and systems are compared."""
        return nn.utils.parameters_to_vector(self.model.parameters()).double().norm().item()


def bf16_hook(group: dist.ProcessGroup, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Do what torch's ``bf16_compress_hook`` does, which ``register_comm_hook`` accepts only with NCCL."""
    rounded = bucket.buffer().bfloat16().div_(group.size())
    summed = dist.all_reduce(rounded, group=group, async_op=True).get_future()
    return summed.then(lambda done: bucket.buffer().copy_(done.value()[0]))


def wrap(model: nn.Module, group: dist.ProcessGroup | None, option: str = "") -> nn.Module:
    """Return the model in DDP, with the communication hook that ``option`` names, if any."""
    ddp = DistributedDataParallel(
        model,
        process_group=group,
        gradient_as_bucket_view=True,
        init_sync=False,
        # PowerSGD starts collectives in callbacks, whose order is only certain with a single bucket.
        bucket_cap_mb=100 if option == "powersgd" else None,
    )
    if option == "fp16":
        ddp.register_comm_hook(group, fp16_compress_hook)
    elif option == "bf16":
        ddp.register_comm_hook(group, bf16_hook)
    elif option == "powersgd":
        state = PowerSGDState(group, matrix_approximation_rank=4, start_powerSGD_iter=2)
        ddp.register_comm_hook(state, powerSGD_hook)
    elif option.endswith("-bit"):
        ddp.register_comm_hook(QuantizedState(group=group, bits=int(option.removesuffix("-bit"))), quantized)
    return ddp


def ddp_steps(training: Training, backend: str, option: str) -> Iterator[tuple[int, int]]:
    """Train with DDP. Like the other loops, this yields each step's number and its count of machines."""
    machines = dist.get_world_size()
    weights = training.plan.samples_per_s if option == "balanced" else [1.0] * machines
    global_batch = training.samples.shape[1]
    sizes = [round(global_batch * weight / sum(weights)) for weight in weights]
    ddp = wrap(training.model, dist.new_group(backend=backend), option)
    for step, batch in enumerate(training.samples, 1):
        samples = batch.split(sizes)[MACHINE]
        (training.loss(ddp, samples) * machines * len(samples) / global_batch).backward()
        training.update()
        yield step, machines


def restarting_steps(training: Training, checkpoint: Path) -> Iterator[tuple[int, int]]:
    """Train with DDP under torchrun, from a checkpoint on storage that all machines share."""
    machines = dist.get_world_size()
    done = 0
    if checkpoint.exists():
        done, model_state, optimizer_state = torch.load(checkpoint)
        training.model.load_state_dict(model_state)
        training.optimizer.load_state_dict(optimizer_state)
    ddp = wrap(training.model, None)
    for step, batch in enumerate(training.samples[done:], done + 1):
        training.loss(ddp, batch.chunk(machines)[dist.get_rank()]).backward()
        training.update()
        if step % CHECKPOINT_STEPS == 0 and dist.get_rank() == 0:
            unfinished = checkpoint.with_suffix(".partial")
            torch.save((step, training.model.state_dict(), training.optimizer.state_dict()), unfinished)
            unfinished.replace(checkpoint)
        yield step, machines


def team_steps(training: Training, exchange: str) -> Iterator[tuple[int, int]]:
    machines = dist.get_world_size()
    team = frogzmq.Team(
        training.model,
        training.optimizer,
        nnodes=f"{machines - 1}:{machines}" if training.plan.loses_machine else machines,
        exchange=exchange or None,
        follow=False,  # All machines work, as they do under DDP.
    )
    for samples in team.batches(training.samples.flatten(), training.samples.shape[1], shuffle=False):
        team.backward(training.loss(training.model, samples), training.weight(samples))
        training.update()
        yield team.step + 1, team.size


def train(system: str, plan: Plan, directory: Path) -> None:
    training = ReplayedTraining(plan) if plan.gradients else Training(plan)
    name, _, option = system.partition(":")
    if name == "torchrun":
        steps = restarting_steps(training, directory / "checkpoint.pt")
    elif name == "team":
        steps = team_steps(training, option)
    else:
        steps = ddp_steps(training, name, option)
    dist.barrier()
    for number, machines in steps:
        ended_at = time.monotonic()
        loss = training.held_out_loss() if number >= plan.steps else None
        print(STEP_PREFIX + json.dumps(Step(system, MACHINE, number, machines, ended_at, loss)), flush=True)


def main() -> None:
    directory = Path(sys.argv[1])
    plan = Plan.model_validate_json(sys.argv[2])
    os.environ["FROGZMQ_RUNTIME_DIR"] = os.fspath(directory / os.uname().nodename)
    torch.set_num_threads(1)
    frogzmq.install(as_gloo=False)  # "gloo" must be the real one, regardless of the environment.
    frogzmq.register()  # with Gloo, this also prevents an occasional abort at exit
    dist.init_process_group("gloo", timeout=RESTART_TIMEOUT if "torchrun" in plan.systems else None)
    for system in plan.systems:
        train(system, plan, directory)
    gc.collect()  # DDP can deadlock if it outlives its group.
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
