"""The length of ``Team.batches``, samplers, ``set_epoch`` in workers, and the leader after the loop."""

from __future__ import annotations

import sys
from functools import partial

import pytest
import torch
from support.team.loops import (
    BATCH,
    EXCHANGES,
    ROWS,
    SAMPLES,
    Stream,
    Trainer,
    check_equals_single_process,
    check_finished,
    global_batches,
    steps_of,
)
from support.team.members import crash
from torch.utils.data import WeightedRandomSampler


class WithEpoch:
    epoch = -1

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return *ROWS[index], self.epoch


def train_on_even_samples(exchange, seed, **loader):
    trainer = Trainer(exchange)
    team = trainer.team
    torch.manual_seed(seed)
    sampler = WeightedRandomSampler([1, 0] * (SAMPLES // 2), 30)
    batches = team.batches(WithEpoch(), BATCH, 3, sampler=sampler, **loader)
    assert len(batches) == 9
    for batch in batches:
        assert batch[2].tolist() == team.indices
        assert set(batch[3].tolist()) == {team.epoch}
        trainer.train_on(batch)
    return trainer.result()


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_length_sampler_and_set_epoch(scripted, exchange):
    check_even_samples(
        scripted.run(*(partial(train_on_even_samples, exchange, seed) for seed in (1, 2))), exchange
    )


@pytest.mark.integration
@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_sampler_and_set_epoch_with_persistent_workers(members, exchange):
    script = partial(train_on_even_samples, exchange, num_workers=1, persistent_workers=True)
    team = members.start(partial(script, 1), partial(script, 2))
    members.finish()
    check_even_samples(team, exchange)


def check_even_samples(team, exchange):
    result = check_finished(*team)
    steps = steps_of(*team) if exchange == "diloco" else global_batches(*team)
    assert result.step == len(steps) == 9
    epochs = [sorted(i for step in steps if step.epoch == epoch for i in step.counted) for epoch in range(3)]
    assert all(len(indices) == 30 and not any(index % 2 for index in indices) for indices in epochs)
    assert epochs[0] != epochs[1]
    if exchange != "diloco":
        check_equals_single_process(result, steps, exchange)


def lose_the_leader():
    trainer = Trainer()
    team = trainer.team
    for batch in team.batches(ROWS, BATCH):
        trainer.train_on(batch)
        if team.is_epoch_end and team.is_leader and len(team.local_batch_sizes) == 3:
            crash()
    return trainer.result()


def test_there_is_one_leader_even_if_it_is_lost_in_the_last_step(scripted):
    team = scripted.run(*[lose_the_leader] * 3)
    survivors = [member for member in team if member.value]
    assert len(survivors) == 2
    check_finished(*survivors)


def test_an_endless_run_has_no_length(in_process):
    batches = Trainer().team.batches(ROWS, BATCH, sys.maxsize)
    with pytest.raises(TypeError, match="number of steps is unknown"):  # progress bars catch only this
        len(batches)


def test_batches_are_true_without_a_length_and_pass_on_a_thrown_error(in_process):
    batches = Trainer().team.batches(Stream(), BATCH, 1, micro_batch_size=4)
    with pytest.raises(TypeError, match="number of steps is unknown"):
        len(batches)
    assert batches
    assert next(batches)
    with pytest.raises(KeyError, match="thrown"):
        batches.throw(KeyError("thrown"))
    assert next(batches, None) is None


def lineages_by_step():
    trainer = Trainer()
    lineages = []
    for batch in trainer.team.batches(ROWS, BATCH, 1):
        trainer.train_on(batch)
        lineages.append(trainer.team.lineage)
    return lineages


def test_each_step_has_a_new_lineage_that_all_members_share(scripted):
    a, b = scripted.run(lineages_by_step, lineages_by_step)
    assert a.value == b.value
    assert len(set(a.value)) == SAMPLES // BATCH
