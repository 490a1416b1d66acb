"""Programs for GPUs run under ``--as-backend`` and ``--team``, with two processes that share one."""

import os
import subprocess
import sys
from contextlib import closing

import pytest
import torch
from support.devices.real_gpu import assert_same_update, needs
from support.frameworks.hooked import TIMEOUT_S, Launch
from support.peers.processes import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.ecosystem, pytest.mark.cuda, pytest.mark.timeout(300)]

# NCCL itself would refuse two ranks on one GPU. Each rank acts as if it were on a separate machine.
BEFORE_RANK = """
import os
os.environ["LOCAL_RANK"] = "0"

import torch, torch.distributed as dist
from support.devices.real_gpu import *

model = make_model()
tolerance = 1e-3
"""
AFTER_RANK = """
assert (dist.get_backend(), dist.get_world_size()) == ("frogzmq", 2)
assert_equals_one_process(weights_of(model), tolerance)
dist.destroy_process_group()
print("equals one process")
"""
NCCL_BY_NAME = """
group_options, ddp_options = {}, {}
if not IS_REHEARSAL:
    nccl_options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
    group_options = dict(pg_options=nccl_options, device_id=GPU)
    ddp_options = dict(device_ids=[0], output_device=0)
dist.init_process_group(dist.Backend.NCCL, "env://", **group_options)
dist.barrier(device_ids=[0])
group = dist.new_group(backend="nccl")
model = torch.nn.parallel.DistributedDataParallel(model, process_group=group, **ddp_options)
train(model, dist.get_rank(), 2)
dist.all_reduce(mean := torch.tensor(float(dist.get_rank()), device=GPU), dist.ReduceOp.AVG)
assert mean.item() == 0.5
"""
GROUP_OF_A_MESH = """
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

mesh = init_device_mesh(GPU.type, (2,))
for module in [*model, model]:
    fully_shard(module, mesh=mesh)
train(model, dist.get_rank(), 2)
"""
ACCELERATE = """
from accelerate import Accelerator

accelerator = Accelerator(mixed_precision="bf16")
assert accelerator.device.type == GPU.type
loader = torch.utils.data.DataLoader(torch.cat([batch_of(step) for step in range(STEPS)]), BATCH_SIZE // 2)
model, optimizer, loader = accelerator.prepare(model, make_optimizer(model), loader)
for rows in loader:
    accelerator.backward(loss_of(model, rows))
    optimizer.step()
    optimizer.zero_grad()
assert torch.equal(accelerator.gather(rows).cpu(), batch_of(STEPS - 1))
accelerator.wait_for_everyone()
tolerance = 0.05
"""

BEFORE_TRAINER = """
import os, sys, torch
from support.devices.real_gpu import *

name = sys.argv[1]
if name == "team":
    wait_for_teammate()
team_sizes = set()
"""
AFTER_TRAINER = """
assert name == "stock" or 2 in team_sizes
torch.save((initial, weights_of(model)), f"{name}-{os.getpid()}.pt")
"""
TRAINER = """
from peft import LoraConfig, get_peft_model
from support.frameworks.tiny_llama import VOCABULARY, collate, make_samples
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

class CountMembers(TrainerCallback):
    def on_step_end(self, *_, **__):
        if name == "team":
            team_sizes.add(trainer.team.size)

torch.manual_seed(0)
sizes = dict(hidden_size=64, intermediate_size=64, num_hidden_layers=2, num_attention_heads=2)
model = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, use_cache=False, **sizes))
model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"))
model.enable_input_require_grads()
initial = weights_of(model)
arguments = TrainingArguments(
    name, use_cpu=IS_REHEARSAL, report_to=[], disable_tqdm=True, label_names=["labels"],
    max_steps=12, per_device_train_batch_size=4, gradient_accumulation_steps=4,
    learning_rate=2e-3, adam_epsilon=1e-4, bf16=True, gradient_checkpointing=True,
    dataloader_num_workers=1, dataloader_pin_memory=not IS_REHEARSAL,
    eval_strategy="steps", eval_steps=6, save_steps=6,
)
trainer = Trainer(model, arguments, collate, make_samples(96, 0), make_samples(16, 1))
trainer.add_callback(CountMembers)
assert model.device == GPU
trainer.train()
"""
LIGHTNING = """
import pytorch_lightning as lightning
from torch.utils.data import DataLoader

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = make_model(device=CPU)

    def training_step(self, rows, _):
        assert rows.device == GPU
        if name == "team":
            team_sizes.add(self.trainer.strategy.team.size)
        return loss_of(self.layers, rows)

    def validation_step(self, rows, _):
        self.log("val_loss", loss_of(self.layers, rows), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=2e-3, eps=1e-4)

model = Module()
initial = weights_of(model)
trainer = lightning.Trainer(
    accelerator=GPU.type, devices=1, precision="bf16-mixed" if IS_REHEARSAL else "16-mixed",
    max_epochs=3, accumulate_grad_batches=4, gradient_clip_val=0.1,
    default_root_dir=name, logger=False, enable_progress_bar=False, enable_model_summary=False,
)
trainer.fit(model, DataLoader(ROWS, 4, pin_memory=not IS_REHEARSAL), DataLoader(ROWS[:16], 4))
"""


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(NCCL_BY_NAME, id="NCCL by name"),
        pytest.param(GROUP_OF_A_MESH, id="the group of a mesh"),
        pytest.param(ACCELERATE, id="Accelerate", marks=needs("accelerate")),
    ],
)
def test_a_program_for_nccl_equals_one_process(peer, tmp_path, program):
    (tmp_path / "train.py").write_text(BEFORE_RANK + program + AFTER_RANK)
    launch = Launch(peer.runtime_dir, tmp_path, "run", "--as-backend", "--nproc-per-node", "2", "train.py")
    assert launch.finish().count("equals one process") == 2


@pytest.mark.parametrize(
    ("program", "tolerance"),
    [
        pytest.param(TRAINER, 0.05, id="Trainer", marks=needs("transformers", "accelerate", "peft")),
        pytest.param(LIGHTNING, 0.02, id="Lightning", marks=needs("pytorch_lightning")),
    ],
)
def test_a_program_with_a_trainer_gets_its_stock_result_in_a_team(peer, tmp_path, program, tolerance):
    (tmp_path / "train.py").write_text(BEFORE_TRAINER + program + AFTER_TRAINER)
    command = ("run", "--team", "--no-follow", "--nproc-per-node", "2", "train.py", "team")
    with closing(Launch(peer.runtime_dir, tmp_path, *command)) as launch:
        # Under a launcher, the stock trainer would create an NCCL group.
        env = os.environ | {"PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'tests'}", "OMP_NUM_THREADS": "1"}
        stock = [sys.executable, "train.py", "stock"]
        subprocess.run(stock, cwd=tmp_path, env=env, check=True, timeout=TIMEOUT_S)
        launch.finish()
    ((initial, expected),) = map(torch.load, tmp_path.glob("stock-*.pt"))
    (_, first), (_, second) = map(torch.load, tmp_path.glob("team-*.pt"))
    assert torch.equal(first, second)
    assert_same_update(first, expected, initial, tolerance)
