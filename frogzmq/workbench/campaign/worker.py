"""One rank of one training run in a campaign. Arguments: CONTROL_SOCKET SETTINGS_JSON RUN_SPEC_JSON.

A campaign trains the same model repeatedly over emulated links, to compare *systems* (methods of exchanging
gradients). A *variant* is a system that changes the training algorithm, such as DiLoCo; ``systems.VARIANTS``
describes each one. CONTROL_SOCKET belongs to the link emulator, which counts the traffic.
"""

from __future__ import annotations

import gc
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
from frogzmq.diloco import DiLoCo
from frogzmq.fabric.config import locate_runtime_dir
from frogzmq.workbench.bench.lab.placement import between_barriers
from frogzmq.workbench.bench.measure import emit
from frogzmq.workbench.bench.probes import query_peer
from frogzmq.workbench.campaign.systems import NON_DDP_VARIANTS, TORCHFT, RunSpec, Settings, parse_system
from frogzmq.workbench.campaign.workloads import Workload, example_module, make_workload
from frogzmq.workbench.lab.emulator import Emulator

PEER_QUERY_TIMEOUT_S = 15.0
"""How long a peer on a busy machine may take to report its status. It is queried after the timed steps."""
TIMEOUT = timedelta(hours=12)
"""The timeout for collectives. In practice, the launcher's timeout for the whole run expires first."""


@dataclass
class GradientExchange:
    """The parts of the training loop that differ between plain DDP and the variants."""

    module: nn.Module
    step: Callable[[torch.optim.Optimizer], object]
    finish: Callable[[], None] = lambda: None
    """Called after the last step. Its duration counts as training time."""
    report: Any = None
    """The counts of used and skipped contributions (a ``hooks.Report``), if the variant keeps them."""
    after_step: Callable[[], object] = lambda: None
    """Called after each step, and after any sleep that extends the step to ``Settings.pace`` seconds."""


def make_exchange(variant: str, model: nn.Module, settings: Settings, bucket_view: bool) -> GradientExchange:
    """Set up the gradient exchange for a variant, or for plain DDP if ``variant`` is empty."""
    if variant == TORCHFT:
        from frogzmq.workbench.campaign.torchft_adapter import TorchftDiLoCo

        torchft_diloco = TorchftDiLoCo(model, settings.every)
        return GradientExchange(model, _step, torchft_diloco.finish, after_step=torchft_diloco.step)
    if variant in NON_DDP_VARIANTS:
        # The variant "alone" trains on each rank without any communication. The others use DiLoCo.
        return (
            GradientExchange(model, _step) if variant == "alone" else _diloco(variant, model, settings.every)
        )
    ddp = DistributedDataParallel(model, gradient_as_bucket_view=bucket_view)
    if variant == "fresh_only":
        fresh_state = hooks.FreshState()
        ddp.register_comm_hook(fresh_state, hooks.fresh_only)
        return GradientExchange(ddp, _step, lambda: fresh_state.resync(model), fresh_state.report)
    if variant == "every_k":
        every_k_state = hooks.EveryKState(settings.k)
        ddp.register_comm_hook(every_k_state, hooks.every_k)
        return GradientExchange(ddp, every_k_state.step, report=every_k_state.report)
    if variant:  # The remaining variants are "quantized" (8 bits) and "quantized:4" (4 bits).
        ddp.register_comm_hook(hooks.QuantizedState(bits=8 if variant == "quantized" else 4), hooks.quantized)
    return GradientExchange(ddp, _step)


def _diloco(variant: str, model: nn.Module, every: int) -> GradientExchange:
    """Set up a DiLoCo variant that synchronizes once per ``every`` steps.

    ``diloco`` is plain DiLoCo. ``streaming`` synchronizes in the background, in four fragments quantized to 4
    bits. ``quorum`` is ``streaming`` without waiting for the slowest rank.
    """
    quorum = max(dist.get_world_size() - 1, 1) if variant == "quorum" else None
    streaming_options: dict[str, Any] = (
        {} if variant == "diloco" else {"fragments": 4, "bits": 4, "quorum": quorum}
    )
    diloco = DiLoCo(model, every=every, **streaming_options)
    return GradientExchange(model, _step, diloco.finish, diloco.report, diloco.step)


def _step(optimizer: torch.optim.Optimizer) -> None:
    optimizer.step()


def train(workload: Workload, gradient_exchange: GradientExchange, settings: Settings) -> float:
    """Run all training steps, and return their duration on this rank in seconds."""
    rank = dist.get_rank()
    world_size = dist.get_world_size()
    optimizer = torch.optim.SGD(gradient_exchange.module.parameters(), lr=settings.lr, momentum=0.9)
    start = time.perf_counter()
    for step in range(settings.steps):
        step_end = time.perf_counter() + settings.pace
        generator = torch.Generator().manual_seed((settings.seed * settings.steps + step) * world_size + rank)
        indices = torch.randint(len(workload.train_y), (settings.batch,), generator=generator)
        optimizer.zero_grad()
        logits: Tensor = gradient_exchange.module(workload.train_x[indices])
        torch.autograd.backward(nn.functional.cross_entropy(logits, workload.train_y[indices]))
        gradient_exchange.step(optimizer)
        if settings.pace:
            time.sleep(max(0.0, step_end - time.perf_counter()))
        gradient_exchange.after_step()
    return time.perf_counter() - start


def arrivals(ranks_per_host: int) -> list[dict[str, Any]]:
    """Return when contributions arrived at this machine's peer during its most recent all_reduces.

    Only the first rank of each machine queries the peer. The other ranks get an empty list. Each entry has
    the fields of ``record.Arrival``.
    """
    host, local_rank = divmod(dist.get_rank(), ranks_per_host)
    peer_status = (
        query_peer(locate_runtime_dir()[0], timeout_s=PEER_QUERY_TIMEOUT_S) if local_rank == 0 else None
    )
    groups = peer_status.snapshot.get("groups", []) if peer_status is not None else []
    return [
        {"op": op["seq"], "seen_by": host, "ranks": row["ranks"], "at_s": round(row["at_s"], 6)}
        for group in groups[:1]
        for op in [*group["recent"], *group["ops"]]
        if op["what"].startswith("all_reduce")
        for row in op["observed"]
    ]


def main(control_path: str, settings_json: str, spec_json: str) -> None:
    """Run the training and print one line of results."""
    torch.set_num_threads(1)
    settings = Settings.model_validate_json(settings_json)
    run_spec = RunSpec.model_validate_json(spec_json)
    system = parse_system(run_spec.system)
    frogzmq.install(as_gloo=False)  # A Gloo run must use the real Gloo, regardless of the environment.
    options = None
    if system.mode:  # Only systems that use the frogzmq backend have a mode.
        options = frogzmq.Options(system.mode, system.order, receipts=False, verify=False)
    workload = make_workload(settings.training, settings.seed)
    start = time.perf_counter()
    frogzmq.register()  # with Gloo, this also prevents an occasional abort at exit
    dist.init_process_group(system.backend, timeout=TIMEOUT, pg_options=options)
    gradient_exchange = make_exchange(system.variant, workload.model, settings, run_spec.bucket_view)
    emulator = Emulator(Path(control_path))
    between_barriers(emulator.reset)
    setup_s = time.perf_counter() - start
    stepping_s = train(workload, gradient_exchange, settings)
    start = time.perf_counter()
    gradient_exchange.finish()
    finish_s = time.perf_counter() - start
    stats = between_barriers(emulator.stats)
    sent = [link.bytes for link in stats.up] if stats else []
    received = [link.bytes for link in stats.down] if stats else []
    observed = arrivals(run_spec.ranks_per_host) if system.mode and not system.variant else []
    loss, accuracy = example_module().evaluate(workload.model, workload.test_x, workload.test_y)
    rank_result = {
        "rank": dist.get_rank(),
        "host": dist.get_rank() // run_spec.ranks_per_host,
        "setup_s": setup_s,
        "elapsed_s": stepping_s + finish_s,
        "finish_s": finish_s,
        "held_out_loss": loss,
        "accuracy": accuracy,
        "parameter_hash": example_module().parameter_hash(workload.model),
    }
    if gradient_exchange.report is not None:
        rank_result |= {"used": gradient_exchange.report.used, "skipped": gradient_exchange.report.skipped}
    # These are this rank's parts of the lists in ``record.Run``.
    emit("result", shards=[rank_result], sent=sent, received=received, arrivals=observed)
    dist.barrier()
    # If DDP outlived a Gloo group, it would join Gloo's threads while holding the GIL, which can deadlock.
    del gradient_exchange
    gc.collect()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
