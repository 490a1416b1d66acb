"""A DiLoCo team that loses a member in the middle of an exchange."""

from __future__ import annotations

from functools import partial

import pytest
from support.team.loops import ROWS, SAMPLES, Learner, single_process_state
from support.team.members import crash, note
from support.team.scripted import current_member

import frogzmq
from frogzmq.algorithms.all_reduce import QuantizedAllReduce
from frogzmq.diloco import DiLoCo


def train_on_two_batches(bits):
    learner = Learner()
    team = frogzmq.Team(learner.model, learner.optimizer, exchange=DiLoCo(learner.model, every=10, bits=bits))
    for batch in team.batches(ROWS, SAMPLES // 2):
        team.backward(learner.loss(batch))
        learner.update()
        note(team.global_indices)
    return learner.state()


@pytest.mark.parametrize(("bits", "tolerance"), [(32, 1e-6), (8, 1e-3)])
def test_batches_that_are_trained_after_a_failed_final_exchange_are_merged(
    scripted, monkeypatch, bits, tolerance
):
    """The member that finishes last crashes in the final exchange, which would have reported its batch."""
    survivor, crashing = scripted.start(*[partial(train_on_two_batches, bits)] * 2)
    run = QuantizedAllReduce.run
    monkeypatch.setattr(
        QuantizedAllReduce, "run", lambda *args: crash() if current_member() is crashing else run(*args)
    )
    scripted.run_to(0)
    scripted.run_until(lambda: crashing.teams[0].step == 1, survivor)
    scripted.finish()
    assert crashing.was_killed
    assert survivor.error is None
    assert len(survivor.notes) == 2
    assert survivor.value == pytest.approx(single_process_state(survivor.notes), abs=tolerance)
