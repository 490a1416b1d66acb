"""Teams that use PyTorch's features for GPUs, compared with one process that does not."""

import gc
from functools import partial

import pytest
import torch
from support.devices.real_gpu import (
    BATCH_SIZE,
    IS_REHEARSAL,
    ROWS,
    Recomputed,
    assert_equals_one_process,
    assert_memory_is_level,
    compiled,
    cuda,
    delay_kernels,
    loss_of,
    make_graphed_model,
    make_large_model,
    make_model,
    memory_mib,
    needs_compiler,
    results_of,
    train,
    train_in_team,
    weights_of,
)
from torch import nn

from frogzmq import Checkpoint
from frogzmq.team.gradients import replica

pytestmark = [pytest.mark.integration, pytest.mark.cuda]


def train_compiled(mode, later_speed):
    model = compiled(make_model(), mode, dynamic=True)
    loss_of(model, ROWS[:8].clone()).backward()  # compiles, so that neither member waits within a step
    model.zero_grad()
    shares = set()
    indices = train_in_team(
        model,
        steps=24,
        on_step=lambda team: shares.add(len(team.indices)),
        speed=lambda team: 10.0 if team.step < 6 else later_speed,
    )
    assert len(shares) > 1
    assert_equals_one_process(weights_of(model), steps=24, indices=indices)


@needs_compiler
def test_compiled_members_whose_shares_change_equal_one_process(members):
    # With reduce-overhead, each share gets a CUDA graph, whose private memory holds the gradients.
    results_of(members, partial(train_compiled, "reduce-overhead", 10.0), partial(train_compiled, None, 30.0))


def train_graphed():
    model = make_graphed_model()
    for weight in model.parameters():
        weight.register_hook(torch.clone)  # a graph reuses its gradients, which breaks any accumulation
    indices = train_in_team(model, micro_batch_size=BATCH_SIZE // 2, whole_batches=True)
    assert_equals_one_process(weights_of(model), indices=indices)


def test_layers_with_cuda_graphs_equal_one_process(members):
    results_of(members, train_graphed, train_graphed)


def train_recomputed(is_reentrant):
    replica.BUCKET_BYTES = 1  # each layer is sent while the backward pass continues
    model = Recomputed(is_reentrant)
    indices = train_in_team(model, micro_batch_size=5)
    assert_equals_one_process(weights_of(model), indices=indices)


def test_both_kinds_of_activation_checkpointing_equal_one_process(members):
    results_of(members, partial(train_recomputed, True), partial(train_recomputed, False))


class Branches(nn.Module):
    """Adds the outputs of two branches. Autograd computes a branch's gradients on the stream that ran it."""

    def __init__(self, streams):
        super().__init__()
        self.layers = make_model(depth=4)
        self.streams = streams

    def forward(self, rows):
        main = cuda.current_stream()
        outputs = []
        for stream, branch in zip(self.streams, (self.layers[:2], self.layers[2:]), strict=True):
            stream.wait_stream(main)
            with cuda.stream(stream):
                outputs.append(branch(rows))
        outputs[0].register_hook(lambda _: delay_kernels())  # its gradients are the last to be complete
        for stream, output in zip(self.streams, outputs, strict=True):
            main.wait_stream(stream)
            if not IS_REHEARSAL:
                rows.record_stream(stream)
                output.record_stream(main)
        return outputs[0] + outputs[1]


def train_branches(**options):
    replica.BUCKET_BYTES = 800_000  # three layers, so that a bucket has gradients from both streams
    model = Branches([cuda.Stream(), cuda.Stream()])
    indices = train_in_team(model, **options)
    oracle = Branches([cuda.current_stream()] * 2)
    assert_equals_one_process(weights_of(model), oracle=oracle, indices=indices)


@pytest.mark.parametrize("options", [{}, {"micro_batch_size": 3}], ids=["whole shares", "micro-batches"])
def test_branches_on_their_own_streams_equal_one_process(members, options):
    results_of(members, *[partial(train_branches, **options)] * 2)


def collect_garbage(_):
    gc.collect()


def train_with_loader_workers():
    """Leave all garbage to the workers. One that frees inherited pinned memory aborts."""

    def loss(model, rows):
        assert IS_REHEARSAL or rows.is_pinned()
        return loss_of(model, rows)

    model = make_model()
    gc.collect()
    gc.disable()
    loader = {"num_workers": 2, "pin_memory": not IS_REHEARSAL, "worker_init_fn": collect_garbage}
    train_in_team(model, steps=12, loss=loss, **loader)
    assert_equals_one_process(weights_of(model), steps=12)  # on all rows, so a worker must not lose any


def test_loader_workers_that_are_forked_in_every_epoch_survive(members):
    results_of(members, train_with_loader_workers, train_with_loader_workers)


def measure_memory(directory):
    train(make_large_model())
    alone = memory_mib()
    gc.collect()
    gc.disable()
    checkpoint = Checkpoint(directory, steps=10)
    sizes = {}

    def measure(team):
        checkpoint.wait()  # so that no copy of the state is still being written
        sizes[team.step] = memory_mib()

    train_in_team(make_large_model(), steps=56, on_step=measure, checkpoint=checkpoint)
    return alone, sizes[15], sizes[55]


@pytest.mark.linux
def test_memory_stays_level_and_close_to_that_of_one_process(members, tmp_path):
    for alone, early, late in results_of(
        members, *(partial(measure_memory, tmp_path / name) for name in "ab")
    ):
        assert_memory_is_level(early, late)
        assert IS_REHEARSAL or late["peak"] < alone["peak"] + 50
