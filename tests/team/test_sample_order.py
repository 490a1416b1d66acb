"""The default order of samples follows the seed of the run, on all of its members."""

from __future__ import annotations

import random
from functools import partial

import pytest
import torch
from support.team.loops import BATCH, ROWS, SAMPLES, STEPS_PER_EPOCH, Trainer, steps_of
from torch.utils.data import BatchSampler, IterableDataset, RandomSampler

EPOCHS = 6


class ShuffledStream(IterableDataset):
    def __iter__(self):
        return iter(random.sample(ROWS, SAMPLES))


SOURCES = {
    "shuffle": lambda: {"dataset": ROWS, "global_batch_size": BATCH},
    "sampler": lambda: {"dataset": ROWS, "global_batch_size": BATCH, "sampler": RandomSampler(ROWS)},
    "batch sampler": lambda: {
        "dataset": ROWS,
        "batch_sampler": BatchSampler(RandomSampler(ROWS), BATCH // 3, False),
        "whole_batches": True,
        "accumulation_steps": 3,
    },
    "stream": lambda: {"dataset": ShuffledStream(), "global_batch_size": BATCH},
}


def train(source, run_seed, exchange="exact", epochs=EPOCHS, checkpoint=None, **options):
    trainer = Trainer(exchange, checkpoint=checkpoint)
    torch.manual_seed(run_seed)
    for item in trainer.team.batches(**SOURCES[source](), epochs=epochs, **options):
        for batch in item if source == "batch sampler" else [item]:
            trainer.team.backward(trainer.loss(batch))
            trainer.note_step(batch)
        trainer.update()


def batches_of(*members):
    """Return the samples that these members have loaded, for each step."""
    batches = {}
    for step in steps_of(*members):
        if step.size:
            batches.setdefault(step.number, set()).update(step.loaded)
    return batches


@pytest.mark.parametrize("source", SOURCES)
def test_the_default_equals_passing_the_runs_seed(scripted, source):
    def order(run_seed, **options):
        return batches_of(*scripted.run(partial(train, source, run_seed, epochs=2, **options)))

    assert order(1) == order(2, seed=1) != order(2)


@pytest.mark.parametrize("source", SOURCES)
def test_members_with_other_seeds_take_the_order_of_the_first(scripted, source):
    expected = batches_of(*scripted.run(partial(train, source, 1)))
    team = scripted.start(*(partial(train, source, seed) for seed in (1, 2)))
    scripted.run_to(STEPS_PER_EPOCH + 1)
    team.append(scripted.join(partial(train, source, 3)))
    scripted.finish()
    assert all(batches_of(member) for member in team)
    assert batches_of(*team) == expected


@pytest.mark.parametrize("source", ["shuffle", "sampler"])
def test_so_do_the_members_of_diloco(scripted, source):
    def trained(*members):
        return sorted((step.epoch, sorted(step.loaded)) for step in steps_of(*members))

    script = partial(train, source, exchange="diloco", epochs=12)
    expected = trained(*scripted.run(partial(script, 1)))
    team = scripted.start(partial(script, 1), partial(script, 2))
    scripted.run_to(3)
    team.append(scripted.join(partial(script, 3)))
    scripted.finish()
    assert all(member.notes for member in team)
    assert trained(*team) == expected


@pytest.mark.parametrize("source", SOURCES)
def test_a_resumed_run_keeps_its_order(scripted, tmp_path, source):
    expected = batches_of(*scripted.run(partial(train, source, 1, epochs=2)))
    [first] = scripted.start(partial(train, source, 1, epochs=2, checkpoint=tmp_path))
    scripted.run_to(1)
    scripted.request_stop()
    scripted.finish()
    [second] = scripted.run(partial(train, source, 2, epochs=2, checkpoint=tmp_path))
    assert min(batches_of(second)) == 2
    assert batches_of(first, second) == expected
