"""Workers with real peers and processes."""

import os
import re
import signal
from datetime import datetime, timedelta

import pytest
from support.running.waiting import wait_until
from support.workers.real_workers import Cluster

from frogzmq.base.platform import processes
from frogzmq.errors import ConfigError, IntegrityError
from frogzmq.fabric.config import job_files_dir
from frogzmq.fabric.keys.known_hosts import KnownHosts
from frogzmq.fabric.store.checkout import checkout
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire import launch
from frogzmq.fabric.wire.launch import JobState, Share

pytestmark = pytest.mark.integration

# Runs until the file `done` exists. On SIGTERM it exits with 0, as some frameworks do.
LOOP = """
import os, pathlib, signal, subprocess, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN if "stubborn" in sys.argv else lambda *_: sys.exit(0))
daemon = subprocess.Popen(["sleep", "600"], start_new_session=True)
pathlib.Path("out").mkdir(exist_ok=True)
with open("out/starts", "a") as file:
    file.write(os.environ["FROGZMQ_RESTARTED"])
print("started", os.getppid(), os.getpid(), daemon.pid)
while not os.path.exists("done"):
    time.sleep(0.05)
"""

TEAM = """
import time, torch, frogzmq
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
team = frogzmq.Team(model, optimizer, alone="wait")
shared = False
for batch in team.batches(torch.ones(64, 1), 8, steps=10**6):
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if shared != (len(batch) < 8):
        shared = not shared
        print("batch is", "shared" if shared else "whole")
    time.sleep(0.05)
"""


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, "laptop", "a", "b") as cluster:
        yield cluster


def wait_for_start(requester, worker, job, count=1):
    """Return the pids of the latest start of ``LOOP``."""
    log = requester.wait_for_log(worker, job, "started ", count)
    return [int(pid) for pid in re.findall(r"started (\d+) (\d+) (\d+)", log)[-1]]


def wait_until_gone(pids):
    wait_until(lambda: not any(map(processes.is_alive, pids)), f"processes {pids} to exit")


def finish(worker, job):
    (job_files_dir(worker.job_dir(job)) / "done").touch()


def read_output(worker, status, name):
    dest = worker.runtime_dir / f"output-{status.id}"
    with Store.of_peer(worker.runtime_dir) as store:
        reply = worker.request(worker, launch.FilesRequest(id=status.id, wait_s=30.0), launch.FilesReply)
        checkout(store, reply.content, dest, keep_chunks=True)
    return (dest / name).read_text()


def test_a_job_gets_its_files_and_variables_and_returns_its_output(cluster):
    laptop, a, _ = cluster.machines
    a.start_worker("--allow", "laptop", accelerators=2, env={"OWNERS": "mine"})
    script = (
        "import os, pathlib, sys\n"
        "data = pathlib.Path('in/data/x.txt')\n"
        "print(sys.argv[1:], os.environ['TOKEN'], os.environ['OWNERS'], os.environ['TORCHELASTIC_RUN_ID'])\n"
        "os.makedirs('out', exist_ok=True)\n"
        "pathlib.Path('out', os.environ['LOCAL_RANK']).write_text(data.read_text())\n"
        "sys.exit(int(sys.argv[-1]))\n"
    )
    files = {"src/train.py": script, "frogzmq/__init__.py": "raise SystemExit('shadowed')"}
    shares = [Share(name="in/data", digest=laptop.add({"x.txt": "shared"}))]
    models = [Share(name="owner/model", digest=laptop.add({"refs/main": "0" * 40}))]

    def run(code, state):
        fields = {"arguments": ["--help", code], "env": {"TOKEN": "s3cret"}, "output": "out"}
        job = laptop.launch(laptop.spec(files, [a], shares=shares, models=models, **fields), [a])
        status = laptop.wait_for(a, job, state)
        assert ("--env HF_HUB_OFFLINE=0" in laptop.log(a, job)) == (state is JobState.FAILED)
        assert status.exit_code == int(code)
        assert read_output(a, status, "1") == "shared"
        assert f"[1] ['--help', '{code}'] s3cret mine {job.full_name}" in laptop.log(a, job)
        [cached] = (a.runtime_dir / "worker/homes").glob("*/work/in/data/x.txt")
        return cached

    first = run("0", JobState.FINISHED)
    assert run("3", JobState.FAILED) == first
    first.write_text("edited")
    assert run("0", JobState.FINISHED) == first

    events = a.frogzmq("events")
    assert events.count(f"from laptop ({laptop.id}) runs src/train.py") == 3
    assert "has failed. The script exited with code 3." in events
    assert "s3cret" not in events + a.worker_text()
    assert "from laptop: failed" in a.frogzmq("worker", "status")
    assert "already running" in a.frogzmq("worker", code=2)


@pytest.mark.end_to_end
def test_a_paired_machine_that_is_not_allowed_can_do_nothing(cluster):
    laptop, a, b = cluster.machines
    a.start_worker("--allow", "laptop")
    job = laptop.launch(laptop.spec({"loop.py": LOOP}, [a, b]), [a])
    pids = wait_for_start(laptop, a, job)
    own = b.spec({"loop.py": LOOP}, [a])
    laptops_stop = laptop.seal(launch.StopInstruction(id=job.id), [a])
    forged = b.seal(launch.StopInstruction(id=job.id), [a]).model_copy(update={"sender": laptop.keys.public})
    for attempt in (
        lambda: b.launch(own, [a]),
        lambda: b.launch(own, [a]),
        lambda: b.stop(job, [a]),
        lambda: b.log(a, job),
        lambda: b.status(a),
        lambda: b.request(a, launch.JobStopRequest(order=laptops_stop), launch.JobStatus),
        lambda: laptop.request(a, launch.LaunchRequest(order=b.seal(own, [a])), launch.JobStatus),
    ):
        with pytest.raises(ConfigError, match=f"`frogzmq worker allow {b.id}`"):
            attempt()
    with pytest.raises(IntegrityError):
        laptop.request(a, launch.JobStopRequest(order=forged), launch.JobStatus)
    assert laptop.request(a, launch.PollRequest(), launch.PollReply).jobs == []
    with pytest.raises(ConfigError, match=f"is busy.*--queue.*frogzmq stop {job.full_name}"):
        laptop.launch(laptop.spec({"loop.py": LOOP}, [a]), [a])
    assert [(each.id, each.state) for each in laptop.status(a).jobs] == [(job.id, JobState.RUNNING)]
    wait_until(lambda: "Refused job" in a.frogzmq("events"))
    assert a.frogzmq("events").count("Refused a launch request from b") == 1

    a.frogzmq("worker", "allow", "b")
    assert "started" in b.log(a, job)
    b.stop(job, [a])
    assert b.wait_for(a, job, JobState.STOPPED).detail == "`frogzmq stop` was run on b."
    wait_until_gone(pids)


def test_revoking_a_key_stops_its_job_and_is_permanent(cluster):
    laptop, a, b = cluster.machines
    a.start_worker("--allow", "laptop", "--allow", "b")

    def receive_revocation():
        # As a's peer stores it. It would accept one from b only over an encrypted connection, and on one
        # host that depends on which peer starts first. networks/test_known_hosts.py replicates one.
        with KnownHosts(a.runtime_dir).edit() as hosts:
            hosts.find(laptop.keys.public).set_revoked(True)

    for launcher, revoke in ((b, lambda: a.frogzmq("worker", "deny", "b")), (laptop, receive_revocation)):
        job = launcher.launch(launcher.spec({"loop.py": LOOP}, [a]), [a])
        pids = wait_for_start(a, a, job)
        revoke()
        assert f"{launcher.name} is no longer allowed" in a.wait_for(a, job, JobState.STOPPED).detail
        wait_until_gone(pids)
    a.frogzmq("allow", "--everywhere", "laptop")
    assert "Allowed: only this machine" in a.frogzmq("worker", "status")


def test_a_pause_and_the_hours_free_the_machine_and_the_job_continues_afterward(cluster):
    laptop, a, _ = cluster.machines
    a.start_worker("--allow", "laptop")
    job = laptop.launch(laptop.spec({"loop.py": LOOP}, [a], output="out"), [a])
    later = "-".join(f"{datetime.now() + timedelta(hours=hours):%H:%M}" for hours in (3, 4))
    for count, (pause, resume) in enumerate(
        [(["pause"], ["resume"]), (["hours", later], ["hours", "always"])], 1
    ):
        pids = wait_for_start(laptop, a, job, count)
        a.frogzmq("worker", *pause)
        status = laptop.wait_for(a, job, JobState.PAUSED)
        assert (status.exit_code, status.results) == (None, "none")
        assert "The worker is paused until" in status.detail
        wait_until_gone(pids)
        a.frogzmq("worker", *resume)
    wait_for_start(laptop, a, job, 3)
    finish(a, job)
    assert read_output(a, laptop.wait_for(a, job, JobState.FINISHED), "starts") == "011"

    fixed = laptop.launch(laptop.spec({"loop.py": LOOP}, [a], elastic=False), [a])
    wait_for_start(laptop, a, fixed)
    a.frogzmq("worker", "pause")
    assert "cannot be paused" in laptop.wait_for(a, fixed, JobState.FAILED).detail
    with pytest.raises(ConfigError, match="accepts only elastic jobs"):
        laptop.launch(laptop.spec({"loop.py": LOOP}, [a], elastic=False), [a])


def test_a_late_worker_joins_and_a_passed_on_instruction_stops_it_without_the_launcher(cluster):
    laptop, a, b = cluster.machines
    a.start_worker("--allow", "laptop")
    job = laptop.spec({"loop.py": LOOP}, [a, b], arguments=["stubborn"])
    laptop.launch(job, [a], later=[b])
    wait_for_start(laptop, a, job)
    laptop.peer.stop()
    b.start_worker("--allow", "laptop")
    b.wait_for(b, job, JobState.RUNNING)
    pids = wait_for_start(b, b, job)
    assert "Another worker passed it on." in b.worker_text()

    laptop.start_peer()
    laptop.peer.wait_ready()
    cluster.wait_until_connected()
    laptop.stop(job, [a], later=[b], force=True)
    assert b.wait_for(b, job, JobState.STOPPED).detail == "`frogzmq stop` was run on laptop."
    wait_until_gone(pids)


@pytest.mark.cold_start  # The job's processes must be the worker's real descendants.
def test_no_process_survives_its_worker_and_a_restarted_worker_rejoins(cluster):
    laptop, a, b = cluster.machines
    a.start_worker("--allow", "laptop", ready=False)
    b.start_worker("--allow", "laptop")
    a.wait_for_worker()
    job = laptop.launch(laptop.spec({"loop.py": LOOP}, [a, b]), [a, b])
    pids = wait_for_start(laptop, a, job)
    a.stop_worker(signal.SIGKILL)
    wait_until_gone(pids)
    a.start_worker()
    pids = wait_for_start(laptop, a, job, 2)
    assert a.stop_worker() == 0
    assert not any(map(processes.is_alive, pids[:2]))
    wait_until_gone(pids)

    b.peer.stop()
    b.start_peer()
    b.peer.wait_ready()
    b.wait_for_worker()
    cluster.wait_until_connected()
    finish(b, job)
    laptop.wait_for(b, job, JobState.FINISHED)
    a.start_worker()
    assert "has finished on b" in laptop.wait_for(a, job, JobState.STOPPED).detail
    assert laptop.log(a, job).count("started ") == 2


def test_old_jobs_are_deleted_and_cannot_be_replayed(cluster):
    laptop, a, _ = cluster.machines
    a.start_worker(
        "--allow", "laptop", before="import frogzmq.fleet.remote.worker.storage as s; s.KEPT_JOBS = 1"
    )
    first = laptop.launch(laptop.spec({"a.py": ""}, [a], script="missing.py"), [a])
    assert "missing.py is not among the files" in laptop.wait_for(a, first, JobState.FAILED).detail
    assert "not among the files" not in a.frogzmq("events")
    second = laptop.launch(laptop.spec({"a.py": ""}, [a], project="0" * 64), [a])
    laptop.stop(second, [a])
    laptop.wait_for(a, second, JobState.STOPPED)
    wait_until(lambda: os.listdir(a.job_dir(first).parent) == [a.job_dir(second).name])
    a.stop_worker()
    a.start_worker()
    assert [job.id for job in laptop.status(a).jobs] == [second.id]
    with pytest.raises(ConfigError, match="has already ended"):
        laptop.launch(first, [a])
    with pytest.raises(ConfigError, match="must be a relative path"):
        laptop.launch(laptop.spec({"a.py": ""}, [a], output="../keys"), [a])


@pytest.mark.torch
def test_a_team_ignores_the_plain_stop_request_and_continues_without_a_paused_member(tmp_path):
    with Cluster(tmp_path, "guest", "a", "b") as cluster:
        guest, a, b = cluster.machines
        for worker in (a, b):
            worker.start_worker("--allow", "a", env={"OMP_NUM_THREADS": "1"})
        job = a.launch(a.spec({"train.py": TEAM}, [a, b]), [a, b])
        a.wait_for_log(a, job, "batch is shared")
        assert "launched through the worker on" in guest.frogzmq("stop", job.full_name, code=2)
        b.frogzmq("worker", "pause")
        a.wait_for(b, job, JobState.PAUSED)
        # With alone="wait", the last member continues only if the other has left cleanly.
        log = a.wait_for_log(a, job, "batch is whole")
        assert re.search(r"left at step \d+: it received SIGTERM", log), log
        assert "frogzmq stop" not in log
