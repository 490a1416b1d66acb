"""A team that has exactly its minimum number of machines, and loses one."""

from __future__ import annotations

import os
import signal
from contextlib import closing
from functools import partial

import pytest
from support.commands import frogzmq
from support.fake_members import connected_peers
from support.fleet import Fleet
from support.loops import (
    BATCH,
    ROWS,
    Flags,
    Trainer,
    check_equals_single_process,
    check_finished,
    global_batches,
)
from support.members import Members, note
from torch.utils.data import default_collate

from frogzmq.team.protocol import stalls

pytestmark = pytest.mark.torch


@pytest.fixture(scope="module")
def runtimes(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("machines")) as fleet:
        yield [peer.runtime_dir for peer in connected_peers(fleet, "alpha", "beta")]


@pytest.fixture
def members(runtimes, tmp_path):
    with closing(Members(runtimes[0], tmp_path)) as started:
        yield started


def start_on(members, runtime, script):
    members.runtime = runtime
    return members.start(script, others=1)[0]


def train_with_stuck_loader(flags, is_stuck):
    stalls.LOADING_GRACE_S = 1.0
    trainer = Trainer(nnodes=2, alone="wait")

    def collate(samples):
        if is_stuck and trainer.team.step == 2:
            flags.wait("recovered")
        return default_collate(samples)

    for batch in trainer.team.batches(ROWS, BATCH, 2, collate_fn=collate):
        if trainer.team.step == 5 and not is_stuck:
            flags.set("recovered")
            flags.wait("rejoining")
        trainer.train_on(batch)
    return trainer.result()


def test_a_stuck_machine_still_counts(members, runtimes, tmp_path):
    flags = Flags(tmp_path)
    healthy = start_on(members, runtimes[0], partial(train_with_stuck_loader, flags, False))
    stuck = start_on(members, runtimes[1], partial(train_with_stuck_loader, flags, True))
    members.wait_until(lambda: len(stuck.notes) > 2)
    flags.set("rejoining")
    members.finish()
    check_equals_single_process(check_finished(healthy, stuck), global_batches(healthy))
    assert global_batches(healthy)[3].size == 1


def evaluate_once(dies, checkpoint=None):
    trainer = Trainer(nnodes=2, checkpoint=checkpoint)

    def measure(batch):
        if dies:
            os.kill(os.getpid(), signal.SIGKILL)
        return batch[2].double().mean()

    for batch in trainer.team.batches(ROWS, BATCH):
        trainer.train_on(batch)
        if trainer.team.step == 1:
            note(trainer.team.evaluate(ROWS, measure))
    return trainer.result()


def test_an_evaluation_ends_below_the_minimum_and_training_waits_for_a_new_machine(members, runtimes):
    survivor = start_on(members, runtimes[0], partial(evaluate_once, False))
    start_on(members, runtimes[1], partial(evaluate_once, True))
    members.wait_until(lambda: len(survivor.notes) > 2)
    assert survivor.notes[2:] == [pytest.approx(23.5)]
    replacement = start_on(members, runtimes[1], partial(evaluate_once, False))
    members.finish()
    check_finished(survivor, replacement)
    assert [step.size for step in global_batches(survivor)] == [2] * 4


def test_a_waiting_team_can_be_stopped_from_another_machine(members, runtimes, tmp_path):
    survivor = start_on(members, runtimes[0], partial(evaluate_once, False, tmp_path / "run"))
    start_on(members, runtimes[1], partial(evaluate_once, True))
    members.wait_until(lambda: len(survivor.notes) > 2)
    assert "it saved a checkpoint for step 2" in frogzmq(runtimes[1], "stop", "train.py")
    members.finish()
    assert check_finished(survivor).step == 2
