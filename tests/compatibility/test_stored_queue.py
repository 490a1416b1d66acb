"""The queue, job records and history that commit 2f4d70e0 wrote open whole, and their waiting jobs run.

``stored/2f4d70e0/`` has the state directories of a laptop and three workers, with throwaway keys. That
commit wrote them in a ``World``. The worker ``a`` is the keeper, and its store has just the project. Job N of
``JOBS`` has the arguments ``--lr 0.N``, the variable ``SEED=N`` and the output directory ``out/N``.
"""

import shutil
from pathlib import Path

import pytest
from support.workers.virtual_workers import World

from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.wire.launch import LogRequest, Results, StatusRequest
from frogzmq.fleet.remote.launcher.history import History, launch_id
from frogzmq.fleet.remote.launcher.listing import list_jobs
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.records import Records

JOBS = [
    "direct",  # elastic and not queued, running on a
    "rates.txt:1",  # finished on b, with unfetched results
    "rates.txt:2",  # failed on b
    "rates.txt:3",  # elastic, taken by b and running there
    "rates.txt:4",  # assigned to c, which never received that reply
    "rates.txt:5",  # stopped while it waited, after the history was last updated
    "rates.txt:6",  # waiting, like the rest
    "rates.txt:7",
    "pair",  # for two machines
    "last",
]
ARGUMENTS = {name: ["--lr", f"0.{number}"] for number, name in enumerate(JOBS)}


@pytest.fixture
def stored(tmp_path):
    """A copy of the files, with the private permissions that git does not keep."""
    copy = shutil.copytree(Path(__file__).parents[1] / "stored" / "2f4d70e0", tmp_path / "stored")
    for path in (copy, *copy.rglob("*")):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return copy


@pytest.fixture
def world(stored, tmp_path, monkeypatch):
    def restore(directory):
        shutil.copytree(stored / directory.name, directory, dirs_exist_ok=True)
        return load_or_create(directory)

    (stored / "desktop").mkdir(mode=0o700)  # a world's second launcher
    monkeypatch.setattr("support.workers.virtual_workers.load_or_create", restore)
    shutil.copytree(stored / "a/store", tmp_path / "store")  # all downloads come from the keeper's files
    world = World(tmp_path, workers=3)
    world.clock.now = 60.0
    with world:
        yield world


def reported_jobs(world):
    answers = {
        Machine(worker.keys.public, worker.name): worker.handle(world.launchers[0], StatusRequest())
        for worker in world.workers
    }
    return {job.info.name: job for job in list_jobs(answers)}


def poll(worker, others):
    asked_at = worker.world.clock.now
    with worker.running():
        worker.poller.begin({other.id: other.name for other in others})
    replies = {other.id: other.handle(worker, worker.poller.request(other.id)) for other in others}
    with worker.running():
        worker.poller.end(replies, asked_at)
    worker.settle()


def run_queue(world, online, seconds=60):
    """Let the workers poll every second, and finish their jobs every five. Return who started which job."""
    starts = []

    def on_start(worker, spec):
        number = JOBS.index(spec.name)
        assert spec.arguments == ARGUMENTS[spec.name]
        assert (spec.env, spec.output) == ({"SEED": str(number)}, f"out/{number}")
        starts.append((spec.name, worker.name))

    world.on_start = on_start
    for second in range(seconds):
        world.clock.now += 1
        for worker in online:
            if worker.processes and second % 5 == 0:
                assert (worker.processes.root / "train.py").read_text() == "pass\n"
                worker.processes.exit(0)
            worker.settle()
            poll(worker, [other for other in online if other is not worker])
    return starts


def test_the_queue_opens_whole(world):
    _, b, c = world.workers
    jobs = reported_jobs(world)
    assert {name: job.info.arguments for name, job in jobs.items()} == ARGUMENTS
    entries = [(jobs[name].entry.state, jobs[name].entry.workers) for name in JOBS[3:]]
    assert entries == [("running", [b.id]), ("queued", [c.id]), ("stopped", []), *[("queued", [])] * 4]
    assert not [text for worker in world.workers for kind, text in worker.events if kind == "warning"]


def test_ended_jobs_keep_their_outcomes_logs_and_results(world):
    b, jobs = world.workers[1], reported_jobs(world)
    finished, failed = jobs["rates.txt:1"].info, jobs["rates.txt:2"].info
    assert (finished.state, finished.results) == ("finished", Results.UNFETCHED)
    assert (finished.step, finished.metrics) == (50, {"loss": 0.25})
    assert world.fetch(b, finished) == {"model": b"weights"}
    assert (failed.state, failed.exit_code) == ("failed", 3)
    assert b.handle(world.launchers[0], LogRequest(id=failed.id, offset=0)).data.startswith(
        b"training line 2"
    )


def test_running_jobs_continue_and_waiting_ones_run_in_order(world):
    starts = run_queue(world, world.workers)
    placed = [("direct", "a"), ("rates.txt:3", "b"), ("rates.txt:4", "c")]
    assert sorted(start for start in starts if start in placed) == placed
    waiting = [name for name, worker in starts if (name, worker) not in placed]
    assert waiting[:2] == ["rates.txt:6", "rates.txt:7"]
    assert sorted(waiting[2:]) == ["last", "pair", "pair"]  # three workers can start these together
    jobs = reported_jobs(world)
    unfinished = {name: job.label for name, job in jobs.items() if job.label != "finished"}
    assert unfinished == {"rates.txt:2": "failed", "rates.txt:5": "stopped"}
    assert world.fetch(world.workers[0], jobs["direct"].info) == {"checkpoint": b"step 5"}


def test_an_assigned_job_runs_only_on_its_worker(world):
    a, b, _ = world.workers
    names = [name for name, _ in run_queue(world, [a, b], seconds=400)]
    assert sorted(names[:2]) == ["direct", "rates.txt:3"]
    assert names[2:] == ["rates.txt:6", "rates.txt:7", "pair", "pair", "last"]
    assert run_queue(world, world.workers) == [("rates.txt:4", "c")]


def test_the_history_opens_whole(stored):
    history = History(stored / "laptop")
    history.prune()
    jobs = {job.info.name: job for job in list_jobs({}, history.runs())}
    assert {name: job.info.arguments for name, job in jobs.items()} == ARGUMENTS
    assert [jobs[name].state for name in JOBS] == [
        "running",
        "finished",
        "failed",
        "running",
        *["queued"] * 6,
    ]
    [(machine, finished)] = jobs["rates.txt:1"].known.items()
    assert history.log(finished, machine).read(0, 100) == (0, b"training line 1\n")
    assert history.metrics(finished, machine).latest == {"loss": 0.25}
    [sweep] = history.launches(launch_id(finished))
    assert (sweep.root, sweep.sweep_file) == ("/project", "/project/rates.txt")
    assert sweep.lines == {number: ARGUMENTS[JOBS[number]] for number in range(1, 8)}


def test_the_launch_records_open(stored):
    records = Records(stored / "laptop")
    infos = {run.info.name: run.info for run in History(stored / "laptop").runs()}
    for number, name in enumerate(JOBS):
        assert records.launch(infos[name].id).directory == f"/project/out/{number}"
        assert records.project(launch_id(infos[name])).root == "/project"
    assert records.awaited(Path("/project/out/0")).id == infos["direct"].id
