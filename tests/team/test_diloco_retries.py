"""A DiLoCo team that loses a member in the middle of an exchange."""

from __future__ import annotations

import os
import signal
import time
from functools import partial

import pytest
from support.loops import ROWS, SAMPLES, Learner, single_process_state
from support.members import DEADLINE_S, note

import frogzmq
from frogzmq.algorithms.all_reduce import QuantizedAllReduce
from frogzmq.diloco import DiLoCo

pytestmark = pytest.mark.torch


def train_one_of_two_batches(bits, crashes):
    """With ``crashes``, finish last, and crash in the final exchange, which would have reported the batch."""
    if crashes:
        QuantizedAllReduce.run = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
    learner = Learner()
    team = frogzmq.Team(learner.model, learner.optimizer, exchange=DiLoCo(learner.model, every=10, bits=bits))
    deadline = time.monotonic() + DEADLINE_S
    for batch in team.batches(ROWS, SAMPLES // 2):
        while crashes and not team.step:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        team.backward(learner.loss(batch))
        learner.update()
        note(team.global_indices)
    return learner.state()


@pytest.mark.parametrize(("bits", "tolerance"), [(32, 1e-6), (8, 1e-3)])
def test_batches_that_are_trained_after_a_failed_final_exchange_are_merged(members, bits, tolerance):
    survivor, _ = members.start(*(partial(train_one_of_two_batches, bits, each) for each in (False, True)))
    members.finish()
    assert survivor.error is None
    assert len(survivor.notes) == 2
    assert survivor.value == pytest.approx(single_process_state(survivor.notes), abs=tolerance)
