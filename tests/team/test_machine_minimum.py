"""A team that has exactly its minimum number of machines, and loses one."""

from __future__ import annotations

import os
from contextlib import closing
from functools import partial

import pytest
from support.cli.commands import frogzmq
from support.peers.processes import Fleet
from support.team.fake_members import connected_peers
from support.team.loops import (
    BATCH,
    ROWS,
    Trainer,
    check_equals_single_process,
    check_finished,
    global_batches,
)
from support.team.members import Members, crash, note
from support.team.scripted import hold
from torch.utils.data import default_collate

from frogzmq.fabric.config import WORKER_JOB_VARIABLE
from frogzmq.fleet.local.queries import needs_other_machines
from frogzmq.fleet.remote.worker.processes import stop_team


def train_with_stuck_loader(is_stuck):
    trainer = Trainer(nnodes=2, alone="wait")

    def collate(samples):
        nonlocal is_stuck
        if is_stuck and trainer.team.step == 2:
            is_stuck = False
            hold()
        return default_collate(samples)

    for batch in trainer.team.batches(ROWS, BATCH, 2, collate_fn=collate):
        trainer.train_on(batch)
    return trainer.result()


def test_a_stuck_machine_still_counts(scripted):
    healthy, stuck = scripted.start(*(partial(train_with_stuck_loader, each) for each in (False, True)))
    scripted.run_until(lambda: stuck.is_held)
    scripted.advance_until(lambda: "has been loading a batch" in stuck.log, healthy, limit=5)
    scripted.run_to(5, healthy)
    stuck.release()
    scripted.run_until(lambda: "has the state of step 5" in stuck.log, stuck)
    scripted.catch_up(stuck)
    scripted.finish()
    check_equals_single_process(check_finished(healthy, stuck), global_batches(healthy))
    assert global_batches(healthy)[3].size == 1


def evaluate_once(dies, checkpoint=None):
    trainer = Trainer(nnodes=2, checkpoint=checkpoint)

    def measure(batch):
        if dies:
            crash()
        return batch[2].double().mean()

    for batch in trainer.team.batches(ROWS, BATCH):
        trainer.train_on(batch)
        if trainer.team.step == 1:
            note(trainer.team.evaluate(ROWS, measure))
    return trainer.result()


def test_an_evaluation_ends_below_the_minimum_and_training_waits_for_a_new_machine(scripted):
    survivor, _ = scripted.start(partial(evaluate_once, False), partial(evaluate_once, True))
    scripted.run_until(lambda: len(survivor.notes) > 2)
    assert survivor.notes[2:] == [pytest.approx(23.5)]
    (replacement,) = scripted.run(partial(evaluate_once, False))
    check_finished(survivor, replacement)
    assert [step.size for step in global_batches(survivor)] == [2] * 4


def test_a_waiting_team_can_be_stopped(scripted, tmp_path):
    survivor, _ = scripted.start(
        partial(evaluate_once, False, tmp_path / "run"), partial(evaluate_once, True)
    )
    scripted.run_until(lambda: len(survivor.notes) > 2)
    scripted.request_stop()
    scripted.finish()
    assert survivor.sessions[0].departure == (True, "it saved a checkpoint for step 2")
    assert check_finished(survivor).step == 2


@pytest.mark.integration
def test_a_waiting_team_can_be_stopped_from_another_machine(tmp_path_factory, tmp_path):
    with Fleet(tmp_path_factory.mktemp("machines")) as fleet:
        alpha, beta = (peer.runtime_dir for peer in connected_peers(fleet, "alpha", "beta"))
        with closing(Members(alpha, tmp_path)) as members:
            (survivor,) = members.start(partial(evaluate_once, False, tmp_path / "run"), others=1)
            members.runtime = beta
            members.start(partial(evaluate_once, True), others=1)
            members.collect_until(lambda: len(survivor.notes) > 2)
            assert "it saved a checkpoint for step 2" in frogzmq(beta, "stop", "train.py")
            members.finish()
    assert check_finished(survivor).step == 2


def wait_under_a_worker(directory):
    os.environ[WORKER_JOB_VARIABLE] = os.fspath(directory)
    return evaluate_once(False)


@pytest.mark.integration
def test_a_worker_can_stop_a_team_that_has_never_had_its_minimum(tmp_path_factory, tmp_path):
    with Fleet(tmp_path_factory.mktemp("machines")) as fleet:
        peer = fleet.start()
        with closing(Members(peer.runtime_dir, tmp_path)) as members:
            (member,) = members.start(partial(wait_under_a_worker, tmp_path / "job"))
            peer.wait_for(lambda state: any(row["phase"] == "ready" for row in state["teams"]))
            assert needs_other_machines(peer.runtime_dir, lambda pid: pid == member.pid)
            assert not stop_team(peer.runtime_dir, tmp_path / "other-job", "laptop")
            assert stop_team(peer.runtime_dir, tmp_path / "job", "laptop")
            members.finish()
    assert check_finished(member).step == 0
