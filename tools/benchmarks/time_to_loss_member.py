"""The training loops that time_to_loss.py runs on each emulated machine. Each prints its result as JSON."""

import json
import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from finetune_bench import RESULT, make_model_and_data
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import frogzmq
from frogzmq.diloco import DiLoCo
from frogzmq.hooks import QuantizedState

SAMPLE_TOKENS = 32
VALIDATION_SAMPLES = 30
GLOBAL_BATCH = 6
EVALUATION_INTERVAL = 4

SLEEP_BATCH = 24
SLEEP_STEPS = 24
LAYERS, WIDTH = 8, 500  # 8 MB of gradients

RANK = int(os.environ["RANK"])
MEMBERS = int(os.environ["WORLD_SIZE"])


def make_team(model: nn.Module, optimizer: torch.optim.Optimizer, args: SimpleNamespace) -> frogzmq.Team:
    if args.method == "diloco":
        exchange = DiLoCo(model, every=args.every, fragments=4, bits=4)
    elif args.method == "exact":
        exchange = None
    elif args.method == "bf16":
        exchange = "bf16"
    else:
        exchange = QuantizedState(bits=int(args.method.removesuffix("-bit")))
    return frogzmq.Team(
        model, optimizer, job="time-to-loss", nnodes=MEMBERS, exchange=exchange, frozen="verify", follow=False
    )


def batch_size(method: str, samples_per_step: int) -> int:
    """Return the ``global_batch_size`` with which all members together consume ``samples_per_step``."""
    if method == "diloco":
        return samples_per_step // MEMBERS
    return samples_per_step


@torch.no_grad()
def validation_loss(model: nn.Module, samples: Tensor) -> float:
    """Return the loss of the mean of the members' adapters. They differ only with DiLoCo."""
    adapter = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    total = parameters_to_vector(adapter.values())
    dist.all_reduce(total)
    mean = {name: torch.empty_like(parameter) for name, parameter in adapter.items()}
    vector_to_parameters(total / MEMBERS, mean.values())
    part = samples[RANK::MEMBERS]
    loss = torch.func.functional_call(model, mean, kwargs={"input_ids": part, "labels": part}).loss
    loss *= len(part) / len(samples)
    dist.all_reduce(loss)
    return loss.item()


def fine_tune(args: SimpleNamespace) -> list[tuple[int, float]]:
    """Train a LoRA adapter until it reaches the target, and return the validation loss by step."""
    model, *datasets = make_model_and_data(args)
    train, held_out = (
        torch.stack([sample["input_ids"][:SAMPLE_TOKENS] for sample in dataset]) for dataset in datasets
    )
    validation = held_out[:VALIDATION_SAMPLES]
    model.eval()  # Without dropout, runs with the same seed differ only by their exchange.
    torch.manual_seed(args.seed)
    for name, module in model.named_modules():
        if name.endswith("lora_A.default"):
            module.reset_parameters()
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=args.lr)
    team = make_team(model, optimizer, args)

    frogzmq.register()  # with Gloo, this also prevents an occasional abort at exit
    dist.init_process_group("gloo")  # only for measuring
    curve = [(0, validation_loss(model, validation))]
    batches = team.batches(train, batch_size(args.method, GLOBAL_BATCH), epochs=10, seed=args.seed)
    for step, tokens in enumerate(batches, 1):
        team.backward(model(input_ids=tokens, labels=tokens).loss)
        optimizer.step()
        optimizer.zero_grad()
        dist.barrier()  # DiLoCo's members keep the same pace, as equal machines would.
        if step % EVALUATION_INTERVAL == 0:
            curve.append((step, validation_loss(model, validation)))
            if curve[-1][1] <= args.target or step >= args.max_steps:
                break
    team.leave()
    dist.destroy_process_group()
    return curve


def sleep_through_steps(args: SimpleNamespace) -> list[float]:
    """Train with a sleep in place of the computation, and return the time at which each step ended."""
    torch.manual_seed(0)
    model = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    team = make_team(model, optimizer, args)
    dataset = torch.randn(SLEEP_STEPS * SLEEP_BATCH, WIDTH)
    ends = []
    for inputs in team.batches(dataset, batch_size(args.method, SLEEP_BATCH)):
        time.sleep(args.compute_s * len(inputs) / SLEEP_BATCH)
        team.backward(sum(layer(inputs).square().mean() for layer in model))
        optimizer.step()
        optimizer.zero_grad()
        ends.append(time.monotonic())
    return ends


def main() -> None:
    runtime_dirs, loop, settings = sys.argv[1:]
    os.environ["FROGZMQ_RUNTIME_DIR"] = os.fspath(Path(runtime_dirs) / os.uname().nodename)
    loops = {"steps": fine_tune, "times": sleep_through_steps}
    print(RESULT + json.dumps(loops[loop](SimpleNamespace(**json.loads(settings)))), flush=True)


if __name__ == "__main__":
    main()
