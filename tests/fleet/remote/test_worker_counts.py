"""Both sides of each threshold of remote jobs that depends on the number of machines."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from frogzmq.errors import ConfigError
from frogzmq.fabric.keys.keys import derive_key_pair
from frogzmq.fabric.wire.launch import JobSpec, WorkerStatus
from frogzmq.fabric.wire.limits import HOSTS, JOB_WORKERS, QUEUE_OWNERS
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.placement import Demand, place, place_in_queue
from frogzmq.fleet.remote.launcher.session.watch import DirectLaunch
from frogzmq.fleet.remote.launcher.stopping import Stopper
from frogzmq.fleet.remote.worker.discovery import MAX_POLLED, POLL_INTERVAL_S, PollSchedule
from frogzmq.fleet.remote.worker.poll_thread import PollThread
from frogzmq.fleet.remote.worker.polling import Poller
from frogzmq.fleet.remote.worker.queue.driver import JobQueue
from frogzmq.fleet.remote.worker.queue.fair_share import FairShare


def machines(count):
    return [Machine(derive_key_pair(str(n).encode(), "test").public, f"m{n}") for n in range(count)]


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


@pytest.mark.parametrize("count", [JOB_WORKERS, JOB_WORKERS + 1])
def test_queue_refuses_a_job_that_needs_more_workers_than_it_can_address(count):
    answers = {machine: WorkerStatus(name="", jobs=[]) for machine in machines(count)}
    with pytest.raises(ConfigError, match=f"only {JOB_WORKERS}") if count > JOB_WORKERS else nullcontext():
        place_in_queue(answers, Demand(False, False, (count, count)), "laptop", 1)


@pytest.mark.parametrize("count", [JOB_WORKERS, JOB_WORKERS + 1])
def test_machines_that_are_paired_later_are_added_until_the_job_is_full(count):
    cluster = Mock(keys=derive_key_pair(b"laptop", "test"), machines=machines(count))
    *later, original = (machine.peer for machine in cluster.machines)
    launch = DirectLaunch(JobSpec.model_construct(workers=[original]), expected=[], adds_machines=True)
    sealed = launch.instruction(cluster)
    assert launch.spec.workers == [original, *later[: JOB_WORKERS - 1]]
    assert set(sealed.grants) == set(launch.spec.workers)


@pytest.mark.parametrize("count", [JOB_WORKERS, JOB_WORKERS + 1])
def test_stop_for_an_absent_keeper_is_sealed_for_the_machines_of_the_job_first(count):
    cluster = Mock(keys=derive_key_pair(b"laptop", "test"), machines=machines(count))
    *_, worker, keeper = cluster.machines
    info = Mock(keepers=[keeper.peer])
    job = Mock(job_id="ab" * 16, info=info, parts=[], workers={worker.peer}, absent=[keeper])
    Stopper(cluster).send([job])
    _, request, _ = cluster.request.call_args.args
    (stop,) = request.stops
    assert len(stop.grants) == JOB_WORKERS
    assert {worker.peer, keeper.peer} <= set(stop.grants)


@pytest.mark.parametrize("count", [JOB_WORKERS, JOB_WORKERS + 1])
def test_worker_reports_a_bounded_number_of_links(count):
    thread = Mock()
    links = [SimpleNamespace(peer=peer, tried=True, way="direct") for peer in peers(count)]
    PollThread._note_links(thread, Mock(links=links))
    status = WorkerStatus(name="", jobs=[], direct_links=thread._worker.direct_links)
    assert list(status.direct_links) == peers(JOB_WORKERS)


@pytest.mark.parametrize("count", [JOB_WORKERS, JOB_WORKERS + 1])
def test_keeper_reports_all_workers_that_poll_it_or_no_list(count):
    roster = Mock(present=lambda now: peers(count), is_starting=lambda now: False)
    polled_by = JobQueue.polled_by(Mock(_keeper=Mock(roster=roster)))
    status = WorkerStatus(name="", jobs=[], polled_by=polled_by)
    assert status.polled_by == (peers(count) if count <= JOB_WORKERS else None)


@pytest.mark.parametrize("count", [HOSTS, HOSTS + 1])
def test_worker_reports_a_bounded_number_of_launchers_including_itself(count):
    worker = Mock(peer="ab" * 8, occupancy=Mock(devices=list, set_aside=set, is_busy=lambda: False))
    worker.policy.settings.allowed = [f"{number:040d}" for number in range(count - 1)]
    launchers = Poller(worker)._capacity().launchers
    assert len(launchers) == HOSTS
    assert worker.peer in launchers
