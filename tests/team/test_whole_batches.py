"""``whole_batches=True``: members compute a single process's micro-batches, or nothing at all."""

from __future__ import annotations

import random
from collections import Counter
from functools import partial
from typing import NamedTuple

import pytest
import torch
from support.team.loops import ROWS, SAMPLES, Learner, Stream, Trainer, check_finished
from support.team.members import note
from support.team.scripted import hold
from torch import nn
from torch.utils.data import BatchSampler, RandomSampler, TensorDataset, default_collate

import frogzmq
from frogzmq import ConfigError
from frogzmq.team.data.orders import BatchSamplerOrder
from frogzmq.team.division import Division

pytestmark = [pytest.mark.torch, pytest.mark.integration]

MICRO = 4
STOCK = [list(range(start, start + MICRO)) for start in range(0, SAMPLES, MICRO)]
DEFAULTS = {"global_batch_size": 12, "micro_batch_size": MICRO, "whole_batches": True, "shuffle": False}
NO_SIZES = {"global_batch_size": None, "micro_batch_size": None}


class Step(NamedTuple):
    number: int
    epoch: int
    computed: list[list[int]]
    counted: list[int]


def coupled_loss(learner, batch):
    """A loss in which each sample's term depends on the others in its batch."""
    errors = learner.model(batch[0]).squeeze(1) - batch[1]
    return errors.square().logsumexp(0)


def train(dataset=ROWS, dropout=0.0, norm=False, holds_at=None, team=None, weighs=False, **options):
    trainer = Trainer(norm=norm, **team or {})
    trainer.model[2] = nn.Sequential(nn.Tanh(), nn.Dropout(dropout))
    for step in trainer.team.batches(dataset, **{"epochs": 3} | DEFAULTS | options):
        computed = []
        for batch in step:
            if trainer.team.step == holds_at:
                hold()
            computed.append(batch[2].tolist())
            trainer.team.backward(coupled_loss(trainer, batch), len(batch[2]) if weighs else None)
        trainer.update()
        note(Step(trainer.team.step, trainer.team.epoch, computed, trainer.team.global_indices))
    return trainer.result()


def counted_batches(*members):
    """Return the micro-batches that counted, by step."""
    steps = {}
    for step in (step for member in members for step in member.notes):
        batches = steps.setdefault((step.number, step.epoch), [])
        batches += [each for each in step.computed if set(each) <= set(step.counted)]
    return dict(sorted(steps.items()))


def single_process(steps, norm=False):
    learner = Learner(norm)
    for batches in steps:
        for indices in batches:
            loss = coupled_loss(learner, default_collate([ROWS[index] for index in indices]))
            (loss * len(indices) / sum(map(len, batches))).backward()
        learner.update()
    return learner.state()


def worked_in(member):
    return [step.number for step in member.notes if step.computed]


@pytest.mark.parametrize("dataset", [ROWS[:46], Stream()], ids=["short last batch", "stream"])
def test_a_loss_that_couples_samples_equals_a_single_process(scripted, dataset):
    fast, slow = scripted.run(*[partial(train, dataset)] * 2, speeds=[2, 1])
    batches = [[index for index in batch if dataset != ROWS[:46] or index < 46] for batch in STOCK]
    steps = [batches[start : start + 3] for start in range(0, len(batches), 3)] * 3
    assert check_finished(fast, slow).state == pytest.approx(single_process(steps), abs=1e-9)
    assert [len(member.notes[-2].computed) for member in (fast, slow)] == [2, 1]


def test_batch_norm_sees_whole_batches_and_its_statistics_are_explained(scripted):
    a, b = scripted.run(*[partial(train, norm=True)] * 2)
    expected = single_process(counted_batches(a, b).values(), norm=True)
    assert check_finished(a, b).state[:30] == pytest.approx(expected[:30], abs=1e-9)  # the first layer
    assert a.log.count("running statistics of BatchNorm") == 1


def test_dropout_gives_the_same_result_on_one_member_and_on_three(scripted):
    script = partial(train, dropout=0.1, shuffle=True)
    (alone,) = scripted.run(script)
    team = scripted.run(script, script, script)
    (without,) = scripted.run(partial(train, shuffle=True))
    assert all(map(worked_in, team))
    assert check_finished(*team).state == pytest.approx(alone.value.state, abs=1e-9)
    assert alone.value.state != pytest.approx(without.value.state, abs=1e-4)


def test_after_a_kill_and_a_join_every_stock_batch_counts_once(scripted):
    a, b, killed = scripted.start(train, train, train)
    scripted.run_to(2)
    killed.kill()
    scripted.run_to(6)
    late = scripted.join(train)
    scripted.finish()
    steps = counted_batches(a, b, killed, late)
    used = Counter((epoch, tuple(batch)) for (_, epoch), batches in steps.items() for batch in batches)
    assert used == {(epoch, tuple(batch)): 1 for epoch in range(3) for batch in STOCK}
    assert [len(batches) for batches in steps.values()][:5] == [3, 3, 2, 3, 1]
    assert worked_in(late)
    assert check_finished(a, b, late).state == pytest.approx(single_process(steps.values()), abs=1e-9)


def test_a_step_can_have_more_micro_batches_than_a_heartbeat_has_ranges(scripted):
    def script():
        trainer = Trainer()
        for step in trainer.team.batches(ROWS * 44, 2100, steps=1, micro_batch_size=1, whole_batches=True):
            note(len(step.loop.loaded))
            for batch in step:
                trainer.team.backward(trainer.loss(batch))
            trainer.update()
        return trainer.result()

    a, b = scripted.run(script, script)
    check_finished(a, b)
    assert a.notes == b.notes == [32]


def test_a_very_slow_member_computes_nothing_once_it_has_been_measured(scripted):
    fast, slow = scripted.run(train, train, speeds=[100, 1])
    assert worked_in(slow) == [0, 1]
    assert [step.counted for step in slow.notes] == [step.counted for step in fast.notes]
    check_finished(fast, slow)


def test_an_idle_member_takes_the_whole_step_if_the_working_one_dies(scripted):
    fast, slow = scripted.start(partial(train, holds_at=5), train, speeds=[100, 1])
    scripted.run_until(lambda: fast.is_held)
    fast.kill()
    scripted.finish()
    assert worked_in(slow) == [0, 1, *range(5, 12)]
    assert slow.value.state == pytest.approx(single_process([STOCK[n : n + 3] for n in (0, 3, 6, 9)] * 3))


def test_an_idle_member_that_misses_a_result_fetches_it(scripted):
    fast, slow = scripted.start(train, train, speeds=[100, 1])
    scripted.run_to(4)
    slow.lose_next_result()
    scripted.finish()
    assert [step.number for step in slow.notes] == list(range(12))
    check_finished(fast, slow)


def train_with_scaler():
    learner, scaler = Learner(), torch.amp.GradScaler("cpu")
    learner.model.float()
    team = frogzmq.Team(learner.model, learner.optimizer, learner.scheduler, scaler=scaler)
    for step in team.batches(
        [(x.float(), y.float()) for x, y, _ in ROWS], 4, 1, micro_batch_size=4, whole_batches=True
    ):
        for batch in step:
            team.backward(learner.loss(batch))
        note(len(step))
        scaler.step(learner.optimizer)
        scaler.update()
        learner.optimizer.zero_grad()
    return learner.state()


def test_a_scaler_works_on_a_member_whose_first_step_is_idle(scripted):
    team = scripted.run(*[train_with_scaler] * 3)
    assert sorted(member.notes[0] for member in team) == [0, 0, 1]
    assert team[0].value == team[1].value == team[2].value
    assert team[0].log.count("Only 1 of 3 members can work at a time, because a step has 1 whole batch.") == 1


def train_without_micro_batches():
    trainer = Trainer()
    for batch in trainer.team.batches(ROWS, MICRO, whole_batches=True, shuffle=False):
        note(batch[2].tolist())
        trainer.team.backward(coupled_loss(trainer, batch))
        trainer.update()
    return trainer.result()


def test_a_loop_without_micro_batches_keeps_its_placeholder_and_names_the_slow_member(scripted, monkeypatch):
    monkeypatch.setattr("frogzmq.team.gradients.messages.ADVICE_AFTER_S", 0.0)
    fast, slow = scripted.run(*[train_without_micro_batches] * 2, speeds=[100, 1])
    assert fast.notes == slow.notes == STOCK
    assert check_finished(fast, slow).state == pytest.approx(single_process([[each] for each in STOCK]))
    assert fast.log.count(f"{slow} makes the steps 100.0 times as long") == 1


class Budget:
    """Batches whose samples' lengths add up to at most 12, so that epochs differ in their number."""

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        batch = []
        for index in random.Random(self.epoch).sample(range(SAMPLES), SAMPLES - self.epoch):
            if sum(each % 7 + 1 for each in [*batch, index]) > 12:
                yield batch
                batch = []
            batch.append(index)
        yield batch

    def of_epoch(self, epoch):
        self.set_epoch(epoch)
        return list(self)


def test_a_batch_sampler_defines_the_micro_batches(scripted):
    script = partial(train, batch_sampler=Budget(), accumulation_steps=3, **NO_SIZES)
    (a,) = scripted.start(script)
    scripted.run_to(9)
    b = scripted.join(script)
    scripted.finish()
    epochs = [Budget().of_epoch(epoch) for epoch in range(3)]
    steps = [batches[start : start + 3] for batches in epochs for start in range(0, len(batches), 3)]
    assert list(map(sorted, counted_batches(a, b).values())) == list(map(sorted, steps))
    assert worked_in(b)
    assert check_finished(a, b).state == pytest.approx(single_process(steps), abs=1e-9)


def test_a_packing_sampler_keeps_its_rows():
    batches = [[[4, 0], [3]], [[1], [5, 2]]]
    order = BatchSamplerOrder(batches, range(6), seed=0)
    assert [order.batch(0, [span]) for span in [(0, 3), (3, 6)]] == batches
    assert order.indices(0, [(0, 6)]) == [4, 0, 3, 1, 5, 2]
    assert order.digest(0) != BatchSamplerOrder([[[4], [0, 3]], [[1], [5, 2]]], range(6), seed=0).digest(0)


def test_the_sampler_inside_a_batch_sampler_is_seeded_alike_on_all_members(scripted):
    def script(seed):
        sampler = RandomSampler(ROWS, generator=torch.Generator().manual_seed(seed))
        return train(batch_sampler=BatchSampler(sampler, 5, False), accumulation_steps=2, **NO_SIZES)

    a, b = scripted.run(partial(script, 1), partial(script, 2))
    check_finished(a, b)
    assert len({tuple(sorted(step.counted)) for step in a.notes}) == 15


def test_members_with_other_micro_batches_are_refused(scripted):
    (first,) = scripted.start(train)
    scripted.run_to(2)
    other = scripted.join(partial(train, micro_batch_size=2))
    scripted.finish()
    assert "whole_batches is True, with 2 samples per micro-batch here, but True, with 4" in other.error
    check_finished(first)


def test_a_checkpoint_from_the_middle_of_a_batch_resumes(scripted, tmp_path):
    splitting = partial(train, whole_batches=False, weighs=True, steps=2, team={"checkpoint": tmp_path})
    a, b = scripted.start(splitting, partial(splitting, team=None))
    scripted.run_to(1)
    b.kill()
    scripted.finish(a)
    (resumed,) = scripted.run(partial(train, epochs=1, team={"checkpoint": tmp_path, "resume": "always"}))
    assert [batch for step in resumed.notes for batch in step.computed] == [[18, 19], *STOCK[5:]]


def test_diloco_keeps_batches_whole(scripted):
    (member,) = scripted.run(partial(train, ROWS[:30], epochs=1, team={"exchange": "diloco"}))
    assert [batch for step in member.notes for batch in step.computed] == [*STOCK[:7], [28, 29]]


def test_costs_balance_a_step_and_group_similar_samples(scripted):
    costs = torch.tensor([40, 1, 2, 20, 3, 4, 20, 5, 6, 1, 1, 1] * 4).numpy()
    script = partial(train, whole_batches=Division(allows_idle=True, costs=costs), weighs=True, epochs=1)
    a, b = scripted.run(script, script)
    assert sorted(a.notes[-1].counted) == list(range(36, 48))
    for member in (a, b):
        batches = [costs[batch].tolist() for batch in member.notes[-1].computed]
        assert sum(map(sum, batches)) == 52
        assert max(batches[0]) <= min(batches[1])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"whole_batches": "yes"}, "whole_batches='yes' is not allowed"),
        ({"micro_batch_size": 5}, "global_batch_size=12 must be a multiple of micro_batch_size=5"),
        ({"accumulation_steps": 2}, "accumulation_steps needs a batch_sampler"),
        ({"batch_sampler": STOCK, "whole_batches": False}, "batch_sampler needs whole_batches=True"),
        ({"batch_sampler": STOCK, "micro_batch_size": None}, "global_batch_size is not allowed with"),
        (NO_SIZES | {"batch_sampler": STOCK, "accumulation_steps": 0}, "accumulation_steps=0 is not allowed"),
        (NO_SIZES | {"batch_sampler": STOCK, "sampler": [0]}, "but not both"),
        (NO_SIZES | {"batch_sampler": []}, "yielded no batches in epoch 0"),
        (NO_SIZES | {"batch_sampler": [[0], []]}, "must yield non-empty lists of indices"),
        (NO_SIZES | {"batch_sampler": [0, 1]}, "must yield non-empty lists of indices"),
        (NO_SIZES | {"batch_sampler": [[0, 48]]}, "index 48, which is out of range"),
        (NO_SIZES | {"batch_sampler": iter(lambda: [0], None)}, "yielded too many batches"),
        (NO_SIZES | {"batch_sampler": STOCK, "team": {"exchange": "diloco"}}, "DiLoCo does not support"),
    ],
)
@pytest.mark.usefixtures("in_process")
def test_mistakes_are_explained(options, message):
    with pytest.raises(ConfigError, match=message):
        train(TensorDataset(torch.zeros(SAMPLES)), **options)
