"""Ctrl-C interrupts every kind of wait in a rank."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool
from support.running.waiting import HOUR_S
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.integration, pytest.mark.torch]
INTERRUPT_DELAY_S = 0.6
"""Delay before SIGINT. By then, the rank has stopped trying to complete the operation without its peer."""


def interrupt_waits(rank: int, size: int) -> dict[str, str]:
    """Interrupt rank 0 in each kind of wait for ranks that never arrive.

    Returns the exception that ended each wait.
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
    groups = {name: dist.new_group(timeout=timedelta(hours=1)) for name in blocking_calls}
    model = DistributedDataParallel(torch.nn.Linear(4, 4), process_group=groups["step"])
    errors = {}
    store = dist.distributed_c10d._get_default_store()
    if rank == 0:
        for name, call in blocking_calls.items():
            timer = threading.Timer(INTERRUPT_DELAY_S, os.kill, (os.getpid(), signal.SIGINT))
            try:
                timer.start()
                call(groups[name])
            # torch's C++ code converts a KeyboardInterrupt to a RuntimeError.
            except (KeyboardInterrupt, RuntimeError) as error:
                errors[name] = repr(error)
            with suppress(KeyboardInterrupt):  # If the wait was in C++, the interrupt may only arrive now.
                time.sleep(0.1)
            timer.join()
        store.set("interrupted", "")
    store.wait(["interrupted"])
    return errors


@pytest.mark.parametrize("placement", [[0, 0], [0, 1]], ids=str)
def test_ctrl_c_interrupts_every_kind_of_wait(pool: Pool, placement: list[int]) -> None:
    errors = pool.run(interrupt_waits, placement, timeout_s=HOUR_S)[0]
    assert len(errors) == 8
    assert all("interrupt" in text.lower() for text in errors.values()), errors
