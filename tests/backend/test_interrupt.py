"""Ctrl-C promptly interrupts every kind of wait in a rank."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress

import pytest
import torch
import torch.distributed as dist
from support.pool import Pool
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.torch
INTERRUPT_DELAY_S = 0.6
"""Delay before SIGINT. By then, the rank has stopped trying to complete the operation without its peer."""


def interrupt_waits(rank: int, size: int) -> tuple[dict[str, float], list[str]]:
    """Interrupt rank 0 in each kind of wait for ranks that never arrive.

    Returns how long each wait continued after SIGINT, and the exceptions that were raised.
    """
    blocking_calls: dict[str, Callable[[dist.ProcessGroup], object]] = {
        "small": lambda group: dist.all_reduce(torch.ones(4), group=group),
        "large": lambda group: dist.all_reduce(torch.ones(1 << 20), group=group),
        "broadcast": lambda group: dist.broadcast(torch.ones(4), 1, group=group),
        "recv": lambda group: dist.recv(torch.ones(4), 1, group=group),
        "barrier": lambda group: dist.barrier(group=group),
        "async": lambda group: dist.all_reduce(torch.ones(4), group=group, async_op=True).wait(),
        "future": lambda group: (
            dist.all_reduce(torch.ones(4), group=group, async_op=True).get_future().wait()
        ),
        "step": lambda _: model(torch.ones(2, 4)).sum().backward(),
    }
    groups = {name: dist.new_group(list(range(size))) for name in blocking_calls}
    model = DistributedDataParallel(torch.nn.Linear(4, 4), process_group=groups["step"])
    latencies = {}
    texts = list[str]()
    store = dist.distributed_c10d._get_default_store()
    if rank == 0:
        for name, call in blocking_calls.items():
            signaled_at = [0.0]

            def send_sigint(signaled_at: list[float] = signaled_at) -> None:
                signaled_at[0] = time.monotonic()
                os.kill(os.getpid(), signal.SIGINT)

            timer = threading.Timer(INTERRUPT_DELAY_S, send_sigint)
            timer.start()
            try:
                call(groups[name])
            # torch's C++ code converts a KeyboardInterrupt to a RuntimeError.
            except (KeyboardInterrupt, RuntimeError) as error:
                latencies[name] = time.monotonic() - signaled_at[0]
                texts.append(f"{name}: {error!r}")
            with suppress(KeyboardInterrupt):  # If the wait was in C++, the interrupt may only arrive now.
                time.sleep(0.1)
            timer.join()
        store.set("interrupted", "")
    store.wait(["interrupted"])
    return latencies, texts


@pytest.mark.parametrize("placement", [[0, 0], [0, 1]], ids=str)
def test_ctrl_c_interrupts_every_kind_of_wait(pool: Pool, placement: list[int]) -> None:
    latencies, texts = pool.run(interrupt_waits, placement)[0]
    assert len(latencies) == 8
    assert max(latencies.values()) < 1.0, latencies
    assert "interrupted" in texts[-1].lower() or "KeyboardInterrupt" in texts[-1]
