"""Both sides of each threshold of remote jobs that depends on the number of machines."""

from __future__ import annotations

import pytest

from frogzmq.errors import ConfigError
from frogzmq.remote.launcher.machines import Machine
from frogzmq.remote.launcher.placement import Demand, place, place_in_queue
from frogzmq.remote.worker.discovery import MAX_POLLED, POLL_INTERVAL_S, PollSchedule
from frogzmq.remote.worker.queue.fair_share import FairShare
from frogzmq.wire.launch import WorkerStatus
from frogzmq.wire.limits import JOB_WORKERS, QUEUE_OWNERS


def peers(count):
    return [f"{number:016x}" for number in range(count)]


@pytest.mark.parametrize("count", [MAX_POLLED, MAX_POLLED + 1])
def test_workers_are_polled_a_few_at_a_time_until_all_have_had_a_turn(count):
    schedule = PollSchedule()
    polled = set()
    for now in (0.0, POLL_INTERVAL_S):
        due = schedule.due(peers(count), now)
        assert len(due) == MAX_POLLED
        for peer in due:
            schedule.record(peer, now, has_worker=True)
        polled.update(due)
    assert len(polled) == count


@pytest.mark.parametrize("count", [JOB_WORKERS, JOB_WORKERS + 1])
def test_job_addresses_a_bounded_number_of_workers(count):
    answers = {Machine(f"{n:040d}", f"m{n}"): WorkerStatus(name="", jobs=[]) for n in range(count)}
    for is_elastic in (False, True):
        placement = place(answers, Demand(is_elastic, is_named=False), "laptop")
        assert len(placement.addressed) == placement.max_nodes == JOB_WORKERS
    assert len(place_in_queue(answers, Demand(False, False), "laptop", 1)[1]) == JOB_WORKERS
    with pytest.raises(ConfigError, match=f"only {JOB_WORKERS}"):
        place(answers, Demand(False, False, (JOB_WORKERS + 1, JOB_WORKERS + 1)), "laptop")


@pytest.mark.parametrize("count", [QUEUE_OWNERS, QUEUE_OWNERS + 1])
def test_turns_of_the_most_recent_owners_are_remembered(count):
    fair_share = FairShare()
    for owner in peers(count):
        fair_share.record_turn(owner)
    assert list(fair_share.times) == peers(count)[-QUEUE_OWNERS:]
