"""Models on a device, for which autograd can call gradient hooks from a thread of its own."""

from __future__ import annotations

import os
import signal
import threading
import time
from contextlib import nullcontext
from copy import deepcopy
from functools import partial

import pytest
import torch
from support import device
from support.members import Members, note
from torch import nn

from frogzmq import Team
from frogzmq.team.gradients import exchange, replica
from frogzmq.team.protocol.states import State

pytestmark = pytest.mark.torch
ROWS = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))


def train_two_towers(slow_thread: int) -> dict[bool, int]:
    """Check each step's gradient. Return how many threads ran hooks, with and without multithreading."""
    device.register()
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(6)))
    reference = deepcopy(model)
    device.move(model[3:])
    replica.BUCKET_BYTES = 1  # Each layer is a bucket. All have one size, so a wrong order raises no error.
    post = exchange.GradientExchange._post

    def post_slowly(*args: object) -> None:
        if (threading.current_thread() is threading.main_thread()) == slow_thread:
            time.sleep(0.01)  # Without a lock, the other thread would overtake this one.
        post(*args)

    exchange.GradientExchange._post = post_slowly
    threads = {False: set(), True: set()}
    for parameter in model.parameters():
        parameter.register_hook(lambda _: threads[multithreaded].add(threading.get_ident()))
    team = Team(model, torch.optim.SGD(model.parameters(), foreach=False))
    for x in team.batches(ROWS, 4, steps=16):
        multithreaded = team.step >= 4
        with torch.autograd.set_multithreading_enabled(True) if multithreaded else nullcontext():
            loss = (model[:3](x) * device.ToHost.apply(model[3:](device.DeviceTensor(x)))).sum(1).mean()
            team.backward(loss) if team.step % 2 else loss.backward()
        rows = ROWS[team.global_indices]
        (reference[:3](rows) * reference[3:](rows)).sum(1).mean().backward()
        for ours, expected in zip(model.parameters(), reference.parameters(), strict=True):
            torch.testing.assert_close(device.on_host(ours.grad), expected.grad)
        assert team.size == 2
        model.zero_grad()
        reference.zero_grad()
    return {key: len(each) for key, each in threads.items()}


def test_buckets_are_sent_in_order_from_two_device_threads(members: Members) -> None:
    team = members.start(partial(train_two_towers, 0), partial(train_two_towers, 1))
    members.finish()
    assert [member.error or member.value for member in team] == [{False: 1, True: 2}] * 2


def wait_in_backward(plain: bool, multithreaded: bool) -> None:
    device.register()
    torch.manual_seed(0)
    model = device.move(nn.Linear(8, 1))
    team = Team(model, torch.optim.SGD(model.parameters(), foreach=False))

    def report_waiting() -> None:
        while team._loop.member.machine.state != State.EXCHANGING:
            time.sleep(0.01)
        note("waiting")

    for x in team.batches(ROWS, 4):
        threading.Thread(target=report_waiting, daemon=True).start()
        with torch.autograd.set_multithreading_enabled(True) if multithreaded else nullcontext():
            loss = model(device.DeviceTensor(x)).mean()
            loss.backward() if plain else team.backward(loss)


def never_call_backward() -> None:
    model = nn.Linear(8, 1)
    for _ in Team(model, torch.optim.SGD(model.parameters())).batches(ROWS, 4):
        threading.Event().wait()


@pytest.mark.parametrize(("plain", "multithreaded"), [(True, False), (False, True)])
def test_ctrl_c_interrupts_a_wait_in_backward(members: Members, plain: bool, multithreaded: bool) -> None:
    waiting, _ = members.start(partial(wait_in_backward, plain, multithreaded), never_call_backward)
    members.wait_until(lambda: waiting.notes)
    os.kill(waiting.pid, signal.SIGINT)
    members.finish(waiting)
    assert waiting.error.startswith("KeyboardInterrupt")
