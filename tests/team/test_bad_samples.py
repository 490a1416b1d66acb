"""Samples that crash the member that loads them."""

from __future__ import annotations

import os
from functools import partial

import pytest
import torch
from support.loops import (
    BATCH,
    ROWS,
    SAMPLES,
    Flags,
    Trainer,
    check_equals_single_process,
    check_finished,
    global_batches,
    steps_of,
)

pytestmark = pytest.mark.torch

POISON = 12  # the first sample of a step, so that only rank 0 prefetches it, whatever the shares
REPORT = f"Sample {POISON} has twice failed to load"


class Poisoned:
    def __init__(self, crash):
        self.crash = crash

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        if index == POISON and self.crash == "exit":
            os._exit(1)
        if index == POISON and self.crash == "shape":
            return ROWS[index][:-1]
        if index == POISON:
            raise OSError("The image is truncated.")
        return ROWS[index]


def train(exchange, crash, workers=0, epochs=3, checkpoint=None):
    trainer = Trainer(exchange, checkpoint=checkpoint)
    for batch in trainer.team.batches(Poisoned(crash), BATCH, epochs, shuffle=False, num_workers=workers):
        trainer.train_on(batch)
    return trainer.result()


@pytest.mark.parametrize(
    ("exchange", "crash", "workers", "size"),
    [
        ("exact", "raise", 0, 2),
        ("exact", "exit", 0, 3),
        ("exact", "raise", 1, 2),
        ("exact", "exit", 1, 2),
        ("exact", "shape", 0, 2),
        ("exact", "shape", 1, 2),
        ("quantized", "raise", 0, 3),
    ],
)
def test_a_sample_is_reported_and_skipped_after_its_second_crash(members, exchange, crash, workers, size):
    team = members.start(*[partial(train, exchange, crash, workers)] * size)
    members.finish()
    survivors = [member for member in team if member.value]
    # Without workers, testing the sample is the second crash, unless it only raises an exception.
    assert len(survivors) == size - (2 if (crash, workers) == ("exit", 0) else 1)
    assert all(REPORT in member.log for member in survivors)
    steps = global_batches(*survivors)
    check_equals_single_process(check_finished(*survivors), steps, exchange)
    for epoch in range(3):
        counted = [index for step in steps if step.epoch == epoch for index in step.counted]
        assert sorted(counted) == [index for index in range(SAMPLES) if index != POISON]


@pytest.mark.parametrize(("crash", "size"), [("raise", 2), ("exit", 3)])
def test_diloco_skips_the_sample(members, crash, size):
    # A member that has not yet heard of the first crash can run into the sample in another epoch.
    team = members.start(*[partial(train, "diloco", crash, epochs=1)] * size)
    members.finish()
    (survivor,) = [member for member in team if member.value]
    assert REPORT in survivor.log
    assert {index for step in steps_of(*team) for index in step.counted} == set(range(SAMPLES)) - {POISON}


@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_the_checkpoint_remembers_the_sample(members, tmp_path, exchange):
    script = partial(train, exchange, "raise", checkpoint=tmp_path / "run")
    members.start(*[partial(script, epochs=1)] * 2)
    members.finish()
    (resumed,) = members.start(partial(script, epochs=2))
    members.finish()
    check_finished(resumed)
    assert [index for step in steps_of(resumed) for index in step.skipped] == [POISON]


def train_without_padding():
    trainer = Trainer()
    for batch in trainer.team.batches([torch.zeros(index + 1) for index in range(SAMPLES)], BATCH):
        trainer.train_on(batch)


def test_no_sample_is_blamed_if_the_collate_function_does_not_pad(members):
    team = members.start(train_without_padding, train_without_padding)
    members.finish()
    for member in team:
        assert "stack expects each tensor to be equal size" in member.error
        assert "has twice failed" not in member.log


class Share:
    """A dataset on storage that fails altogether once the flag ``failure`` is set."""

    def __init__(self, flags, failure):
        self.flags = flags
        self.failure = failure

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        if self.flags.is_set(self.failure):
            raise OSError("Stale file handle")
        return ROWS[index]


def train_on_share(flags, failure):
    """The storage "first" fails in step 1. The storage "second" fails when the first member has gone."""
    trainer = Trainer()
    for batch in trainer.team.batches(Share(flags, failure), BATCH, 2):
        trainer.train_on(batch)
        flags.set("first")
        if len(trainer.team.local_batch_sizes) < 3:
            flags.set("second")
    return trainer.result()


def test_machines_with_broken_storage_blame_no_sample(members, tmp_path):
    script = partial(train_on_share, Flags(tmp_path))
    *broken, healthy = members.start(*(partial(script, name) for name in ("first", "second", "never")))
    members.finish()
    assert all("Stale file handle" in member.error for member in broken)
    check_finished(healthy)
    assert sorted(i for step in global_batches(healthy) for i in step.counted) == sorted(
        [*range(SAMPLES)] * 2
    )
    assert not any("has twice failed" in member.log for member in members.all)
