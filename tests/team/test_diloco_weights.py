"""A DiLoCo team weights each member's progress by its number of inner steps."""

from __future__ import annotations

import numpy as np
import pytest
from support.team.loops import ROWS, SAMPLES, Learner, single_process_state
from support.team.members import note

import frogzmq
from frogzmq.diloco import DiLoCo


def train():
    """Train on a share of three batches. The only exchange is the final one."""
    learner = Learner()
    team = frogzmq.Team(learner.model, learner.optimizer, exchange=DiLoCo(learner.model, every=100, bits=32))
    for batch in team.batches(ROWS, SAMPLES // 3):
        team.backward(learner.loss(batch))
        learner.update()
        note(team.global_indices)
    return learner.state()


def test_final_model_is_the_mean_of_the_members_weighted_by_their_inner_steps(scripted):
    a, b = scripted.start(train, train)
    scripted.run_to(0)  # each has a batch
    scripted.finish()
    steps = [len(member.notes) for member in (a, b)]
    assert sorted(steps) == [1, 2]
    alone = [single_process_state(member.notes) for member in (a, b)]
    assert a.value == b.value
    assert a.value == pytest.approx(np.average(alone, axis=0, weights=steps).tolist(), abs=1e-6)
