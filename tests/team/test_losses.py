"""What a team reads from a loss's autograd nodes. These tests fail if torch renames any of it."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from support.team.members import note
from torch import nn
from torch.nn import functional as F

from frogzmq import Team
from frogzmq.diloco import DiLoCo
from frogzmq.team.losses import read_terms

DRAW = torch.Generator().manual_seed(0)
X = torch.randn(24, 4, dtype=torch.float64, generator=DRAW)
TARGETS = torch.rand(24, 6, dtype=torch.float64, generator=DRAW)
LABELS = torch.randint(6, (24,), generator=DRAW)
TOKENS = torch.randint(3, (24, 2), generator=DRAW)
TOKENS[:3] = 0  # a micro-batch of nothing but padding
MASK = TARGETS * (TOKENS[:, :1] > 0) > 0.3
CLASS_WEIGHTS = torch.tensor([0, 1, 2, 30, 400, 5], dtype=torch.float64)
LABELS[3:6] = 0  # and one without weight


def padded(out, i, **options):
    return F.cross_entropy(out.view(-1, 3), TOKENS[i].flatten(), ignore_index=0, **options)


def weighted(out, i, **options):
    return F.cross_entropy(out, LABELS[i], CLASS_WEIGHTS, **options)


def focal(losses):
    return 0.25 * (1 - (-losses).exp()) ** 2 * losses


def small_weights():
    weights = X.clone().requires_grad_().abs()
    return weights[weights < 1]


def selected_labels(out, i, **options):
    is_labeled = TOKENS[i, 0] > 0
    return F.cross_entropy(out[is_labeled].tanh(), LABELS[i][is_labeled], **options)


def orthogonality():
    weights = X[:7].clone().requires_grad_()
    return (weights @ weights.T)[~torch.eye(7, dtype=torch.bool)].square().mean()


RECOMBINED = {
    "padding": padded,
    "class weights": weighted,
    "classes in the middle": lambda out, i: F.cross_entropy(out.view(-1, 3, 2), TOKENS[i], ignore_index=0),
    "smoothed padding": partial(padded, label_smoothing=0.1),
    "smoothed class weights": lambda out, i: F.cross_entropy(
        out, LABELS[i], CLASS_WEIGHTS + 1, label_smoothing=0.1
    ),
    "two heads with one mask": lambda out, i: padded(out, i) + 0.3 * padded(out.tanh(), i),
    "a constant": lambda out, i: -(2 * weighted(out, i)).mean() / 3,
    "selected values": lambda out, i: F.huber_loss(out[MASK[i]], TARGETS[i][MASK[i]]),
    "a mask": lambda out, i: ((out - TARGETS[i]).square() * MASK[i]).sum() / MASK[i].sum(),
    "a sum over tokens": lambda out, i: padded(out, i, reduction="none").sum() / (TOKENS[i] != 0).sum(),
    "a sum": partial(weighted, reduction="sum"),
    "a summed bce": lambda out, i: F.binary_cross_entropy_with_logits(out, TARGETS[i], reduction="sum"),
    "a summed l1": lambda out, i: F.l1_loss(out, TARGETS[i], reduction="sum"),
    "a sum by hand": lambda out, i: F.mse_loss(out, TARGETS[i], reduction="none").sum(),
    "summed probabilities": lambda out, i: F.cross_entropy(out, TARGETS[i], reduction="sum"),
    "a summed vector": lambda out, i: -out.log_softmax(1).gather(1, LABELS[i, None]).squeeze(1).sum(),
    "a sum over a count": lambda out, i: padded(out, i, reduction="sum") / (TOKENS[i] != 0).sum(),
    "a flat mask": lambda out, i: -(out.flatten().tanh() * MASK[i].flatten()).sum() / MASK[i].sum(),
    "a selected mean": lambda out, i: out.square()[MASK[i]].mean(),
    "an error of selected values": lambda out, i: (out[MASK[i]] - TARGETS[i][MASK[i]]).square().mean(),
    "errors of selected rows": lambda out, i: out[LABELS[i] > 1].square().sum(1).sqrt().mean(),
    "equally many selected values": lambda out, i: (
        out.flatten()[torch.arange(0, out.numel(), 2)].square().mean() + out.abs().mean()
    ),
    "a penalty on selected weights": lambda out, i: (
        F.cross_entropy(out, LABELS[i]) + X.clone().requires_grad_()[MASK[:, 0]].square().mean()
    ),
    "a penalty on a product of weights": lambda out, i: F.cross_entropy(out, LABELS[i]) + orthogonality(),
    "a penalty on selected small weights": lambda out, i: out.abs().mean() + small_weights().mean(),
    "a summed penalty": lambda out, i: out.abs().mean() + X[:3].clone().requires_grad_().square().sum(),
    "a masked sum": lambda out, i: (MASK[i] * out.square()).sum(),
    "a sum of means of samples": lambda out, i: out.square().mean(-1).sum(),
    "a masked mean of means": lambda out, i: (
        (out.view(-1, 2, 3).square().mean(-1) * (TOKENS[i] > 0)).sum() / (TOKENS[i] > 0).sum()
    ),
    "two sums over a count": lambda out, i: (
        (padded(out, i, reduction="sum") + 2 * out[TOKENS[i, 0] > 0].abs().sum()) / (TOKENS[i] > 0).sum()
    ),
    "a sum over len and a tensor": lambda out, i: out.square().sum() / len(i) / CLASS_WEIGHTS[2],
    "a sum over a tensor and len": lambda out, i: out.square().sum() / CLASS_WEIGHTS[2] / len(i),
    "a masked mean over a tensor": lambda out, i: (
        (out.square() * MASK[i]).sum() / MASK[i].sum() / CLASS_WEIGHTS[2]
    ),
    "a masked mean over a number": lambda out, i: (out.square() * MASK[i]).sum() / MASK[i].sum() / 3,
    "two masked means with one count": lambda out, i: (
        (out.square() * MASK[i]).sum() / MASK[i].sum() + (out.abs() * MASK[i]).sum() / MASK[i].sum() / 2
    ),
    "one minus a selected mean": lambda out, i: 1 - out[MASK[i]].tanh().mean(),
    "a focal loss of selected rows": lambda out, i: focal(selected_labels(out, i, reduction="none")).mean(),
    "normalized weights": lambda out, i: (out.square().sum(1) * (X.new_ones(len(i)) / len(i))).sum(),
    "a scaled sum over len": lambda out, i: 0.3 * out.square().sum() * (1 / len(i)),
    "a sum over len": lambda out, i: weighted(out, i, reduction="sum") / len(i),
    "a sum over classes": lambda out, i: (out.square().mean(0) * CLASS_WEIGHTS).sum() / CLASS_WEIGHTS.sum(),
    "plain means": lambda out, i: torch.stack([F.cross_entropy(out, LABELS[i]), out.abs().mean()]).mean(),
}
REFUSED = [  # the cause that the error names, and the loss
    ("class weights", lambda out, i: weighted(out, i) + out.square().mean()),
    ("padding or a mask", lambda out, i: torch.stack([padded(out, i), F.mse_loss(out, TARGETS[i])]).sum()),
    ("padding or a mask", lambda out, i: selected_labels(out, i) + out.square().mean()),
    ("padding or a mask", lambda out, i: out[MASK[i]].abs().mean() + out.square().mean()),
    (
        "padding or a mask",
        lambda out, i: out[TOKENS[i, 0] > 0].repeat(1, 2).abs().mean() + out.square().mean(),
    ),
    ("a sum with a factor", lambda out, i: -(TARGETS[i, 0] * out.log_softmax(1)[:, 0]).sum()),
    ("a sum with a factor", lambda out, i: 0.5 * F.mse_loss(out, TARGETS[i], reduction="sum")),
    ("dividing by len(x)", lambda out, i: out.square().sum() - 0.5 * out.exp().sum()),
    ("or with other terms", lambda out, i: F.mse_loss(out, TARGETS[i]) + 0.1 * out.exp().sum()),
    (
        "or with other terms",
        lambda out, i: F.mse_loss(out, TARGETS[i], reduction="sum") - 0.5 * out.exp().sum(),
    ),
]


def make_model():
    torch.manual_seed(0)
    return nn.Linear(4, 6).double()


def train(loss_of, *, is_plain=False, micro_batch_size=3, uses_diloco=False, **options):
    """Note each step's gradient and loss. The weights stay as they are."""
    model = make_model()
    team = Team(
        model, torch.optim.SGD(model.parameters()), exchange=DiLoCo(model, every=4) if uses_diloco else None
    )
    for step in team.batches(range(24), 12, shuffle=False, micro_batch_size=micro_batch_size, **options):
        for i in step if micro_batch_size else [step]:
            loss = loss_of(model(X[i]), i)
            inputs = list(model.parameters()) if team.step else None
            loss.backward(inputs=inputs) if is_plain else team.backward(loss)
        note((team.global_indices, model.weight.grad.clone(), None if is_plain else team.loss))
        model.zero_grad()


def check_steps(member, loss_of):
    assert len(member.notes) == 2
    for indices, gradient, team_loss in member.notes:
        model, i = make_model(), torch.tensor(indices)
        loss = loss_of(model(X[i]), i)
        loss.backward()
        torch.testing.assert_close(gradient, model.weight.grad)
        assert team_loss in (None, pytest.approx(loss.item()))


@pytest.mark.parametrize("name", RECOMBINED)
@pytest.mark.parametrize("is_plain", [False, True])
def test_a_split_batch_has_one_processs_gradient_and_loss(scripted, name, is_plain):
    script = partial(train, RECOMBINED[name], is_plain=is_plain)
    for member in scripted.run(script, partial(script, micro_batch_size=None), speeds=[2, 1]):
        check_steps(member, RECOMBINED[name])


@pytest.mark.parametrize("name", ["class weights", "a sum"])
def test_diloco_recombines_its_micro_batches(scripted, name):
    (member,) = scripted.run(partial(train, RECOMBINED[name], uses_diloco=True))
    check_steps(member, RECOMBINED[name])


@pytest.mark.parametrize(("cause", "loss_of"), REFUSED)
def test_a_compound_loss_is_refused_by_one_member_unless_batches_are_whole(scripted, cause, loss_of):
    script = partial(train, loss_of, micro_batch_size=None)
    (refused,) = scripted.run(script)
    assert cause in refused.error
    assert not refused.notes
    for member in scripted.run(*[partial(script, whole_batches=True)] * 2):
        check_steps(member, loss_of)


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("layout", [torch.strided, torch.jagged])
def test_a_mean_after_a_nested_tensor_counts_as_one_over_the_samples(layout):
    nested = torch.nested.as_nested_tensor(list(make_model()(X).split(12)), layout=layout)
    loss = nested.relu().to_padded_tensor(0.0).square().mean()
    assert [term.size for term in read_terms(loss.grad_fn, 2)] == [None]


@pytest.mark.parametrize(
    ("layer", "x"),
    [
        (nn.Linear(4, 4), torch.ones(3, 4)),
        (nn.Conv1d(1, 1, 1), torch.ones(3, 1, 4)),
        (nn.Embedding(2, 4), torch.ones(3, dtype=torch.long)),
        (nn.LayerNorm(4), torch.ones(3, 4)),
    ],
)
def test_a_sum_of_a_layers_output_is_no_penalty_on_its_weights(layer, x):
    for values, is_penalty in ((layer(x), False), (layer.weight.flatten()[:1].expand(3), True)):
        (term,) = read_terms(values.abs().sum().grad_fn, 3)
        assert term.may_be_penalty == is_penalty


def train_with_a_gradient_of_ones():
    model = make_model()
    team = Team(model, torch.optim.SGD(model.parameters()))
    for i in team.batches(range(24), 12, shuffle=False):
        losses = weighted(model(X[i]), i, reduction="none")
        with torch.set_grad_enabled(team.step == 0):
            losses.backward(torch.ones_like(losses))
        note((team.global_indices, model.weight.grad.clone(), None))
        model.zero_grad()


def test_a_backward_pass_from_a_gradient_of_ones_is_that_of_a_sum(scripted):
    for member in scripted.run(*[train_with_a_gradient_of_ones] * 2, speeds=[2, 1]):
        check_steps(member, RECOMBINED["a sum"])


def test_members_whose_losses_are_of_different_kinds_are_refused(scripted):
    losses = RECOMBINED["a sum"], RECOMBINED["plain means"]
    for member in scripted.run(*(partial(train, loss_of) for loss_of in losses)):
        assert "different kinds of losses" in member.error
        assert not member.notes


class HiddenLoss(torch.autograd.Function):
    @staticmethod
    def forward(context, out):
        context.shape = out.shape
        return out.mean()

    @staticmethod
    def backward(context, gradient):
        return gradient.expand(context.shape)


def train_with_a_hidden_loss(label, weight):
    model = make_model()
    team = Team(model, torch.optim.SGD(model.parameters()))
    for batch in team.batches([{"x": x, "labels": torch.tensor([1, label])} for x in X], 24):
        team.backward(HiddenLoss.apply(model(batch["x"])), weight)


@pytest.mark.parametrize(
    ("label", "weight", "is_refused"), [(-100, None, True), (-100, 5, False), (2, None, False)]
)
def test_a_hidden_loss_needs_a_weight_if_the_labels_are_padded(scripted, label, weight, is_refused):
    (member,) = scripted.run(partial(train_with_a_hidden_loss, label, weight))
    assert ("compiled or custom code" in member.error) if is_refused else member.error is None
