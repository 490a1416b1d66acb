"""A team splits the losses that it knows, and keeps other batches whole. One process is the oracle."""

from __future__ import annotations

import random
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from support.team.members import note
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from frogzmq import BestWeights, Checkpoint, Team
from frogzmq.diloco import DiLoCo
from frogzmq.team import loss_terms, losses

ROWS, BATCH = 36, 12
DRAW = torch.Generator().manual_seed(0)
X = torch.randn(ROWS, 4, dtype=torch.float64, generator=DRAW)
TARGETS = torch.rand(ROWS, 6, dtype=torch.float64, generator=DRAW)
LABELS = torch.randint(6, (ROWS,), generator=DRAW)
TOKENS = torch.randint(3, (ROWS, 2), generator=DRAW)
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


def selected_labels(out, i, **options):
    is_labeled = TOKENS[i, 0] > 0
    return F.cross_entropy(out[is_labeled].tanh(), LABELS[i][is_labeled], **options)


def plain(out, i, **options):
    return F.cross_entropy(out, LABELS[i], **options)


def masked(out, i):
    return ((out - TARGETS[i]).square() * MASK[i]).sum() / MASK[i].sum()


def rmse(out, i):
    return F.mse_loss(out, TARGETS[i]).sqrt()


def penalty():
    return X[:6].clone().requires_grad_().square()


def ragged(out, i):
    """Pad each sample to the length of the batch's longest one, and return the values and their mask."""
    lengths = LABELS[i] + 1
    return out[:, : lengths.max()], torch.arange(lengths.max()) < lengths[:, None]


def padded_to_the_longest(out, i):
    values, mask = ragged(out, i)
    return (values.square() * mask).sum() / mask.sum()


def contrastive_by_hand(out, i):
    return -(out @ TARGETS[i].T).log_softmax(1).diagonal().mean()


def masked_pairs(out, i):
    mask = LABELS[i, None] <= LABELS[i]
    return ((out @ out.T).square() * mask).sum() / mask.sum()


KNOWN = {
    "cross entropy": plain,
    "padding": padded,
    "class weights": weighted,
    "classes in the middle": lambda out, i: F.cross_entropy(out.view(-1, 3, 2), TOKENS[i], ignore_index=0),
    "smoothed padding": partial(padded, label_smoothing=0.1),
    "smoothed class weights": lambda out, i: F.cross_entropy(
        out, LABELS[i], CLASS_WEIGHTS + 1, label_smoothing=0.1
    ),
    "probabilities": lambda out, i: F.cross_entropy(out, TARGETS[i]),
    "a divergence": lambda out, i: F.kl_div(out.log_softmax(1), TARGETS[i], reduction="batchmean"),
    "a squeezed output": lambda out, i: F.mse_loss(out[:, :1].squeeze(), TARGETS[i, :1].squeeze()),
    "two heads with one mask": lambda out, i: padded(out, i) + 0.3 * padded(out.tanh(), i),
    "a constant": lambda out, i: -(2 * weighted(out, i)).mean() / 3,
    "selected values": lambda out, i: F.huber_loss(out[MASK[i]], TARGETS[i][MASK[i]]),
    "a mask": masked,
    "a mask of any length": padded_to_the_longest,
    "a sum over tokens": lambda out, i: padded(out, i, reduction="none").sum() / (TOKENS[i] != 0).sum(),
    "a sum over a count": lambda out, i: padded(out, i, reduction="sum") / (TOKENS[i] != 0).sum(),
    "a flat mask": lambda out, i: -(out.flatten().tanh() * MASK[i].flatten()).sum() / MASK[i].sum(),
    "a selected mean": lambda out, i: 1 - out.tanh()[MASK[i]].mean(),
    "errors of selected rows": lambda out, i: out[LABELS[i] > 1].square().sum(1).sqrt().mean(),
    "a focal loss of selected rows": lambda out, i: focal(selected_labels(out, i, reduction="none")).mean(),
    "two masked means with one count": lambda out, i: masked(out, i) + masked(out.abs(), i) / 2,
    "a sum": partial(weighted, reduction="sum"),
    "a summed bce": lambda out, i: F.binary_cross_entropy_with_logits(out, TARGETS[i], reduction="sum"),
    "a summed l1": lambda out, i: F.l1_loss(out, TARGETS[i], reduction="sum"),
    "summed probabilities": lambda out, i: F.cross_entropy(out, TARGETS[i], reduction="sum"),
    "a summed vector": lambda out, i: -out.log_softmax(1).gather(1, LABELS[i, None]).squeeze(1).sum(),
    "a masked sum": lambda out, i: (MASK[i] * out.square()).sum(),
    "a sum of means of samples": lambda out, i: out.square().mean(-1).sum(),
    "a VAE": lambda out, i: F.mse_loss(out, TARGETS[i], reduction="sum") - 0.5 * (1 + out - out.exp()).sum(),
    "a sum over a constant": lambda out, i: out.square().sum() / BATCH,
    "a sum over len": lambda out, i: weighted(out, i, reduction="sum") / len(i),
    "a scaled sum over len": lambda out, i: out.square().sum() * (3 / len(i)),
    "a mean and a sum over len": lambda out, i: plain(out, i) + out.square().sum() / len(i),
    "plain means": lambda out, i: torch.stack([plain(out, i), 0.3 * out.abs().mean()]).mean(),
}
UNKNOWN = {
    "RMSE": rmse,
    "Dice": lambda out, i: 1 - 2 * (out.sigmoid() * MASK[i]).sum() / (out.sigmoid().sum() + MASK[i].sum()),
    "a summed penalty": lambda out, i: plain(out, i) + penalty().sum(),
    "a mean penalty": lambda out, i: plain(out, i) + penalty().mean(),
    "class weights and a term": lambda out, i: weighted(out, i) + out.square().mean(),
    "a selection and a term": lambda out, i: out[MASK[i]].abs().mean() + out.square().mean(),
    "a mean and a sum": lambda out, i: plain(out, i) + 0.1 * out.exp().sum(),
    "a mean times len": lambda out, i: plain(out, i) * len(i),
    "a sum of values over len": lambda out, i: (out.square() / len(i) + out.abs() / len(i)).sum(),
    "normalized weights": lambda out, i: (out.square().sum(1) * TARGETS[i, 0].softmax(0)).sum(),
    "a normalized mask": lambda out, i: (out.square() * TARGETS[i] / TARGETS[i].mean()).mean(),
    "a count plus one": lambda out, i: (out.square() * MASK[i]).sum() / (MASK[i].sum() + 1),
    "a count as a number": lambda out, i: (out.square() * TARGETS[i]).sum() / TARGETS[i].sum().item(),
    "a mean that includes padding": lambda out, i: ragged(out, i)[0].square().mean(),
    "a sum over classes": lambda out, i: (out.square().mean(0) * CLASS_WEIGHTS).sum() / CLASS_WEIGHTS.sum(),
    "the largest values": lambda out, i: out.square().flatten().topk(2 * len(i)).values.mean(),
    "in-batch negatives": lambda out, i: F.cross_entropy(out @ TARGETS[i].T, torch.arange(len(i))),
    "in-batch negatives by hand": contrastive_by_hand,
    "masked pairs": masked_pairs,
    "hidden nodes": lambda out, i: checkpoint(partial(padded, i=i), out, use_reentrant=True),
    "a nested tensor": lambda out, i: rmse(
        torch.nested.as_nested_tensor(list(out), layout=torch.jagged).to_padded_tensor(0.0), i
    ),
}


def set_up():
    torch.manual_seed(0)
    model = nn.Linear(4, 6).double()
    optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.9, weight_decay=0.01)
    return model, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)


def weights_of(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def train(loss_of, *, size=None, is_plain=False, weighs=False, epochs=1, later_loss=None, **options):
    """Return the weights. Note each iteration's step, samples, number of working members and local sizes."""
    model, optimizer, scheduler = set_up()
    team = Team(model, optimizer, scheduler, **options)
    for step in team.batches(range(ROWS), BATCH, epochs, shuffle=False, micro_batch_size=size):
        sizes = []
        for i in step if size else [step]:
            sizes.append(len(i))
            loss = (later_loss if later_loss and team.step else loss_of)(model(X[i]), i)
            loss.backward() if is_plain else team.backward(loss, len(i) if weighs else None)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        note((team.step, sorted(team.global_indices), sum(map(bool, team.local_batch_sizes.values())), sizes))
    return weights_of(model)


def one_process(loss_of, *, size=BATCH, epochs=1, later_loss=None, batches=None):
    """Train without a team, accumulating the gradients of micro-batches of this size."""
    model, optimizer, scheduler = set_up()
    for step, batch in enumerate(batches or torch.arange(ROWS).split(BATCH) * epochs):
        for i in torch.as_tensor(batch).split(size):
            loss = (later_loss if later_loss and step else loss_of)(model(X[i]), i)
            (loss * len(i) / len(batch)).backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    return weights_of(model)


def assert_equal(members, expected):
    for member in members:
        assert member.error is None, member.log
        torch.testing.assert_close(member.value, expected, rtol=1e-9, atol=1e-9)


def working(member):
    return member.notes[-1][2]


def counted_batches(member):
    return [indices for _, indices, _, _ in member.notes if indices]


@pytest.mark.parametrize("name", KNOWN)
@pytest.mark.parametrize(("is_plain", "speeds"), [(False, [2, 1]), (True, [1, 1])])
def test_a_known_loss_is_split(scripted, name, is_plain, speeds):
    script = partial(train, KNOWN[name], is_plain=is_plain)
    members = scripted.run(partial(script, size=3), script, speeds=speeds)
    assert_equal(members, one_process(KNOWN[name]))
    assert working(members[0]) == 2
    assert "stay whole" not in members[0].log
    # One size cannot tell these two from a mean and from a sum, so the first attempt guesses wrong.
    assert len(members[0].notes) == 3 + (name in ("a sum over a constant", "a scaled sum over len"))


@pytest.mark.parametrize("name", UNKNOWN)
@pytest.mark.parametrize("is_plain", [False, True])
def test_an_unknown_loss_keeps_its_batches_whole(scripted, name, is_plain):
    members = scripted.run(*[partial(train, UNKNOWN[name], is_plain=is_plain)] * 3)
    assert_equal(members, one_process(UNKNOWN[name]))
    assert working(members[0]) == 1


@pytest.mark.integration
@pytest.mark.table("simulations", in_ci=["padding"])
@pytest.mark.parametrize("name", ["a VAE", "padding", "in-batch negatives"])
def test_a_dozen_members_with_one_sample_each_equal_one_process(scripted, name):
    loss_of = (KNOWN | UNKNOWN)[name]
    members = scripted.run(*[partial(train, loss_of)] * BATCH)
    assert_equal(members, one_process(loss_of))
    assert working(members[0]) == (BATCH if name in KNOWN else 1)


def random_loss(draw):
    """Combine per-sample values with reductions, masks, factors, penalties and nonlinear functions."""
    values = [
        lambda out, i: (out - TARGETS[i]).square(),
        lambda out, i: out.tanh() * TARGETS[i],
        lambda out, i: -out.log_softmax(1),
        lambda out, i: out.abs() / len(i),
    ]
    reductions = [
        lambda v, i: v.mean(),
        lambda v, i: v.sum(),
        lambda v, i: v.sum(1).mean(),
        lambda v, i: v.mean(0).square().sum(),
        lambda v, i: v.sum() / len(i),
        lambda v, i: v[TARGETS[i] > 0.2].mean(),
        lambda v, i: (v * MASK[i]).sum(),
        lambda v, i: (v * MASK[i]).sum() / MASK[i].sum(),
        lambda v, i: (v * MASK[i]).sum() / MASK[i].sum().clamp(min=1),
        lambda v, i: v.flatten().topk(len(i)).values.mean(),
        plain,
        padded,
        partial(plain, reduction="sum"),
    ]
    changes = [lambda term, i: term] * 6 + [
        lambda term, i: 0.5 * term,
        lambda term, i: term / 6,
        lambda term, i: term * len(i) / 20,
        lambda term, i: term / len(i),
        lambda term, i: term + penalty().mean(),
        lambda term, i: term.asinh(),
    ]
    terms = [
        [draw.choice(kind) for kind in (values, reductions, changes)] for _ in range(draw.choice([1, 1, 2]))
    ]
    return lambda out, i: sum(change(reduce(value(out, i), i), i) for value, reduce, change in terms)


@pytest.mark.table("simulations", in_ci=[str(seed) for seed in range(40)])
@pytest.mark.parametrize("seed", range(600))
def test_any_loss_ends_with_the_weights_of_one_process(scripted, seed):
    draw = random.Random(seed)
    first, later = random_loss(draw), draw.choice([None, None, random_loss(draw)])
    speeds = draw.choice([[1, 1], [1, 1, 1], [2, 1], [20, 30, 10], [11, 1]])
    script = partial(train, first, later_loss=later, is_plain=draw.random() < 0.3)
    assert_equal(scripted.run(*[script] * len(speeds), speeds=speeds), one_process(first, later_loss=later))


# ------------------------------------------------------------------------------------------ micro-batches
@pytest.mark.parametrize("name", ["a VAE", "a sum over len", "smoothed padding"])
def test_a_lone_member_recombines_its_equal_micro_batches(scripted, name):
    (member,) = scripted.run(partial(train, KNOWN[name], size=4))
    assert_equal([member], one_process(KNOWN[name]))
    assert [sizes for *_, sizes in member.notes][1:] == [[4, 4, 4]] * 2


@pytest.mark.parametrize("name", ["RMSE", "in-batch negatives", "class weights and a term"])
@pytest.mark.parametrize("sizes", [[4], [5, 5], [6, 4], [None, 4]], ids=str)
def test_an_unknown_loss_is_accumulated_in_the_smallest_micro_batches(scripted, name, sizes):
    members = scripted.run(*(partial(train, UNKNOWN[name], size=size) for size in sizes))
    smallest = min(filter(None, sizes))
    assert_equal(members, one_process(UNKNOWN[name], size=smallest))
    assert working(members[0]) == len(sizes)
    if len(sizes) > 1:
        assert members[0].log.count(f"the mean over its micro-batches of {smallest} samples") == 1


def note_gradients_with_diloco(loss_of):
    model, optimizer, _ = set_up()
    team = Team(model, optimizer, exchange=DiLoCo(model, every=4))
    for step in team.batches(range(ROWS), BATCH, shuffle=False, micro_batch_size=4):
        for i in step:
            team.backward(loss_of(model(X[i]), i))
        note((team.global_indices, model.weight.grad.clone(), team.loss))
        model.zero_grad()


@pytest.mark.parametrize(
    "name", ["class weights", "a sum over a constant", "class weights and a term", "RMSE"]
)
def test_diloco_recombines_or_accumulates_its_micro_batches(scripted, name):
    loss_of = (KNOWN | UNKNOWN)[name]
    (member,) = scripted.run(partial(note_gradients_with_diloco, loss_of))
    assert len(member.notes) == 3
    for indices, gradient, team_loss in member.notes:
        model, parts = set_up()[0], torch.tensor(indices).split(BATCH if name in KNOWN else 4)
        loss = sum(loss_of(model(X[i]), i) for i in parts) / len(parts)
        loss.backward()
        torch.testing.assert_close(gradient, model.weight.grad)
        assert team_loss == pytest.approx(loss.item())


def train_with_other_passes(kind):
    model, optimizer, scheduler = set_up()
    team = Team(model, optimizer, scheduler)
    for i in team.batches(range(ROWS), BATCH, shuffle=False):
        if kind == "no_sync":
            for part in (parts := i.split(2)):
                with nullcontext() if part is parts[-1] else team.no_sync():
                    plain(model(X[part]), part, reduction="sum").backward()
        else:
            values = (1 if kind == "ones" else 2) * plain(model(X[i]), i, reduction="none")
            values.backward(torch.full_like(values, 1 if kind == "ones" else 0.5))
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        note((0, [], sum(map(bool, team.local_batch_sizes.values()))))
    return weights_of(model)


@pytest.mark.parametrize(("kind", "members"), [("ones", 2), ("halves", 1), ("no_sync", 1)])
def test_a_sum_that_is_made_by_the_backward_passes(scripted, kind, members):
    team = scripted.run(*[partial(train_with_other_passes, kind)] * 2, speeds=[2, 1])
    assert_equal(team, one_process(partial(plain, reduction="sum")))
    assert working(team[0]) == members


# ------------------------------------------------------------------------------------ a step that is undone
def train_with_side_effects():
    """Scale, clip, evaluate and stop in every step. The loss becomes unknown in the last one."""
    model, optimizer, scheduler = set_up()
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=1)
    best = BestWeights(model)
    team = Team(model, optimizer, scheduler, scaler, best)
    for i in team.batches(range(ROWS), BATCH, steps=5, shuffle=False):
        team.backward((rmse if team.step else plain)(model(X[i]), i))
        scaler.unscale_(optimizer)
        assert nn.utils.clip_grad_norm_(model.parameters(), 1e9) > 0
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        scheduler.step()
        best.update(team.evaluate(range(ROWS), lambda i: torch.ones(())))
        note(team.step)
        if team.step == 1:
            team.stop()
    assert (scaler.get_scale(), best.evaluations_since) == (16, 1)
    return weights_of(model)


def test_nothing_remains_of_a_step_that_is_undone(scripted):
    members = scripted.run(*[train_with_side_effects] * 2)
    assert_equal(members, one_process(plain, later_loss=rmse, batches=torch.arange(24).split(BATCH)))
    assert members[0].notes == [0, 1, 1]


def test_a_member_that_misses_the_end_of_that_step_undoes_it_too(scripted):
    members = scripted.start(*[partial(train, plain, later_loss=rmse)] * 3)
    scripted.run_to(1)
    members[1].lose_next_result()
    scripted.finish()
    assert_equal(members, one_process(plain, later_loss=rmse))


@pytest.mark.parametrize("size", [None, 4])
@pytest.mark.parametrize("victim", [0, 1])
def test_batches_stay_whole_through_a_death_and_a_join(scripted, size, victim):
    script = partial(train, rmse, size=size, epochs=3)
    members = scripted.start(script, script, speeds=[2, 1])
    scripted.run_to(2)
    members.pop(victim).kill()
    scripted.run_to(4)
    members.append(scripted.join(script))
    scripted.finish()
    batches = counted_batches(members[0])
    assert not any(len(batch) % (size or BATCH) for batch in batches)
    assert_equal(members, one_process(rmse, size=size or BATCH, batches=batches))
    assert "undone" not in members[1].log


@pytest.mark.parametrize("weighs", [False, True])
def test_a_resumed_run_keeps_batches_whole_until_the_script_passes_a_weight(scripted, tmp_path, weighs):
    def start(**options):
        def run(name):
            saved = Checkpoint(tmp_path / name, steps=1)
            return train(UNKNOWN["a mean penalty"], epochs=2, checkpoint=saved, **options)

        return scripted.start(partial(run, "a"), partial(run, "b"))

    first = start()
    scripted.run_to(3)
    for member in first:
        member.kill()
    scripted.finish()
    members = start(weighs=weighs)
    scripted.finish()
    assert_equal(members, one_process(UNKNOWN["a mean penalty"], epochs=2))
    assert members[0].notes[0][0] > 0
    assert "undone" not in members[0].log
    assert working(members[0]) == 1 + weighs
    assert ("Only 1 of 2 members" in members[0].log) != weighs


def test_every_loss_is_unknown_if_torch_has_renamed_its_nodes(scripted, monkeypatch):
    assert losses.are_nodes_readable()
    monkeypatch.setattr(loss_terms._Value, "is_selected_by_mask", property(lambda value: value.node.renamed))
    monkeypatch.setattr(losses, "are_nodes_readable", losses.are_nodes_readable.__wrapped__)
    members = scripted.run(*[partial(train, plain)] * 2)
    assert_equal(members, one_process(plain))
    assert working(members[0]) == 1


def test_an_idle_member_computes_one_sample_and_the_reason_is_logged(scripted):
    fast, slow = scripted.run(*[partial(train, rmse, epochs=4)] * 2, speeds=[10, 1])
    assert [sizes for *_, sizes in fast.notes[1:]] == [[BATCH]] * 12
    assert [sizes for *_, sizes in slow.notes[1:]] == [[1]] * 12
    (line,) = [line for line in fast.log.splitlines() if "Only 1 of 2 members" in line]
    assert "team.backward(loss, weight=len(x)) splits them exactly" in line
    assert f"Shares of the samples: 100% on {fast}, 0% on {slow}." in fast.log + slow.log
