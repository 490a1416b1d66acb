"""The README's commands on a table of imitated machines, with the real libraries.

``support.devices.imitation`` lists the rules of each machine, and their sources.
"""

from __future__ import annotations

import json
import os
import re
import runpy
import subprocess
import sys
from contextlib import closing
from functools import partial
from importlib import import_module
from importlib.util import find_spec

import pytest
import torch
from support.devices import hardware
from support.devices.hardware import MACHINES
from support.frameworks.tiny_llama import make_byte_tokenizer
from support.peers.processes import ROOT
from support.running.waiting import DEADLINE_S
from support.team.members import Members

from frogzmq.fleet.remote.huggingface import prepare_cache

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.linux,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not find_spec("trl"), reason="TRL is not installed"),
    hardware.required,
]
if find_spec("triton"):  # A fork server would already have imported it instead of the imitation.
    pytestmark.append(pytest.mark.cold_start)

MODEL = "lab/tiny"
BF16 = "torch.bfloat16 product"
# What the example uses on each machine where it can train. A driver that is too old leaves only the CPU.
USES = {
    "CPU": set(),
    "RTX 3090": {"gpu", "Triton", BF16},
    "RTX 4090 without gcc": {"gpu", BF16},
    "RTX 3060 without headers": {"gpu", BF16},
    "T4": {"gpu", "Triton"},
    "GTX 1080 Ti with cu126": {"gpu", "Triton"},
    "V100 with driver 535": set(),
    "RTX 5090 with driver 570": set(),
    "RX 7900 XTX": {"gpu", "Triton", BF16},
    "RX 6800 with torch 2.8": {"gpu", "Triton"},
    "Arc 140V": {"gpu", "Triton"},
    "Apple M2": {"gpu"},
}
# Where TRL's own command cannot use the GPU: its error, if any, and what `frogzmq doctor` reports.
SFT_FAILURES = {
    "RTX 4090 without gcc": ("Failed to find C compiler", "Triton: It needs"),
    "RTX 3060 without headers": ("gcc returned non-zero", "Triton: It needs"),
    "V100 with driver 535": ("", "is too old for torch"),
    "RTX 5090 with driver 570": ("", "is too old for torch"),
    "GTX 1080 Ti": ("no kernel image", "has no kernels"),
}
MIXED_TEAM = ["RTX 3090", "T4", "Apple M2", "V100 with driver 535", "CPU"]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """Return the variables that a worker gives a job with a shared model. It is bfloat16, like SmolLM2."""
    from transformers import LlamaConfig, LlamaForCausalLM

    root, commit = tmp_path_factory.mktemp("model"), "a" * 40
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(vocab_size=258, pad_token_id=0, eos_token_id=1, **sizes))
    for part in (model.bfloat16(), make_byte_tokenizer()):
        part.save_pretrained(root / "checkout/snapshots" / commit)
    (root / "checkout/refs").mkdir()
    (root / "checkout/refs/main").write_text(commit)
    env = {"HF_HOME": os.fspath(root / "home")}
    return env | prepare_cache(root / "cache", {MODEL: root / "checkout"}, env)


def run_example(name, directory, shared, options):
    """In a member: run the example on a machine, and return the adapter and the largest team."""
    variables = hardware.install(name, directory)
    os.environ.update(shared | variables)
    for variable in ("CC", "USE_HUB_KERNELS"):  # a local run does not get the worker's default
        os.environ.pop(variable, None)
    sys.path[:0] = [variables["PYTHONPATH"], os.fspath(ROOT / "examples")]
    import_module("imitated_headers")
    import_module("imitation").begin()
    os.chdir(directory)
    sys.argv = ["finetune_lora.py", os.fspath(ROOT / "LICENSE"), "--model", MODEL, *options.split()]
    trainer = runpy.run_path(os.fspath(ROOT / "examples/finetune_lora.py"), run_name="__main__")["trainer"]
    weights = [weight for key, weight in trainer.model.named_parameters() if "lora_B" in key]
    return torch.cat(
        [weight.detach().flatten() for weight in weights]
    ).tolist(), trainer.team.local_batch_sizes


def run_members(peer, directory, shared, names, options=""):
    options = f"--steps 3 --eval-samples 0 --max-length 32 {options}"
    with closing(Members(peer.runtime_dir, directory)) as members:
        members.start(*(partial(run_example, name, directory / name, shared, options) for name in names))
        members.finish()
        return members.all


@pytest.fixture(scope="module")
def on_the_cpu(peer, shared, tmp_path_factory):
    (member,) = run_members(peer, tmp_path_factory.mktemp("cpu"), shared, ["CPU"])
    assert member.error is None, member.log
    return torch.tensor(member.value[0])


def distance(member, expected):
    """Return the difference from the CPU's adapter, relative to its update. These weights start at zero."""
    assert member.error is None, member.log
    return float((torch.tensor(member.value[0]) - expected).norm() / expected.norm())


def test_every_machine_with_kernels_is_expected_to_train():
    trains = {name for name, machine in MACHINES.items() if machine.has_kernels or machine.is_driver_too_old}
    assert trains == USES.keys()


@pytest.mark.table("commands", in_ci=["RTX 4090 without gcc", "RX 7900 XTX"])
@pytest.mark.parametrize("name", [name for name in USES if name != "CPU"])
def test_the_example_trains_the_adapter_of_the_cpu(peer, shared, on_the_cpu, tmp_path, name):
    (member,) = run_members(peer, tmp_path, shared, [name])
    assert distance(member, on_the_cpu) < (0.2 if BF16 in USES[name] else 0.001)
    assert hardware.events(tmp_path / name) == USES[name]


def test_different_machines_form_one_team(peer, shared, on_the_cpu, tmp_path):
    members = run_members(peer, tmp_path, shared, MIXED_TEAM)
    assert all(distance(member, on_the_cpu) < 0.2 for member in members)
    assert all(member.value[0] == members[0].value[0] for member in members)
    assert [len(member.value[1]) for member in members] == [len(MIXED_TEAM)] * len(MIXED_TEAM)
    assert [hardware.events(tmp_path / name) for name in MIXED_TEAM] == [USES[name] for name in MIXED_TEAM]


@pytest.mark.table("commands")
@pytest.mark.parametrize(
    ("name", "dtype", "usable"),
    [("T4", "bfloat16", "float32 or float16"), ("RX 6800 with torch 2.8", "float16", "float32")],
)
def test_a_dtype_is_refused_where_the_loss_cannot_use_it(peer, shared, tmp_path, name, dtype, usable):
    (member,) = run_members(peer, tmp_path, shared, [name], f"--dtype {dtype}")
    assert f"Use {usable} on all machines." in member.log
    assert not hardware.events(tmp_path / name)


@pytest.mark.cold_start  # the hooks depend on the order of imports
@pytest.mark.table("commands", in_ci=["T4"])
@pytest.mark.parametrize("name", MACHINES)
def test_trl_sft_trains_unless_doctor_reports_the_machine(peer, shared, tmp_path, name):
    (tmp_path / "data").mkdir()
    chat = [{"role": "user", "content": "Q"}, {"role": "assistant", "content": "A"}]
    (tmp_path / "data/train.jsonl").write_text(f"{json.dumps({'messages': chat})}\n" * 8)
    env = os.environ | shared | hardware.install(name, tmp_path / "machine")
    env |= {"FROGZMQ_RUNTIME_DIR": os.fspath(peer.runtime_dir), "OMP_NUM_THREADS": "1"}
    env.pop("CC", None)
    run = partial(subprocess.run, env=env, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S)
    options = f"--output_dir out --dataset_name data --use_peft --model_name_or_path {MODEL} --bf16 false"

    done = run([sys.executable, "-m", "frogzmq", "run", "--team", "trl", "sft", *options.split()])
    report = run([sys.executable, "-m", "frogzmq", "doctor"]).stdout

    error, finding = SFT_FAILURES.get(name, ("", ""))
    findings = re.findall("Triton: It needs|has no kernels|is too old for torch", report)
    assert findings == ([finding] if finding else [])
    assert bool(done.returncode) == bool(error), done.stdout + done.stderr
    assert error in done.stdout + done.stderr
    if not error:
        assert (tmp_path / "out/adapter_model.safetensors").exists()
        assert hardware.events(tmp_path / "machine") == USES[name] - {BF16}
