"""Members that are stuck in their dataset or in the training script."""

from __future__ import annotations

from functools import partial

import pytest
from support.team.loops import (
    BATCH,
    EXCHANGES,
    ROWS,
    SAMPLES,
    Trainer,
    check_equals_single_process,
    check_finished,
    global_batches,
    steps_of,
)
from support.team.scripted import hold
from torch.utils.data import IterableDataset

pytestmark = pytest.mark.integration

EPOCHS = 10
TIMEOUT_S = 20


class Share:
    """A dataset whose next read blocks once ``is_dead`` is set."""

    is_dead = False

    def read(self, index):
        if self.is_dead:
            self.is_dead = False
            hold()
        return ROWS[index]


class Files(Share):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return self.read(index)


class Stream(Share, IterableDataset):
    def __iter__(self):
        return map(self.read, range(SAMPLES))


def train(stuck_in="", exchange="exact", dataset=Files, **options):
    """``stuck_in`` is where this member blocks after its third batch."""
    trainer = Trainer(exchange, **options)
    share = dataset()
    for count, batch in enumerate(trainer.team.batches(share, BATCH, EPOCHS)):
        trainer.train_on(batch)
        if count == 2:
            share.is_dead = stuck_in == "loader"
            if stuck_in == "script":
                hold()
    return trainer.result()


def check_drop_and_rejoin(scripted, script, stuck_in, reason, after_s):
    healthy, stuck = scripted.start(script, partial(script, stuck_in=stuck_in))
    scripted.run_to(2)
    scripted.run_until(
        lambda: stuck.is_held, stuck, *([] if "diloco" in script.keywords.values() else [healthy])
    )
    scripted.advance_until(lambda: reason in stuck.log, healthy, limit=8)
    assert scripted.network.advanced_s >= after_s
    scripted.run_to(12, healthy)
    assert f"Continuing without {stuck}" in healthy.log
    assert reason in healthy.log
    assert steps_of(healthy)[-1].size == 1
    stuck.release()
    stuck.set_limit(12)  # it may first have to finish the step in which it was stuck
    scripted.catch_up(stuck)
    scripted.finish()
    assert f"{stuck} joined" in healthy.log.partition(reason)[2]
    result = check_finished(healthy, stuck)
    if script.keywords.get("exchange", "exact") == "exact":
        check_equals_single_process(result, global_batches(healthy))


@pytest.mark.parametrize(("exchange", "dataset"), [*((each, Files) for each in EXCHANGES), ("exact", Stream)])
def test_a_stuck_loader_is_dropped_after_the_grace_period_and_rejoins(scripted, exchange, dataset):
    script = partial(train, exchange=exchange, dataset=dataset)
    check_drop_and_rejoin(scripted, script, "loader", "it has been loading a batch for more than 60 s", 60)


@pytest.mark.parametrize(
    ("stuck_in", "options", "reason"),
    [
        ("loader", {"alone": "wait"}, "loading a batch for more than 20 s"),
        ("script", {"timeout": 70}, "busy in the training script for more than the timeout of 70 s"),
        ("script", {"exchange": "diloco"}, "busy in the training script for more than the timeout of 20 s"),
    ],
    ids=["loader", "script", "diloco"],
)
def test_a_stuck_member_is_dropped_at_the_timeout_and_rejoins(scripted, stuck_in, options, reason):
    options = {"timeout": TIMEOUT_S} | options
    check_drop_and_rejoin(scripted, partial(train, **options), stuck_in, reason, options["timeout"])


def test_members_that_are_all_slow_drop_nobody(scripted):
    team = scripted.start(*(partial(train, where, timeout=TIMEOUT_S) for where in ("loader", "script")))
    scripted.run_until(lambda: all(member.is_held for member in team))
    scripted.advance(2 * TIMEOUT_S)
    for member in team:
        member.release()
    scripted.finish()
    check_finished(*team)
    assert {step.size for step in steps_of(*team)} == {2}
