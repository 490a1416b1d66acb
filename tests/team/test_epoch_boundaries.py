"""Samplers and loader workers cross the end of an epoch as they do in a stock ``DataLoader``."""

from __future__ import annotations

import os
import random
from contextlib import closing
from functools import partial
from itertools import count, islice

import numpy as np
import pytest
import torch
from support.team.loops import BATCH, ROWS, SAMPLES, STEPS_PER_EPOCH, Trainer, steps_of
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler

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
    """Cannot be copied."""

    def __init__(self):
        self.indices = (number % (SAMPLES - 5) for number in count())

    def __iter__(self):
        return islice(self.indices, SAMPLES)


SAMPLERS = {
    "random": lambda: InPlace(random.Random(5)),
    "default_rng": lambda: InPlace(np.random.default_rng(5), np.array),
    "RandomState": lambda: InPlace(np.random.RandomState(5)),
    "torch": Permuting,
    "counter": Counting,
    "set_epoch": Rotating,
    "iterator": Cycling,
}
COPYABLE = [name for name in SAMPLERS if name != "iterator"]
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


def started(options, order_seed=1):
    """Return a source after the calls that precede a loop's first step."""
    source = make_source(ROWS, 0, False, options)
    source.batch_ends(0)
    if order_seed:
        source.add_to_seed(order_seed)
    return source


@pytest.mark.parametrize("order_seed", [0, 1])
@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("name", COPYABLE)
def test_a_late_start_and_a_short_rollback_equal_a_stock_loader(small_cache, name, options, order_seed):
    expected = stock_orders(SAMPLERS[name]())
    source = started(OPTIONS[options](SAMPLERS[name]()), order_seed)
    for epoch in [4, 0, 3, 5, 4, 7, 0, 6]:
        assert source.indices(epoch, EVERYTHING) == expected[epoch]
        assert len(source._order._cache) <= 3


@pytest.mark.parametrize("order_seed", [0, 1])
@pytest.mark.parametrize("options", OPTIONS)
def test_the_scripts_sampler_is_drawn_once_in_each_epoch(options, order_seed):
    sampler = Counting()
    source = started(OPTIONS[options](sampler), order_seed)
    for epoch in range(3):
        assert getattr(sampler, "passes", 0) == epoch
        source.indices(epoch, EVERYTHING)


@pytest.mark.parametrize(
    ("options", "order_seed", "extra_draws"),
    [("sampler", 0, 0), ("sampler", 1, 0), ("batch sampler", 0, 0), ("batch sampler", 1, 1)],
)
def test_a_sampler_that_cannot_be_copied_is_the_same_on_a_late_member(options, order_seed, extra_draws):
    early, late = (started(OPTIONS[options](Cycling()), order_seed) for _ in range(2))
    expected = stock_orders(Cycling())[extra_draws:][:4]
    assert [early.indices(epoch, EVERYTHING) for epoch in range(4)] == expected
    assert late.indices(3, EVERYTHING) == expected[3]


def test_a_copy_shares_the_dataset_and_the_global_generators():
    sampler = InPlace(random)
    sampler.dataset, sampler.shuffle, sampler.generator = ROWS, random.shuffle, torch.default_generator
    copied = orders.copy_sampler(sampler, ROWS)
    assert vars(copied) == vars(sampler)
    assert copied.parts is not sampler.parts


def test_a_subclass_of_list_is_not_advanced_by_copying():
    class Listed(Counting, list):
        pass

    assert started({"sampler": Listed()}).indices(0, EVERYTHING) == stock_orders(Listed())[0]


@pytest.mark.parametrize(("make", "is_same"), [(Counting, False), (lambda: list(range(SAMPLES)), True)])
def test_after_a_long_rollback_the_digest_shows_whether_the_order_is_the_same(small_cache, make, is_same):
    source = started({"sampler": make()})
    digests = [source.order_digest(epoch) for epoch in range(EPOCHS)]
    assert (source.order_digest(2) == digests[2]) is is_same


@pytest.mark.ecosystem
def test_accelerates_placeholder_batch_does_not_advance_a_batch_sampler():
    pytest.importorskip("accelerate")
    from frogzmq.integrations.accelerate.batches import first_batch

    loader = DataLoader(range(SAMPLES), **OPTIONS["cut"](Counting()))
    assert first_batch(loader).tolist() == next(iter(loader)).tolist()


@pytest.mark.parametrize("options", ["batch sampler", "cut"])
@pytest.mark.parametrize("make", [partial(RandomSampler, ROWS), partial(DistributedSampler, ROWS, 1, 0)])
def test_a_stateless_sampler_skips_the_earlier_epochs(monkeypatch, make, options):
    sampler, draws = make(), []
    iterate = type(sampler).__iter__
    monkeypatch.setattr(type(sampler), "__iter__", lambda self: draws.append(1) or iterate(self))
    source = make_source(ROWS, 0, False, OPTIONS[options](sampler))
    for epoch in (1000, 0, 1001, 0):
        source.order_digest(epoch)
    assert len(draws) == 3


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("sampler", [RandomSampler(ROWS), RandomSampler(ROWS, num_samples=101)])
def test_a_plain_batch_sampler_has_the_order_that_iterating_over_it_gives(sampler, drop_last):
    subclass = type("BatchSampler", (BatchSampler,), {})
    plain, iterated = (
        make_source(ROWS, 5, False, {"batch_sampler": kind(sampler, 7, drop_last)})
        for kind in (BatchSampler, subclass)
    )
    assert (plain.length, plain.description) == (iterated.length, iterated.description)
    for epoch in (0, 1):
        assert plain.batch_ends(epoch).tolist() == iterated.batch_ends(epoch).tolist()
        assert plain.indices(epoch, [(0, plain.length)]) == iterated.indices(epoch, [(0, plain.length)])
        assert plain.order_digest(epoch) == iterated.order_digest(epoch)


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
