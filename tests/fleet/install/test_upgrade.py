"""``frogzmq upgrade`` under running jobs, with a real sshd on each machine."""

import re
import signal
import subprocess

import pytest
from support.installation.upgrades import (
    MIGRATE_AND_FAIL,
    build_of,
    contents,
    finish,
    frogzmq,
    package_of,
    pip_install,
    read_until,
    start_frogzmq,
    state_of,
    wait_for_jobs,
    wait_for_worker,
    worker_of,
)
from support.installation.wheelhouse import NEXT_PROTOCOL, RELEASE, RELEASE_PROTOCOL, build_wheel
from support.running.waiting import wait_until

from frogzmq.fabric.wire.messages import PROTOCOL

pytestmark = [pytest.mark.integration, pytest.mark.netns, pytest.mark.timeout(900)]

TEAM_SCRIPT = """\
import pathlib, time, torch, frogzmq
torch.set_num_threads(1)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
team = frogzmq.Team(model, optimizer)
for (x,) in team.batches(torch.utils.data.TensorDataset(torch.ones(40, 2)), global_batch_size=4, epochs=1):
    team.backward(model(x).mean())
    optimizer.step()
    optimizer.zero_grad()
    (pathlib.Path.home() / "started").touch()
    while not (pathlib.Path.home() / "go").exists():
        time.sleep(0.05)
"""


@pytest.fixture(scope="module")
def next_wheel(wheel, tmp_path_factory):
    return build_wheel(tmp_path_factory.mktemp("next"), edits=NEXT_PROTOCOL)


def start_jobs(lab, wheel):
    """Run a team on both workstations and a plain script on the laptop, and queue four lines."""
    laptop, machines = lab.laptop, [lab[name] for name in lab.names]
    for machine in machines:
        machine.make_environment("env", wheel)
    lab["ws1"].use_fake_systemd()
    start_frogzmq(laptop, "worker")
    frogzmq(laptop, "add", "me@ws1", "me@ws2", "--python", "env/bin/python")
    laptop.write("project/team.py", TEAM_SCRIPT)
    laptop.write("project/lines.txt", "".join(f"quick runs/{n}\n" for n in range(1, 5)))
    frogzmq(laptop, "run", "--on", "ws1,ws2", "--nnodes", "2:2", "--detach", "team.py")
    frogzmq(laptop, "run", "--on", "laptop", "--nnodes", "1", "--detach", "plain.py", "wait", "out")
    sweep = ["--sweep", "lines.txt", "--detach", "--output", "runs/{n}"]
    frogzmq(laptop, "run", "--on", "ws1,ws2", *sweep, "plain.py")
    wait_until(lambda: all((machine.home / "started").exists() for machine in machines), "the jobs to start")
    return machines


def protocols_of_lines(laptop):
    frogzmq(laptop, "logs", "-f", "lines.txt")
    return [int(path.read_text()) for path in laptop.home.glob("project/runs/*/protocol")]


@pytest.mark.table("ssh")
def test_an_upgrade_to_another_protocol_fails_no_job(lab, wheel, next_wheel):
    laptop, ws1, ws2 = machines = start_jobs(lab, wheel)
    old = build_of(ws1)
    pip_install(laptop, next_wheel)

    command = start_frogzmq(laptop, "upgrade", "--on", "all")
    read_until(command, "ws1: Waiting for job team.py", "this machine: Waiting for job plain.py")
    assert build_of(ws1) == build_of(ws2) == old
    for machine in machines:
        machine.write("go", "")
    output = finish(command)

    assert len(re.findall(rf"(?m)^\S.* ok .*protocol {PROTOCOL + 1}", output)) == 3, output
    assert build_of(ws1) == build_of(ws2) == build_of(laptop)
    wait_for_jobs(laptop, 6)
    assert protocols_of_lines(laptop) == [PROTOCOL + 1] * 4
    assert frogzmq(laptop, "upgrade", "--on", "all").count("Up to date.") == 3

    pip_install(laptop, wheel)
    assert "It runs a newer frogzmq" in frogzmq(laptop, "upgrade", code=1)


@pytest.mark.table("ssh")
def test_workers_of_the_previous_release_are_rolled_back_and_upgraded_with_their_queue_and_results(
    lab, wheel, tmp_path
):
    try:
        released = build_wheel(tmp_path, commit=RELEASE)
    except subprocess.CalledProcessError:
        pytest.skip("the clone lacks the history")
    laptop, ws1, ws2 = lab.laptop, lab["ws1"], lab["ws2"]
    laptop.make_environment("env", released)
    ws1.use_fake_systemd()
    for machine in (ws1, ws2):
        frogzmq(laptop, "add", machine.name, "--python", machine.make_environment("env"))

    def queue(name, machine):
        options = ["--on", machine.name, "--queue", "--detach", "--job", name, "--output", name]
        frogzmq(laptop, "run", *options, "plain.py", "quick", name)

    for machine in (ws1, ws2):
        queue(f"done-{machine.name}", machine)
    wait_for_jobs(laptop, 2)
    for machine in (ws1, ws2):
        frogzmq(machine, "worker", "pause")
        queue(f"queued-{machine.name}", machine)
    old = build_of(ws1)
    queues = {machine: contents(state_of(machine) / "worker/queue") for machine in (ws1, ws2)}

    pip_install(laptop, wheel)
    worker_main = package_of(laptop) / "fleet/remote/worker/main.py"
    source = worker_main.read_text()
    worker_main.write_text(source + MIGRATE_AND_FAIL)
    for machine in (ws1, ws2):
        assert "were restored" in frogzmq(laptop, "upgrade", "--on", machine.name, code=1)
        assert build_of(machine) == old
        assert contents(state_of(machine) / "worker/queue") == queues[machine] != {}
        status = frogzmq(machine, "worker", "status")
        assert "process is running" in status
        assert "from laptop: finished" in status

    worker_main.write_text(source)
    assert frogzmq(laptop, "upgrade", "--on", "all").count("Upgraded from 0.13.0") == 2

    for machine in (ws1, ws2):
        assert build_of(machine) == build_of(laptop)
        frogzmq(machine, "worker", "resume")
        for name, protocol in (
            (f"done-{machine.name}", RELEASE_PROTOCOL),
            (f"queued-{machine.name}", PROTOCOL),
        ):
            frogzmq(laptop, "logs", "-f", name)
            assert (laptop.home / "project" / name / "protocol").read_text() == str(protocol)


@pytest.mark.soak
def test_an_installation_by_hand_under_the_keeper_fails_no_job(lab, wheel, next_wheel):
    laptop, ws1, ws2 = machines = start_jobs(lab, wheel)
    (keeper,) = [machine for machine in (ws1, ws2) if "Queued jobs" in frogzmq(machine, "worker", "status")]

    pip_install(keeper, next_wheel)
    wait_until(lambda: "frogzmq upgrade" in frogzmq(laptop, "jobs"), "the keeper to drain")
    for machine in machines:
        machine.write("go", "")

    wait_for_jobs(laptop, 6)
    assert protocols_of_lines(laptop) == [PROTOCOL] * 4
    assert (keeper.home / "started").read_text() == ""
    assert f"protocol {PROTOCOL + 1}" in frogzmq(keeper, "upgrade")
    wait_for_worker(keeper)


@pytest.mark.soak
def test_the_owner_of_a_machine_without_ssh_gets_one_command(lab, wheel, next_wheel):
    laptop, ws1 = lab.laptop, lab["ws1"]
    for machine in (laptop, ws1):
        machine.make_environment("env", wheel)
    frogzmq(ws1, "join", frogzmq(laptop, "invite", stderr=subprocess.DEVNULL).strip())
    start_frogzmq(ws1, "worker", "--allow", "laptop")
    wait_for_worker(ws1)
    frogzmq(ws1, "worker", "pause")
    pip_install(laptop, next_wheel)

    output = frogzmq(laptop, "upgrade", "--on", "all", code=1)

    assert "`frogzmq add USER@ws1`" in output
    path, command = re.search(r"(/\S+\.pyz), to run there: (.*)", output).groups()
    laptop.run("scp", path, "ws1:")
    assert "Upgraded" in ws1.run(*command.split(), timeout=300)
    assert build_of(ws1) == build_of(laptop)
    assert "paused" in frogzmq(ws1, "worker", "status")
    wait_until(lambda: "paused" in frogzmq(laptop, "jobs", code=None), "the machines to connect")
    assert "same protocol" in frogzmq(laptop, "upgrade", "--on", "all")


@pytest.mark.soak
def test_a_running_job_is_interrupted_only_on_request(lab, wheel, next_wheel):
    laptop = lab.laptop
    laptop.make_environment("env", wheel)
    start_frogzmq(laptop, "worker")
    wait_for_worker(laptop)
    worker = worker_of(laptop)
    frogzmq(laptop, "run", "--on", "all", "--queue", "--retries", "1", "--detach", "plain.py", "wait", "out")
    wait_until((laptop.home / "started").exists)
    pip_install(laptop, next_wheel)

    assert "after waiting 0 s for job plain.py" in frogzmq(laptop, "upgrade", "--timeout", "0", code=1)
    command = start_frogzmq(laptop, "upgrade")
    read_until(command, "Waiting for job")
    command.send_signal(signal.SIGTERM)
    finish(command, 130)
    assert worker_of(laptop) == worker

    frogzmq(laptop, "upgrade", "--now")
    laptop.write("go", "")
    wait_for_jobs(laptop, 1)
    assert (laptop.home / "started").read_text() == "wait out\n" * 2
