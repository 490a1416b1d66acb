"""Streaming to the simulated accelerator, whose copies and kernels run as late as a GPU's may."""

from functools import partial

import pytest
import torch
from support.devices import device
from support.frameworks.streamed import (
    BLOCK_BYTES,
    BLOCKS,
    backward_pass,
    load_streamed,
    make_input,
    make_model,
)
from support.team.members import Members

from frogzmq.streaming.placement import Tier
from frogzmq.streaming.tensor import StreamedTensor, streams_of

pytestmark = [pytest.mark.integration, device.required]
TIERS = [[Tier.RAM], [Tier.DISK], [Tier.RAM, Tier.DISK, Tier.DEVICE]]


@pytest.fixture
def run(tmp_path):
    """Call a function in a new process, because the device cannot be removed again."""
    members = Members(tmp_path / "runtime", tmp_path)

    def call(function, *args):
        (member,) = members.start(partial(function, *args))
        members.finish()
        return member.value

    yield call
    members.close()


def largest_errors(path, like_mps, skips_wait=False):
    """Return the largest error of the gradients or the outputs, for each placement and checkpointing mode."""
    where = device.register(like_mps)
    if skips_wait:
        device.Event.synchronize = lambda self: None
    errors = []
    for tiers in TIERS:
        for reentrant in (None, False):
            streamed, ordinary = load_streamed(path, tiers, where), make_model()
            streamed.reentrant = reentrant
            assert streamed.blocks[0].up.weight.device == where
            differences = [backward_pass(streamed, seed) - backward_pass(ordinary, seed) for seed in range(2)]
            with torch.inference_mode():
                differences.append(streamed(make_input().to(where)).cpu() - ordinary(make_input()))
            differences.append(backward_pass(streamed, 2) - backward_pass(ordinary, 2))
            errors.append(max(each.nan_to_num(1.0).abs().max().item() for each in differences))
    return errors, device.State.has_pinned


@pytest.mark.parametrize("like_mps", [False, True])
def test_gradients_and_outputs_equal_the_ordinary_ones(run, path, like_mps):
    errors, has_deferred_copies = run(largest_errors, path, like_mps)
    assert max(errors) <= 1e-6
    assert has_deferred_copies != like_mps


def test_device_exposes_a_missing_wait_for_the_copies(run, path):
    assert min(run(largest_errors, path, False, True)[0]) > 1e-3


def blocks_read_after_each_block(path):
    where = device.register()
    model = load_streamed(path, [Tier.RAM, Tier.RAM, Tier.RAM, Tier.DISK], where)
    (stream,) = streams_of(model)
    totals = []

    def record(*_):
        stream._prefetcher._reader.submit(int).result()
        totals.append(stream.bytes_read // BLOCK_BYTES)

    for block in model.blocks:
        block.register_forward_hook(record)
    model(make_input().to(where))
    return totals


def test_disk_is_read_while_earlier_blocks_come_from_ram(run, path):
    totals = run(blocks_read_after_each_block, path)
    assert totals[: BLOCKS // 2] == [1, 1, 2, 2]


def move_to_the_cpu(path):
    model = load_streamed(path, TIERS[2], device.register()).cpu()
    weight = model.blocks[0].up.weight
    return isinstance(weight, StreamedTensor), weight.device.type, backward_pass(model)


def test_model_stays_streamed_when_a_framework_moves_it_to_the_cpu(run, path):
    is_streamed, kind, gradients = run(move_to_the_cpu, path)
    assert (is_streamed, kind) == (True, "cpu")
    torch.testing.assert_close(gradients, backward_pass(make_model()))
