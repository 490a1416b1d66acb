"""Teams on a real GPU, compared with one process."""

from functools import partial

import pytest
import torch
from support.devices.real_gpu import GPU, delay_kernels, on_side_stream
from support.team.members import crash, note, wait_for_members
from torch import nn

from frogzmq import Checkpoint, Team
from frogzmq.diloco import DiLoCo
from frogzmq.hooks import QuantizedState
from frogzmq.team.gradients import replica

pytestmark = [pytest.mark.integration, pytest.mark.cuda]
CPU = torch.device("cpu")
ROWS = torch.randn(64, 256, generator=torch.Generator().manual_seed(0))
STEPS = 12


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(*(layer for _ in range(8) for layer in (nn.Linear(256, 256), nn.Tanh())))


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)


def loss_of(model, rows):
    return (model(rows) - 0.5).square().mean()


def weights_of(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().cpu()


def one_process(indices):
    """Train on the rows that ``indices`` has for each step, and on the next rows in the other steps."""
    model = make_model()
    optimizer = make_optimizer(model)
    for step in range(STEPS):
        loss_of(model, ROWS[indices[step]] if step in indices else ROWS.chunk(4)[step % 4]).backward()
        optimizer.step()
        optimizer.zero_grad()
    return weights_of(model)


def train(where, *, dies_at=None, waits_at=None, saves_in=None, exchange=lambda _: None):
    """Return the final weights, and the rows of each step in which this member took part."""
    replica.BUCKET_BYTES = 1  # each layer is sent while the backward pass continues
    model = make_model().to(where)
    for layer in model[::2]:
        layer.weight.register_hook(lambda _: delay_kernels())
    optimizer = make_optimizer(model)
    checkpoint = Checkpoint(saves_in, steps=1) if saves_in else None
    team = Team(model, optimizer, checkpoint=checkpoint, exchange=exchange(model))
    indices = {}
    with on_side_stream():
        for rows in team.batches(ROWS, 16, steps=STEPS, shuffle=False):
            note(team.step)
            if team.step == dies_at:
                crash()
            if team.step == waits_at:
                wait_for_members(team, 2)
            team.backward(loss_of(model, rows.to(where)))
            indices[team.step] = list(team.global_indices)
            optimizer.step()
            optimizer.zero_grad(set_to_none=team.step % 2 == 0)
    return weights_of(model), indices


def assert_equal_to_one_process(*survivors):
    assert [member.error for member in survivors] == [None] * len(survivors)
    for member in survivors:
        assert torch.equal(member.value[0], survivors[0].value[0])
        torch.testing.assert_close(member.value[0], one_process(member.value[1]))


@pytest.mark.parametrize("other", [GPU, CPU], ids=["two GPU members", "a GPU and a CPU"])
def test_a_team_that_loses_a_member_equals_one_process(members, other):
    *survivors, _ = members.start(partial(train, GPU), partial(train, other), partial(train, GPU, dies_at=5))
    members.finish()
    assert_equal_to_one_process(*survivors)


@pytest.mark.parametrize(("first", "second"), [(GPU, CPU), (CPU, GPU)], ids=["from the GPU", "to the GPU"])
def test_a_member_that_joins_gets_the_state(members, first, second):
    (donor,) = members.start(partial(train, first, waits_at=3))
    members.collect_until(lambda: 3 in donor.notes or donor.has_exited)
    (joiner,) = members.start(partial(train, second))
    members.finish()
    assert_equal_to_one_process(donor, joiner)
    assert min(joiner.value[1]) >= 3


@pytest.mark.parametrize("where", [GPU, CPU], ids=["on the GPU", "on the CPU"])
def test_a_killed_run_resumes(members, tmp_path, where):
    members.start(partial(train, GPU, dies_at=8, saves_in=tmp_path / "run"))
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
    team = members.start(*(partial(train, where, exchange=exchange) for where in (GPU, CPU)))
    members.finish()
    assert [member.error for member in team] == [None, None]
    assert torch.equal(team[0].value[0], team[1].value[0])
    trained = make_model()
    nn.utils.vector_to_parameters(team[0].value[0], trained.parameters())
    assert loss_of(trained, ROWS) < loss_of(make_model(), ROWS) * 0.9


def train_with_a_scaler(is_member):
    """Train in float16 from a loss scale that overflows. Return the weights and the last scale."""
    model = make_model().to(GPU)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, fused=True)
    scaler = torch.amp.GradScaler(GPU.type, init_scale=2.0**90, backoff_factor=2.0**-40)
    if is_member:
        batches = Team(model, optimizer, scaler).batches(ROWS, 16, steps=STEPS, shuffle=False)
    else:
        batches = [ROWS.chunk(4)[step % 4] for step in range(STEPS)]
    for rows in batches:
        with torch.autocast(GPU.type, torch.float16):
            loss = loss_of(model, rows.to(GPU))
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return weights_of(model), scaler.get_scale()


def test_float16_with_a_scaler_equals_one_process(members):
    team = members.start(*[partial(train_with_a_scaler, True)] * 2)
    members.finish()
    (alone,) = members.start(partial(train_with_a_scaler, False))
    members.finish()
    update = alone.value[0] - weights_of(make_model())
    for member in team:
        assert member.error is None
        assert member.value[1] == alone.value[1] == 2.0**10
        assert (member.value[0] - alone.value[0]).norm() < 0.01 * update.norm()
