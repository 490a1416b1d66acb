"""A background thread's jobs run in the training thread, or fail once that has left its loop."""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from support.running.waiting import DEADLINE_S

from frogzmq.devices.handoff import Handoff
from frogzmq.errors import GroupBroken

pytestmark = pytest.mark.torch
ON_GPU = [SimpleNamespace(device=torch.device("cuda", 0))]


def call_in_background(job, then):
    submitted = threading.Event()
    handoff = Handoff(ON_GPU, submitted.set)
    with ThreadPoolExecutor(1) as pool:
        handoff.background = pool.submit(threading.current_thread).result()
        result = pool.submit(handoff.call, job)
        assert submitted.wait(DEADLINE_S)
        then(handoff)
        return result.result(DEADLINE_S)


def test_the_training_thread_runs_the_job():
    assert call_in_background(threading.current_thread, Handoff.serve) is threading.current_thread()


def test_an_error_reaches_the_caller():
    with pytest.raises(ZeroDivisionError):
        call_in_background(lambda: 1 / 0, Handoff.serve)


def test_the_caller_stops_waiting_when_the_loop_ends():
    with pytest.raises(GroupBroken):
        call_in_background(threading.current_thread, Handoff.close)


@pytest.mark.parametrize(("tensors", "at_once", "in_total"), [(ON_GPU, 0, 1), ([torch.ones(1)], 2, 2)])
def test_a_job_waits_only_on_an_accelerator_and_only_once(tensors, at_once, in_total):
    jobs = [None] * 2
    handoff = Handoff(tensors)
    handoff.submit(jobs.pop)
    handoff.submit(jobs.pop)
    assert 2 - len(jobs) == at_once
    handoff.serve()
    assert 2 - len(jobs) == in_total
