"""The README's commands for several machines, on workstations that have nothing but Python."""

import re
import shutil

import pytest
from support.ssh_lab import SshLab
from support.upgrades import find_process
from support.wheelhouse import ROOT, pack_installed

pytestmark = [pytest.mark.soak, pytest.mark.netns, pytest.mark.timeout(3600)]


def test_bare_machines_run_the_readmes_fine_tune_after_one_add(wheel, tmp_path):
    section = (ROOT / "README.md").read_text().partition("## Train on several machines")[2]
    add, fine_tune = re.findall(r"```bash\n(.*?)```", section, re.DOTALL)[:2]
    model = re.search(r"hf:(\S+)", fine_tune)[1]
    hub = pytest.importorskip("huggingface_hub")
    hub.snapshot_download(
        model, cache_dir=tmp_path / "hub", allow_patterns=["*.json", "*.txt", "*.safetensors"]
    )
    pack_installed(tmp_path / "wheels", ["frogzmq[finetune]"])
    with SshLab(wheels=tmp_path / "wheels") as lab:
        laptop = lab.laptop
        python = laptop.make_environment("env", wheel, without=["lightning"])
        for path in [ROOT / "LICENSE", *ROOT.glob("examples/*.py")]:
            laptop.write("project" / path.relative_to(ROOT), path.read_text())
        shutil.copytree(tmp_path / "hub", laptop.home / "hub", symlinks=True)
        env = {
            "PATH": f"{python.parent}:/usr/bin",
            "HF_HUB_CACHE": str(laptop.home / "hub"),
            "HF_HUB_OFFLINE": "1",
        }
        for name in ("ws1", "ws2"):  # the machines share this computer's cores
            lab[name].write(".bashrc", "export OMP_NUM_THREADS=1\n")

        print(laptop.run("sh", "-c", add, cwd="project", env=env, timeout=1500))
        assert not any(find_process(lab[name], "^sshd") for name in ("ws1", "ws2"))
        output = laptop.run("sh", "-c", fine_tune, cwd="project", env=env, timeout=1800)

        print(output)
        assert all(f"[{name}" in output for name in ("ws1", "ws2"))
        assert (laptop.home / "project/lora-run/adapter_model.safetensors").stat().st_size
        assert not any(lab[name].sudo_calls.exists() for name in lab.names)
