"""Which jobs a worker keeps, what it does without space, and how it is cleaned."""

import itertools
import os
from contextlib import suppress
from types import SimpleNamespace

import pytest
from support.workers.virtual_workers import World

from frogzmq.errors import ConfigError, PeerUnreachable
from frogzmq.fabric.store.importing import add_path
from frogzmq.fabric.wire import launch, limits
from frogzmq.fabric.wire.launch import JobState, Results, Share
from frogzmq.fleet.remote.channel import read_status
from frogzmq.fleet.remote.worker import exports, storage
from frogzmq.fleet.remote.worker.storage import find_ended_jobs

WRITTEN = {"out/model": b"weights", "out/step": b"1", "notes.txt": b"notes"}
RESULTS = {"model": b"weights", "step": b"1"}


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setattr(storage, "KEPT_JOBS", 2)
    with World(tmp_path, workers=1) as world:
        yield world


@pytest.fixture
def machine(world):
    return world.workers[0]


def status_of(world, machine):
    sender = world.launchers[0]
    channel = SimpleNamespace(request=lambda key, request, *_: machine.handle(sender, request))
    return read_status(channel, machine.keys.public, 1.0)


def start(world, machine, **fields):
    spec = world.launch(machine, world.spec([machine], **fields))
    machine.settle()
    return spec


def run_job(world, machine, **fields):
    """Run a job whose other files are fetched."""
    spec = world.run_job(machine, WRITTEN, **fields)
    machine.handle(world.launchers[0], launch.FetchedRequest(id=spec.id, is_complete=True, other_files=True))
    return spec


def end_on_a_full_disk(world, machine):
    spec = start(world, machine)
    (machine.processes.root / "out").mkdir()
    (machine.processes.root / "out/model").write_bytes(b"weights")
    machine.disk.free_bytes = 0
    machine.maintain()
    machine.processes.exit(0)
    machine.settle()
    return spec


def test_of_older_jobs_only_unfetched_results_remain(world, machine):
    unfetched, partly, fetched = (run_job(world, machine) for _ in range(3))
    plain = run_job(world, machine, output="")
    recent = [run_job(world, machine) for _ in range(2)]
    world.confirm(machine, partly, is_complete=False)
    for spec in (fetched, *recent):
        world.confirm(machine, spec)
    machine.restart()
    machine.maintain()
    assert {job.id: (job.results, job.other_files) for job in status_of(world, machine).jobs} == {
        unfetched.id: (Results.UNFETCHED, ""),
        partly.id: (Results.PARTLY_FETCHED, ""),
        **{spec.id: (Results.FETCHED, "notes.txt (5 B)") for spec in recent},
    }
    assert world.fetch(machine, unfetched) == world.fetch(machine, partly) == RESULTS
    world.confirm(machine, unfetched)
    machine.maintain()
    machine.restart()
    for spec in (unfetched, fetched, plain):
        assert not machine.job_dir(spec).exists()
        with pytest.raises(ConfigError, match="has already ended"):
            world.launch(machine, spec)


def test_a_confirmation_before_the_end_does_not_count(world, machine):
    spec = start(world, machine)
    (machine.processes.root / "out").mkdir()
    world.confirm(machine, spec)
    machine.processes.exit(0)
    machine.settle()
    assert machine.status(spec).results is Results.UNFETCHED


def test_results_stay_fetched_while_their_job_is_being_deleted(world, machine):
    spec = run_job(world, machine)
    world.confirm(machine, spec)
    machine.worker.storage.jobs[spec.id].workspace.delete_files()  # the record is deleted afterward
    assert machine.status(spec).results is Results.FETCHED
    with pytest.raises(ConfigError, match="has no such files"):
        world.fetch(machine, spec)


def test_a_crash_while_deleting_leaves_all_results_or_none(world, machine):
    for count in itertools.count():
        spec = run_job(world, machine)
        machine.disk.crash_after = count
        with suppress(PeerUnreachable):
            machine.clean([spec.id])
            break
        machine.start()
        if (status := machine.status(spec)) and status.results is not Results.NONE:
            assert world.fetch(machine, spec) == RESULTS
        with suppress(ConfigError):
            world.launch(machine, spec)
        assert not machine.worker.active
        machine.clean([spec.id])
        assert not machine.job_dir(spec).exists()
    assert count > 5


def test_a_job_whose_first_acceptance_crashed_is_not_deleted_as_a_leftover(world, machine):
    spec = world.spec([machine])
    machine.job_dir(spec).mkdir(parents=True)
    machine.restart()
    world.launch(machine, spec)
    machine.settle()
    machine.maintain()
    assert (machine.processes.root / "train.py").exists()


def test_a_job_with_an_unreadable_record_is_kept_and_does_not_run_again(world, machine):
    spec = run_job(world, machine)
    (machine.job_dir(spec) / "job.json").write_text("{")
    machine.restart()
    assert any(kind == "warning" and str(machine.job_dir(spec)) in text for kind, text in machine.events)
    machine.clean()
    with pytest.raises(ConfigError, match="has already ended"):
        world.launch(machine, spec)
    assert (machine.job_dir(spec) / "work/out/model").exists()


def test_a_full_disk_refuses_jobs_and_says_what_is_using_it(world, machine):
    large = world.run_job(machine, {"out/model": bytes(3 << 20), "notes.txt": bytes(1 << 20)})
    assert status_of(world, machine).no_space == ""
    machine.disk.free_bytes = 0
    text = status_of(world, machine).no_space
    assert "of a is full (0 B free" in text
    assert f"4.0 MiB for unfetched results ({large.full_name})" in text
    assert "`frogzmq worker clean`" in text
    spec = world.spec([machine])
    with pytest.raises(ConfigError) as refusal:
        world.launch(machine, spec)
    assert str(refusal.value) == text
    machine.disk.free_bytes = None
    world.launch(machine, spec)


def test_too_many_unfetched_jobs_refuse_the_next(world, machine, monkeypatch):
    monkeypatch.setattr(limits, "UNFETCHED_JOBS", 3)
    first, *_ = (run_job(world, machine) for _ in range(3))
    with pytest.raises(ConfigError, match="keeps 3 jobs for their unfetched files"):
        start(world, machine)
    world.confirm(machine, first)
    machine.maintain()
    start(world, machine)


def test_a_job_that_ends_on_a_full_disk_stays_ended_and_can_be_fetched_later(world, machine):
    spec = end_on_a_full_disk(world, machine)
    log = machine.handle(world.launchers[0], launch.LogRequest(id=spec.id, offset=0)).data
    assert log.count(b"cannot write files, because the disk") == 1
    machine.restart()
    machine.settle()
    assert (machine.processes, machine.status(spec).state) == (None, JobState.FINISHED)
    with pytest.raises(ConfigError, match="is full.*The files remain in"):
        world.fetch(machine, spec)
    machine.disk.free_bytes = None
    assert world.fetch(machine, spec) == {"model": b"weights"}


def test_an_error_that_no_launcher_has_waited_for_expires(world, machine):
    spec = end_on_a_full_disk(world, machine)
    machine.handle(world.launchers[0], launch.FilesRequest(id=spec.id))
    machine.settle()
    machine.disk.free_bytes = None
    world.clock.now += exports.RESULT_LIFETIME_S
    assert world.fetch(machine, spec) == {"model": b"weights"}


def test_a_stop_that_could_not_be_saved_is_not_reported_as_the_end(world, machine):
    spec, sender = world.spec([machine]), world.launchers[0]
    machine.disk.free_bytes = 0
    with pytest.raises(ConfigError, match="has no job"):
        machine.handle(sender, launch.JobStopRequest(order=world.seal(launch.StopInstruction(id=spec.id))))
    assert machine.handle(sender, launch.PollRequest(known=[spec.id])).jobs == []
    machine.disk.free_bytes = None
    assert machine.handle(sender, launch.PollRequest(known=[spec.id])).jobs[0].state is JobState.STOPPED


def test_all_jobs_are_listed_in_several_replies(world, machine, monkeypatch):
    monkeypatch.setattr(limits, "LISTED_JOBS", 16)
    count = 2 * limits.LISTED_JOBS + 1
    specs = [world.spec([machine], created_at=1e9 + number // 5 / 3) for number in range(count)]
    for spec in specs:  # stopping each during its preparation is faster than running it
        world.launch(machine, spec)
        machine.worker.active[0].workspace.prepare = lambda *_, **__: None
        machine.handle(machine, launch.JobStopRequest(order=world.seal(launch.StopInstruction(id=spec.id))))
        machine.settle()
    page = machine.handle(machine, launch.StatusRequest())
    assert (len(page.jobs), page.has_more) == (limits.LISTED_JOBS, True)
    newest_first = sorted(((spec.created_at, spec.id) for spec in specs), reverse=True)
    assert [(job.created_at, job.id) for job in status_of(world, machine).jobs] == newest_first


@pytest.mark.parametrize("is_running", [True, False])
def test_cleaning_keeps_unfetched_results_and_what_the_current_job_uses(world, machine, tmp_path, is_running):
    old, new = (world.add(name, {"samples": name.encode()}) for name in ("old", "new"))
    old_data, new_data = ([Share(name="data", digest=each.content)] for each in (old, new))
    unfetched, named, fetched = (run_job(world, machine, shares=old_data, project_id="1") for _ in range(3))
    world.confirm(machine, fetched)
    current = start(world, machine, shares=new_data)
    own = add_path(machine.store, tmp_path / "project/train.py", copy=True).digest
    if not is_running:
        machine.kill()
    machine.clean([named.id, current.id])
    assert set(machine.directory.glob("jobs/*")) == {machine.job_dir(unfetched), machine.job_dir(current)}
    assert [path.read_bytes() for path in machine.directory.glob("homes/*/work/data/*")] == [b"new"]
    assert {entry.digest for entry in machine.store.entries()} == {own, *current.digests}
    assert (machine.processes is not None) == is_running
    machine.restart()
    assert world.fetch(machine, unfetched) == RESULTS
    machine.settle()
    world.clock.now += 60
    machine.settle()
    assert (machine.processes.root / "data/samples").read_bytes() == b"new"


@pytest.mark.parametrize("is_running", [True, False])
def test_cleaning_frees_a_full_disk(world, machine, is_running):
    spec = end_on_a_full_disk(world, machine)
    if not is_running:
        machine.kill()
    machine.clean()
    assert (machine.job_dir(spec) / "work/out/model").exists()
    machine.clean(find_ended_jobs(machine.directory, [spec.full_name]))
    assert os.listdir(machine.job_dir(spec)) == ["job-finished.json"]
    machine.disk.free_bytes = None
    machine.clean()
    assert not machine.job_dir(spec).exists()


def test_only_the_owner_can_clean(world, machine):
    with pytest.raises(ConfigError, match="Only the owner"):
        machine.handle(world.launchers[0], launch.CleanRequest())


def test_only_an_unambiguous_name_of_an_ended_job_selects_it(world, machine):
    first, second = (run_job(world, machine, id=f"abcdef{digit * 26}", name=f"job{digit}") for digit in "12")
    running = start(world, machine)
    assert sorted(find_ended_jobs(machine.directory, None)) == [first.id, second.id]
    assert find_ended_jobs(machine.directory, []) == []
    assert find_ended_jobs(machine.directory, [second.full_name, "abcdef1"]) == [second.id, first.id]
    for name in ("job1", "abcdef", "abc", "", running.full_name):
        with pytest.raises(ConfigError, match="Nothing was deleted"):
            find_ended_jobs(machine.directory, [first.full_name, name])
