"""The README's commands for several machines, on workstations that have only Python or only torch."""

import json
import os
import re
import shutil
import subprocess

import pytest
from support.installation.ssh_lab import SshLab
from support.installation.upgrades import find_process, finish, frogzmq, pip_install, read_until
from support.installation.wheelhouse import NEXT_PROTOCOL, ROOT, build_wheel, pack_installed
from support.running.waiting import wait_until

from frogzmq.fleet.remote import huggingface

pytestmark = [pytest.mark.soak, pytest.mark.netns, pytest.mark.timeout(3600)]

SECTION = (ROOT / "README.md").read_text().partition("## Train on several machines")[2]
ADD, FINE_TUNE, _, TRL = re.findall(r"```bash\n(.*?)```", SECTION, re.DOTALL)[:4]
MODEL = re.search(r"hf:(\S+)", FINE_TUNE)[1]
FRAMEWORKS = ["transformers", "accelerate", "peft", "trl", "lightning"]


@pytest.fixture(scope="module")
def downloads(tmp_path_factory, wheel):
    directory = tmp_path_factory.mktemp("downloads")
    pytest.importorskip("huggingface_hub")
    # As a launch does, this records that the model is complete. The lab cannot ask the Hub.
    huggingface.locate(MODEL, {**os.environ, "HF_HUB_CACHE": str(directory / "hub")}, print)
    subprocess.run(["chmod", "-R", "a+rX", directory / "hub"], check=True)
    pack_installed(directory / "wheels", ["frogzmq[finetune]"])
    return directory


@pytest.fixture
def lab(wheel, downloads):
    with SshLab(["ws1", "ws2", "gate"], wheels=downloads / "wheels") as lab:
        lab.laptop.make_environment("env", wheel, without=["lightning"])
        for path in [ROOT / "LICENSE", *ROOT.glob("examples/*.py")]:
            lab.laptop.write("project" / path.relative_to(ROOT), path.read_text())
        shutil.copytree(downloads / "hub", lab.laptop.home / "hub", symlinks=True)
        for name in ("ws1", "ws2"):  # the machines share this computer's cores
            lab[name].write(".bashrc", "export OMP_NUM_THREADS=1\n")
        yield lab
        assert not any(lab[name].sudo_calls.exists() for name in lab.names)


def shell(laptop):
    env = {
        "PATH": f"{laptop.home}/env/bin:/usr/bin",
        "HF_HUB_CACHE": f"{laptop.home}/hub",
        "HF_HUB_OFFLINE": "1",
    }
    return {"cwd": "project", "env": env}


def run_without_warnings(laptop, command):
    output = laptop.run("sh", "-c", command, **shell(laptop), timeout=1800)
    print(output)
    assert not re.findall(r".*\b[Ww]arning: .*", output)  # another library's UserWarning does not match
    return output


def test_bare_machines_run_the_readmes_fine_tune_after_one_add(lab):
    laptop = lab.laptop
    run_without_warnings(laptop, "OMP_NUM_THREADS=1 python examples/finetune_lora.py LICENSE --steps 1")
    (laptop.home / "project/lora-run/adapter_model.safetensors").unlink()
    run_without_warnings(laptop, ADD)
    assert not any(find_process(lab[name], "^sshd") for name in ("ws1", "ws2"))
    output = run_without_warnings(laptop, FINE_TUNE)

    assert all(f"[{name}" in output for name in ("ws1", "ws2"))
    assert (laptop.home / "project/lora-run/adapter_model.safetensors").stat().st_size


def test_the_adapter_arrives_through_tunnels_that_are_cut(lab, tmp_path):
    laptop, gate = lab.laptop, lab["gate"]
    laptop.accept_only()
    for name in ("ws1", "ws2"):
        lab[name].make_environment("env")
        lab[name].accept_only(f"ip saddr != {laptop.address}")
    output = frogzmq(laptop, "add", "-J", "me@gate", "me@ws1", "me@ws2", "--python", "env/bin/python")
    assert output.count("keeps an SSH tunnel") == 2, output
    assert "relay" not in output

    def received_bytes():
        return int(re.search(r"eth0: *(\d+)", laptop.run("cat", "/proc/net/dev"))[1])

    command = laptop.start("sh", "-c", FINE_TUNE, **shell(laptop))
    read_until(command, "[ws1", "[ws2", "joined at step")
    gate.cut_connections()
    slow_link = "tc qdisc replace dev eth0 root tbf rate 8mbit burst 32k latency 100ms"
    subprocess.run(lab.lan.command(lab.names.index("gate"), slow_link.split()), check=True)
    read_until(command, "finished on ws1, ws2")
    before = received_bytes()
    wait_until(lambda: received_bytes() > before + 2e6, "the download to begin")
    adapter = laptop.home / "project/lora-run/adapter_model.safetensors"
    assert not adapter.exists()
    gate.cut_connections()
    print(finish(command))

    originals = lab.root.glob(f"ws?/home/.local/state/frogzmq/*/worker/jobs/*/work/lora-run/{adapter.name}")
    assert {path.read_bytes() for path in originals} == {adapter.read_bytes()}
    pip_install(laptop, build_wheel(tmp_path, edits=NEXT_PROTOCOL))
    assert frogzmq(laptop, "upgrade", "--on", "all").count("Upgraded to another build") == 2
    frogzmq(laptop, "run", "--on", "ws1,ws2", "plain.py", "quick", "out")
    for name in ("ws1", "ws2"):
        frogzmq(laptop, "forget", name)
    wait_until(lambda: not find_process(laptop, "^ssh"), "the tunnels to end")


def test_trl_runs_in_an_environment_that_has_only_torch(lab):
    laptop, ws1 = lab.laptop, lab["ws1"]
    python = ws1.make_environment("env", without=FRAMEWORKS)
    chat = [{"role": "user", "content": "Hello"}, {"role": "assistant", "content": "Ribbit"}]
    laptop.write("project/data/train.jsonl", f"{json.dumps({'messages': chat})}\n" * 8)
    frogzmq(laptop, "add", "ws1", "--python", python)

    command = TRL.replace("--team", f"--team --share hf:{MODEL}")  # the lab cannot reach the Hub
    run_without_warnings(laptop, command)

    assert (laptop.home / "project/out/adapter_model.safetensors").stat().st_size
    assert "No module named 'trl'" in ws1.run(python, "-c", "import trl", code=1)
