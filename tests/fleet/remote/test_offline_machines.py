"""A command waits for an offline machine only once, and catches up when it returns. No peer is involved."""

from collections import Counter
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest
from support.running.waiting import HOUR_S
from support.workers.launches import A, B, C, status

from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.errors import DeadlineExceeded
from frogzmq.fabric.client.store import FetchCanceled
from frogzmq.fabric.wire import launch
from frogzmq.fabric.wire.launch import JobState, Results
from frogzmq.fleet.remote.launcher import cluster as cluster_module
from frogzmq.fleet.remote.launcher import fetching, recording
from frogzmq.fleet.remote.launcher.cluster import Cluster
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.session.logs import LogReader

LOG = b"step 1\nstep 2\n"
RUNNING = status(JobState.RUNNING, awaits_record=True)
FINISHED = status(JobState.FINISHED, awaits_record=True, output="out", results=Results.UNFETCHED)


class Workers:
    """Stands in for the channel to B and C. A request to a silent worker times out, in virtual time."""

    def __init__(self):
        self.now = 0.0
        self.silent, self.disconnected = set(), set()
        self.timeouts = Counter()
        self.released = []

    def power_off(self, machine):
        self.silent.add(machine)
        self.disconnected.add(machine)

    def power_on(self, machine):
        self.silent.remove(machine)
        self.disconnected.remove(machine)

    def list_machines(self):
        return [replace(machine, is_connected=machine not in self.disconnected) for machine in (B, C)], HOUR_S

    def request(self, key, request, reply_type, timeout_s):
        machine = {B.key: B, C.key: C}[key]
        if machine in self.silent:
            self.now += timeout_s
            self.timeouts[machine] += 1
            assert self.now < HOUR_S, "The command keeps waiting for a worker that does not answer."
            raise DeadlineExceeded(f"{machine} did not reply.")
        match request:
            case launch.LogRequest(offset=offset):
                return launch.LogReply(offset=offset, data=LOG[offset:], size=len(LOG), status=FINISHED)
            case launch.StatusRequest():
                return launch.WorkerStatus(name=machine.name, jobs=[FINISHED])
            case launch.FilesRequest():
                return launch.FilesReply(content="d" * 64)
            case launch.RecordedRequest():
                self.released.append(machine)
        return launch.Done()


@pytest.fixture
def workers(monkeypatch):
    workers = Workers()
    monkeypatch.setattr(cluster_module, "WorkerChannel", lambda calls, keys: workers)
    monkeypatch.setattr(recording, "time", SimpleNamespace(monotonic=lambda: workers.now))
    return workers


@pytest.fixture
def cluster(workers, tmp_path, monkeypatch):
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(tmp_path))
    return Cluster(SimpleNamespace(directory=tmp_path, me=A), None, workers.list_machines)


@pytest.fixture
def recorder(cluster):
    return recording.Recorder(cluster, pytest.fail)


def stored_log(recorder, machine):
    return recorder.history.log(FINISHED, machine).read(0, len(LOG))[1]


@pytest.mark.parametrize("last_seen", [RUNNING, FINISHED], ids=["running", "finished"])
def test_the_log_of_an_offline_worker_is_copied_when_it_returns(workers, cluster, recorder, last_seen):
    workers.power_off(B)
    cluster.ask(B)
    recorder.record_all([Job({B: last_seen, C: FINISHED})])
    assert workers.timeouts == {B: 1}
    assert (stored_log(recorder, C), workers.released) == (LOG, [C])

    workers.power_on(B)
    recorder.record_all([Job({B: FINISHED})])
    assert (stored_log(recorder, B), workers.released) == (LOG, [C, B])


def test_a_frozen_worker_does_not_keep_the_other_logs_from_being_copied(workers, recorder):
    workers.silent.add(B)
    recorder.record_all([Job({B: RUNNING, C: FINISHED})])
    assert workers.timeouts == {B: 1}
    assert stored_log(recorder, C) == LOG


def test_all_steps_of_a_command_share_one_wait(workers, cluster, recorder, tmp_path):
    jobs = [Job({B: FINISHED.model_copy(update={"id": digit * 32})}) for digit in "123"]
    workers.power_off(B)
    with JobDisplay("logs") as display:
        for job in jobs:
            assert not LogReader(cluster, display).show_all(job)
            assert not fetching.Fetch(cluster, job, display).results(tmp_path / "out")
            recorder.record_all([job])
            cluster.reserve([B], job.id)
    assert workers.timeouts == {B: 1}


def test_a_connected_worker_that_missed_a_request_gets_the_next_one(workers, cluster):
    workers.silent.add(B)
    cluster.ask(B)
    workers.silent.remove(B)
    assert cluster.request(B, launch.LogRequest(id=FINISHED.id, offset=0), launch.LogReply).data == LOG


def test_an_attempt_finds_a_machine_to_which_the_peer_has_not_reconnected(workers, cluster):
    workers.power_off(B)
    cluster.ask(B)
    workers.silent.remove(B)
    cluster.attempt(B, launch.StatusRequest(), launch.WorkerStatus)
    assert cluster.request(B, launch.LogRequest(id=FINISHED.id, offset=0), launch.LogReply).data == LOG


def test_a_download_ends_when_its_source_goes_offline(workers, cluster, tmp_path, monkeypatch, capfd):
    def stall(digest, *, cancel, **options):
        workers.power_off(B)
        assert cancel.wait(HOUR_S)
        raise FetchCanceled("The fetch was canceled.")

    monkeypatch.setattr(cluster_module, "OFFLINE_CHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(fetching, "StoreClient", lambda runtime: nullcontext(SimpleNamespace(fetch=stall)))
    job = Job({B: FINISHED})
    with JobDisplay("logs") as display:
        assert not fetching.Fetch(cluster, job, display).results(tmp_path / "out")
    assert "Cannot fetch the results of b: It is offline." in capfd.readouterr().err
    assert job.results is Results.UNFETCHED
