"""Teams on the simulated accelerator, for which autograd can call gradient hooks from a separate thread."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from support.devices import device
from support.running.waiting import wait_until
from support.team.members import Members, note, wait_for_members
from torch import nn

from frogzmq import Checkpoint, Team
from frogzmq.devices import packing
from frogzmq.devices.accelerator import accelerator_of
from frogzmq.devices.streams import QueuedWork, current_streams
from frogzmq.devices.transfers import overwrite
from frogzmq.diloco import DiLoCo
from frogzmq.fabric.client.handles import Handle
from frogzmq.fabric.wire.team import Position
from frogzmq.hooks import QuantizedState
from frogzmq.team.gradients import replica
from frogzmq.team.gradients.sending import BucketSender
from frogzmq.team.state.content import Content
from frogzmq.team.state.shared import SharedState

pytestmark = [pytest.mark.integration, device.required]
ROWS = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))


def train_two_towers(slow_thread: int) -> dict[bool, int]:
    """Check each step's gradient. Return how many threads ran hooks, with and without multithreading."""
    where = device.register()
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(6)))
    reference = deepcopy(model)
    model[3:].to(where)
    device.State.is_fast = True
    replica.BUCKET_BYTES = 1  # Each layer is a bucket. All have one size, so a wrong order raises no error.
    post = BucketSender.send

    def post_slowly(*args: object) -> None:
        if (threading.current_thread() is threading.main_thread()) == slow_thread:
            time.sleep(0.01)  # Without a lock, the other thread would overtake this one.
        post(*args)

    BucketSender.send = post_slowly
    threads = {False: set(), True: set()}
    for parameter in model.parameters():
        parameter.register_hook(lambda _: threads[multithreaded].add(threading.get_ident()))
    team = Team(model, torch.optim.SGD(model.parameters(), foreach=False))
    for x in team.batches(ROWS, 4, steps=16):
        multithreaded = team.step >= 4
        with torch.autograd.set_multithreading_enabled(True) if multithreaded else nullcontext():
            loss = (model[:3](x) * model[3:](x.to(where)).cpu()).sum(1).mean()
            team.backward(loss) if team.step % 2 else loss.backward()
        rows = ROWS[team.global_indices]
        (reference[:3](rows) * reference[3:](rows)).sum(1).mean().backward()
        for ours, expected in zip(model.parameters(), reference.parameters(), strict=True):
            torch.testing.assert_close(ours.grad.cpu(), expected.grad)
        assert team.size == 2
        model.zero_grad()
        reference.zero_grad()
    return {key: len(each) for key, each in threads.items()}


def test_buckets_are_sent_in_order_from_two_device_threads(members: Members) -> None:
    team = members.start(partial(train_two_towers, 0), partial(train_two_towers, 1))
    members.finish()
    assert [member.error or member.value for member in team] == [{False: 1, True: 2}] * 2


def wait_in_backward(plain: bool, multithreaded: bool) -> None:
    where = device.register()
    torch.manual_seed(0)
    model = nn.Linear(8, 1).to(where)
    team = Team(model, torch.optim.SGD(model.parameters(), foreach=False))

    def waits_for_a_collective() -> bool:
        stacks = map(traceback.walk_stack, sys._current_frames().values())
        return any(frame.f_code is Handle.wait.__code__ for stack in stacks for frame, _ in stack)

    def report_waiting() -> None:
        wait_until(lambda: not team._loop.member.is_computing and waits_for_a_collective(), "the exchange")
        note("waiting")

    for x in team.batches(ROWS, 4):
        threading.Thread(target=report_waiting, daemon=True).start()
        with torch.autograd.set_multithreading_enabled(True) if multithreaded else nullcontext():
            loss = model(x.to(where)).mean()
            loss.backward() if plain else team.backward(loss)


def never_call_backward() -> None:
    model = nn.Linear(8, 1)
    for _ in Team(model, torch.optim.SGD(model.parameters())).batches(ROWS, 4):
        threading.Event().wait()


@pytest.mark.parametrize(("plain", "multithreaded"), [(True, False), (False, True)])
def test_ctrl_c_interrupts_a_wait_in_backward(members: Members, plain: bool, multithreaded: bool) -> None:
    waiting, _ = members.start(partial(wait_in_backward, plain, multithreaded), never_call_backward)
    members.collect_until(lambda: waiting.notes)
    os.kill(waiting.pid, signal.SIGINT)
    members.finish(waiting)
    assert waiting.error.startswith("KeyboardInterrupt")


def select(kind: str) -> torch.device:
    return torch.device("cpu") if kind == "cpu" else device.register(like_mps=kind == "mps")


def state_of(model: nn.Module) -> dict[str, Any]:
    return {name: tensor.tolist() for name, tensor in model.state_dict().items()}


def check_gradients(kind: str) -> None:
    """The last layer's backward pass waits until the other buckets have been posted."""
    where = select(kind)
    torch.manual_seed(0)
    reference = nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(8)))
    model = deepcopy(reference).to(where)
    with torch.inference_mode():  # as a layer may do during an evaluation
        model.register_buffer("cache", torch.ones(2, device=where))
    replica.BUCKET_BYTES = 1
    team = Team(model, torch.optim.SGD(model.parameters(), foreach=False))

    def await_posts(_: object) -> None:
        wait_until(lambda: len(team._loop._exchange._sender._posted) == 7, "the other buckets")

    model[0].weight.register_hook(await_posts)
    with device.on_side_stream(where):
        for x in team.batches(ROWS, 8, steps=6):
            team.backward(model(x.to(where)).square().mean())
            reference(ROWS[team.global_indices]).square().mean().backward()
            for ours, expected in zip(model.parameters(), reference.parameters(), strict=True):
                torch.testing.assert_close(ours.grad.cpu(), expected.grad, rtol=1e-4, atol=1e-8)
            model.zero_grad(set_to_none=False)  # the next gradients are added by kernels that are queued
            reference.zero_grad()


def test_copies_and_sends_overlap_the_backward_pass(members: Members) -> None:
    team = members.start(partial(check_gradients, "gpu"), partial(check_gradients, "mps"))
    members.finish()
    assert [(member.error, member.process.returncode) for member in team] == [(None, 0)] * 2


def read_the_state_on_another_stream() -> float:
    where = device.register()
    model = nn.Linear(8, 1).to(where)
    state = SharedState(model, {"optimizer": torch.optim.SGD(model.parameters())}, verify_frozen=False)
    member = replica.Replica(state, use_script_settings=False)
    with device.on_side_stream(where):
        model.bias.detach().fill_(7)  # still queued, like the kernels of an optimizer step
        with device.on_side_stream(where, wait=False):
            return float(member.read()["model"]["bias"])


def test_a_snapshot_includes_the_work_of_all_streams(members: Members) -> None:
    (member,) = members.start(read_the_state_on_another_stream)
    members.finish()
    assert (member.error or member.value) == 7


def train_until_joined(kind: str, checkpoint: Path, size: int, bits: int | None = None) -> Any:
    """Train with the device as the default, until the team has had ``size`` members for three steps."""
    where = select(kind)
    model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1)).to(where)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, foreach=False)
    rows = list(ROWS)
    torch.set_default_device(where)
    quantization = QuantizedState(bits=bits) if bits else None
    team = Team(model, optimizer, checkpoint=Checkpoint(checkpoint, steps=5), exchange=quantization)
    history = {}
    with device.on_side_stream(where):
        for x in team.batches(rows, 16, epochs=1000, sampler=torch.utils.data.RandomSampler(rows)):
            own_noise = torch.rand(()).item()
            loss = model(x.to(where)).square().mean()
            team.log(square=loss.detach() ** 2)
            team.backward(loss)
            shared_noise = torch.rand(()).item()
            optimizer.step()
            optimizer.zero_grad()
            note(team.step)
            if len(team.local_batch_sizes) == size:
                score = team.evaluate(rows, lambda batch: model(batch.to(where)).mean())
                history[team.step] = own_noise, shared_noise, state_of(model), team.metrics, score
                if len(history) == 3:
                    break
            time.sleep(0.02)
    return history


@pytest.mark.parametrize(("first_kind", "second_kind", "bits"), [("gpu", "mps", None), ("mps", "gpu", 8)])
def test_a_member_joins_and_resumes(
    members: Members, tmp_path: Path, first_kind: str, second_kind: str, bits: int | None
) -> None:
    (first,) = members.start(partial(train_until_joined, first_kind, tmp_path / "first", 2, bits))
    members.collect_until(lambda: len(first.notes) > 5 or first.has_exited)
    assert first.error is None
    (second,) = members.start(partial(train_until_joined, second_kind, tmp_path / "second", 2, bits))
    members.finish(second)
    assert second.error is None
    members.finish()
    assert first.error is None
    step = max(first.value.keys() & second.value.keys())
    assert first.value[step][0] != second.value[step][0]
    assert first.value[step][1:] == second.value[step][1:]
    assert "square" in first.value[step][3]
    (resumed,) = members.start(partial(train_until_joined, second_kind, tmp_path / "first", 1, bits))
    members.finish()
    assert resumed.error is None
    assert resumed.notes[0] >= 5


def train_locally(kind: str) -> tuple[float, dict[str, Any]]:
    where = select(kind)
    model = nn.Linear(8, 1).to(where)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False)
    torch.set_default_device(where)
    # Outer momentum would overshoot, by an amount that depends on the members' speeds.
    outer = DiLoCo(model, every=4, bits=8, outer_lr=1.0, outer_momentum=0.0, nesterov=False)
    team = Team(model, optimizer, exchange=outer)
    with device.on_side_stream(where):
        for x in team.batches(ROWS, 8, epochs=10):
            team.backward((model(x.to(where)) - 1).square().mean())
            optimizer.step()
            optimizer.zero_grad()
    return model.bias.item(), state_of(model)


def test_diloco_members_end_with_equal_parameters(members: Members) -> None:
    team = members.start(*(partial(train_locally, kind) for kind in ("gpu", "mps", "cpu")))
    members.finish()
    assert [member.error or member.value for member in team] == [team[0].value] * 3
    assert team[0].value[0] > 0.5  # the bias starts below 0.36, and its optimum is 1


def many_layers(where: torch.device, dtype: torch.dtype = torch.float32) -> nn.Module:
    """Return a model with more parameters, and more buffers of each dtype, than a step may wait for."""
    torch.manual_seed(0)
    layers = [layer for _ in range(40) for layer in (nn.Linear(8, 8), nn.BatchNorm1d(8).eval())]
    for linear in layers[::2]:
        nn.init.orthogonal_(linear.weight)
    return nn.Sequential(*layers).to(where, dtype)


def train_many_layers(kind: str) -> None:
    where = select(kind)
    device.State.max_waits_per_step = 12
    model, reference = many_layers(where), many_layers(torch.device("cpu"))
    optimizers = [torch.optim.SGD(each.parameters(), lr=1e-3, foreach=False) for each in (model, reference)]
    team = Team(model, optimizers[0])
    for x in team.batches(ROWS, 8, steps=2):
        team.backward(model(x.to(where)).square().mean())
        reference(ROWS[team.global_indices]).square().mean().backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad(set_to_none=team.step == 0)
    torch.testing.assert_close([each.cpu() for each in model.parameters()], list(reference.parameters()))
    team._loop._replica.probe()


def test_a_step_waits_a_few_times_for_many_small_tensors(members: Members) -> None:
    team = members.start(*(partial(train_many_layers, kind) for kind in ("gpu", "mps")))
    members.finish()
    assert [(member.error, member.process.returncode) for member in team] == [(None, 0)] * 2, team[0].log
    assert "This member trains on testdevice:0 (Simulated accelerator)" in team[0].log


def compute_while_the_state_is_requested(kind: str, is_donor: bool) -> dict[str, Any]:
    where = select(kind)
    torch.manual_seed(is_donor)
    model = nn.Linear(8, 1).to(where)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, foreach=False)
    team = Team(model, optimizer)
    for x in team.batches(ROWS, 8, epochs=10_000):
        loss = model(x.to(where)).square().mean()
        if is_donor and team.step == 3:
            note("computing")
            awaited = team._loop.member._donor._awaited
            wait_until(lambda: any(each.step == 0 for each in [*awaited.values()]), "a request")  # noqa: B023
        elif is_donor and team.step == 4:
            wait_for_members(team, 2)
        team.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        if len(team.local_batch_sizes) == 2:
            note(state_of(model))
            team.stop()
    return state_of(model)


@pytest.mark.parametrize("kind", ["mps", "gpu"])
def test_a_donor_copies_its_state_in_the_training_thread(members: Members, kind: str) -> None:
    (donor,) = members.start(partial(compute_while_the_state_is_requested, kind, True))
    members.collect_until(lambda: donor.notes or donor.has_exited)
    (joiner,) = members.start(partial(compute_while_the_state_is_requested, "cpu", False))
    members.finish(donor)
    assert (donor.error, donor.process.returncode) == (None, 0), donor.log
    members.finish()
    assert donor.notes[1] == joiner.notes[0]


def fine_tune_with_diloco(kind: str, frozen: str, checkpoint: Path, size: int) -> tuple[int, dict[str, Any]]:
    """Train half of a bfloat16 model until the team has had ``size`` members. Return the first step too."""
    where = select(kind)
    model = many_layers(where, torch.bfloat16)[:16]
    model[:4].requires_grad_(False)
    optimizer = torch.optim.SGD([each for each in model.parameters() if each.requires_grad], foreach=False)
    outer = DiLoCo(model, every=3, fragments=3)
    saving = {"checkpoint": Checkpoint(checkpoint, steps=1), "resume": "always"}
    team = Team(model, optimizer, exchange=outer, frozen=frozen, **saving)
    steps = []
    for x in team.batches(ROWS, 8, epochs=1000 + (size == 1)):
        steps.append(team.step)
        team.backward(model(x.to(where, torch.bfloat16)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        note(team.step)
        if len(team.local_batch_sizes) == size and all(team.local_batch_sizes.values()):
            team.stop()
    return steps[0], state_of(model)


@pytest.mark.parametrize("frozen", ["verify", "share"])
def test_diloco_uses_frozen_parameters_in_the_training_thread(members, tmp_path, frozen):
    def start(name, size):
        return members.start(partial(fine_tune_with_diloco, "mps", frozen, tmp_path / name, size))[0]

    first = start("first", 2)
    members.collect_until(lambda: len(first.notes) > 3 or first.has_exited)
    second = start("second", 2)
    members.collect_until(lambda: first.has_exited or second.has_exited)
    assert first.value or second.value, first.log + second.log
    members.finish()
    assert first.value[1] == second.value[1]
    resumed = start("second", 1)
    members.finish()
    assert resumed.value[0] > 3, resumed.log


def pack_gradients_of_two_streams() -> list[float]:
    where = device.register()
    gradients = [torch.ones(1, device=where) for _ in range(2)]
    accelerator_of(where).synchronize()
    with device.on_side_stream(where):
        streams = current_streams([gradients[0].mul_(2).device])
        with device.on_side_stream(where, wait=False):
            streams |= current_streams([gradients[1].mul_(3).device])
            with QueuedWork(streams).followed(to_host=True):
                return packing.pack(gradients, where).tolist()


def test_a_bucket_waits_for_the_streams_of_all_its_gradients(members: Members) -> None:
    (member,) = members.start(pack_gradients_of_two_streams)
    members.finish()
    assert (member.error or member.value) == [2, 3]


def train_on_the_second_device() -> set[int]:
    os.environ["CUDA_VISIBLE_DEVICES"] = "2,3"
    device.register()
    where = torch.device(device.NAME, 1)
    model = nn.Linear(8, 1).to(where)
    team = Team(model, torch.optim.SGD(model.parameters(), foreach=False))
    for x in team.batches(ROWS, 8, steps=2):
        team.backward(model(x.to(where)).mean())
        model.zero_grad()
    return device.State.contexts


def test_a_member_logs_its_device_and_leaves_the_others_alone(members: Members) -> None:
    (member,) = members.start(train_on_the_second_device)
    members.finish()
    assert (member.error or member.value) == {1}
    assert "trains on testdevice:1 (Simulated accelerator), with CUDA_VISIBLE_DEVICES=2,3." in member.log


def break_a_rule(kind: str, rule: str) -> None:
    where = select(kind)
    model = many_layers(where)
    state = SharedState(model, {"optimizer": torch.optim.SGD(model.parameters())})
    weight = model[0].weight.detach()
    with ThreadPoolExecutor(1) as thread:
        match rule:
            case "only one thread":
                thread.submit(weight.sum).result()
            case "used the team's state":
                thread.submit(Content.copy_of, Position(), state.read()).result()
            case "times in one step":
                packing.MAX_PACKED_BYTES = 0
                packing.host_copies(model.state_dict())
            case "after the driver had read it":
                os.environ["CUDA_VISIBLE_DEVICES"] = "1"
                weight.sum()
            case "holds the GIL":
                accelerator_of(where).is_asynchronous = True
                accelerator_of(where).synchronize()
            case "in a copy to the host":
                overwrite(torch.empty(8, 8), weight.bfloat16())


RULES = {
    "only one thread": "mps",
    "used the team's state": "gpu",
    "times in one step": "gpu",
    "after the driver had read it": "gpu",
    "holds the GIL": "mps",
    "in a copy to the host": "mps",
}


def test_the_simulated_device_enforces_its_rules(members: Members) -> None:
    started = members.start(*(partial(break_a_rule, kind, rule) for rule, kind in RULES.items()))
    members.finish()
    for member, rule in zip(started, RULES, strict=True):
        assert member.process.returncode == 134, member.log
        assert rule in member.log.splitlines()[-1]


class MovingAverage:
    """Like many in scripts, it keeps the tensors that it loads."""

    def __init__(self, model: nn.Module) -> None:
        self.shadow = [each.detach().clone() for each in model.parameters()]

    def state_dict(self) -> dict[str, Any]:
        return {"shadow": self.shadow}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.shadow = state["shadow"]


def train_with_an_average(kind: str, checkpoint: Path | None, steps: int) -> list[Any]:
    where = select(kind)
    torch.manual_seed(0)
    model = nn.Linear(8, 1).to(where)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False)
    average = MovingAverage(model)
    team = Team(model, optimizer, average, checkpoint=checkpoint and Checkpoint(checkpoint), resume="always")
    for x in team.batches(ROWS, 8, steps=steps):
        team.backward(model(x.to(where)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        for shadow, parameter in zip(average.shadow, model.parameters(), strict=True):
            shadow.lerp_(parameter.detach(), 0.5)
    return [each.tolist() for each in average.shadow]


def test_a_scripts_own_state_returns_to_the_device(members: Members, tmp_path: Path) -> None:
    results = []
    for arguments in (("cpu", None, 4), ("mps", tmp_path / "run", 2), ("mps", tmp_path / "run", 4)):
        (member,) = members.start(partial(train_with_an_average, *arguments))
        members.finish()
        results.append(member.error or member.value)
    assert "Loaded the checkpoint for step 2" in member.log
    assert results[2] == results[0]


def pause_with_diloco(pauses: bool, directory: Path) -> None:
    """One member pauses, as for a validation, until the other has seen several more exchanges."""
    where = select("gpu")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8).requires_grad_(False), nn.Linear(8, 1)).to(where)
    optimizer = torch.optim.SGD(model[1].parameters(), foreach=False)
    checkpoint = Checkpoint(directory / str(pauses), steps=1)
    team = Team(model, optimizer, exchange=DiLoCo(model, every=2, quorum=1), checkpoint=checkpoint)
    for x in team.batches(ROWS, 8, epochs=10_000):
        team.backward(model(x.to(where)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        if pauses and team.size == 2:
            member = team._loop.member
            target = member.position.step + 5
            wait_until(lambda: member.position.step >= target, "more exchanges")  # noqa: B023
            team.stop()


def test_a_due_checkpoint_does_not_hold_up_diloco(members: Members, tmp_path: Path) -> None:
    team = members.start(*(partial(pause_with_diloco, pauses, tmp_path) for pauses in (True, False)))
    members.finish()
    assert [(member.error, member.process.returncode) for member in team] == [(None, 0)] * 2
