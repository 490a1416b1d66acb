"""Helpers for the tests that need a real NVIDIA GPU. All their processes share the first one.

``TEST_GPU=cpu pytest -m cuda`` rehearses those tests on the CPU. That finds mistakes in the tests themselves,
but says nothing about streams, pinned memory or CUDA graphs.

Most of them train ``make_model()`` on ``ROWS``, with ``train`` or ``train_in_team``, and then call
``assert_equals_one_process``.
"""

import os
from contextlib import contextmanager
from dataclasses import replace
from importlib.util import find_spec

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

IS_REHEARSAL = os.environ.get("TEST_GPU") == "cpu"
CPU = torch.device("cpu")
GPU = CPU if IS_REHEARSAL else torch.device("cuda", 0)
cuda = torch.cpu if IS_REHEARSAL else torch.cuda  # the streams of torch.cpu do nothing
not_rehearsed = pytest.mark.skipif(IS_REHEARSAL, reason="makes sense only with CUDA")

WIDTH = 255  # odd, so that shards are padded
ROWS = torch.randn(64, WIDTH, generator=torch.Generator().manual_seed(1))
BATCH_SIZE = 16
STEPS = 8


def needs(*packages):
    """Return a mark that skips a test without these packages. It does not import them, which is slow."""
    missing = [name for name in packages if find_spec(name) is None]
    return pytest.mark.skipif(bool(missing), reason=f"needs {', '.join(missing)}")


needs_compiler = needs() if IS_REHEARSAL else needs("triton")


# ------------------------------------------------------------------------------------------- the device
def delay_kernels():
    """Keep the current stream busy for about 5 ms, so that a missing wait reads stale values."""
    if not IS_REHEARSAL:
        torch.cuda._sleep(10_000_000)


@contextmanager
def on_side_stream():
    """Run a block on another stream than the default one, which other threads do not wait for."""
    cuda.synchronize()
    with cuda.stream(cuda.Stream()):
        yield
    cuda.synchronize()


def ruin_context():
    """Look up a row that does not exist. A later call reports the assertion, and so do all after it."""
    nn.functional.embedding(torch.tensor([9], device=GPU), torch.zeros(2, 2, device=GPU))


def assert_ended_by_assertion(member):
    """Check the end of a process that has called ``ruin_context``."""
    assert member.process.returncode != 0
    assert ("index out of range" if IS_REHEARSAL else "device-side assert") in member.log


def memory_mib():
    """Return this process's use of each kind of memory."""
    import psutil

    info = psutil.Process().memory_info()
    sizes = {"private": info.rss - info.shared}
    if not IS_REHEARSAL:
        host = torch.cuda.host_memory_stats()  # the key for all blocks depends on the version of torch
        sizes["pinned"] = max(host.get(f"{kind}_bytes.current", 0) for kind in ("allocated", "reserved"))
        sizes["reserved"] = torch.cuda.memory_reserved()
        sizes["peak"] = torch.cuda.max_memory_allocated()
    return {kind: size >> 20 for kind, size in sizes.items()}


def assert_memory_is_level(early, late):
    """Allow for caches that are still filling, but not for a bucket of 4 MiB that leaks in 40 steps."""
    assert all(late[kind] - early[kind] < 128 for kind in early), f"{early} has grown to {late}"


# ------------------------------------------------------------------------------------------- the models
def make_model(depth=3, width=WIDTH, device=GPU):
    torch.manual_seed(0)
    inputs = [WIDTH] + [width] * (depth - 1)
    return nn.Sequential(*(nn.Sequential(nn.Linear(size, width), nn.Tanh()) for size in inputs)).to(device)


def make_large_model():
    """Return a model with four layers of 4 MiB."""
    return make_model(depth=5, width=1024)


def make_graphed_model():
    """Return ``make_model()`` with a CUDA graph for each layer. It accepts only half of a batch at once."""
    model = make_model()
    if not IS_REHEARSAL:
        for index, layer in enumerate(model):
            sample = torch.zeros(BATCH_SIZE // 2, WIDTH, device=GPU, requires_grad=index > 0)
            torch.cuda.make_graphed_callables(layer, (sample,))  # replaces the layer's forward
    return model


def compiled(model, mode, **options):
    if IS_REHEARSAL:
        return torch.compile(model, backend="aot_eager", **options)
    from torch._inductor import config

    config.compile_threads = 1  # otherwise, each process starts a compiler for every core
    return torch.compile(model, mode=mode, **options)


class Recomputed(nn.Module):
    """``make_model()`` with activation checkpointing."""

    def __init__(self, is_reentrant):
        super().__init__()
        self.layers = make_model()
        self.is_reentrant = is_reentrant
        for layer in self.layers:
            layer.register_forward_pre_hook(lambda *_: delay_kernels())

    def forward(self, rows):
        rows = self.layers[0](rows)  # the reentrant kind needs an input that requires a gradient
        for layer in self.layers[1:]:
            rows = checkpoint(layer, rows, use_reentrant=self.is_reentrant)
        return rows


# --------------------------------------------------------------------------------------------- training
def make_optimizer(model):
    # Products with powers of two are exact, so a GPU's fused multiply-add gives the bits of a CPU.
    return torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)


def loss_of(model, rows):
    rows = rows.to(next(model.parameters()).device, non_blocking=True)
    return (model(rows).float() - 0.5).square().mean()


def batch_of(step):
    batches = ROWS.split(BATCH_SIZE)
    return batches[step % len(batches)]


def train(model, rank=0, size=1, *, optimizer=None, steps=STEPS, loss=loss_of, clip=None, indices=()):
    """Train on this rank's part of each batch. ``indices`` has the rows of the steps that use other ones."""
    optimizer = optimizer or make_optimizer(model)
    for step in range(steps):
        batch = ROWS[indices[step]] if step in indices else batch_of(step)
        value = loss(model, batch.chunk(size)[rank])
        if value.is_cuda:
            delay_kernels()
        value.backward()
        if clip:
            clip(model)
        optimizer.step()
        optimizer.zero_grad()


def train_in_team(model, *, steps=STEPS, loss=loss_of, on_step=None, speed=None, checkpoint=None, **options):
    """Train as one of two members, and return the rows of each step. ``options`` are those of ``batches``.

    ``on_step(team)`` precedes each step. The members are equally fast, unless ``speed(team)`` says otherwise.
    """
    from frogzmq import Team
    from frogzmq.team.context import current_context, use_context

    optimizer = make_optimizer(model)
    team = Team(model, optimizer, checkpoint=checkpoint, follow=False)
    with use_context(replace(current_context(), speed=lambda *_: speed(team) if speed else 10.0)):
        batches = team.batches(ROWS, BATCH_SIZE, steps=steps, shuffle=False, **options)
    indices = {}
    has_shared_a_step = False
    for batch in batches:
        if on_step:
            on_step(team)
        for rows in batch if "micro_batch_size" in options else [batch]:
            team.backward(loss(model, rows))
        if team.global_indices:
            indices[team.step] = team.global_indices
        has_shared_a_step |= 0 < len(team.indices) < len(team.global_indices)
        optimizer.step()
        optimizer.zero_grad()
    assert has_shared_a_step, "This member has never computed a step together with another one."
    return indices


def wait_for_teammate():
    """In a program under a launcher: do not begin to train before another member is present."""
    from support.team.members import _wait_for_others

    _wait_for_others(1)


def results_of(members, *functions, **options):
    """Call each function in a new process of ``members``, and return their results."""
    started = members.start(*functions, **options)
    members.finish(*started)
    assert [(member.error, member.process.returncode) for member in started] == [(None, 0)] * len(started)
    return [member.value for member in started]


# ------------------------------------------------------------------------------------------- the oracle
def flatten(tensors):
    """Return the values as one vector on the CPU. This gathers those that are sharded."""
    whole = (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor for tensor in tensors)
    return torch.cat([tensor.detach().cpu().flatten() for tensor in whole])


def weights_of(model):
    return flatten(model.parameters())


def assert_same_update(actual, expected, initial, tolerance=1e-3):
    """Compare weights. ``tolerance`` is a fraction of the distance that training has moved them."""
    error = ((actual - expected).norm() / (expected - initial).norm()).item()
    assert error < tolerance, f"The weights differ by {error:.2g} of the update, not less than {tolerance}."


def assert_equals_one_process(weights, tolerance=1e-3, oracle=None, **options):
    """Compare weights with those that ``train`` gives ``oracle``, which is ``make_model()`` by default."""
    oracle = make_model() if oracle is None else oracle
    initial = weights_of(oracle)
    train(oracle, **options)
    assert_same_update(weights, weights_of(oracle), initial, tolerance)
