"""Samples that crash the member that loads them."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from support.team.loops import (
    BATCH,
    ROWS,
    SAMPLES,
    Trainer,
    check_equals_single_process,
    check_finished,
    global_batches,
    steps_of,
)
from support.team.members import crash

POISON = 12  # the first sample of a step, so that only rank 0 prefetches it, whatever the shares
REPORT = f"Sample {POISON} has twice failed to load"


class Poisoned:
    def __init__(self, fault):
        self.fault = fault

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        if index == POISON and self.fault == "exit":
            crash()
        if index == POISON and self.fault == "shape":
            return ROWS[index][:-1]
        if index == POISON:
            raise OSError("The image is truncated.")
        return ROWS[index]


def train(exchange, fault, workers=0, epochs=3, **options):
    trainer = Trainer(exchange, **options)
    for batch in trainer.team.batches(Poisoned(fault), BATCH, epochs, shuffle=False, num_workers=workers):
        trainer.train_on(batch)
    return trainer.result()


@pytest.mark.parametrize(
    ("exchange", "fault", "size"),
    [("exact", "raise", 2), ("exact", "exit", 3), ("exact", "shape", 2), ("quantized", "raise", 3)],
)
def test_a_sample_is_reported_and_skipped_after_its_second_crash(scripted, exchange, fault, size):
    check_skipped(scripted.run(*[partial(train, exchange, fault)] * size), exchange, fault, workers=0)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("fault", "workers", "size"), [("exit", 0, 3), ("raise", 1, 2), ("exit", 1, 2), ("shape", 1, 2)]
)
def test_the_peer_reports_the_samples_of_a_process_or_worker_that_crashed(members, fault, workers, size):
    team = members.start(*[partial(train, "exact", fault, workers)] * size)
    members.finish()
    check_skipped(team, "exact", fault, workers)


def check_skipped(team, exchange, fault, workers):
    survivors = [member for member in team if not member.error and member.value]
    # Without workers, testing the sample is the second crash, unless it only raises an exception.
    assert len(survivors) == len(team) - (2 if (fault, workers) == ("exit", 0) else 1)
    assert all(REPORT in member.log for member in survivors)
    steps = global_batches(*survivors)
    check_equals_single_process(check_finished(*survivors), steps, exchange)
    for epoch in range(3):
        counted = [index for step in steps if step.epoch == epoch for index in step.counted]
        assert sorted(counted) == [index for index in range(SAMPLES) if index != POISON]


@pytest.mark.parametrize(("fault", "size"), [("raise", 2), ("exit", 3)])
def test_diloco_skips_the_sample(scripted, fault, size):
    # A member that has not yet heard of the first crash can run into the sample in another epoch.
    team = scripted.run(*[partial(train, "diloco", fault, epochs=1)] * size)
    (survivor,) = [member for member in team if not member.error and member.value]
    assert REPORT in survivor.log
    assert {index for step in steps_of(*team) for index in step.counted} == set(range(SAMPLES)) - {POISON}


@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_the_checkpoint_remembers_the_sample(scripted, tmp_path, exchange):
    script = partial(train, exchange, "raise", checkpoint=tmp_path / "run", resume="always")
    first = scripted.run(*[partial(script, epochs=1)] * 2)
    assert [member.error for member in first].count("OSError: The image is truncated.") == 1
    (resumed,) = scripted.run(partial(script, epochs=2))
    check_finished(resumed)
    assert [index for step in steps_of(resumed) for index in step.skipped] == [POISON]


def train_without_padding():
    trainer = Trainer()
    for batch in trainer.team.batches([torch.zeros(index + 1) for index in range(SAMPLES)], BATCH):
        trainer.train_on(batch)


def test_no_sample_is_blamed_if_the_collate_function_does_not_pad(scripted):
    team = scripted.run(train_without_padding, train_without_padding)
    for member in team:
        assert "stack expects each tensor to be equal size" in member.error
        assert "has twice failed" not in member.log


class Share:
    """A dataset on storage that can fail altogether."""

    is_broken = False

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        if self.is_broken:
            raise OSError("Stale file handle")
        return ROWS[index]


def train_on_share(breaks_with):
    """The storage fails after a step that has ``breaks_with`` members."""
    trainer = Trainer()
    share = Share()
    for batch in trainer.team.batches(share, BATCH, 2):
        trainer.train_on(batch)
        share.is_broken = len(trainer.team.local_batch_sizes) == breaks_with
    return trainer.result()


def test_machines_with_broken_storage_blame_no_sample(scripted):
    *broken, healthy = scripted.run(*(partial(train_on_share, size) for size in (3, 2, None)))
    assert all("Stale file handle" in member.error for member in broken)
    check_finished(healthy)
    assert sorted(i for step in global_batches(healthy) for i in step.counted) == sorted(
        [*range(SAMPLES)] * 2
    )
    assert not any("has twice failed" in member.log for member in scripted.all)
