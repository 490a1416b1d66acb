"""A sweep with retries finishes on real workers while the laptop is off, despite three kinds of accident."""

import json
import signal
from pathlib import Path

import pytest
from support.running.waiting import wait_until
from support.workers.real_workers import Cluster
from support.workers.remote_commands import Command

pytestmark = pytest.mark.integration

# It notes its start and its end outside its working directory, and waits while its machine is held.
SCRIPT = """
import os, pathlib, sys, time

out, line = pathlib.Path(sys.argv[1]), sys.argv[2]
machine, shared = os.environ["MACHINE"], pathlib.Path(os.environ["SHARED"])
out.mkdir(parents=True, exist_ok=True)
with (out / f"starts-on-{machine}").open("a") as file:
    file.write("x")
(shared / f"started-{machine}-{line}").touch()
if machine == "broken":
    raise RuntimeError("CUDA error: unspecified launch failure")
while (shared / f"hold-{machine}").exists():
    time.sleep(0.05)
(out / "model").write_text(line + pathlib.Path("data/samples").read_text())
if machine == "alpha":
    (shared / "hold-alpha").touch()
(shared / f"ended-{machine}-{line}").touch()
"""
SHORT_TIMEOUTS = (
    "from frogzmq.fleet.remote.worker.queue import roster; roster.TAKEOVER_S = 15.0; roster.LOSS_S = 35.0"
)


def switch_off(machine):
    machine.stop_worker(signal.SIGKILL)
    machine.disconnect()
    machine.peer.stop(signal.SIGKILL)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "timeouts",
    [pytest.param(SHORT_TIMEOUTS, id="short"), pytest.param("pass", id="real", marks=pytest.mark.soak)],
)
@pytest.mark.table("queue")
def test_30_lines_survive_a_broken_worker_a_reboot_and_the_loss_of_the_keeper(
    tmp_path_factory, tmp_path, monkeypatch, timeouts
):
    def lines(event, *machines):
        paths = [path for machine in machines for path in tmp_path.glob(f"{event}-{machine.name}-*")]
        return {int(path.name.rpartition("-")[2]) for path in paths}

    def start_worker(machine):
        env = {"MACHINE": machine.name, "SHARED": str(tmp_path)}
        machine.start_worker("--allow", "laptop", env=env, before=timeouts)

    (tmp_path / "project/data").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    Path("train.py").write_text(SCRIPT)
    Path("data/samples").write_text(" trained")
    Path("lines.txt").write_text("".join(f"{number}\n" for number in range(1, 31)))
    with Cluster(
        tmp_path_factory.mktemp("sweep"), "laptop", "alpha", "broken", "healthy", "rebooting"
    ) as cluster:
        laptop, keeper, broken, healthy, rebooting = cluster.machines
        for machine in cluster.machines[1:]:
            start_worker(machine)
            (tmp_path / f"hold-{machine.name}").touch()
        broken.frogzmq("worker", "pause")
        options = ("--sweep", "lines.txt", "--retries", "3", "--share", "data", "--output", "runs/{n}")
        laptop.frogzmq("run", "--on", "all", "--detach", *options, "train.py", "runs/{n}")
        laptop.disconnect()
        laptop.peer.stop()

        wait_until(lambda: len(lines("started", keeper, healthy, rebooting)) == 3)
        broken.frogzmq("worker", "resume")
        wait_until(lambda: broken.status(broken).is_set_aside)
        assert len(lines("started", broken)) == 2
        assert "set aside" in broken.frogzmq("jobs")

        [interrupted] = lines("started", rebooting)
        switch_off(rebooting)
        rebooting.start_peer()
        rebooting.peer.wait_ready()
        start_worker(rebooting)
        wait_until(lambda: len(rebooting.status(rebooting).jobs) == 2)

        (tmp_path / "hold-alpha").unlink()  # it finishes one line, whose results are then lost with it
        wait_until(lambda: len(lines("started", keeper)) == 2)
        switch_off(keeper)
        (tmp_path / "hold-healthy").unlink()
        (tmp_path / "hold-rebooting").unlink()
        wait_until(lambda: len(lines("ended", healthy, rebooting)) == 30, timeout_s=600)

        laptop.start_peer()
        laptop.peer.wait_ready()
        with Command(laptop, "logs", "-f", "lines.txt") as command:
            assert "30 finished" in command.finish()
        assert "(an attempt on broken): RuntimeError: CUDA error" in laptop.frogzmq("jobs", "lines.txt")
        rows = json.loads(laptop.frogzmq("jobs", "--json"))["jobs"]
    assert [(row["line"], row["results"]) for row in rows] == [(number, "fetched") for number in range(1, 31)]
    for row in rows:
        files = {path.name: path.read_text() for path in Path(row["output"]).iterdir()}
        [machine] = row["machines"]
        starts = "xx" if row["line"] == interrupted else "x"
        assert files == {"model": f"{row['line']} trained", f"starts-on-{machine['name']}": starts}


TEAM_SCRIPT = """
import pathlib, sys, time, torch, frogzmq

shared = pathlib.Path(sys.argv[1])
torch.set_num_threads(1)
torch.seed()  # so that the new member's own initial state differs
model = torch.nn.Linear(1, 1)
torch.manual_seed(0)
inputs = torch.randn(160, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
team = frogzmq.Team(model, optimizer, checkpoint=frogzmq.Checkpoint("out/checkpoint", steps=2))
steps = []
for (x,) in team.batches(torch.utils.data.TensorDataset(inputs), global_batch_size=8, epochs=1):
    steps.append(team.step)
    team.backward((model(x) - 2 * x).square().mean())
    optimizer.step()
    optimizer.zero_grad()
    while team.step >= 8 and not (shared / "gate").exists():
        (shared / "waiting").touch()
        time.sleep(0.05)
pathlib.Path("out/result").write_text(f"{steps[0]} {model.weight.item():.1f}")
"""


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_a_team_resumes_from_its_survivors_checkpoint_with_another_machine(
    tmp_path_factory, tmp_path, monkeypatch
):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("train.py").write_text(TEAM_SCRIPT)
    with Cluster(tmp_path_factory.mktemp("team"), "laptop", "a", "b", "c") as cluster:
        laptop, a, b, c = cluster.machines
        for machine in a, b:
            machine.start_worker("--allow", "laptop", before=SHORT_TIMEOUTS)
        options = ("--queue", "--retries", "1", "--nnodes", "2", "--output", "out")
        with Command(laptop, "run", "--on", "all", *options, "train.py", str(tmp_path)) as command:
            wait_until((tmp_path / "waiting").exists, timeout_s=240)
            c.start_worker("--allow", "laptop")
            switch_off(a)
            (tmp_path / "gate").touch()
            assert command.process.wait(300) == 0
            assert "Attempt 2 of 2 is running on b, c." in command.text()
    first_step, weight = Path("out/result").read_text().split()
    assert (int(first_step) >= 6, weight) == (True, "2.0")
