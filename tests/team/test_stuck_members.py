"""Members that are stuck in their dataset or in the training script."""

from __future__ import annotations

import time
from functools import partial

import pytest
from support.loops import (
    BATCH,
    EXCHANGES,
    FOREVER,
    ROWS,
    SAMPLES,
    Flags,
    Trainer,
    check_equals_single_process,
    check_finished,
    global_batches,
    steps_of,
)
from torch.utils.data import IterableDataset

from frogzmq.team.protocol import stalls

pytestmark = pytest.mark.torch

SHORT_S = 1.0
TIMEOUT_S = 4.0  # also the deadline for forming a team, so it must not be too short for a busy machine
LOADING = "it has been loading a batch for more than 1 s"


class Share:
    """A dataset that blocks from when ``is_dead`` is set until the flag "recovered" is."""

    def __init__(self, flags):
        self.flags = flags
        self.is_dead = False

    def read(self, index):
        if self.is_dead:
            self.flags.wait("recovered")
        return ROWS[index]


class Files(Share):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return self.read(index)


class Stream(Share, IterableDataset):
    def __iter__(self):
        return map(self.read, range(SAMPLES))


def train(flags, stuck_in="", exchange="exact", dataset=Files, grace_s=60.0, timeout=1800.0, **options):
    """Train until the flag "end" is set. ``stuck_in`` is where this member blocks after its third batch."""
    stalls.LOADING_GRACE_S = grace_s
    trainer = Trainer(exchange, timeout=timeout, **options)
    share = dataset(flags)
    for count, batch in enumerate(trainer.team.batches(share, BATCH, FOREVER)):
        trainer.train_on(batch)
        share.is_dead = count >= 2 and stuck_in == "loader"
        if count == 2 and stuck_in == "script":
            flags.wait("recovered")
        if flags.is_set("end"):
            trainer.team.stop()
        time.sleep(0.02)
    return trainer.result()


def check_drop_and_rejoin(members, flags, script, stuck_in, reason):
    healthy, stuck = members.start(script, partial(script, stuck_in=stuck_in))
    members.wait_until(lambda: reason in healthy.log or healthy.has_exited)
    dropped_at = len(healthy.notes)
    members.wait_until(
        lambda: [s for s in steps_of(healthy)[dropped_at:] if s.size == 1] or healthy.has_exited
    )
    assert healthy.error is None
    alone_until = len(healthy.notes)
    flags.set("recovered")
    members.wait_until(
        lambda: [s for s in steps_of(healthy)[alone_until:] if s.size == 2] or stuck.has_exited
    )
    flags.set("end")
    members.finish()
    assert reason in stuck.log
    result = check_finished(healthy, stuck)
    if script.keywords.get("exchange", "exact") == "exact":
        check_equals_single_process(result, global_batches(healthy))


@pytest.mark.parametrize(("exchange", "dataset"), [*((each, Files) for each in EXCHANGES), ("exact", Stream)])
def test_a_stuck_loader_is_dropped_after_the_grace_period_and_rejoins(members, tmp_path, exchange, dataset):
    flags = Flags(tmp_path)
    script = partial(train, flags, exchange=exchange, dataset=dataset, grace_s=SHORT_S)
    check_drop_and_rejoin(members, flags, script, "loader", LOADING)


@pytest.mark.parametrize(
    ("stuck_in", "options", "reason"),
    [
        ("loader", {"alone": "wait"}, "loading a batch for more than 4 s"),
        ("script", {"grace_s": 0.5}, "busy in the training script for more than the timeout of 4 s"),
        ("script", {"exchange": "diloco"}, "busy in the training script for more than the timeout of 4 s"),
    ],
    ids=["loader", "script", "diloco"],
)
def test_a_stuck_member_is_dropped_at_the_timeout_and_rejoins(members, tmp_path, stuck_in, options, reason):
    flags = Flags(tmp_path)
    check_drop_and_rejoin(
        members, flags, partial(train, flags, timeout=TIMEOUT_S, **options), stuck_in, reason
    )


class SlowFiles(Files):
    def read(self, index):
        if self.is_dead:
            self.is_dead = False
            time.sleep(TIMEOUT_S + 1)
        return ROWS[index]


def be_slow(where):
    trainer = Trainer(timeout=TIMEOUT_S)
    dataset = SlowFiles(None)
    for batch in trainer.team.batches(dataset, BATCH):
        trainer.train_on(batch)
        dataset.is_dead = trainer.team.step == 1 and where == "loader"
        if trainer.team.step == 1 and where == "script":
            time.sleep(TIMEOUT_S + 1)
    return trainer.result()


def test_members_that_are_all_slow_drop_nobody(members):
    team = members.start(partial(be_slow, "loader"), partial(be_slow, "script"))
    members.finish()
    check_finished(*team)
    assert [step.size for step in steps_of(*team)] == [2] * 8
