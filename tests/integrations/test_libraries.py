"""Accelerate, the Hugging Face Trainer, Lightning and Ray Train, started as in docs/guides/frameworks.md.

Each script runs with two ranks on Gloo and on frogzmq, and must produce the same numbers. Tests of libraries
that are not installed are skipped. `make soak` installs all but Ray.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.torch, pytest.mark.ecosystem, pytest.mark.soak, pytest.mark.timeout(400)]

PROLOGUE = """
import sys, torch, torch.distributed as dist
if sys.argv[1] == "frogzmq":
    dist.init_process_group("frogzmq")
"""
"""The start of a script whose library rejects third-party backend names but uses an existing group."""
EPILOGUE = """
import os, sys, torch.distributed as dist
if sys.argv[1] == "gloo" and not os.environ.get("FROGZMQ_AS_GLOO"):
    sys.stdout.flush()
    if dist.is_initialized():  # Even if the script has destroyed the group, its threads may still run.
        dist.barrier()
    os._exit(0)
"""
"""Gloo's threads outlive Python and occasionally abort a finished job. frogzmq scripts exit normally."""
ACCELERATE = """
from accelerate import Accelerator
from torch import nn
accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
model, data = nn.Linear(10, 1), torch.randn(64, 10)
pairs = torch.utils.data.TensorDataset(data, data.sum(1, keepdim=True))
loader = torch.utils.data.DataLoader(pairs, batch_size=4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
for x, y in loader:
    optimizer.zero_grad()
    accelerator.backward(nn.functional.mse_loss(model(x), y))
    optimizer.step()
loss = accelerator.gather(nn.functional.mse_loss(model(data), data.sum(1, keepdim=True)).reshape(1)).mean()
if accelerator.is_main_process:
    print("loss", loss.item(), type(dist.group.WORLD).__name__, accelerator.num_processes)
accelerator.end_training()
"""
TRAINER = """
import tempfile
from transformers import AutoModelForCausalLM, GPT2Config, Trainer, TrainingArguments
args = TrainingArguments(
    output_dir=tempfile.mkdtemp(), use_cpu=True, max_steps=3, per_device_train_batch_size=2,
    learning_rate=1e-2, report_to=[], disable_tqdm=True, save_strategy="no", logging_strategy="no",
)
torch.manual_seed(0)
tiny = GPT2Config(n_layer=1, n_embd=16, n_head=2, vocab_size=32, n_positions=8)
tiny.resid_pdrop = tiny.attn_pdrop = tiny.embd_pdrop = 0.0
model = AutoModelForCausalLM.from_config(tiny)
rows = torch.randint(0, 32, (24, 8))
trainer = Trainer(model=model, args=args, train_dataset=[{"input_ids": row, "labels": row} for row in rows])
trainer.train()
total = sum(p.double().abs().sum().item() for p in model.parameters())
if args.process_index == 0:
    print("loss", total, type(dist.group.WORLD).__name__, args.world_size)
dist.destroy_process_group()
"""
LIGHTNING = """
import sys, torch, pytorch_lightning as lightning, logging, warnings
from pytorch_lightning.strategies import DDPStrategy
from torch import nn
warnings.simplefilter("ignore"); logging.getLogger("pytorch_lightning").setLevel(logging.ERROR)
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__(); self.net = nn.Linear(10, 1)
    def step(self, batch, name):
        loss = nn.functional.mse_loss(self.net(batch), batch.sum(1, keepdim=True))
        self.log(name, loss, sync_dist=True, on_epoch=True); return loss
    def training_step(self, batch, index):
        return self.step(batch, "loss")
    def validation_step(self, batch, index):
        self.step(batch, "held_out")
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)
torch.manual_seed(0)
data = torch.randn(64, 10)
names = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
quiet = dict.fromkeys(names, False)
strategy = DDPStrategy(process_group_backend=sys.argv[1])
trainer = lightning.Trainer(accelerator="cpu", devices=2, max_epochs=1, strategy=strategy, **quiet)
loader = torch.utils.data.DataLoader(data, batch_size=8)
trainer.fit(Model(), loader, loader)
if trainer.is_global_zero:
    losses = "/".join(str(trainer.callback_metrics[name].item()) for name in ("loss_epoch", "held_out"))
    print("loss", losses, type(torch.distributed.group.WORLD).__name__, trainer.world_size)
"""
RAY = """
import sys, tempfile, ray, torch
from ray.train import RunConfig, ScalingConfig
from ray.train.torch import TorchConfig, TorchTrainer, prepare_data_loader, prepare_model
from torch import nn
def train(config):
    torch.manual_seed(0)
    data = torch.randn(64, 10)
    model = prepare_model(nn.Linear(10, 1))
    loader = prepare_data_loader(torch.utils.data.DataLoader(data, batch_size=4))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for batch in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(batch), batch.sum(1, keepdim=True)).backward()
        optimizer.step()
    loss = nn.functional.mse_loss(model(data), data.sum(1, keepdim=True)).item()
    kind = type(torch.distributed.group.WORLD).__name__
    ray.train.report({"loss": loss})
    if ray.train.get_context().get_world_rank() == 0:
        with open(config["out"], "w") as out:
            out.write(f"loss {loss} {kind} {torch.distributed.get_world_size()}")
directory = tempfile.mkdtemp(prefix="ray-")  # Keep it short: a Unix socket path is limited to 107 bytes.
ray.init(num_cpus=4, include_dashboard=False, _temp_dir=directory, log_to_driver=False)
trainer = TorchTrainer(
    train, torch_config=TorchConfig(backend=sys.argv[1]), scaling_config=ScalingConfig(num_workers=2),
    run_config=RunConfig(storage_path=directory), train_loop_config={"out": directory + "/out"},
)
trainer.fit()
print(open(directory + "/out").read())
ray.shutdown()
"""

TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
FROGZMQ_RUN = (sys.executable, "-m", "frogzmq", "run", "--nproc-per-node", "2")
PLAIN_PYTHON = (sys.executable,)
"""For libraries that start the ranks themselves."""


def run(tmp_path: Path, script: str, backend: str, launcher: tuple[str, ...], **variables: str) -> list[str]:
    """Run ``script``, and return the fields of its ``loss`` line: the losses, group class and world size."""
    path = tmp_path / "script.py"
    path.write_text(script + EPILOGUE)
    (tmp_path / "peer").mkdir(mode=0o700, exist_ok=True)
    env = {k: v for k, v in os.environ.items() if not k.startswith("FROGZMQ_")}
    env |= {"FROGZMQ_RUNTIME_DIR": str(tmp_path / "peer"), "OMP_NUM_THREADS": "1", **variables}
    command = [*launcher, str(path), backend]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=150, check=False)
    assert done.returncode == 0, done.stderr[-4000:]
    line = next(line for line in done.stdout.splitlines() if "loss " in line)
    return line[line.index("loss ") :].split()[1:]


@pytest.mark.parametrize(("library", "script"), [("accelerate", ACCELERATE), ("transformers", TRAINER)])
def test_hugging_face_uses_an_existing_group_or_frogzmq_as_gloo(
    tmp_path: Path, library: str, script: str
) -> None:
    """On a CPU, these libraries accept only the backend name "gloo"."""
    pytest.importorskip(library)
    losses, *gloo_group = run(tmp_path, PROLOGUE + script, "gloo", TORCHRUN)
    assert gloo_group == ["ProcessGroup", "2"]
    expected = [losses, "FrogProcessGroup", "2"]
    assert run(tmp_path, PROLOGUE + script, "frogzmq", FROGZMQ_RUN) == expected
    assert run(tmp_path, PROLOGUE + script, "gloo", TORCHRUN, FROGZMQ_AS_GLOO="1") == expected


@pytest.mark.parametrize(("library", "script"), [("pytorch_lightning", LIGHTNING), ("ray.train", RAY)])
def test_lightning_and_ray_accept_the_backend_name(tmp_path: Path, library: str, script: str) -> None:
    pytest.importorskip(library)
    losses, *gloo_group = run(tmp_path, script, "gloo", PLAIN_PYTHON)
    assert gloo_group == ["ProcessGroup", "2"]
    assert run(tmp_path, script, "frogzmq", PLAIN_PYTHON) == [losses, "FrogProcessGroup", "2"]
