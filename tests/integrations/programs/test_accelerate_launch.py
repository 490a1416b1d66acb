"""Under ``--as-backend``, ``accelerate launch`` keeps its settings, but uses the job's ranks and devices."""

from __future__ import annotations

import json
import sys
from importlib.util import find_spec

import pytest

pytestmark = [
    pytest.mark.integration,
    pytest.mark.ecosystem,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not find_spec("transformers"), reason="needs Accelerate and Transformers"),
]

LAUNCH = ["accelerate", "launch", "--config_file", "config.json"]
OTHER_CLUSTER = {
    "compute_environment": "LOCAL_MACHINE",
    "num_processes": 16,
    "num_machines": 4,
    "machine_rank": 3,
    "gpu_ids": "4,5,6,7",
    "main_process_ip": "127.0.0.9",
    "main_process_port": 9,
    "mixed_precision": "bf16",
}
SETTINGS = {
    "FSDP": {"fsdp_config": {"fsdp_version": 2, "fsdp_reshard_after_forward": True}, "mixed_precision": "no"},
    "DEEPSPEED": {"deepspeed_config": {"zero_stage": 3, "deepspeed_hostfile": "hosts"}},
    "MULTI_CPU": {"use_cpu": True, "mpirun_config": {"mpirun_hostfile": "hosts"}},
}
# Runs as `accelerate`, on a machine that seems to have CUDA and DeepSpeed.
ACCELERATE = """
import json, os, sys
from unittest.mock import Mock
from accelerate.commands import accelerate_cli, launch
from accelerate.utils import launch as preparation

with open("before.json", "w") as file:
    json.dump(dict(os.environ), file)
preparation.get_torch_accelerator_backend = lambda **_: ("cuda", None)
launch.is_deepspeed_available = lambda: True
sys.modules["deepspeed.launcher.runner"] = Mock()
del sys.argv[0]
accelerate_cli.main()
"""
REPORT = """
import json, os, sys
with open("after.json", "w") as file:
    json.dump(dict(os.environ), file)
print("arguments:", sys.argv[1:])
sys.exit(7)
"""
# The model's head is not among the saved weights, so every rank has to create it.
TRAIN = """
import os, torch
from accelerate import Accelerator
from transformers import LlamaConfig, LlamaForSequenceClassification, LlamaModel

Accelerator()
accelerator = Accelerator()
rank = accelerator.process_index
config = LlamaConfig(
    vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1
)
torch.manual_seed(0)
LlamaModel(config).save_pretrained("base")
accelerator.wait_for_everyone()
model = LlamaForSequenceClassification.from_pretrained("base")
samples = torch.tensor([[[1, 2]], [[3, 4]]])
[expected] = torch.autograd.grad(sum(model(x).logits.sum() for x in samples) / 2, model.score.weight)
ddp = accelerator.prepare(model)
accelerator.backward(ddp(samples[rank]).logits.sum())
torch.testing.assert_close(model.score.weight.grad, expected)
print("version", os.environ["FSDP_VERSION"], "with", torch.distributed.get_backend())
accelerator.end_training()
"""
SAVE_ON_SIGTERM = """
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit("saved"))
print("ready")
time.sleep(600)
"""


def write_project(directory, kind, script):
    config = OTHER_CLUSTER | {"distributed_type": kind} | SETTINGS.get(kind, {})
    (directory / "config.json").write_text(json.dumps(config))
    (directory / "train.py").write_text(script)


@pytest.mark.cold_start  # The hooks are installed before Accelerate is imported.
@pytest.mark.table("commands", in_ci=["deepspeed"])
@pytest.mark.parametrize(
    ("kind", "script", "setting"),
    [
        ("FSDP", ["--no_python", sys.executable, "train.py"], ("FSDP_VERSION", "2")),
        ("DEEPSPEED", ["-m", "train"], ("ACCELERATE_DEEPSPEED_ZERO_STAGE", "3")),
        ("MULTI_GPU", ["train.py"], ("ACCELERATE_MIXED_PRECISION", "bf16")),
        ("MULTI_CPU", ["--no_python", sys.executable, "train.py"], ("ACCELERATE_MIXED_PRECISION", "bf16")),
        ("NO", ["-m", "train"], ("ACCELERATE_MIXED_PRECISION", "bf16")),
    ],
    ids=["fsdp", "deepspeed", "gpus", "mpi", "simple"],
)
def test_the_script_gets_the_files_settings_and_the_jobs_topology(frogzmq, tmp_path, kind, script, setting):
    write_project(tmp_path, kind, REPORT)
    (tmp_path / "start.py").write_text(ACCELERATE)
    launch = frogzmq("run", "--as-backend", "start.py", *LAUNCH, *script, "a b", CUDA_VISIBLE_DEVICES="1")
    assert launch.finish(7).count("arguments: ['a b']") == 1
    before, after = (json.loads((tmp_path / name).read_text()) for name in ("before.json", "after.json"))
    assert setting in after.items()
    assert {name for name in before if before[name] != after[name]} <= {"ACCELERATE_USE_CPU", "PYTHONPATH"}


@pytest.mark.table("commands")
def test_fsdp_on_cpus_warns_once_and_matches_one_process(frogzmq, tmp_path):
    write_project(tmp_path, "FSDP", TRAIN)
    options = ["--as-backend", "--nproc-per-node", "2"]
    text = frogzmq("run", *options, *LAUNCH, "train.py", CUDA_VISIBLE_DEVICES="").finish()
    assert text.count("version 2 with frogzmq") == 2
    assert text.count("Accelerate ignores FSDP") == 1
    assert text.count("would start 16 processes, but this job has 2") == 1


@pytest.mark.table("commands")
def test_a_signal_reaches_the_script(frogzmq, tmp_path):
    write_project(tmp_path, "FSDP", SAVE_ON_SIGTERM)
    launch = frogzmq("run", "--as-backend", "-m", "accelerate.commands.launch", *LAUNCH[2:], "train.py")
    launch.wait_for("ready")
    launch.process.terminate()
    launch.wait_for("saved")


@pytest.mark.table("commands")
def test_a_program_that_calls_accelerates_launcher_continues_afterward(frogzmq, tmp_path):
    write_project(tmp_path, "NO", "print('trained')")
    (tmp_path / "twice.py").write_text("from accelerate.commands.launch import main\nmain()\nmain()")
    assert frogzmq("run", "--as-backend", "twice.py", *LAUNCH[2:], "train.py").finish().count("trained") == 2


@pytest.mark.table("commands")
def test_a_team_refuses_several_processes(frogzmq, tmp_path):
    write_project(tmp_path, "FSDP", REPORT)
    assert "--as-backend accelerate launch" in frogzmq("run", "--team", *LAUNCH, "train.py").finish(2)
