"""Retries, the backup keeper, time limits and stops, in virtual time with the real timeouts."""

import pytest
from support.nights import Night, gpus

from frogzmq.errors import WireError
from frogzmq.fabric.wire.launch import JobSpec, Results
from frogzmq.fleet.remote.launcher.listing import find_job
from frogzmq.fleet.remote.sealing import open_instruction

pytestmark = pytest.mark.integration

HOUR_S = 3600


@pytest.fixture
def night(tmp_path):
    with Night(tmp_path, workers=3) as night:
        night.wait(10)
        yield night


def start_on(night, *machines, **fields):
    """Queue one job for all workers, and let these take it."""
    others = [machine for machine in night.workers if machine not in machines]
    for machine in others:
        machine.set_paused(True)
    night.wait(3)
    [spec] = night.sweep(1, nodes=len(machines), **fields)
    night.wait_for(lambda: len(night.machines_of(spec)) == len(machines))
    for machine in others:
        machine.set_paused(False)
    night.wait(5)
    return spec


def test_a_failed_job_waits_for_another_worker_and_never_looks_failed(night):
    a, b, c = night.workers
    night.sweep(2, on=[a, b], seconds=60, owner=night.colleague)
    night.wait_for(lambda: a.live and b.live)
    night.broken.add(c)
    [spec] = night.sweep(1, retries=1)
    labels, advice = set(), set()
    while "finished" not in labels and night.clock.now < 200:
        night.wait(0.25)
        [job] = night.laptop.fetch()
        labels.add(job.label)
        advice.add(job.info.advice)
    assert night.machines_of(spec) in ("ca", "cb")
    assert not labels & {"failed", "unknown"}
    assert "c is free, but has failed it before. The retry waits for another worker." in advice
    assert (job.full_name, job.job_id, job.results) == (spec.full_name, spec.id, Results.FETCHED)
    assert [(row.state, row.results) for row in night.status_of(c).jobs] == [("failed", Results.NONE)]


@pytest.mark.parametrize("retries", [0, 1, 4])
def test_a_bug_runs_once_more_for_each_retry(night, retries):
    [spec] = night.sweep(1, retries=retries)
    night.buggy.add(spec.id)
    night.wait(60)
    machines = night.machines_of(spec)
    assert (len(machines), len(set(machines))) == (retries + 1, min(retries + 1, 3))
    assert night.states() == night.states() == {"failed": 1}


@pytest.mark.parametrize("position", range(3))
def test_a_job_for_two_machines_finds_the_pair_without_the_broken_one(night, position):
    night.broken.add(night.workers[position])
    night.sweep(1, nodes=2, retries=2)
    night.wait(60)
    assert night.states() == {"finished": 1}


def test_a_retry_on_the_only_worker_gets_another_gpu(night):
    a = night.workers[0]
    a.devices = gpus(24, 24)
    night.broken.add((a, 0))
    night.sweep(1, on=[a], gpus=1, retries=1)
    night.wait(30)
    assert [start.devices for start in night.starts] == [[0], [1]]


def test_a_broken_backup_that_is_cut_off_does_not_use_up_the_retries(night):
    _, b, _ = night.workers
    night.broken.add(b)
    night.offline.add(b)
    night.sweep(8, retries=1, seconds=100)
    night.wait(200)
    night.offline.clear()
    night.wait(300)
    assert len(night.starts_on(b)) == 8
    assert night.states() == {"finished": 8}


@pytest.mark.parametrize("position", [0, 2], ids=["the keeper", "another worker"])
def test_a_job_returns_to_its_rebooted_worker_although_others_are_free(night, position):
    machine = night.workers[position]
    spec = start_on(night, machine, retries=1, seconds=30)
    night.switch_off(machine)
    night.wait(120)
    night.switch_on(machine)
    night.wait(60)
    assert night.machines_of(spec) == machine.name * 2
    assert night.starts[1].spec.attempt.resumes == night.starts[0].spec.id
    assert night.states() == {"finished": 1}


def test_a_pause_moves_a_plain_script_at_once(night):
    c = night.workers[2]
    spec = start_on(night, c, retries=1, seconds=30)
    c.set_paused(True)
    night.wait(45)
    assert night.machines_of(spec) in ("ca", "cb")
    assert night.starts[1].spec.attempt.resumes is None
    assert night.states() == {"finished": 1}


def test_a_paused_team_runs_elsewhere_after_five_minutes(night):
    c = night.workers[2]
    start_on(night, c, retries=1, seconds=30, elastic=True)
    c.set_paused(True)
    night.wait(290)
    assert night.states() == {"paused": 1}
    night.wait(60)
    assert night.states() == {"finished": 1}
    assert [row.detail for row in night.status_of(c).jobs] == ["Another attempt has finished."]


def test_a_team_continues_its_attempt_if_all_workers_have_the_same_hours(night):
    start_on(night, *night.workers[1:], retries=1, seconds=30, elastic=True)
    for paused, wait_s in (True, 400), (False, 60):
        for machine in night.workers:
            machine.set_paused(paused)
            night.wait(2)
        night.wait(wait_s)
    assert len({start.spec.id for start in night.starts}) == 1
    assert night.states() == {"finished": 1}


@pytest.mark.parametrize(("retries", "starts", "state"), [(0, 1, "unknown"), (1, 2, "finished")])
def test_only_a_job_with_retries_runs_again_after_five_minutes_without_its_worker(
    night, retries, starts, state
):
    start_on(night, night.workers[2], retries=retries, seconds=30)
    night.switch_off(night.workers[2])
    night.wait(290)
    assert (len(night.starts), night.states()) == (1, {"unknown": 1})
    night.wait(60)
    assert (len(night.starts), night.states()) == (starts, {state: 1})


@pytest.mark.parametrize("elastic", [True, False])
def test_a_job_that_has_lost_one_machine_uses_its_other_one_again(night, elastic):
    _, b, c = night.workers
    spec = start_on(night, b, c, retries=1, seconds=30, elastic=elastic)
    night.switch_off(c)
    night.wait(360)
    assert sorted(night.machines_of(spec)) == list("abbc")
    assert night.starts[-1].spec.attempt.resumes == (night.starts[0].spec.id if elastic else None)
    assert len({start.spec.rendezvous_name for start in night.starts}) == 2
    assert night.states() == {"finished": 1}


def test_lost_results_are_made_again_last_and_the_fetched_attempt_keeps_counting(night):
    c = night.workers[2]
    fetched = start_on(night, c, retries=1, seconds=1)
    night.laptop.fetch()
    unfetched = start_on(night, c, retries=1, seconds=1)
    assert night.states() == {"finished": 2}
    night.switch_off(c)
    night.sweep(10, seconds=90, owner=night.colleague)
    night.wait(500)
    assert night.machines_of(fetched) == "c"
    assert night.starts[-1].spec.job_id == unfetched.id
    night.laptop.fetch()
    night.switch_on(c)
    night.laptop.fetch()
    assert night.laptop.fetched[unfetched.id] == {night.starts[-1].spec.id}
    assert Results.UNFETCHED not in [row.results for row in night.status_of(c).jobs]


@pytest.mark.parametrize("accident", ["off", "full disk"])
def test_the_backup_continues_the_queue_and_the_keeper_repeats_nothing(night, accident):
    a = night.workers[0]
    a.set_paused(True)
    specs = night.sweep(12, retries=2, seconds=20)
    night.wait(35)
    if accident == "off":
        night.switch_off(a)
    else:
        a.disk.free_bytes = 0
    night.wait(120)
    assert 6 < len(night.starts) < 12
    a.disk.free_bytes = None
    a.set_paused(False)
    if accident == "off":
        night.switch_on(a)
    night.wait(120)
    assert sorted(start.spec.job_id for start in night.starts) == sorted(spec.id for spec in specs)
    night.laptop.fetch()
    night.wait(45)
    assert [list(machine.directory.glob("queue/*")) for machine in night.workers] == [[], [], []]


def test_a_backup_that_was_off_does_not_revive_a_fetched_sweep(night):
    a, b, _ = night.workers
    night.sweep(3, retries=2)
    night.switch_off(b)
    night.wait(30)
    night.laptop.fetch()
    night.wait(30)
    night.switch_on(b)
    night.wait(10)
    night.switch_off(a)
    night.wait(400)
    assert len(night.starts) == 3


@pytest.mark.parametrize("retries", [0, 2])
def test_a_keeper_learns_from_other_workers_what_was_stopped_while_it_was_off(night, retries):
    a, b, c = night.workers
    specs = night.sweep(80, seconds=HOUR_S, retries=retries)
    night.wait_for(lambda: len(night.starts) == 3)
    night.switch_off(a)
    night.laptop.stop(specs)
    night.wait(5)
    assert night.states() == {"stopped": 80}
    night.switch_off(b)
    c.restart()
    night.switch_on(a)
    night.wait(40)
    assert len(night.starts) == 3
    assert "queued" not in [row.state for row in night.status_of(a).queue]


def test_the_next_command_delivers_a_stop_that_no_worker_could_pass_on(night):
    a = night.workers[0]
    specs = night.sweep(3, seconds=HOUR_S)
    for machine in night.workers:
        night.switch_off(machine)
    night.laptop.stop(specs)
    night.switch_on(a)
    night.wait(30)
    assert night.states() == {"running": 1, "queued": 2}
    night.wait(30)
    assert (len(night.starts), night.states()) == (1, {"stopped": 3})


def test_a_job_that_is_stopped_between_attempts_keeps_the_last_ones_results(night):
    spec = start_on(night, night.workers[2], retries=1, seconds=HOUR_S)
    for machine in night.workers:
        machine.set_paused(True)
    night.wait(10)
    assert night.states() == {"queued": 1}
    night.laptop.stop([spec])
    assert [(job.label, job.results) for job in night.laptop.jobs()] == [("stopped", Results.UNFETCHED)]


def test_a_stopped_job_ends_although_its_worker_is_gone(night):
    spec = start_on(night, night.workers[2], seconds=HOUR_S)
    assert night.states() == {"running": 1}
    night.switch_off(night.workers[2])
    night.wait(310)
    night.laptop.stop([spec])
    assert night.states() == {"stopped": 1}


def test_a_time_limit_leaves_out_pauses_and_is_not_retried(night):
    c = night.workers[2]
    start_on(night, c, retries=2, seconds=HOUR_S, time_limit_s=60.0, elastic=True)
    night.wait(25)
    c.set_paused(True)
    night.wait(100)
    c.set_paused(False)
    night.wait(20)
    assert night.states() == {"running": 1}
    night.wait(25)
    [job] = night.laptop.jobs()
    assert (job.label, job.info.detail) == ("stopped", "It reached its time limit of 0:01:00.")
    assert len({start.spec.id for start in night.starts}) == 1


@pytest.mark.parametrize("retries", [0, 1])
def test_variables_are_deleted_once_a_job_cannot_run_again(night, retries):
    def holders():
        paths = night.directory.glob("*/worker/**/*.json")
        return {path.parent.name for path in paths if "hf_secret" in path.read_text()}

    specs = night.sweep(5, env={"HF_TOKEN": "hf_secret"}, retries=retries)
    assert holders() == {"queue"}
    night.laptop.stop(specs[-1:])
    night.wait(30)
    if retries:  # the results could still be lost
        assert holders() == {"queue"}
        night.laptop.fetch()
    assert holders() == set()
    for machine in night.workers:
        machine.restart()
        storage = machine.worker.storage
        for stored in (*storage.queue.entries.values(), *(job.record for job in storage.jobs.values())):
            with pytest.raises(WireError):
                open_instruction(machine.keys, stored.order, JobSpec)


def test_a_rebooted_job_resumes_before_a_colleagues_turn(night):
    a, b, c = night.workers
    night.sweep(2, on=[a, b], seconds=HOUR_S, owner=night.colleague)
    night.wait(10)
    [spec] = night.sweep(1, retries=1, seconds=HOUR_S)
    night.wait(10)
    night.sweep(1, seconds=HOUR_S, owner=night.colleague)
    c.restart()
    night.wait(30)
    assert night.machines_of(spec) == "cc"


def test_a_retry_does_not_idle_its_gpu_to_wait_for_a_busy_one(night):
    a = night.workers[0]
    a.devices = gpus(24, 24)
    night.sweep(1, on=[a], gpus=1, seconds=HOUR_S)
    night.wait(5)
    night.buggy.add(night.sweep(1, on=[a], gpus=1, retries=1)[0].id)
    night.wait(30)
    assert night.states() == {"running": 1, "failed": 1}


def test_an_outdated_keeper_cancels_its_attempts_of_a_fetched_job(night):
    a, b, _ = night.workers
    night.sweep(1, retries=2, seconds=100)
    night.switch_off(a)
    night.wait(200)
    night.laptop.fetch()
    night.switch_off(b)
    night.switch_on(a)
    night.wait_for(lambda: len(night.starts) == 2)
    assert night.states() == {"finished": 1}
    night.wait(10)
    assert not any(machine.live for machine in night.workers)


def test_stopping_a_sweep_leaves_its_failed_lines_failed(night):
    specs = night.sweep(2, retries=1, seconds=HOUR_S)
    night.buggy.add(specs[0].id)
    night.wait(30)
    night.laptop.stop(specs)
    night.wait(10)
    assert night.states() == {"failed": 1, "stopped": 1}


def test_a_job_is_found_by_its_own_names_and_by_those_of_its_attempt(night):
    spec = start_on(night, night.workers[0], retries=1, seconds=HOUR_S)
    attempt = night.starts[0].spec
    for name in spec.full_name, spec.id, attempt.id[:10], f"team {attempt.rendezvous_name}":
        assert find_job(night.laptop.jobs(), name, "").id == attempt.id
