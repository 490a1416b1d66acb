"""What a step costs on the simulated accelerator, in counts. Its gradient must be that of one process."""

from __future__ import annotations

import os
import sys
import threading
from collections import Counter
from copy import deepcopy
from dataclasses import replace
from functools import partial

import pytest
import torch
from support.devices import device
from support.running.waiting import DEADLINE_S
from torch import nn
from torch.utils.checkpoint import checkpoint

from frogzmq import Team
from frogzmq.base.types import OpKind
from frogzmq.devices import packing
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.client.handles import Handle
from frogzmq.hooks import QuantizedState
from frogzmq.team.context import current_context, use_context
from frogzmq.team.division import Division
from frogzmq.team.gradients import changes, replica

pytestmark = [pytest.mark.integration, device.required]

ROWS = torch.randn(64, 16, generator=torch.Generator().manual_seed(0))
TOKENS = 1 + torch.arange(64.0) % 7
GROUP_BYTES = 1024  # of one small layer
MODEL_BYTES = 22 * GROUP_BYTES


class Run:
    """A member whose model has six small layers, and two that take eight copies each."""

    def __init__(self, kind="gpu", *, has_spare_layer=False, **options):
        self.where = torch.device("cpu") if kind == "cpu" else device.register(like_mps=kind == "mps")
        device.State.max_waits_per_step = 100
        replica.BUCKET_BYTES = packing.MAX_PACKED_BYTES = GROUP_BYTES
        torch.manual_seed(0)
        shapes = [(16, 16)] * 6 + [(16, 128), (128, 16)] + [(16, 16)] * has_spare_layer
        self.reference = nn.Sequential(*(nn.Linear(*shape, bias=False) for shape in shapes))
        self.model = deepcopy(self.reference).to(self.where)
        self.team = Team(self.model, torch.optim.SGD(self.model.parameters(), foreach=False), **options)
        self.forward = lambda model, x: model[:8](x)
        self.tolerance = 1e-5
        self.counts = []  # of each step
        self.sent = self.sent_early = 0
        self.model[0].weight.register_hook(lambda _: setattr(self, "sent_early", self.wait_for_posts()))
        post = GroupHandle.post

        def count_and_post(group, descriptor, *args):
            if descriptor.kind == OpKind.ALL_REDUCE:
                self.sent += descriptor.nbytes
            return post(group, descriptor, *args)

        GroupHandle.post = count_and_post

    def wait_for_posts(self):
        """Return the bytes that the backward pass has sent so far."""
        if thread := self.team._loop._replica.sending_thread:
            thread.submit(lambda: None).result(DEADLINE_S)
        return self.sent

    def loss(self, model, indices):
        where = model[0].weight.device
        errors = self.forward(model, ROWS[indices].to(where)).square().mean(1)
        return (errors * (TOKENS[indices] / TOKENS[indices].sum()).to(where)).sum()

    def backward(self, step, indices):
        self.team.backward(self.loss(self.model, indices), TOKENS[indices].sum())

    def train(self, backward=None, steps=2, size=3, **options):
        with use_context(replace(current_context(), speed=lambda *_: 20.0)):
            batches = self.team.batches(torch.arange(64), 12, steps=steps, micro_batch_size=size, **options)
        for step in batches:
            self.sent = 0
            with device.Costs.of_all_threads() as counts:
                for indices in step:
                    (backward or self.backward)(step, indices)
            self.counts.append(counts + Counter(sent=self.sent, sent_early=self.sent_early))
            self.counts[-1]["samples"] = len(self.team.global_indices)
            self.check()
        return self.counts

    def check(self):
        self.loss(self.reference, self.team.global_indices).backward()
        for ours, expected in zip(self.model.parameters(), self.reference.parameters(), strict=True):
            assert (ours.grad is None) == (expected.grad is None)
            if expected.grad is not None:
                assert (ours.grad.cpu() - expected.grad).norm() < self.tolerance * expected.grad.norm()
        self.gradient = self.model[0].weight.grad.tolist()
        self.model.zero_grad(set_to_none=False)  # the next gradients are added by kernels that are queued
        self.reference.zero_grad(set_to_none=False)


def results(members, *functions):
    team = members.start(*functions)
    members.finish()
    for member in team:
        assert (member.error, member.process.returncode) == (None, 0), member.log
    return [member.value for member in team]


def train(kind, exchange=None, has_own_backward=False):
    def own_backward(step, indices):
        def compute(factor):
            loss = run.loss(run.model, indices)
            (loss * factor).backward()
            return loss

        weight = float(TOKENS[indices].sum())
        step.loop.accumulate(compute, weight, weight, may_scale=True)
        run.team.backward(torch.zeros((), device=run.where), weight=0)

    run = Run(kind, exchange=exchange)
    run.tolerance = 1e-2 if exchange else 1e-5
    with device.on_side_stream(run.where):
        # The first and last steps have further checks.
        return run.train(own_backward if has_own_backward else None, steps=4)[2], run.gradient


@pytest.mark.parametrize(("exchange", "has_own_backward"), [(None, False), ("bf16", True)])
def test_each_value_crosses_the_bus_once_in_each_direction_through_pinned_memory(
    members, exchange, has_own_backward
):
    scripts = [partial(train, kind, exchange, has_own_backward) for kind in ("gpu", "mps", "cpu")]
    (counts, gradient), *others = results(members, *scripts)
    assert [other for _, other in others] == [gradient] * 2
    nbytes = MODEL_BYTES // 2 if exchange else MODEL_BYTES
    assert counts["sent"] == counts["pinned to host"] == counts["pinned to device"] == nbytes
    assert counts["pageable to host"] == counts["pageable to device"] == 0
    assert counts["host bytes"] == pytest.approx(nbytes, abs=64)
    assert counts["sent_early"] > 0.8 * nbytes


PROJECTIONS = [(4096, 4096), (4096, 1024)] * 2 + [(4096, 14336), (4096, 14336), (14336, 4096)]
LORA_BYTES = 4 * 16 * 32 * sum(map(sum, PROJECTIONS))  # with rank 16


def train_an_adapter(bits, rank):
    """Return the counts of an ordinary step with gradients like those of LoRA on an 8B model."""
    where = device.register()
    device.State.max_waits_per_step = 200
    changes.FULL_CHECKS = 0
    shapes = [shape for inputs, outputs in PROJECTIONS * 32 for shape in ((rank, inputs), (outputs, rank))]
    model = nn.ParameterList(torch.zeros(shape, device=where) for shape in shapes)
    team = Team(model, torch.optim.SGD(model.parameters()), exchange=bits and QuantizedState(bits=bits))
    copy_in, copy_out, apply = GroupHandle._copy_to_arena, Handle.copy, replica.Replica.apply

    def count_apply(*args):
        counts["host bytes before the result"] = counts["host bytes"]
        apply(*args)

    GroupHandle._copy_to_arena = lambda *args: (counts.update(arena=len(args[2])), copy_in(*args))
    Handle.copy = lambda op, data: (counts.update(arena=len(data)), copy_out(op, data))
    replica.Replica.apply = count_apply
    with use_context(replace(current_context(), speed=lambda *_: 20.0)):
        batches = team.batches(torch.arange(64.0), 4, steps=3, shuffle=False)
    steps = []
    for x in batches:
        model.zero_grad()
        loss = torch.stack([weight.sum() for weight in model]).sum() * x.mean().item()
        with device.Costs.of_all_threads() as counts:
            team.backward(loss, weight=len(x) + x.sum().item())
        steps.append(counts + Counter(waits=device.State.waits))
    return steps[1], model[-1].grad[-1, -1].item()


def test_the_costs_of_a_step_with_many_tensors(members):
    for counts, gradient in results(members, *[partial(train_an_adapter, None, 16)] * 2):
        assert gradient == pytest.approx((8.5 * 19 + 10.5 * 23) / 42)
        assert 0 < counts["kernels"] <= 100
        assert 0 < counts["waits"] <= 3
        assert counts["host bytes"] + counts["arena"] == pytest.approx(3 * LORA_BYTES, rel=1e-3)
        assert counts["host bytes"] - counts["host bytes before the result"] <= 2 * LORA_BYTES / 8
        assert counts["largest on the device"] <= LORA_BYTES / 8


def test_the_device_quantizes_and_the_host_only_copies_the_errors(members):
    for counts, gradient in results(members, *[partial(train_an_adapter, 8, 4)] * 2):
        assert gradient == pytest.approx((8.5 * 19 + 10.5 * 23) / 42, rel=0.01)
        assert counts["host floats"] == pytest.approx(3 * LORA_BYTES / 16, rel=1e-3)
        assert counts["largest on the device"] <= packing.MAX_PACKED_BYTES


def test_a_lone_member_keeps_its_gradient_on_the_device(members):
    ((counts, _),) = results(members, partial(train, "gpu"))
    assert counts["sent"] == counts["pinned to host"] == counts["pageable to host"] == 0


def train_without_stream_order():
    device.Stream.wait_event = lambda self, event: None
    with pytest.raises(AssertionError):
        train("gpu")


def test_a_copy_that_does_not_wait_for_the_backward_pass_would_be_noticed(members):
    results(members, train_without_stream_order, train_without_stream_order)


def train_with_a_fault(fault):
    """The fault happens in step 1, after most buckets were sent."""

    def hook(gradient):
        if run.team.step != 1 or not run.wait_for_posts():
            return gradient
        if fault == "death":
            os._exit(0)
        return gradient * torch.nan if "NaN" in fault else gradient

    def allocate(_):
        if "memory" in fault and run.team.step == 1 and run.wait_for_posts() and not failures:
            failures.append(True)
            raise torch.OutOfMemoryError

    def forward(model, x):
        # torch aborts if the backward pass raises on a device that is written in Python.
        on_host = model[:2](x).cpu().clone()
        on_host.register_hook(allocate)
        return model[2:](on_host.to(x.device))

    def backward(step, indices):
        try:
            run.backward(step, indices)
        except torch.OutOfMemoryError:
            assert step.loop.shrink_micro_batches()

    run, failures = Run(), []
    run.forward = forward
    run.model[1].weight.register_hook(hook)
    return run.train(backward, steps=3, whole_batches=Division(may_shrink=True))


@pytest.mark.parametrize("fault", ["death", "NaN", "memory", "memory and then NaN"])
def test_a_step_survives_a_fault_in_another_members_backward_pass(members, fault):
    counts, _ = results(members, partial(train_with_a_fault, ""), partial(train_with_a_fault, fault))
    assert [each["samples"] for each in counts] == [12, 12 if fault == "memory" else 6, 12]
    assert counts[2]["sent"] == (0 if fault == "death" else MODEL_BYTES)


def train_without_memory_for_a_bucket():
    """Packing fails until the backward pass has released its memory."""

    def pack(*args, pack=packing.pack):
        if threading.current_thread().name == "frogzmq-gradients" and run.team._loop.member.is_computing:
            raise torch.OutOfMemoryError
        return pack(*args)

    run, packing.pack = Run(), pack
    return run.train()


def test_a_bucket_that_runs_out_of_device_memory_is_sent_after_the_backward_pass(members):
    counts, _ = results(members, train_without_memory_for_a_bucket, train_without_memory_for_a_bucket)
    assert [(each["sent_early"], each["sent"]) for each in counts] == [(0, MODEL_BYTES)] * 2


def train_with_changing_layers():
    def forward(model, x):
        if run.team.step >= 4:  # the last layer's gradient grows after it was ready
            x = checkpoint(model[8], x.requires_grad_(), use_reentrant=True)
            return checkpoint(model[8], model[:8](x), use_reentrant=True)
        return model[:8](model[8](x) if run.team.step >= 2 else x)

    run = Run("cpu", has_spare_layer=True)
    run.forward = forward
    return run.train(steps=6, size=12, epochs=2)


def test_overlap_adapts_to_unused_and_to_repeated_layers(members):
    counts, _ = results(members, train_with_changing_layers, train_with_changing_layers)
    assert [each["sent"] / (MODEL_BYTES + GROUP_BYTES) for each in counts] == [1, 1, 2, 1, 2, 1]
    assert [each["sent_early"] > 0 for each in counts] == [False, True, True, False, True, False]


def run_out_of_memory():
    model = nn.Linear(16, 1)
    try:
        for _ in Team(model, torch.optim.SGD(model.parameters())).batches(ROWS, 4):
            raise torch.OutOfMemoryError("CUDA out of memory.")
    except RuntimeError:
        sys.excepthook(*sys.exc_info())  # as Python does at the end of a script


def test_a_plain_loop_that_runs_out_of_memory_gets_the_remedy(members):
    results(members, run_out_of_memory)
    assert "Pass a smaller micro_batch_size to team.batches(). Do that on this machine." in members.all[0].log


def train_with_class_weights():
    """Return the number of waits between each loss and its backward pass."""
    run, labels, class_weights = Run(), torch.arange(64) % 16, 1 + torch.arange(16.0)
    waits, early, count_wait = [], [], device._count_wait
    device._count_wait = lambda: (waits.append(1), count_wait())

    def loss(model, indices):
        where = model[0].weight.device
        logits = run.forward(model, ROWS[indices].to(where))
        return nn.functional.cross_entropy(logits, labels[indices].to(where), class_weights.to(where))

    def backward(step, indices):
        value = loss(run.model, indices)
        waits.clear()
        value.register_hook(lambda _: early.append(len(waits)))
        run.team.backward(value)

    run.loss = loss
    run.train(backward, steps=4)
    return early


def test_a_denominator_stays_on_the_device_until_the_backward_pass_has_ended(members):
    for early in results(members, train_with_class_weights, train_with_class_weights):
        assert set(early) == {0}
