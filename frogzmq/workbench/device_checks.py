"""The checks of ``frogzmq doctor --device``. Its arguments are a parent pid, directory, rank and device.

Rank 0 uses the device and rank 1 the CPU. Rank 0 compares each result with one that the CPU computes, and
appends its findings to the file ``results`` as lines of JSON. ``frogzmq.cli.doctor.device_report`` prints
them.
"""

from __future__ import annotations

import faulthandler
import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C._distributed_c10d import FileStore
from torch.nn.parallel import DistributedDataParallel

import frogzmq
from frogzmq.client.client import Client
from frogzmq.errors import ConfigError
from frogzmq.platform import processes
from frogzmq.team.gradients import replica
from frogzmq.team.team import Team
from frogzmq.tensors.accelerator import accelerator_of, available_accelerator, is_accelerator

CPU = torch.device("cpu")
TIMEOUT_S = 40.0
STEPS = 3
BATCH_SIZE = 32
WIDTH = 128
TOLERANCE = 1e-2  # relative to a tensor's largest value; it allows for TF32 matrix multiplication
TRACEBACK_FRAMES = 6


class WrongResult(Exception):
    """The device's result differs from the CPU's."""


class Rank(NamedTuple):
    number: int
    device: torch.device
    directory: Path

    def record(self, **fields: object) -> None:
        if self.number == 0:
            with open(self.directory / "results", "a", encoding="utf-8", newline="\n") as results:
                results.write(json.dumps(fields) + "\n")

    def compare(self, name: str, actual: Tensor, expected: Tensor, tolerance: float = 0.0) -> float:
        """Return the difference relative to the largest value. On rank 0, raise if it is too large."""
        actual, expected = actual.detach().cpu().double(), expected.detach().double()
        difference = float((actual - expected).abs().max() / expected.abs().max())
        if self.number == 0 and not difference <= tolerance:
            raise WrongResult(f"{name} differs from the CPU's by {difference:.3g} of its largest value.")
        return difference

    @contextmanager
    def process_group(self, name: str) -> Iterator[None]:
        """Create a group for one check, so that its failure does not affect the next."""
        store = FileStore(str(self.directory / name), 2)
        timeout = timedelta(seconds=TIMEOUT_S)
        dist.init_process_group("frogzmq", store=store, rank=self.number, world_size=2, timeout=timeout)
        try:
            yield
            dist.barrier()
        finally:
            dist.destroy_process_group()


# ------------------------------------------------------------------------------------------- checks
def check_collectives(rank: Rank) -> str:
    accelerator = None if rank.device == CPU else accelerator_of(rank.device)
    side_stream: Any = nullcontext()
    if accelerator is not None and accelerator.is_asynchronous:
        side_stream = accelerator.use_stream(accelerator.side_stream())
    count = 0
    with rank.process_group("collectives"):
        for dtype, stream in ((torch.float16, nullcontext()), (torch.float32, side_stream)):
            with stream:
                expected = dict(_run_collectives(rank.number, CPU, dtype))
                for name, result in _run_collectives(rank.number, rank.device, dtype):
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


def _model_and_data() -> tuple[nn.Module, Tensor]:
    torch.default_generator.manual_seed(0)
    layers = [layer for _ in range(4) for layer in (nn.Linear(WIDTH, WIDTH), nn.Tanh())]
    return nn.Sequential(*layers), torch.randn(4 * BATCH_SIZE, WIDTH)


def _loss(model: nn.Module, batch: Tensor) -> Tensor:
    output: Tensor = model(batch)
    return (output - batch).square().mean()


def _compare_step(rank: Rank, model: nn.Module, optimizer: torch.optim.SGD, batch: Tensor) -> float:
    """Take the optimizer's step. Compare it and the gradients with the CPU's for the global batch."""
    reference = _model_and_data()[0]
    reference.load_state_dict(model.state_dict())
    torch.autograd.backward(_loss(reference, batch))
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


def _summarize(differences: list[float]) -> str:
    return f"{len(differences)} steps match the CPU's (largest relative difference {max(differences):.1e})."


def check_ddp(rank: Rank) -> str:
    model, data = _model_and_data()
    optimizer = torch.optim.SGD(model.to(rank.device).parameters(), lr=1.0)
    differences = []
    with rank.process_group("ddp"):
        ddp = DistributedDataParallel(model)
        for batch in data.chunk(4)[:STEPS]:
            torch.autograd.backward(_loss(ddp, batch.chunk(2)[rank.number].to(rank.device)))
            differences.append(_compare_step(rank, model, optimizer, batch))
    return _summarize(differences)


def check_team(rank: Rank) -> str:
    """Train until enough steps had both members. Rank 1 trains until it is stopped."""
    replica.BUCKET_BYTES = 4 * WIDTH * WIDTH  # several buckets, so that copies overlap the backward pass
    model, data = _model_and_data()
    optimizer = torch.optim.SGD(model.to(rank.device).parameters(), lr=0.1)
    team = Team(model, optimizer, job="doctor", timeout=TIMEOUT_S)
    differences = []
    incomplete_steps = 0
    for batch in team.batches(data, BATCH_SIZE, epochs=1_000_000):
        team.backward(_loss(model, batch.to(rank.device)))
        has_both = len(team.shares) == 2 and all(team.shares.values())
        if not has_both or len(team.global_indices) < BATCH_SIZE:
            incomplete_steps += has_both  # one is normal when a member joins
            if rank.number == 0 and incomplete_steps > STEPS:
                raise WrongResult("The team leaves out the device's gradients, because they are not finite.")
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.05)
            continue
        differences.append(_compare_step(rank, model, optimizer, data[team.global_indices]))
        if rank.number == 0 and len(differences) == STEPS:
            break
    return _summarize(differences)


CHECKS = {"Collectives": check_collectives, "DDP": check_ddp, "Team": check_team}


# ------------------------------------------------------------------------------------------- device
def find_device(name: str) -> torch.device:
    """Return the named device, or the default accelerator. Raises ``ConfigError`` if it does not exist."""
    default = None if name else available_accelerator()
    if not name and default is None:
        built_for = torch.accelerator.current_accelerator()
        advice = (
            "This build of torch supports only the CPU. Install one for your GPU from pytorch.org."
            if built_for is None
            else f"This build of torch supports {built_for.type}. Check the driver, and variables such as "
            "CUDA_VISIBLE_DEVICES."
        )
        raise ConfigError(f"No accelerator was found, so nothing was checked. {advice}")
    try:
        device = default or torch.device(name)
    except RuntimeError:
        raise ConfigError(f"{name!r} is not a device. Use a name such as cuda, cuda:1, xpu or mps.") from None
    if device.type == "cpu":
        return CPU
    module: Any = torch.get_device_module(device) if is_accelerator(device) else None
    count = module.device_count() if module is not None and module.is_available() else 0
    if (device.index or 0) >= count:
        raise ConfigError(f"{device} is not available. The number of {device.type} devices is {count}.")
    return torch.device(device.type, device.index or 0)


def describe_torch() -> str:
    toolkits = {"CUDA": "cuda", "ROCm": "hip", "XPU": "xpu"}
    versions = {label: getattr(torch.version, name, None) for label, name in toolkits.items()}
    return ", ".join([torch.__version__, *(f"{label} {each}" for label, each in versions.items() if each)])


def describe_device(rank: Rank) -> None:
    module: Any = torch.get_device_module(rank.device)
    name = module.get_device_name(rank.device) if hasattr(module, "get_device_name") else ""
    rank.record(fact="Device", value=f"{rank.device} ({name})" if name else str(rank.device))
    if rank.device != CPU:
        is_asynchronous = accelerator_of(rank.device).is_asynchronous
        copies = "asynchronous, through pinned memory" if is_asynchronous else "blocking"
        rank.record(fact="Copies", value=copies)


def run_checks(rank: Rank) -> None:
    describe_device(rank)
    for name, check in CHECKS.items():
        rank.record(started=name)
        try:
            rank.record(passed=check(rank))
        except WrongResult as error:
            rank.record(failed=str(error), details="")
        except Exception as error:
            details = traceback.format_exc(limit=-TRACEBACK_FRAMES)
            rank.record(failed=f"It raised {type(error).__name__}.", details=details)
            print(details, file=sys.stderr, flush=True)
    rank.record(finished=True)


def _exit_with_parent(pid: int) -> None:
    while processes.is_alive(pid):
        time.sleep(1)
    os._exit(1)


def main(parent: str, directory: str, number: str, name: str) -> None:
    threading.Thread(target=_exit_with_parent, args=[int(parent)], daemon=True).start()
    faulthandler.enable(all_threads=False)
    torch.set_num_threads(1)
    frogzmq.register()
    rank = Rank(int(number), CPU, Path(directory))
    rank.record(fact="torch", value=describe_torch())
    try:
        rank = rank._replace(device=find_device(name))
    except ConfigError as error:
        rank.record(unavailable=str(error))
        return
    # Only rank 0 starts the peer, so that there is none to stop if the device is missing.
    while rank.number and b'"started"' not in (rank.directory / "results").read_bytes():
        time.sleep(0.05)
    client = Client()  # starts the peer, and keeps it running between the checks
    with nullcontext() if rank.device == CPU else accelerator_of(rank.device).select():
        run_checks(rank)
    client.close(True, "finished")


if __name__ == "__main__":
    main(*sys.argv[1:])
