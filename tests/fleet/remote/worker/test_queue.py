"""The queue's guards and its files. ``test_queue_simulation`` covers the order of events."""

import json

import pytest
from support.storage.stores import read_tree, write_tree
from support.workers.virtual_workers import Launcher, World

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire import launch, limits
from frogzmq.fabric.wire.launch import Assignment, Attempt, JobState, PollReply, QueueOffer, Share
from frogzmq.fleet.remote.worker.processes import launcher_arguments
from frogzmq.fleet.remote.worker.queue import driver
from frogzmq.fleet.remote.worker.queue.keeper import CATCH_UP_S
from frogzmq.fleet.remote.worker.settings import SettingsFile


@pytest.fixture
def world(tmp_path):
    with World(tmp_path, workers=3) as world:
        yield world


def enqueue(world, keeper, workers=None, *, sender=None, **fields):
    sender = sender or world.launchers[0]
    spec = world.spec(workers or world.workers, **{"keeper": keeper.id, "max_nodes": 1} | fields)
    keeper.handle(sender, launch.QueueRequest(launches=[world.seal(spec, sender)]))
    keeper.settle()
    return spec


def poll(machine, *others, times=1, forged=None):
    """Let a worker ask the ``others``. ``forged`` has further replies, by machine."""
    for _ in range(times):
        asked_at = machine.world.clock.now
        with machine.running():
            machine.worker.tick()
            machine.poller.begin({each.id: each.name for each in others})
        replies = {each.id: each.handle(machine, machine.poller.request(each.id)) for each in others}
        with machine.running():
            machine.poller.end(replies | {each.id: reply for each, reply in (forged or {}).items()}, asked_at)
        machine.settle()


def finish(machine):
    machine.processes.exit(0)
    machine.settle()


def queue_of(keeper):
    return {row.id: row for row in keeper.handle(keeper, launch.StatusRequest()).queue}


def deny(machine, launcher):
    with SettingsFile(machine.state).edit() as settings:
        del settings.allowed[launcher.keys.public]


def stop(world, keeper, spec):
    keeper.handle(
        world.launchers[0], launch.QueueRequest(stops=[world.seal(launch.StopInstruction(id=spec.id))])
    )


def forgeries(world):
    """Return instructions that ``b`` must not accept from ``a``, by what is wrong with them."""
    a, b, c = world.workers
    b.devices = [launch.Device(name="GPU")]
    spec = world.spec(world.workers, keeper=a.id, max_nodes=1)
    sealed = world.seal(spec)
    changes = {
        "another keeper's": {"keeper": c.id},
        "not queued": {"keeper": None},
        "another job's": {"id": "f" * 32},
        "for other workers": {"workers": [a.id, c.id]},
        "for more devices": {"gpus": 2},
    }
    return spec, {
        **{name: world.seal(spec.model_copy(update=fields)) for name, fields in changes.items()},
        "written by the keeper": world.seal(spec, a),
        "in the launcher's name": world.seal(spec, a).model_copy(update={"sender": sealed.sender}),
        "changed": sealed.model_copy(update={"ciphertext": sealed.ciphertext[::-1]}),
    }


def test_a_machine_cannot_assign_an_instruction_that_is_not_its_own(world):
    a, b, _ = world.workers
    spec, launches = forgeries(world)
    for name, sealed in [*launches.items(), ("genuine", world.seal(spec))]:
        assignment = Assignment(id=spec.id, workers=[b.id], launch=sealed)
        poll(b, forged={a: PollReply(jobs=[], assignments=[assignment])})
        assert bool(b.live) == (name == "genuine"), name


@pytest.mark.parametrize("names", ["b", "ac", "abc", "bb", "bx"])
def test_a_keeper_cannot_choose_other_workers_than_the_launch_allows(world, names):
    a, b, _ = world.workers
    ids = {each.name: each.id for each in world.workers} | {"x": "0" * 16}
    spec = world.spec(world.workers, keeper=a.id, min_nodes=2, max_nodes=2)
    assignment = Assignment(id=spec.id, workers=[ids[name] for name in names], launch=world.seal(spec))
    poll(b, forged={a: PollReply(jobs=[], assignments=[assignment])})
    assert b.status(spec) is None


@pytest.mark.parametrize(("retries", "number", "is_run"), [(0, 1, False), (1, 3, False), (1, 2, True)])
def test_a_keeper_cannot_assign_more_attempts_than_the_launch_allows(world, retries, number, is_run):
    a, b, _ = world.workers
    spec = world.spec(world.workers, keeper=a.id, max_nodes=1, retries=retries)
    attempt = Attempt(job=spec.id, number=number, keeper=a.id)
    assignment = Assignment(id=attempt.id, workers=[b.id], launch=world.seal(spec), attempt=attempt)
    poll(b, forged={a: PollReply(jobs=[], assignments=[assignment])})
    assert bool(b.live) == is_run


@pytest.mark.parametrize("retries", [0, 1])
def test_only_a_keeper_can_cancel_and_only_a_job_with_retries(world, retries):
    a, b, c = world.workers
    enqueue(world, a, retries=retries)
    poll(b, a, times=2)
    row = Assignment(id=b.processes.spec.id, workers=[b.id], cancel="Another attempt has finished.")
    for sender in c, a:
        poll(b, forged={sender: PollReply(jobs=[], assignments=[row])})
        assert b.processes.is_terminated == (sender is a and retries > 0)


def test_a_worker_that_is_not_the_backup_can_neither_end_a_job_nor_write_its_own_stop(world):
    a, b, c = world.workers
    spec = enqueue(world, a, retries=1, backup=b.id)
    progress = {spec.id: launch.QueueProgress(outcome=JobState.STOPPED)}
    a.handle(
        c, launch.PollRequest(progress=progress, stops=[world.seal(launch.StopInstruction(id=spec.id), c)])
    )
    assert queue_of(a)[spec.id].state is JobState.QUEUED
    a.handle(b, launch.PollRequest(progress=progress))
    assert queue_of(a)[spec.id].state is JobState.STOPPED


@pytest.mark.parametrize("is_interrupted", [True, False])
def test_the_next_attempt_finds_the_output_only_of_an_interrupted_one(world, is_interrupted):
    a, b, _ = world.workers
    project = world.add("resumed", {"train.py": b"pass", "out/shipped": b"old"})
    enqueue(
        world,
        b,
        [b],
        retries=1,
        elastic=False,
        project=project.content,
        project_attributes=project.attributes,
    )
    poll(b, times=3)
    (b.processes.root / "out/shipped").unlink()
    write_tree(b.processes.root, {"out/checkpoint": b"step 7", "scratch": b""})
    (b.job_dir(b.processes.spec) / "metrics.json").write_text(launch.JobMetrics(step=7).model_dump_json())
    if is_interrupted:
        b.restart()
    else:
        b.processes.exit(1)
    b.settle()
    world.clock.now += CATCH_UP_S
    poll(b, a, times=4)
    output = {"out/checkpoint": b"step 7"} if is_interrupted else {"out/shipped": b"old"}
    assert read_tree(b.processes.root) == {"train.py": b"pass"} | output
    assert b.status(b.processes.spec).step == (7 if is_interrupted else None)


def test_all_attempts_of_a_job_are_one_launch(world):
    def launch_id():
        return json.loads(launcher_arguments(a.processes.spec, 1)[0])["launch_id"]

    a, _, _ = world.workers
    enqueue(world, a, [a], retries=1, elastic=False)
    poll(a, times=3)
    first_attempt, first_launch = a.processes.spec.id, launch_id()
    a.restart()
    world.clock.now += CATCH_UP_S
    poll(a, times=5)
    assert a.processes.spec.id != first_attempt
    assert launch_id() == first_launch


def test_only_the_launcher_releases_a_queued_jobs_other_files(world):
    a, _, _ = world.workers
    spec = enqueue(world, a)
    poll(a, times=3)
    write_tree(a.processes.root, {"out/model": b"", "lightning_logs/best.ckpt": b""})
    finish(a)
    for sender in reversed(world.launchers):
        a.handle(sender, launch.FetchedRequest(id=spec.id, is_complete=True, other_files=True))
        assert a.worker.storage.jobs[spec.id].record.are_other_files_fetched == (sender is world.launchers[0])
    assert a.status(spec).results == "unfetched"


def test_bogus_offers_do_not_block_a_worker(world):
    a, b, c = world.workers
    spec, launches = forgeries(world)
    for name, sealed in launches.items():
        waiting = enqueue(world, c, [b, c])
        offer = QueueOffer(id=spec.id, queued_at=0.0, launch=sealed)
        poll(b, c, times=2, forged={a: PollReply(jobs=[], offers=[offer])})
        assert waiting.id in b.live, name
        finish(b)


def test_only_its_keeper_starts_or_stores_a_queued_job(world):
    a, b, _ = world.workers
    sealed = world.seal(enqueue(world, a))
    for request in launch.LaunchRequest(order=sealed), launch.QueueRequest(launches=[sealed]):
        with pytest.raises(ConfigError, match="keeper"):
            b.handle(world.launchers[1], request)
    assert (b.worker.active, queue_of(b)) == ([], {})


def test_a_machine_that_is_not_addressed_can_neither_claim_nor_release_a_job(world):
    a, _, _ = world.workers
    spec, stranger = enqueue(world, a), Launcher(world.directory / "stranger")
    capacity = launch.Capacity(launchers=[world.launchers[0].id], devices=[])
    request = launch.PollRequest(capacity=capacity, claim=spec.id, receipts={spec.id: "dropped"})
    assert a.handle(stranger, request) == PollReply(jobs=[], working=[])
    sealed = world.seal(launch.StopInstruction(id=spec.id), stranger)
    for sender in stranger, world.launchers[0]:
        with pytest.raises(ConfigError, match="not allowed"):
            a.handle(sender, launch.QueueRequest(stops=[sealed]))
    assert (queue_of(a)[spec.id].state, queue_of(a)[spec.id].workers) == (JobState.QUEUED, [])


def test_a_worker_that_does_not_allow_the_launcher_never_claims(world):
    a, b, _ = world.workers
    deny(b, world.launchers[0])
    spec = enqueue(world, a)
    offer = QueueOffer(id=spec.id, queued_at=0.0, launch=world.seal(spec))
    poll(b, times=2, forged={a: PollReply(jobs=[], offers=[offer])})
    assert b.poller.request(a.id).claim is None
    later = enqueue(world, a, sender=world.launchers[1])
    poll(b, a, times=3)
    assert list(b.live) == [later.id]


@pytest.mark.parametrize("is_disk_full", [False, True])
def test_denying_a_launcher_on_the_keeper_ends_its_waiting_jobs(world, is_disk_full):
    a, b, _ = world.workers
    denied, other = (enqueue(world, a, sender=each) for each in world.launchers)
    deny(a, world.launchers[0])
    a.disk.free_bytes = 0 if is_disk_full else None
    a.settle()
    a.disk.free_bytes = None
    world.clock.now += driver.RETRY_S
    a.maintain()
    poll(b, a, times=2)
    row = queue_of(a)[denied.id]
    assert (row.state, row.detail) == (JobState.STOPPED, "laptop is no longer allowed to run jobs on a.")
    assert list(b.live) == [other.id]


def test_a_keeper_that_restarts_on_a_full_disk_offers_its_jobs_later(world):
    a, b, _ = world.workers
    stopped, spec = enqueue(world, a), enqueue(world, a)
    stop(world, a, stopped)
    a.disk.free_bytes = 0
    a.restart()
    a.settle()
    a.disk.free_bytes = None
    a.handle(world.launchers[0], launch.RecordedRequest(ids=[stopped.id]))
    world.clock.now += driver.RETRY_S
    a.maintain()
    a.settle()
    poll(b, a, times=2)
    assert list(b.live) == [spec.id]


def test_an_elastic_job_survives_a_pause_that_follows_the_claim(world):
    a, b, _ = world.workers
    spec = enqueue(world, a, [a, b], min_nodes=2, max_nodes=2)
    poll(b, a, times=2)
    poll(a, b, times=2)
    b.set_paused(True)
    for _ in range(3):
        poll(b, a)
        poll(a, b)
        world.clock.now += spec.timeout_s
    assert (a.status(spec).state, b.status(spec).state) == (JobState.RUNNING, JobState.PAUSED)


def test_an_elastic_job_times_out_if_its_worker_has_taken_another_job(world):
    a, b, _ = world.workers
    spec = enqueue(world, a, [a, b], min_nodes=2, max_nodes=2)
    poll(b, a, times=2)
    poll(a, b, times=2)
    world.launch(b, world.spec([b]))
    poll(a, b)
    world.clock.now += spec.timeout_s - 1
    poll(a, b, times=10)
    assert not a.processes.is_terminated
    world.clock.now += 1
    poll(a, b, times=10)  # the fake processes are in their team only half of the time
    a.processes.exit(143)
    a.settle()
    assert a.status(spec).state is JobState.FAILED
    assert a.status(spec).detail == "The job needs 2 machines, and has waited 60 s for b."


def test_a_worker_withdraws_its_claim_before_it_joins_an_older_job(world):
    a, b, c = world.workers
    older = world.launch(a, world.spec([a, b]))
    a.settle()
    newer = enqueue(world, c, [b, c], min_nodes=2, max_nodes=2)
    poll(b, c, times=2)
    poll(b, a, c)
    assert b.status(older) is None
    assert b.poller.begin({}) >= {a.id, c.id}
    poll(b, a, c)
    poll(c, times=2)
    assert b.status(older) is not None
    assert c.status(newer) is None


@pytest.mark.parametrize("is_running", [True, False])
def test_cleaning_keeps_the_files_of_queued_jobs_and_unrecorded_logs(world, is_running):
    a, _, _ = world.workers
    ended = enqueue(world, a, output="")
    poll(a, times=3)
    a.processes.print(b"loss 0.1\n")
    finish(a)
    poll(a, times=2)
    project = world.add("other", {"train.py": b"print()"})
    waiting = enqueue(world, a, project=project.content, project_attributes=project.attributes)
    if not is_running:
        a.kill()
    a.clean()
    assert all(map(a.store.check, waiting.digests))
    a.restart()
    assert a.handle(a, launch.LogRequest(id=ended.id, offset=0)).data.startswith(b"loss 0.1\n")
    for sender, is_kept in (world.launchers[1], True), (world.launchers[0], False):
        a.handle(sender, launch.RecordedRequest(ids=[ended.id]))
        a.clean()
        assert (a.status(ended) is not None) == is_kept


@pytest.mark.parametrize("was_cached", [False, True])
def test_a_job_on_the_keeper_cannot_damage_the_data_of_later_jobs(world, was_cached):
    a, _, _ = world.workers
    files = {"samples": bytes(range(256)) * 1000}
    data = world.add("data", files)
    shares = [Share(name="data", digest=data.content, attributes=data.attributes)]
    if was_cached:
        world.run_job(a, {}, shares=shares)
    for _ in range(2):
        enqueue(world, a, shares=shares)
    world._download = lambda *_: pytest.fail("The launcher is offline.")
    for is_last in False, True:
        poll(a, times=4)
        assert read_tree(a.processes.root / "data") == files
        with (a.processes.root / "data/samples").open("r+b") as file:
            file.write(b"changed")
        assert is_last or a.store.check(data.content, read=True)
        finish(a)


def test_a_full_queue_refuses_a_whole_request_and_frees_capacity_by_dropping_ended_jobs(world, monkeypatch):
    monkeypatch.setattr(limits, "QUEUED_JOBS", 3)
    a, _, _ = world.workers
    first, second = enqueue(world, a), enqueue(world, a)
    specs = [world.spec([a], keeper=a.id) for _ in range(2)]
    request = launch.QueueRequest(launches=[world.seal(spec) for spec in specs])
    with pytest.raises(ConfigError, match="The queue is full. It holds at most 3 jobs."):
        a.handle(world.launchers[0], request)
    assert queue_of(a).keys() == {first.id, second.id}
    stop(world, a, first)
    a.handle(world.launchers[0], request)
    a.restart()
    assert queue_of(a).keys() == {second.id, *(spec.id for spec in specs)}
    with pytest.raises(ConfigError, match="has already ended"):
        a.handle(world.launchers[0], launch.QueueRequest(launches=[world.seal(first)]))


@pytest.mark.parametrize("content", [b"", b'{"entries": [{"spec"', b"\xff\xfe", b'{"format": 2}'])
def test_a_damaged_queue_file_costs_only_its_own_jobs(world, content):
    a, b, _ = world.workers
    damaged, intact = enqueue(world, a), enqueue(world, a)
    write_tree(a.directory / "queue", {f"{damaged.id}.json": content})
    a.restart()
    a.settle()
    assert any(kind == "warning" and damaged.id in text for kind, text in a.events)
    world.clock.now += CATCH_UP_S
    poll(b, a, times=2)
    assert list(b.live) == [intact.id]


def test_job_records_of_the_previous_release_still_load(world):
    a, _, _ = world.workers
    spec = world.run_job(a, {"out/model": b"weights"})
    a.kill()
    path = a.job_dir(spec) / "job.json"
    record = json.loads(path.read_bytes())
    for name in "devices", "started_at", "metrics", "is_recorded":
        del record[name]
    for name in "gpus", "keeper", "sweep":
        del record["spec"][name]
    path.write_text(json.dumps(record))
    a.start()
    assert (a.status(spec).state, a.status(spec).awaits_record) == (JobState.FINISHED, False)
    assert world.fetch(a, spec) == {"model": b"weights"}


def test_a_stop_just_before_the_start_prevents_it(world):
    a, _, _ = world.workers
    spec = world.launch(a, world.spec([a]))
    while a.status(spec).state is not JobState.RUNNING:
        a.step()
    world.on_start = lambda *_: pytest.fail("It has started.")
    stop(world, a, spec)
    a.settle()
    assert a.status(spec).state is JobState.STOPPED
