"""Retries, the backup keeper, time limits and stops, in virtual time with the real timeouts."""

import pytest
from support.workers.sweep_world import SweepWorld, gpus

from frogzmq.errors import WireError
from frogzmq.fabric.wire.launch import JobSpec, Results
from frogzmq.fleet.remote.launcher.listing import find_job
from frogzmq.fleet.remote.sealing import open_instruction

pytestmark = pytest.mark.integration

HOUR_S = 3600


@pytest.fixture
def world(tmp_path):
    with SweepWorld(tmp_path, workers=3) as world:
        world.wait(10)
        yield world


def start_on(world, *machines, **fields):
    """Queue one job for all workers, and let these take it."""
    others = [machine for machine in world.workers if machine not in machines]
    for machine in others:
        machine.set_paused(True)
    world.wait(3)
    [spec] = world.sweep(1, nodes=len(machines), **fields)
    world.wait_for(lambda: len(world.machines_of(spec)) == len(machines))
    for machine in others:
        machine.set_paused(False)
    world.wait(5)
    return spec


def test_a_failed_job_waits_for_another_worker_and_never_looks_failed(world):
    a, b, c = world.workers
    world.sweep(2, on=[a, b], seconds=60, owner=world.colleague)
    world.wait_for(lambda: a.live and b.live)
    world.broken.add(c)
    [spec] = world.sweep(1, retries=1)
    labels, advice = set(), set()
    while "finished" not in labels and world.clock.now < 200:
        world.wait(0.25)
        [job] = world.laptop.fetch()
        labels.add(job.label)
        advice.add(job.info.advice)
    assert world.machines_of(spec) in ("ca", "cb")
    assert not labels & {"failed", "unknown"}
    assert "c is free, but has failed it before. The retry waits for another worker." in advice
    assert (job.full_name, job.job_id, job.results) == (spec.full_name, spec.id, Results.FETCHED)
    assert [(row.state, row.results) for row in world.status_of(c).jobs] == [("failed", Results.NONE)]


@pytest.mark.parametrize("retries", [0, 1, 4])
def test_a_bug_runs_once_more_for_each_retry(world, retries):
    [spec] = world.sweep(1, retries=retries)
    world.buggy.add(spec.id)
    world.wait(60)
    machines = world.machines_of(spec)
    assert (len(machines), len(set(machines))) == (retries + 1, min(retries + 1, 3))
    assert world.states() == world.states() == {"failed": 1}


@pytest.mark.parametrize("position", range(3))
def test_a_job_for_two_machines_finds_the_pair_without_the_broken_one(world, position):
    world.broken.add(world.workers[position])
    world.sweep(1, nodes=2, retries=2)
    world.wait(60)
    assert world.states() == {"finished": 1}


def test_a_retry_on_the_only_worker_gets_another_gpu(world):
    a = world.workers[0]
    a.devices = gpus(24, 24)
    world.broken.add((a, 0))
    world.sweep(1, on=[a], gpus=1, retries=1)
    world.wait(30)
    assert [start.devices for start in world.starts] == [[0], [1]]


def test_a_broken_backup_that_is_cut_off_does_not_use_up_the_retries(world):
    _, b, _ = world.workers
    world.broken.add(b)
    world.offline.add(b)
    world.sweep(8, retries=1, seconds=100)
    world.wait(200)
    world.offline.clear()
    world.wait(300)
    assert len(world.starts_on(b)) == 8
    assert world.states() == {"finished": 8}


@pytest.mark.parametrize("position", [0, 2], ids=["the keeper", "another worker"])
def test_a_job_returns_to_its_rebooted_worker_although_others_are_free(world, position):
    machine = world.workers[position]
    spec = start_on(world, machine, retries=1, seconds=30)
    world.switch_off(machine)
    world.wait(120)
    world.switch_on(machine)
    world.wait(60)
    assert world.machines_of(spec) == machine.name * 2
    assert world.starts[1].spec.attempt.resumes == world.starts[0].spec.id
    assert world.states() == {"finished": 1}


def test_a_pause_moves_a_plain_script_at_once(world):
    c = world.workers[2]
    spec = start_on(world, c, retries=1, seconds=30)
    c.set_paused(True)
    world.wait(45)
    assert world.machines_of(spec) in ("ca", "cb")
    assert world.starts[1].spec.attempt.resumes is None
    assert world.states() == {"finished": 1}


def test_a_paused_team_runs_elsewhere_after_five_minutes(world):
    c = world.workers[2]
    start_on(world, c, retries=1, seconds=30, elastic=True)
    c.set_paused(True)
    world.wait(290)
    assert world.states() == {"paused": 1}
    world.wait(60)
    assert world.states() == {"finished": 1}
    assert [row.detail for row in world.status_of(c).jobs] == ["Another attempt has finished."]


def test_a_team_continues_its_attempt_if_all_workers_have_the_same_hours(world):
    start_on(world, *world.workers[1:], retries=1, seconds=30, elastic=True)
    for paused, wait_s in (True, 400), (False, 60):
        for machine in world.workers:
            machine.set_paused(paused)
            world.wait(2)
        world.wait(wait_s)
    assert len({start.spec.id for start in world.starts}) == 1
    assert world.states() == {"finished": 1}


@pytest.mark.parametrize(("retries", "starts", "state"), [(0, 1, "unknown"), (1, 2, "finished")])
def test_only_a_job_with_retries_runs_again_after_five_minutes_without_its_worker(
    world, retries, starts, state
):
    start_on(world, world.workers[2], retries=retries, seconds=30)
    world.switch_off(world.workers[2])
    world.wait(290)
    assert (len(world.starts), world.states()) == (1, {"unknown": 1})
    world.wait(60)
    assert (len(world.starts), world.states()) == (starts, {state: 1})


@pytest.mark.parametrize("elastic", [True, False])
def test_a_job_that_has_lost_one_machine_uses_its_other_one_again(world, elastic):
    _, b, c = world.workers
    spec = start_on(world, b, c, retries=1, seconds=30, elastic=elastic)
    world.switch_off(c)
    world.wait(360)
    assert sorted(world.machines_of(spec)) == list("abbc")
    assert world.starts[-1].spec.attempt.resumes == (world.starts[0].spec.id if elastic else None)
    assert len({start.spec.rendezvous_name for start in world.starts}) == 2
    assert world.states() == {"finished": 1}


def test_lost_results_are_made_again_last_and_the_fetched_attempt_keeps_counting(world):
    c = world.workers[2]
    fetched = start_on(world, c, retries=1, seconds=1)
    world.laptop.fetch()
    unfetched = start_on(world, c, retries=1, seconds=1)
    assert world.states() == {"finished": 2}
    world.switch_off(c)
    world.sweep(10, seconds=90, owner=world.colleague)
    world.wait(500)
    assert world.machines_of(fetched) == "c"
    assert world.starts[-1].spec.job_id == unfetched.id
    world.laptop.fetch()
    world.switch_on(c)
    world.laptop.fetch()
    assert world.laptop.fetched[unfetched.id] == {world.starts[-1].spec.id}
    assert Results.UNFETCHED not in [row.results for row in world.status_of(c).jobs]


@pytest.mark.parametrize("accident", ["off", "full disk"])
def test_the_backup_continues_the_queue_and_the_keeper_repeats_nothing(world, accident):
    a = world.workers[0]
    a.set_paused(True)
    specs = world.sweep(12, retries=2, seconds=20)
    world.wait(35)
    if accident == "off":
        world.switch_off(a)
    else:
        a.disk.free_bytes = 0
    world.wait(120)
    assert 6 < len(world.starts) < 12
    a.disk.free_bytes = None
    a.set_paused(False)
    if accident == "off":
        world.switch_on(a)
    world.wait(120)
    assert sorted(start.spec.job_id for start in world.starts) == sorted(spec.id for spec in specs)
    world.laptop.fetch()
    world.wait(45)
    assert [list(machine.directory.glob("queue/*")) for machine in world.workers] == [[], [], []]


def test_a_backup_that_was_off_does_not_revive_a_fetched_sweep(world):
    a, b, _ = world.workers
    world.sweep(3, retries=2)
    world.switch_off(b)
    world.wait(30)
    world.laptop.fetch()
    world.wait(30)
    world.switch_on(b)
    world.wait(10)
    world.switch_off(a)
    world.wait(400)
    assert len(world.starts) == 3


@pytest.mark.parametrize("retries", [0, 2])
def test_a_keeper_learns_from_other_workers_what_was_stopped_while_it_was_off(world, retries):
    a, b, c = world.workers
    specs = world.sweep(80, seconds=HOUR_S, retries=retries)
    world.wait_for(lambda: len(world.starts) == 3)
    world.switch_off(a)
    world.laptop.stop(specs)
    world.wait(5)
    assert world.states() == {"stopped": 80}
    world.switch_off(b)
    c.restart()
    world.switch_on(a)
    world.wait(40)
    assert len(world.starts) == 3
    assert "queued" not in [row.state for row in world.status_of(a).queue]


def test_the_next_command_delivers_a_stop_that_no_worker_could_pass_on(world):
    a = world.workers[0]
    specs = world.sweep(3, seconds=HOUR_S)
    for machine in world.workers:
        world.switch_off(machine)
    world.laptop.stop(specs)
    world.switch_on(a)
    world.wait(30)
    assert world.states() == {"running": 1, "queued": 2}
    world.wait(30)
    assert (len(world.starts), world.states()) == (1, {"stopped": 3})


def test_a_job_that_is_stopped_between_attempts_keeps_the_last_ones_results(world):
    spec = start_on(world, world.workers[2], retries=1, seconds=HOUR_S)
    for machine in world.workers:
        machine.set_paused(True)
    world.wait(10)
    assert world.states() == {"queued": 1}
    world.laptop.stop([spec])
    assert [(job.label, job.results) for job in world.laptop.jobs()] == [("stopped", Results.UNFETCHED)]


def test_a_stopped_job_ends_although_its_worker_is_gone(world):
    spec = start_on(world, world.workers[2], seconds=HOUR_S)
    assert world.states() == {"running": 1}
    world.switch_off(world.workers[2])
    world.wait(310)
    world.laptop.stop([spec])
    assert world.states() == {"stopped": 1}


def test_a_time_limit_leaves_out_pauses_and_is_not_retried(world):
    c = world.workers[2]
    start_on(world, c, retries=2, seconds=HOUR_S, time_limit_s=60.0, elastic=True)
    world.wait(25)
    c.set_paused(True)
    world.wait(100)
    c.set_paused(False)
    world.wait(20)
    assert world.states() == {"running": 1}
    world.wait(25)
    [job] = world.laptop.jobs()
    assert (job.label, job.info.detail) == ("stopped", "It reached its time limit of 0:01:00.")
    assert len({start.spec.id for start in world.starts}) == 1


@pytest.mark.parametrize("retries", [0, 1])
def test_variables_are_deleted_once_a_job_cannot_run_again(world, retries):
    def holders():
        paths = world.directory.glob("*/worker/**/*.json")
        return {path.parent.name for path in paths if "hf_secret" in path.read_text()}

    specs = world.sweep(5, env={"HF_TOKEN": "hf_secret"}, retries=retries)
    assert holders() == {"queue"}
    world.laptop.stop(specs[-1:])
    world.wait(30)
    if retries:  # the results could still be lost
        assert holders() == {"queue"}
        world.laptop.fetch()
    assert holders() == set()
    for machine in world.workers:
        machine.restart()
        storage = machine.worker.storage
        for stored in (*storage.queue.entries.values(), *(job.record for job in storage.jobs.values())):
            with pytest.raises(WireError):
                open_instruction(machine.keys, stored.order, JobSpec)


def test_a_rebooted_job_resumes_before_a_colleagues_turn(world):
    a, b, c = world.workers
    world.sweep(2, on=[a, b], seconds=HOUR_S, owner=world.colleague)
    world.wait(10)
    [spec] = world.sweep(1, retries=1, seconds=HOUR_S)
    world.wait(10)
    world.sweep(1, seconds=HOUR_S, owner=world.colleague)
    c.restart()
    world.wait(30)
    assert world.machines_of(spec) == "cc"


def test_a_retry_does_not_idle_its_gpu_to_wait_for_a_busy_one(world):
    a = world.workers[0]
    a.devices = gpus(24, 24)
    world.sweep(1, on=[a], gpus=1, seconds=HOUR_S)
    world.wait(5)
    world.buggy.add(world.sweep(1, on=[a], gpus=1, retries=1)[0].id)
    world.wait(30)
    assert world.states() == {"running": 1, "failed": 1}


def test_an_outdated_keeper_cancels_its_attempts_of_a_fetched_job(world):
    a, b, _ = world.workers
    world.sweep(1, retries=2, seconds=100)
    world.switch_off(a)
    world.wait(200)
    world.laptop.fetch()
    world.switch_off(b)
    world.switch_on(a)
    world.wait_for(lambda: len(world.starts) == 2)
    assert world.states() == {"finished": 1}
    world.wait(10)
    assert not any(machine.live for machine in world.workers)


def test_stopping_a_sweep_leaves_its_failed_lines_failed(world):
    specs = world.sweep(2, retries=1, seconds=HOUR_S)
    world.buggy.add(specs[0].id)
    world.wait(30)
    world.laptop.stop(specs)
    world.wait(10)
    assert world.states() == {"failed": 1, "stopped": 1}


def test_a_job_is_found_by_its_own_names_and_by_those_of_its_attempt(world):
    spec = start_on(world, world.workers[0], retries=1, seconds=HOUR_S)
    attempt = world.starts[0].spec
    for name in spec.full_name, spec.id, attempt.id[:10], f"team {attempt.rendezvous_name}":
        assert find_job(world.laptop.jobs(), name, "").id == attempt.id
