"""One rank of one run. Arguments: CONTROL SETTINGS TURN, the last two as JSON."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import frogzmq
from frogzmq import hooks
from frogzmq.config import locate_runtime_dir
from frogzmq.diloco import DiLoCo
from frogzmq.workbench.bench.probes import ask_peer
from frogzmq.workbench.campaign.play import MARK
from frogzmq.workbench.campaign.systems import APART, TORCHFT, Settings, Turn, system
from frogzmq.workbench.campaign.trainings import Training, example, make
from frogzmq.workbench.lab.emulator import Emulator

ANSWER_S = 15.0
"""For a peer on a busy machine to say what it has seen; the steps are over by then."""
TIMEOUT = timedelta(hours=12)
"""Of operations. Whoever started the ranks ends them long before."""


@dataclass
class GradientExchange:
    """What differs between plain DDP and the variants."""

    module: nn.Module
    step: Callable[[torch.optim.Optimizer], object]
    finish: Callable[[], None] = lambda: None
    """Belongs to the training, and is timed."""
    report: Any = None
    between: Callable[[], object] = lambda: None
    """After the step has computed."""


def exchange(variant: str, model: nn.Module, settings: Settings, bucket_view: bool) -> GradientExchange:
    if variant == TORCHFT:
        from frogzmq.workbench.campaign.rival import TorchftDiLoCo

        rival = TorchftDiLoCo(model, settings.every)
        return GradientExchange(model, _step, rival.finish, between=rival.step)
    if variant in APART:
        return (
            GradientExchange(model, _step) if variant == "alone" else _diloco(variant, model, settings.every)
        )
    ddp = DistributedDataParallel(model, gradient_as_bucket_view=bucket_view)
    if variant == "fresh_only":
        fresh = hooks.FreshState()
        ddp.register_comm_hook(fresh, hooks.fresh_only)
        return GradientExchange(ddp, _step, lambda: fresh.resync(model), fresh.report)
    if variant == "every_k":
        every = hooks.EveryKState(settings.k)
        ddp.register_comm_hook(every, hooks.every_k)
        return GradientExchange(ddp, every.step, report=every.report)
    if variant:
        ddp.register_comm_hook(hooks.QuantizedState(bits=8 if variant == "quantized" else 4), hooks.quantized)
    return GradientExchange(ddp, _step)


def _diloco(variant: str, model: nn.Module, every: int) -> GradientExchange:
    quorum = max(dist.get_world_size() - 1, 1) if variant == "quorum" else None
    streams: dict[str, Any] = {} if variant == "diloco" else {"fragments": 4, "bits": 4, "quorum": quorum}
    outer = DiLoCo(model, every=every, **streams)
    return GradientExchange(model, _step, outer.finish, outer.report, outer.step)


def _step(optimizer: torch.optim.Optimizer) -> None:
    optimizer.step()


class RankCounters:
    """What left and reached every host, by the links' own count. Only rank 0 looks."""

    def __init__(self, control: Path) -> None:
        self._emulator = Emulator(control)
        self._before = self._read()

    def _read(self) -> tuple[list[int], list[int]]:
        dist.barrier()
        if dist.get_rank():
            dist.barrier()
            return [], []
        stats = self._emulator.stats()
        dist.barrier()
        return [count.bytes for count in stats.up], [count.bytes for count in stats.down]

    def since(self) -> tuple[list[int], list[int]]:
        """Bytes sent and received by each host since this was made. Collective."""
        pairs = zip(self._before, self._read(), strict=True)
        sent, received = ([b - a for a, b in zip(*pair, strict=True)] for pair in pairs)
        return sent, received


def train(training: Training, how: GradientExchange, settings: Settings) -> float:
    """Take all steps; the seconds that they took here."""
    rank = dist.get_rank()
    size = dist.get_world_size()
    optimizer = torch.optim.SGD(how.module.parameters(), lr=settings.lr, momentum=0.9)
    began = time.perf_counter()
    for step in range(settings.steps):
        computed = time.perf_counter() + settings.pace
        chance = torch.Generator().manual_seed((settings.seed * settings.steps + step) * size + rank)
        rows = torch.randint(len(training.train_y), (settings.batch,), generator=chance)
        optimizer.zero_grad()
        guess: Tensor = how.module(training.train_x[rows])
        torch.autograd.backward(nn.functional.cross_entropy(guess, training.train_y[rows]))
        how.step(optimizer)
        if settings.pace:
            time.sleep(max(0.0, computed - time.perf_counter()))
        how.between()
    return time.perf_counter() - began


def arrivals(per_host: int) -> list[dict[str, Any]]:
    """The contributions that this machine's peer observed in its last operations, by its own account."""
    host, local = divmod(dist.get_rank(), per_host)
    view = ask_peer(locate_runtime_dir()[0], deadline_s=ANSWER_S) if local == 0 else None
    groups = view.snapshot.get("groups", []) if view is not None else []
    return [
        {"op": op["seq"], "seen_by": host, "ranks": row["ranks"], "at_s": round(row["at_s"], 6)}
        for group in groups[:1]
        for op in [*group["recent"], *group["ops"]]
        if op["what"].startswith("all_reduce")
        for row in op["observed"]
    ]


def main(control: str, settings_json: str, turn_json: str) -> None:
    """Train once, and print a line of results."""
    torch.set_num_threads(1)
    settings = Settings.model_validate_json(settings_json)
    turn = Turn.model_validate_json(turn_json)
    chosen = system(turn.system)
    frogzmq.install(as_gloo=False)  # whatever the environment says: Gloo's turn is Gloo's
    options = None
    if chosen.mode:
        options = frogzmq.Options(chosen.mode, chosen.order, receipts=False, verify=False)
    training = make(settings.training, settings.seed)
    began = time.perf_counter()
    dist.init_process_group(chosen.backend, timeout=TIMEOUT, pg_options=options)
    how = exchange(chosen.variant, training.model, settings, turn.bucket_view)
    counters = RankCounters(Path(control))
    setup_s = time.perf_counter() - began
    stepping_s = train(training, how, settings)
    began = time.perf_counter()
    how.finish()
    finish_s = time.perf_counter() - began
    sent, received = counters.since()
    seen = arrivals(turn.ranks_per_host) if chosen.mode and not chosen.variant else []
    loss, accuracy = example().evaluate(training.model, training.test_x, training.test_y)
    shard = {
        "rank": dist.get_rank(),
        "host": dist.get_rank() // turn.ranks_per_host,
        "setup_s": setup_s,
        "elapsed_s": stepping_s + finish_s,
        "finish_s": finish_s,
        "held_out_loss": loss,
        "accuracy": accuracy,
        "parameter_hash": example().parameter_hash(training.model),
    }
    if how.report is not None:
        shard |= {"used": how.report.used, "skipped": how.report.skipped}
    told = {"shard": shard, "sent": sent, "received": received, "arrivals": seen}
    print(MARK + json.dumps(told), flush=True)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
