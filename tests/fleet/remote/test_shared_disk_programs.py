"""Programs that expect a shared disk, on real workers."""

import signal
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.running.waiting import wait_until
from support.workers.real_workers import Cluster
from support.workers.remote_commands import Command

from frogzmq.fabric.store.disk import Store

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.timeout(600)]

BARRIERS = """
import sys
from pathlib import Path
import torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed import barrier
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

if __name__ == "__main__":
    dist.init_process_group("frogzmq")
    rank, out, other = dist.get_rank(), Path("out"), dist.new_group()
    points = [barrier, dist.monitored_barrier, lambda: barrier(other)]
    for number, point in enumerate(points):
        if rank == number % dist.get_world_size():
            out.mkdir(exist_ok=True)
            (out / str(number)).write_text("saved")
        point()
        assert (out / str(number)).read_text() == "saved"
    (out / f"rank-{rank}").touch()
    pair = dist.new_group([0, 2])
    if rank in (0, 2):
        barrier(pair)
    barrier(async_op=True).wait()
    barrier(async_op=True).wait() if rank == 1 else barrier()
    for kind in sys.argv[1:]:
        state, saver = {f"w{rank}": torch.tensor(rank)}, AsyncCheckpointerType(kind)
        dcp.async_save(state, checkpoint_id=out / kind, async_checkpointer_type=saver).result()
    assert len(list(out.glob("rank-*"))) == 2
    with torch.inference_mode():
        barrier()
    for kind in sys.argv[1:]:
        dcp.load(state := {"w1": torch.tensor(0), "w3": torch.tensor(0)}, checkpoint_id=out / kind)
        assert state == {"w1": 1, "w3": 3}
    dist.broadcast_object_list(paths := [out.resolve(), str(Path.cwd()), "/work", 1])
    assert paths == [out.resolve(), str(Path.cwd()), "/work", 1]
"""

OUTDATED = """
from pathlib import Path
import torch.distributed as dist

dist.init_process_group("gloo")
if dist.get_rank() == 0:
    Path("out/model").write_text("new")
dist.barrier()
try:
    assert Path("out/model").read_text() == "new"
except FileNotFoundError as error:
    print(error)
dist.barrier()
"""

CONSOLIDATED = """
from pathlib import Path
import torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from safetensors.torch import load_file
from torch.distributed.tensor import Shard, distribute_tensor

dist.init_process_group("gloo")
weight = distribute_tensor(torch.arange(4.0), dist.init_device_mesh("cpu", (2,)), [Shard(0)])
writer = dcp.HuggingFaceStorageWriter("out", save_distributed=True, enable_consolidation=True)
dcp.save({"weight": weight}, storage_writer=writer)
print("exported", load_file(next(Path("out").glob("model*.safetensors")))["weight"].tolist())
dist.destroy_process_group()
"""

FSDP = """
import copy, os, sys, threading
import torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model, data = torch.nn.Linear(6, 6).double(), torch.randn(6, 12, 6).double()
alone = copy.deepcopy(model)
fully_shard(model, mesh=dist.init_device_mesh("cpu", (size,)))
optimizer, own_optimizer = (torch.optim.SGD(net.parameters(), 0.1, momentum=0.9) for net in (model, alone))

def learn(model, optimizer, x):
    (model(x) - x).square().mean().backward()
    optimizer.step(), optimizer.zero_grad()

def state(step):
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer)), step=step)

class Writer(dcp.FileSystemWriter):
    def write_data(self, *args):
        result = None if (step, rank) == (3, 2) else super().write_data(*args)
        if (step, size) == (3, 3):
            print("in the save")
        return result or threading.Event().wait()

found = {"step": 0}
if os.path.exists("out"):
    dcp.load(found := state(0), checkpoint_id="out")
    set_state_dict(model, optimizer, model_state_dict=found["model"], optim_state_dict=found["optimizer"])
for step in range(found["step"], 6):
    learn(model, optimizer, data[step].chunk(size)[rank])
    dcp.save(state(step + 1), storage_writer=Writer("out"))
for x in data:
    learn(alone, own_optimizer, x)
torch.testing.assert_close(model.weight.full_tensor(), alone.weight)
print("matched from step", found["step"])
"""

# The workers of a test share a disk, so this makes each other's directories unreadable.
PRIVATE_DISK = """
import os, sys, torch

def hide_other_machines(event, args):
    if event == "open" and "/work/out" in str(args[0]) and not str(args[0]).startswith(os.getcwd()):
        raise FileNotFoundError(args[0])

sys.addaudithook(hide_other_machines)
"""

LIGHTNING_MODEL = """
import lightning as L

class Net(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(()))
    def training_step(self, batch):
        return -self.weight
    def validation_step(self, batch):
        self.log("loss", (self.weight - 2).abs(), sync_dist=True)
    def test_step(self, batch):
        print("tested", self.weight.item())
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)

best = L.pytorch.callbacks.ModelCheckpoint("out", monitor="loss")  # It makes the path absolute.
"""

RESUMED_LIGHTNING = (
    LIGHTNING_MODEL
    + """
last = L.pytorch.callbacks.ModelCheckpoint("out", "last", enable_version_counter=False)
loader = torch.utils.data.DataLoader([0])
trainer = L.Trainer(max_epochs=int(sys.argv[1]), callbacks=[best, last], logger=False)
trainer.fit(Net(), loader, loader, ckpt_path="out/last.ckpt" if os.path.exists("out") else None)
trainer.test(dataloaders=loader, ckpt_path="best")
"""
)

LIGHTNING = (
    LIGHTNING_MODEL
    + """
loader = torch.utils.data.DataLoader([0, 1])
trainer = L.Trainer(default_root_dir="out", strategy="ddp", num_nodes=2, max_epochs=4, callbacks=best)
trainer.fit(Net(), loader, loader)
trainer.validate(dataloaders=loader, ckpt_path="best")
trainer.test(dataloaders=loader, ckpt_path="best")
"""
)

TRAINER = """
from transformers import Trainer, TrainingArguments

class Net(torch.nn.Linear):
    def forward(self, labels):
        return {"loss": (-self.bias if self.training else (self.bias - 2).abs()).sum()}

model, rows = Net(1, 1), [{"labels": 0.0}] * 16
model.bias.data.zero_(), model.weight.requires_grad_(False)
args = TrainingArguments(
    "out", num_train_epochs=4, optim="sgd", learning_rate=1.0, lr_scheduler_type="constant", max_grad_norm=0,
    eval_strategy="epoch", save_strategy="epoch", load_best_model_at_end=True, save_total_limit=2,
    report_to=[],
)
Trainer(model, args, train_dataset=rows, eval_dataset=rows).train()
print("tested", model.bias.item())
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("disks"), "laptop", "a", "b", "c") as cluster:
        for worker in cluster.machines[1:]:
            worker.start_worker("--allow", "laptop", env={"OMP_NUM_THREADS": "1"}, ready=False)
        for worker in cluster.machines[1:]:
            worker.wait_for_worker()
        yield cluster


@pytest.fixture
def launch(cluster, tmp_path, monkeypatch):
    def launch(script, options, on="a,b", arguments=()):
        Path("train.py").write_text(script, encoding="utf-8")
        return Command(cluster.machines[0], "run", "--on", on, *options.split(), "train.py", *arguments)

    monkeypatch.chdir(tmp_path)
    return launch


@pytest.mark.table("projects", in_ci=["thread"])
@pytest.mark.parametrize("saver", ["thread", "process"])
def test_only_blocking_barriers_of_all_ranks_synchronize(cluster, launch, saver):
    with launch(BARRIERS, "--output out --nproc-per-node 2", arguments=[saver]) as command:
        text = command.finish()
    assert "warning:" not in text
    assert "Traceback" not in text
    assert len(list(Path("out").glob("rank-*"))) == 4
    with Store.of_peer(cluster.machines[1].runtime_dir) as store:
        wait_until(lambda: not any(entry.pinned for entry in store.entries()))


def test_a_file_that_cannot_arrive_is_not_read_in_its_outdated_version(launch):
    Path("out").mkdir()
    Path("out/model").write_text("old", encoding="utf-8")
    with launch(OUTDATED, "--output out --queue --retries 1 --nnodes 2") as command:
        text = command.finish()
    assert text.count("Training continues") == 1
    assert "Another machine has written this file" in text
    assert Path("out/model").read_text("utf-8") == "new"


def test_a_returned_file_beside_the_script_is_not_read_in_its_outdated_version(launch):
    with launch("open('model', 'w').write('old')", "", on="a") as command:
        command.finish()
    with launch(OUTDATED.replace("out/model", "model"), "") as command:
        assert "Only --output is synchronized" in command.finish()
    assert Path("model").read_text("utf-8") == "new"


def test_a_save_is_consolidated_after_all_shards_have_arrived(launch):
    pytest.importorskip("safetensors")
    with launch(CONSOLIDATED, "--output out") as command:
        assert command.finish().count("exported [0.0, 1.0, 2.0, 3.0]") == 2


@pytest.mark.parametrize(
    ("script", "options", "text"),
    [
        ("", "--output out --team", "without a team"),
        ("from frogzmq import Team", "--output out --nnodes 2", "without a team"),
        ("", "", "needs --output"),
        ("", "--output out --queue --retries 1", "Leave out --retries"),
    ],
)
def test_refusals(launch, script, options, text):
    with launch(script, f"--sync-output {options}") as command:
        assert text in command.finish(2)


@pytest.mark.table("projects", in_ci=["lightning"])
@pytest.mark.parametrize("library", ["lightning", "transformers"])
def test_every_rank_tests_the_best_model(launch, library):
    if not find_spec(library):
        pytest.skip(f"{library} is not installed")
    script = PRIVATE_DISK + (LIGHTNING if library == "lightning" else TRAINER)
    with launch(script, "--output out --as-backend") as command:
        text = command.finish()
    assert text.count("tested 2.0") == 2
    assert "Several machines" not in text


@pytest.mark.table("projects")
def test_lightning_remembers_its_best_model_on_another_worker(launch):
    pytest.importorskip("lightning")
    for worker, epochs in (("a", "4"), ("b", "6")):
        with launch(
            PRIVATE_DISK + RESUMED_LIGHTNING, "--output out", on=worker, arguments=[epochs]
        ) as command:
            assert "tested 2.0" in command.finish()


def test_fsdp_loses_a_machine_during_a_save_and_resumes_on_the_others(cluster, launch):
    options = "--output out --sync-output --as-backend"
    with launch(FSDP, options, on="a,b,c") as command:
        command.expect("in the save", 3)
        cluster.machines[3].stop_worker(signal.SIGKILL)
        assert "the newest files that are known to be whole" in command.finish(1)
    with launch(FSDP, options) as command:
        assert command.finish().count("matched from step 3") == 2
