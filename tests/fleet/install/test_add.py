"""``frogzmq add`` with a real sshd on each machine."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from support.devices import fake_driver, hardware
from support.installation.ssh_lab import PYTHON_VERSION
from support.installation.upgrades import (
    build_of,
    contents,
    find_process,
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
from support.installation.wheelhouse import RELEASE, RELEASE_PROTOCOL, build_wheel
from support.running.waiting import wait_until

from frogzmq.fabric.wire.messages import PROTOCOL

pytestmark = [pytest.mark.integration, pytest.mark.netns, pytest.mark.timeout(900)]


def test_new_machines_become_workers_and_a_repeat_changes_nothing(lab, wheel):
    laptop, ws1, ws2 = lab.laptop, lab["ws1"], lab["ws2"]
    laptop.make_environment("env", wheel)
    ws1_systemd = ws1.use_fake_systemd()
    ws2.write(ws2.use_fake_systemd() / "no-permission", "")
    ws2.write(".bashrc", "printf 'Welcome'\n")
    name = "my env; it's $(touch expanded)"
    for machine in (ws1, ws2):  # the wheel directory has these packages, but no torch
        machine.make_environment(name, without=["blake3", "psutil", "pip"])

    output = frogzmq(laptop, "add", "me@ws1", "me@ws2", "--python", f"~/{name}/bin/python")

    assert output.count("of RAM. The test job passed with torch") == 2, output
    assert "Worker ws1: CPU" in output
    assert output.count("sudo loginctl enable-linger me") == 1
    assert worker_of(ws1).pid == int((ws1_systemd / "worker/pid").read_text())
    for machine in (ws1, ws2):
        wait_until(lambda machine=machine: not find_process(machine, "^sshd"), "the connection to end")
        assert not (machine.home / "expanded").exists()
    frogzmq(laptop, "run", "--on", "all", "--nnodes", "2", "plain.py", "quick", "out")

    def snapshot():
        patterns = (f"{name}/**/*.py", "**/*.service", "**/settings.json", "**/logins/*")
        files = [path for pattern in patterns for path in lab.root.glob(f"*/home/{pattern}")]
        jobs = sorted(state_of(ws1).glob("worker/jobs/*"))
        return {path: path.stat().st_mtime_ns for path in files}, jobs, worker_of(ws1), worker_of(ws2)

    before = snapshot()
    output = frogzmq(laptop, "add", "me@ws1", "me@ws2")
    assert output.count("Up to date.") == 2, output
    assert snapshot() == before

    frogzmq(laptop, "add", "me@ws1", "--allow", "ws2", "--hours", "19:00-07:00")
    settings = json.loads((state_of(ws1) / "worker/settings.json").read_text())
    assert (sorted(settings["allowed"].values()), settings["hours"]) == (["laptop", "ws2"], "19:00-07:00")


@pytest.mark.soak
def test_a_new_environment_keeps_the_torch_of_the_default_python(lab, wheel):
    laptop, ws1 = lab.laptop, lab["ws1"]
    laptop.make_environment("env", wheel)
    assert "No matching distribution found" in frogzmq(laptop, "add", "ws1", code=1)
    ws1.write(".bashrc", f"PATH={ws1.make_environment('base').parent}:$PATH\n")
    before = contents(ws1.home / "base")

    output = frogzmq(laptop, "add", "ws1")

    assert "The test job passed" in output
    assert "no systemd" in output
    assert contents(ws1.home / "base") == before
    assert "laptop" in ws1.run(".local/bin/frogzmq", "worker", "status")

    ws1.power_off()
    shutil.rmtree(ws1.home / ".local/share/frogzmq")
    ws1.power_on()
    assert "The test job passed" in frogzmq(laptop, "add", "ws1")


@pytest.mark.soak
def test_a_machine_behind_a_firewall_is_reached_through_a_relay(lab, wheel):
    for name in lab.names:
        lab[name].make_environment("env", wheel)
        if name != "ws1":
            lab[name].accept_only("tcp dport 22")

    output = frogzmq(lab.laptop, "add", "me@ws1", "me@ws2", "--python", "env/bin/python")

    assert output.count("The test job passed") == 2, output
    assert "relayed" in frogzmq(lab.laptop, "peers")
    assert frogzmq(lab.laptop, "upgrade", "--on", "me@ws2").count("Up to date.") == 2


@pytest.mark.table("ssh")
def test_workers_of_the_previous_release_are_adopted_with_their_queue_and_results(lab, wheel, tmp_path):
    try:
        released = build_wheel(tmp_path, commit=RELEASE)
    except subprocess.CalledProcessError:
        pytest.skip("the clone lacks the history")
    laptop, ws1, ws2 = lab.laptop, lab["ws1"], lab["ws2"]
    laptop.make_environment("env", released)
    for machine in (ws1, ws2):
        machine.make_environment("env", released)
        frogzmq(machine, "join", frogzmq(laptop, "invite", stderr=subprocess.DEVNULL).strip())
        machine.use_fake_systemd()
    selection = {"CUDA_VISIBLE_DEVICES": "1"}
    frogzmq(ws1, "service", "install", "--worker", "--allow", "laptop", env=selection)
    start_frogzmq(ws2, "worker", "--allow", "laptop", env=selection | {"HF_TOKEN": "mine"})
    wait_for_worker(ws2)
    laptop.write("project/lines.txt", "quick runs/1\n" + "".join(f"wait runs/{n}\n" for n in range(2, 7)))
    frogzmq(
        laptop, "run", "--on", "all", "--sweep", "lines.txt", "--detach", "--output", "runs/{n}", "plain.py"
    )
    wait_until(lambda: sum("wait" in path.read_text() for path in lab.root.glob("*/home/started")) == 2)
    keys = [frogzmq(machine, "keygen") for machine in (laptop, ws1, ws2)]
    pip_install(laptop, wheel)

    command = start_frogzmq(laptop, "add", "me@ws1", "me@ws2")
    read_until(command, "me@ws1: Waiting for job", "me@ws2: Waiting for job")
    for machine in (ws1, ws2):
        machine.write("go", "")
    output = finish(command)

    assert output.count("Upgraded from 0.13.0") == 2, output
    wait_for_jobs(laptop, 6)
    frogzmq(laptop, "logs", "-f", "lines.txt")
    protocols = [int((laptop.home / f"project/runs/{n}/protocol").read_text()) for n in range(1, 7)]
    assert protocols == [RELEASE_PROTOCOL] * 3 + [PROTOCOL] * 3
    assert [frogzmq(machine, "keygen") for machine in (laptop, ws1, ws2)] == keys
    for machine in (ws1, ws2):
        assert build_of(machine) == build_of(laptop)
        assert len(list(machine.home.glob("env/lib/*/site-packages/frogzmq-*"))) == 1
        assert worker_of(machine).environ()["CUDA_VISIBLE_DEVICES"] == "1"
    assert worker_of(ws2).environ()["HF_TOKEN"] == "mine"


@pytest.mark.table("ssh")
def test_a_worker_older_than_the_previous_release_is_refused_until_it_has_stopped(lab, wheel, tmp_path):
    try:
        released = build_wheel(tmp_path, commit="d2636726")
    except subprocess.CalledProcessError:
        pytest.skip("the clone lacks the history")
    laptop, ws1 = lab.laptop, lab["ws1"]
    laptop.make_environment("env", released)
    python = ws1.make_environment("env")
    ws1.use_fake_systemd()
    frogzmq(laptop, "add", "ws1", "--python", python)
    launch = ["run", "--on", "ws1", "--queue", "--detach"]
    frogzmq(laptop, *launch, "--job", "old", "--output", "old", "plain.py", "quick", "old")
    wait_for_jobs(laptop, 1)
    frogzmq(ws1, "worker", "pause")
    frogzmq(laptop, *launch, "--job", "new", "--output", "new", "plain.py", "quick", "new")
    key = frogzmq(ws1, "keygen")
    pip_install(laptop, wheel)

    assert "older than 0.13.0" in frogzmq(laptop, "upgrade", "--on", "all", code=1)
    worker_of(ws1).terminate()
    wait_until(lambda: worker_of(ws1) is None, "the worker to exit")
    assert "Upgraded from 0.11.0" in frogzmq(laptop, "add", "ws1")

    frogzmq(ws1, "worker", "resume")
    for name, protocol in (("old", 20), ("new", PROTOCOL)):
        frogzmq(laptop, "logs", "-f", name)
        assert (laptop.home / "project" / name / "protocol").read_text() == str(protocol)
    assert frogzmq(ws1, "keygen") == key
    assert worker_of(ws1).cmdline()[0] == str(python)


@pytest.mark.table("ssh")
@pytest.mark.parametrize("has_systemd", [True, False])
def test_a_worker_follows_its_owners_login(lab, wheel, has_systemd):
    laptop, ws1 = lab.laptop, lab["ws1"]
    laptop.make_environment("env", wheel)
    if has_systemd:
        ws1.use_fake_systemd()
    base = ws1.make_environment("base")
    settings = f"PATH={base.parent}:$PATH XDG_DATA_HOME=~/data HF_HOME=~/hf HF_TOKEN=secret"
    ws1.write(".profile", f"export {settings} CUDA_VISIBLE_DEVICES=1\n")

    def worker():
        names = ("CUDA_VISIBLE_DEVICES", "HF_HOME", "HF_TOKEN")
        return [worker_of(ws1).cmdline()[0], *map(worker_of(ws1).environ().get, names)]

    assert "CUDA_VISIBLE_DEVICES=1, HF_HOME." in frogzmq(laptop, "add", "ws1")
    (python,) = ws1.home.glob("data/frogzmq/venv-*/bin/python")
    assert worker() == [str(python), "1", f"{ws1.home}/hf", None]

    ws1.write(".profile", "export CUDA_VISIBLE_DEVICES=2\n")
    frogzmq(laptop, "add", "ws1")
    assert worker() == [str(python), "2", None, None]

    ws1.write(".profile", "exec sh\n")
    assert "were not read" in frogzmq(laptop, "add", "ws1", "--python", base)
    assert worker() == [str(base), "2", None, None]


@pytest.mark.table("ssh")
def test_an_old_torch_counts_as_absent_unless_it_is_named(lab, wheel):
    laptop, ws1 = lab.laptop, lab["ws1"]
    laptop.make_environment("env", wheel)
    laptop.write(".ssh/config", "RemoteForward 3128 localhost:3128\n")
    site = f".local/lib/python{PYTHON_VERSION}/site-packages"
    ws1.write(
        f"{site}/torch-2.1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: torch\nVersion: 2.1.0\n"
    )
    before = contents(ws1.home / site)

    output = frogzmq(laptop, "add", "ws1", code=1)  # the lab's index has no torch

    assert re.search("Preparing frogzmq .*, torch==", output), output
    assert "disables the forwardings" in output
    assert "Upgrade torch there" in frogzmq(laptop, "add", "ws1", "--python", "python3", code=1)
    assert contents(ws1.home / site) == before


@pytest.mark.table("ssh")
def test_a_gpu_is_reported_as_unused_until_torch_is_repaired(lab, wheel):
    laptop, ws1 = lab.laptop, lab["ws1"]
    for machine in (laptop, ws1):
        machine.make_environment("env", wheel)
    ws1.write(package_of(ws1).with_name("pynvml.py"), fake_driver.nvml(12020))

    outputs = [frogzmq(laptop, "add", "ws1", "--python", "env/bin/python"), frogzmq(laptop, "jobs")]
    outputs += [frogzmq(ws1, "doctor"), frogzmq(laptop, "run", "--on", "ws1", "plain.py", "quick", "out")]

    assert all("lists Test GPU, but jobs run on the CPU" in output for output in outputs), outputs
    assert "Up to date." in frogzmq(laptop, "add", "ws1")
    ws1.write(package_of(ws1).with_name("torch.py"), fake_driver.torch("12.6", works=True))
    frogzmq(ws1, "worker", "pause")  # this torch cannot run the test job
    output = frogzmq(laptop, "add", "ws1")
    assert "Worker ws1: GPU 0" in output
    assert "warning" not in output


@hardware.required
@pytest.mark.table("ssh")
def test_the_test_job_asks_the_gpu_until_nothing_is_left_to_repair(lab, wheel, tmp_path):
    laptop, ws1 = lab.laptop, lab["ws1"]
    for machine in (laptop, ws1):
        machine.make_environment("env", wheel)
    ws1.write(ws1.bin / "gcc", "", mode=0o755)

    def imitate(name):
        hardware.install(name, tmp_path / name)
        for path in filter(Path.is_file, (tmp_path / name).rglob("*")):
            if path.parent.name != "bin":
                ws1.write(package_of(ws1).parent / path.relative_to(tmp_path / name), path.read_text())

    imitate("GTX 1080 Ti")
    ws1.write(package_of(ws1).with_name("headers.pth"), "import imitated_headers\n")
    output = frogzmq(laptop, "add", "ws1", "--python", "env/bin/python", code=1)
    assert "A forward and backward pass failed on cuda:0" in output
    assert "whl/cu126" in output
    assert "has no kernels for GTX 1080 Ti" in frogzmq(laptop, "jobs")

    imitate("GTX 1080 Ti with cu126")
    headers = package_of(ws1).with_name("include") / "Python.h"
    headers.unlink()
    output = frogzmq(laptop, "add", "ws1")
    assert "The test job passed" in output
    assert output.count("warning: Triton: It needs Python's headers") == output.count("warning") == 1, output

    ws1.write(headers, "")
    output = frogzmq(laptop, "add", "ws1")
    assert "The test job passed" in output
    assert "warning" not in output


@pytest.mark.table("ssh")
def test_ordinary_mistakes_get_their_remedy(lab, wheel):
    laptop, ws1, ws2 = lab.laptop, lab["ws1"], lab["ws2"]
    laptop.make_environment("env", wheel)
    known_hosts = laptop.write(".ssh/known_hosts", f"ws1 {ws1.host_key}")
    before = [contents(ws1.home), contents(ws2.home), known_hosts.read_text()]

    output = frogzmq(laptop, "add", "me@ws2", "you@ws1", "me@ws1", "me@ws9", "--python", "/no/python", code=1)

    assert "host key is unknown or has changed. Run `ssh me@ws2`" in output
    assert "login was refused. Check the user name, or add your key with `ssh-copy-id you@ws1`" in output
    assert "/no/python is missing there" in output
    assert "`frogzmq add me@ws1 --python " in output
    assert "Check that the machine is on, and that `ssh me@ws9` works" in output
    assert [contents(ws1.home), contents(ws2.home), known_hosts.read_text()] == before

    ws1.write(".bashrc", "PATH=/nowhere\n")  # like cmd.exe, this shell finds no sh
    assert "Windows needs the manual steps" in frogzmq(laptop, "add", "me@ws1", code=1)
    ws1.write(ws1.bin / "sh", '#!/bin/sh\nexec /bin/sh "$@"\n', mode=0o755)
    ws1.write(".bashrc", f"PATH={ws1.bin}\n")
    assert "python3 is missing there" in frogzmq(laptop, "add", "me@ws1", code=1)
    for target in ("-v", "me@ws1:22", "me@ws1 me@ws2", "me@$(hostname)"):
        assert "is not an SSH destination" in frogzmq(laptop, "add", "--", target, code=2)
