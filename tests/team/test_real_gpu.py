"""Teams on a real GPU whose members fail, join and resume, compared with one process."""

import re
from functools import partial

import pytest
import torch
from support.devices.real_gpu import (
    BATCH_SIZE,
    CPU,
    GPU,
    ROWS,
    assert_ended_by_assertion,
    assert_equals_one_process,
    assert_same_update,
    batch_of,
    delay_kernels,
    loss_of,
    make_model,
    make_optimizer,
    on_side_stream,
    results_of,
    ruin_context,
    weights_of,
)
from support.running.waiting import wait_until
from support.team.members import crash, note
from torch import nn

from frogzmq import Checkpoint, Team
from frogzmq.diloco import DiLoCo
from frogzmq.hooks import QuantizedState
from frogzmq.team.gradients import replica

pytestmark = [pytest.mark.integration, pytest.mark.cuda]
STEPS = 12


def wait_for_joining_member(team):
    """Block until a second member has the state, or needs a copy, which a GPU makes only between steps."""
    member = team._loop.member
    wait_until(lambda: len(member.active_members()) == 2 or member._handoff._jobs, "a joining member")


def train(where, *, fails_at=None, fail=crash, waits_from=None, saves_in=None, exchange=lambda _: None):
    """Return the final weights, and the rows of each step in which this member took part."""
    replica.BUCKET_BYTES = 1  # each layer is sent while the backward pass continues
    model = make_model(device=where)
    if where == GPU:
        for linear, _ in model:
            linear.weight.register_hook(lambda _: delay_kernels())
    optimizer = make_optimizer(model)
    checkpoint = Checkpoint(saves_in, steps=1) if saves_in else None
    team = Team(model, optimizer, checkpoint=checkpoint, exchange=exchange(model), follow=False)
    indices = {}
    with on_side_stream():
        for rows in team.batches(ROWS, BATCH_SIZE, steps=STEPS, shuffle=False):
            note(team.step)
            if team.step == fails_at:
                if checkpoint:
                    checkpoint.wait()
                fail()
            # The last step does not wait, because the other member may already have finished it.
            if waits_from is not None and waits_from <= team.step < STEPS - 1:
                wait_for_joining_member(team)
            team.backward(loss_of(model, rows))
            indices[team.step] = list(team.global_indices)
            optimizer.step()
            optimizer.zero_grad(set_to_none=team.step % 2 == 0)
    return weights_of(model), indices


def assert_equal_to_one_process(*survivors):
    assert [member.error for member in survivors] == [None] * len(survivors)
    for member in survivors:
        weights, indices = member.value
        assert torch.equal(weights, survivors[0].value[0])
        assert_equals_one_process(weights, 1e-4, make_model(device=CPU), steps=STEPS, indices=indices)


@pytest.mark.parametrize("other", [GPU, CPU], ids=["two GPU members", "a GPU and a CPU"])
def test_a_team_that_loses_a_member_equals_one_process(members, other):
    *survivors, _ = members.start(partial(train, GPU), partial(train, other), partial(train, GPU, fails_at=5))
    members.finish()
    assert_equal_to_one_process(*survivors)


def test_a_device_side_assertion_ends_only_its_own_member(members):
    survivor, failed = members.start(partial(train, GPU), partial(train, GPU, fails_at=3, fail=ruin_context))
    members.finish()
    assert_ended_by_assertion(failed)
    assert_equal_to_one_process(survivor)
    assert re.search(rf"\(pid {failed.pid}\) (?!joined).* at step", survivor.log)


@pytest.mark.parametrize(("first", "second"), [(GPU, CPU), (CPU, GPU)], ids=["from the GPU", "to the GPU"])
def test_a_member_that_joins_gets_the_state(members, first, second):
    (donor,) = members.start(partial(train, first, waits_from=3))
    members.collect_until(lambda: 3 in donor.notes or donor.has_exited)
    (joiner,) = members.start(partial(train, second))
    members.finish()
    assert_equal_to_one_process(donor, joiner)
    assert min(joiner.value[1]) >= 3


@pytest.mark.parametrize("where", [GPU, CPU], ids=["on the GPU", "on the CPU"])
def test_a_killed_run_resumes(members, tmp_path, where):
    members.start(partial(train, GPU, fails_at=8, saves_in=tmp_path / "run"))
    members.finish()
    (resumed,) = members.start(partial(train, where, saves_in=tmp_path / "run"))
    members.finish()
    assert_equal_to_one_process(resumed)
    assert min(resumed.value[1]) > 0


def eight_bits(_):
    return QuantizedState(bits=8)


def diloco(model):
    return DiLoCo(model, every=3, fragments=3, bits=8, outer_lr=1.0, outer_momentum=0.0, nesterov=False)


@pytest.mark.parametrize("exchange", [eight_bits, diloco])
def test_lossy_members_learn_and_end_with_equal_weights(members, exchange):
    functions = (partial(train, where, exchange=exchange) for where in (GPU, CPU))
    (first, _), (second, _) = results_of(members, *functions)
    assert torch.equal(first, second)
    model = make_model(device=CPU)
    initial_loss = loss_of(model, ROWS)
    nn.utils.vector_to_parameters(first, model.parameters())
    assert loss_of(model, ROWS) < 0.95 * initial_loss


def train_with_a_scaler(is_member):
    """Train in float16 from a loss scale that overflows. Return the weights and the last scale."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, fused=True)
    scaler = torch.amp.GradScaler(GPU.type, init_scale=2.0**90, backoff_factor=2.0**-40)
    if is_member:
        batches = Team(model, optimizer, scaler).batches(ROWS, BATCH_SIZE, steps=STEPS, shuffle=False)
    else:
        batches = map(batch_of, range(STEPS))
    for rows in batches:
        with torch.autocast(GPU.type, torch.float16):
            loss = loss_of(model, rows)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return weights_of(model), scaler.get_scale()


def test_float16_with_a_scaler_equals_one_process(members):
    functions = (partial(train_with_a_scaler, is_member) for is_member in (False, True, True))
    (expected, expected_scale), *team = results_of(members, *functions, others=1)
    for weights, scale in team:
        assert scale == expected_scale == 2.0**10
        assert_same_update(weights, expected, weights_of(make_model(device=CPU)), 0.01)
