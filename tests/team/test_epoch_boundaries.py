"""Samplers and loader workers cross the end of an epoch as they do in a stock ``DataLoader``."""

from __future__ import annotations

import itertools
import os
import random
from contextlib import closing
from functools import partial

import numpy as np
import pytest
import torch
from support.team.loops import BATCH, ROWS, SAMPLES, STEPS_PER_EPOCH, Trainer, steps_of
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler

from frogzmq import ConfigError
from frogzmq.integrations.loaders import FirstItems
from frogzmq.team.data import orders
from frogzmq.team.data.base import BatchRequest
from frogzmq.team.data.sources import make_source

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")

EPOCHS = 8
EVERYTHING = [(0, SAMPLES)]


class Sized:
    def __len__(self):
        return SAMPLES


class InPlace(Sized):
    def __init__(self, rng, container=list):
        self.rng = rng
        self.parts = {"all": container(range(SAMPLES))}

    def __iter__(self):
        self.rng.shuffle(self.parts["all"])
        return iter(self.parts["all"])


class Permuting(Sized):
    def __init__(self):
        self.rng = torch.Generator().manual_seed(5)
        self.order = torch.arange(SAMPLES)

    def __iter__(self):
        self.order[:] = self.order[torch.randperm(SAMPLES, generator=self.rng)]
        return iter(self.order.tolist())


class Counting(Sized):
    def __iter__(self):
        self.passes = getattr(self, "passes", 0) + 1
        return iter(np.roll(range(SAMPLES), self.passes))


class Rotating(Sized):
    """Changes only from the third epoch on."""

    def __init__(self):
        self.order = list(range(SAMPLES))

    def set_epoch(self, epoch):
        if epoch >= 2:
            self.order.append(self.order.pop(0))

    def __iter__(self):
        return iter(self.order)


class Cycling(Sized):
    def __init__(self):
        self.indices = itertools.cycle(range(SAMPLES - 5))

    def __iter__(self):
        return itertools.islice(self.indices, SAMPLES)


SAMPLERS = {
    "random": lambda: InPlace(random.Random(5)),
    "default_rng": lambda: InPlace(np.random.default_rng(5), np.array),
    "RandomState": lambda: InPlace(np.random.RandomState(5)),
    "torch": Permuting,
    "counter": Counting,
    "set_epoch": Rotating,
    "iterator": Cycling,
}
REWINDABLE = [name for name in SAMPLERS if name != "iterator"]
OPTIONS = {
    "sampler": lambda sampler: {"sampler": sampler},
    "batch sampler": lambda sampler: {"batch_sampler": BatchSampler(sampler, BATCH, False)},
    "cut": lambda sampler: {"batch_sampler": FirstItems(BatchSampler(sampler, BATCH, False), SAMPLES)},
}


def stock_orders(sampler):
    loader = DataLoader(range(SAMPLES), SAMPLES, sampler=sampler)
    drawn = []
    for epoch in range(EPOCHS):
        if hasattr(sampler, "set_epoch"):
            sampler.set_epoch(epoch)
        drawn += [batch.tolist() for batch in loader]
    return drawn


@pytest.fixture
def small_cache(monkeypatch):
    monkeypatch.setattr(orders, "_CACHED_INDICES", 0)


@pytest.mark.parametrize("options", ["sampler", "batch sampler"])
@pytest.mark.parametrize("name", REWINDABLE)
def test_epochs_in_any_sequence_equal_a_stock_loaders(small_cache, name, options):
    expected = stock_orders(SAMPLERS[name]())
    source = make_source(ROWS, 0, False, OPTIONS[options](SAMPLERS[name]()))
    source.add_to_seed(1)
    source.add_to_seed(2)
    for epoch in [4, 0, 5, 6, 1, 7, 2, 3, 0, 7]:
        assert source.indices(epoch, EVERYTHING) == expected[epoch]
        assert len(source._order._cache) <= 3


def test_a_sampler_is_found_inside_the_wrappers_of_an_integration():
    source = make_source(ROWS, 0, False, OPTIONS["cut"](Counting()))
    source.add_to_seed(1)
    assert source.indices(3, EVERYTHING) == stock_orders(Counting())[3]


@pytest.mark.parametrize("is_closed", [True, False])
@pytest.mark.parametrize("name", REWINDABLE)
def test_a_second_loop_gets_the_same_orders(name, is_closed):
    sampler = SAMPLERS[name]()
    first = make_source(ROWS, 0, False, {"sampler": sampler})
    expected = first.indices(3, EVERYTHING)
    if is_closed:
        first.close()
    second = make_source(ROWS, 0, False, {"sampler": sampler})
    first.close()
    assert second.indices(3, EVERYTHING) == expected


def test_going_back_keeps_what_the_script_has_assigned():
    sampler = InPlace(random.Random(5))
    sampler.difficulty = 1
    source = make_source(ROWS, 0, False, {"sampler": sampler})
    sampler.difficulty = 2
    source.add_to_seed(1)
    assert (sampler.difficulty, sampler.parts) == (2, {"all": list(range(SAMPLES))})


def test_a_sampler_with_a_lasting_iterator_refuses_to_go_far_back(small_cache):
    source = make_source(ROWS, 0, False, {"sampler": Cycling()})
    source.add_to_seed(1)
    assert source.indices(6, EVERYTHING) == stock_orders(Cycling())[6]
    with pytest.raises(ConfigError, match="create the iterator in __iter__"):
        source.indices(2, EVERYTHING)


@pytest.mark.parametrize("make", [partial(RandomSampler, ROWS), partial(DistributedSampler, ROWS, 1, 0)])
def test_a_stateless_sampler_skips_the_earlier_epochs(monkeypatch, make):
    sampler, draws = make(), []
    iterate = type(sampler).__iter__
    monkeypatch.setattr(type(sampler), "__iter__", lambda self: draws.append(1) or iterate(self))
    source = make_source(ROWS, 0, False, OPTIONS["batch sampler"](sampler))
    for epoch in (1000, 0, 1001, 0):
        source.batch_ends(epoch)
    assert len(draws) == 3


def train(make_sampler, seed, checkpoint=None, exchange="exact"):
    trainer = Trainer(exchange, checkpoint=checkpoint)
    torch.manual_seed(seed)
    for batch in trainer.team.batches(ROWS, global_batch_size=BATCH, epochs=EPOCHS, sampler=make_sampler()):
        trainer.train_on(batch)


def epochs_of(*members):
    counted = {step.number: step.counted for step in steps_of(*members) if step.counted}
    return [sorted(counted[number]) for number in sorted(counted)]


def in_batches(epochs):
    return [sorted(order[start : start + BATCH]) for order in epochs for start in range(0, SAMPLES, BATCH)]


@pytest.mark.parametrize("name", ["random", "counter", "iterator"])
def test_a_join_and_a_resume_keep_the_stock_order(scripted, tmp_path, name):
    script = partial(train, SAMPLERS[name], checkpoint=tmp_path)
    team = scripted.start(partial(script, 1))
    scripted.run_to(2 * STEPS_PER_EPOCH + 1)
    team.append(scripted.join(partial(train, SAMPLERS[name], 2)))
    scripted.run_to(4 * STEPS_PER_EPOCH + 1)
    scripted.request_stop()
    scripted.finish()
    team += scripted.run(partial(script, 3))
    assert all(steps_of(member) for member in team)
    assert epochs_of(*team) == in_batches(stock_orders(SAMPLERS[name]()))


def test_a_late_member_follows_shuffles_in_place_with_the_global_generator(scripted):
    def make_sampler():
        return InPlace(random)

    expected = epochs_of(*scripted.run(partial(train, make_sampler, 1)))
    team = scripted.start(partial(train, make_sampler, 1))
    scripted.run_to(2 * STEPS_PER_EPOCH + 1)
    team.append(scripted.join(partial(train, make_sampler, 2)))
    scripted.finish()
    assert epochs_of(*team) == expected


def test_the_members_of_diloco_keep_the_stock_order(scripted):
    team = scripted.run(*[partial(train, SAMPLERS["random"], 1, exchange="diloco")] * 2)
    trained = sorted(sorted(step.loaded) for step in steps_of(*team))
    assert trained == sorted(in_batches(stock_orders(SAMPLERS["random"]())))


# Workers


class Stage(Sized):
    """A dataset, a batch sampler's order and a collate_fn, all of which show what the script has set."""

    value = 0

    def __getitem__(self, index):
        return index, self.value

    def __iter__(self):
        return iter(np.roll(range(SAMPLES), self.value).tolist())

    def __call__(self, samples):
        return samples, self.value


def train_in_stages(persistent):
    trainer, stage, seen = Trainer(), Stage(), []
    options = {"collate_fn": stage, "num_workers": 2, "persistent_workers": persistent}
    sampler = BatchSampler(stage, BATCH, False)
    for step in trainer.team.batches(stage, epochs=3, batch_sampler=sampler, whole_batches=True, **options):
        for batch in step:
            seen.append(batch)
            trainer.team.backward(trainer.loss([row[None] for row in ROWS[0][:2]]))
        trainer.update()
        if trainer.team.is_epoch_end:
            stage.value += 1
    return seen


@pytest.mark.integration
@pytest.mark.parametrize("persistent", [False, True])
def test_changes_between_epochs_have_the_effect_that_they_have_in_a_stock_loader(scripted, persistent):
    stage, expected = Stage(), []
    loader = DataLoader(
        stage, BATCH, sampler=stage, collate_fn=stage, num_workers=2, persistent_workers=persistent
    )
    for _ in range(3):
        expected += loader
        stage.value += 1
    [member] = scripted.run(partial(train_in_stages, persistent))
    assert member.value == expected


@pytest.mark.integration
@pytest.mark.parametrize(("persistent", "starts"), [(False, 3), (True, 1)])
def test_workers_restart_only_for_a_new_epoch(persistent, starts):
    options = {"num_workers": 1, "persistent_workers": persistent, "collate_fn": lambda _: os.getpid()}
    plan = [BatchRequest(epoch, [(index, index + 1)], 0) for index, epoch in enumerate([0, 0, 2, 1, 2, 3])]
    with closing(make_source(ROWS, 0, True, options)) as source:
        pids = {source.load(plan[0], iter(plan[1:]))}
        assert source.in_flight() == (plan[1:3] if persistent else plan[1:2])
        pids |= {source.load(plan[index], iter(plan[index + 1 :])) for index in range(1, len(plan))}
    assert len(pids) == starts
