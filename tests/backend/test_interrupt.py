"""Ctrl-C ends a rank's wait at once, whatever it waits for."""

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
AFTER_S = 0.6
"""When the key is pressed: by then the rank has given up to do without its peer."""


def waits(rank: int, size: int) -> tuple[dict[str, float], list[str]]:
    """Rank 0 waits in many ways for the others, who do not come; how long each went on after Ctrl-C."""
    ways: dict[str, Callable[[dist.ProcessGroup], object]] = {
        "small": lambda group: dist.all_reduce(torch.ones(4), group=group),
        "large": lambda group: dist.all_reduce(torch.ones(1 << 20), group=group),
        "received": lambda group: dist.broadcast(torch.ones(4), 1, group=group),
        "message": lambda group: dist.recv(torch.ones(4), 1, group=group),
        "barrier": lambda group: dist.barrier(group=group),
        "later": lambda group: dist.all_reduce(torch.ones(4), group=group, async_op=True).wait(),
        "future": lambda group: (
            dist.all_reduce(torch.ones(4), group=group, async_op=True).get_future().wait()
        ),
        "step": lambda _: model(torch.ones(2, 4)).sum().backward(),
    }
    groups = {name: dist.new_group(list(range(size))) for name in ways}
    model = DistributedDataParallel(torch.nn.Linear(4, 4), process_group=groups["step"])
    took = {}
    texts = list[str]()
    store = dist.distributed_c10d._get_default_store()
    if rank == 0:
        for name, way in ways.items():
            pressed = [0.0]

            def press(pressed: list[float] = pressed) -> None:
                pressed[0] = time.monotonic()
                os.kill(os.getpid(), signal.SIGINT)

            timer = threading.Timer(AFTER_S, press)
            timer.start()
            try:
                way(groups[name])
            except (KeyboardInterrupt, RuntimeError) as error:  # torch's C++ makes the other of the one
                took[name] = time.monotonic() - pressed[0]
                texts.append(f"{name}: {error!r}")
            with suppress(KeyboardInterrupt):  # where C++ was waiting, it may come only now
                time.sleep(0.1)
            timer.join()
        store.set("interrupted", "")
    store.wait(["interrupted"])
    return took, texts


@pytest.mark.parametrize("placement", [[0, 0], [0, 1]], ids=str)
def test_ctrl_c_ends_a_wait(pool: Pool, placement: list[int]) -> None:
    took, texts = pool.run(waits, placement)[0]
    assert len(took) == 8
    assert max(took.values()) < 1.0, took
    assert "interrupted" in texts[-1].lower() or "KeyboardInterrupt" in texts[-1]
