"""Five kinds of program lose a worker, and the same command resumes them, under default settings.

Each saves after the steps 2, 4 and 6, and is held either after step 5 or in the save after step 6. It must
resume from step 4, and end with the weights of one process that has trained on the whole batches.
"""

import signal
from importlib.util import find_spec

import pytest
from support.running.waiting import wait_until
from support.workers.real_workers import Cluster
from support.workers.remote_commands import Command

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.timeout(900)]

COMMON = """
import copy, glob, os, sys, threading
import torch, torch.distributed as dist

control, rank = sys.argv[1], int(os.environ["RANK"])
loss_at = open(f"{control}/loss").read()
torch.manual_seed(0)
model, data = torch.nn.Linear(4, 4), torch.randn(8, 4)
alone, steps = copy.deepcopy(model), []

def hide_other_machines(event, args):  # The workers of a test share a disk.
    if event == "open" and "/work/out" in str(args[0]) and not str(args[0]).startswith(os.getcwd()):
        raise FileNotFoundError(args[0])

def hold():
    os.symlink(os.getcwd(), f"{control}/held-{rank}")
    threading.Event().wait()

def begin_step(step):
    steps.append(step)
    if (loss_at, step) == ("between", 5):
        hold()

def cut_short(file):
    if loss_at == "during" and steps[-1:] == [5] and rank == 0:
        os.truncate(file, os.path.getsize(file) // 2)
        hold()

def save(state, file, *args, stock=torch.save, **options):
    stock(state, file, *args, **options)
    if isinstance(file, str | os.PathLike) and os.path.basename(file).startswith(("optimizer", "last")):
        cut_short(file)

def optimizer_for(net):
    return torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)

def loss_of(net, rows):
    return (net(rows) - rows).square().mean()

def learn(net, optimizer, rows):
    loss_of(net, rows).backward()
    optimizer.step(), optimizer.zero_grad()

def finish(weight):
    optimizer = optimizer_for(alone)
    for _ in range(8):
        learn(alone, optimizer, data)
    torch.testing.assert_close(weight, alone.weight)
    print("matched after the steps", steps)

sys.addaudithook(hide_other_machines)
torch.save = save
"""

DDP = """
dist.init_process_group("gloo")
optimizer, start = optimizer_for(model), 0
if os.path.exists("out"):
    state = torch.load(max(glob.glob("out/last-*.pt")))
    model.load_state_dict(state["model"]), optimizer.load_state_dict(state["optimizer"])
    start = state["step"]
net = torch.nn.parallel.DistributedDataParallel(model)
for step in range(start, 8):
    begin_step(step)
    learn(net, optimizer, data.chunk(2)[rank])
    if rank == 0 and step % 2:
        os.makedirs("out", exist_ok=True)
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step + 1}
        torch.save(state, f"out/last-{step + 1}.pt")
finish(model.weight)
"""

FSDP = """
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

class Writer(dcp.FileSystemWriter):
    def write_data(self, *args):
        result = super().write_data(*args)
        cut_short("out/__0_0.distcp")
        return result

def state(step):
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer)), step=step)

dist.init_process_group("gloo")
fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
optimizer, found = optimizer_for(model), {"step": 0}
if os.path.exists("out"):
    dcp.load(found := state(0), checkpoint_id="out")
    set_state_dict(model, optimizer, model_state_dict=found["model"], optim_state_dict=found["optimizer"])
for step in range(found["step"], 8):
    begin_step(step)
    learn(model, optimizer, data.chunk(2)[rank])
    if step % 2:
        dcp.save(state(step + 1), storage_writer=Writer("out"))
finish(model.weight.full_tensor())
"""

TRAINER = """
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = model
    def forward(self, labels):
        return {"loss": loss_of(self.layer, labels)}

class Steps(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        begin_step(state.global_step)

args = TrainingArguments(
    "out", max_steps=8, save_steps=2, save_total_limit=1, per_device_train_batch_size=4, max_grad_norm=0,
    lr_scheduler_type="constant", report_to=[], disable_tqdm=True, use_cpu=True,
)
rows, optimizers = [{"labels": row} for row in data], (optimizer_for(model), None)
trainer = Trainer(Net(), args, train_dataset=rows, optimizers=optimizers, callbacks=[Steps()])
trainer.train(resume_from_checkpoint=get_last_checkpoint("out") if os.path.isdir("out") else None)
finish(model.weight)
"""

ACCELERATE = """
from accelerate import Accelerator
from accelerate.utils import ProjectConfiguration

saved = sorted(int(path.rpartition("_")[2]) for path in glob.glob("out/checkpoints/*"))
count = saved[-1] + 1 if saved else 0
# It deletes before it saves, so with a limit of 1, not even one disk has a checkpoint during a save.
limit = 1 if loss_at == "between" else 2
project = ProjectConfiguration("out", automatic_checkpoint_naming=True, total_limit=limit)
accelerator = Accelerator(cpu=True, project_config=project)
net, optimizer = accelerator.prepare(model, optimizer_for(model))
if saved:
    accelerator.load_state()
project.iteration = count
for step in range(2 * count, 8):
    begin_step(step)
    learn(net, optimizer, data.chunk(2)[rank])
    if step % 2:
        accelerator.save_state()
finish(model.weight)
"""

LIGHTNING = """
import lightning as L

class Net(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = model
    def training_step(self, batch):
        begin_step(self.global_step)
        return loss_of(self.layer, batch)
    def configure_optimizers(self):
        return optimizer_for(self)

class Files(L.pytorch.plugins.TorchCheckpointIO):
    def save_checkpoint(self, checkpoint, path, **options):
        super().save_checkpoint(checkpoint, path, **options)
        cut_short(path)

saver = L.pytorch.callbacks.ModelCheckpoint("out", "last", every_n_epochs=2, enable_version_counter=False)
trainer = L.Trainer(
    strategy="ddp", num_nodes=2, max_epochs=8, callbacks=saver, plugins=Files(), logger=False,
    enable_progress_bar=False,
)
last = "out/last.ckpt" if os.path.exists("out") else None
trainer.fit(Net(), torch.utils.data.DataLoader(data, batch_size=4), ckpt_path=last)
finish(model.weight)
"""

# Each program, and the library that it needs.
PROGRAMS = {
    "ddp": (DDP, "torch"),
    "fsdp": (FSDP, "torch"),
    "trainer": (TRAINER, "transformers"),
    "accelerate": (ACCELERATE, "accelerate"),
    "lightning": (LIGHTNING, "lightning"),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("resume"), "laptop", "a", "b") as cluster:
        for worker in cluster.machines[1:]:
            start(worker)
        yield cluster


def start(worker):
    worker.start_worker("--allow", "laptop", env={"OMP_NUM_THREADS": "1"})


@pytest.mark.table("projects", in_ci=["ddp-during", "accelerate-between"])
@pytest.mark.parametrize("loss", ["between", "during"])
@pytest.mark.parametrize("program", PROGRAMS)
def test_the_same_command_resumes_from_the_newest_whole_checkpoint(cluster, tmp_path, program, loss):
    script, library = PROGRAMS[program]
    if not find_spec(library):
        pytest.skip(f"{library} is not installed")
    project = tmp_path / "project"
    project.mkdir()
    (project / "train.py").write_text(COMMON + script, encoding="utf-8")
    laptop, *workers = cluster.machines
    arguments = ["run", "--on", "a,b", "--as-backend", "--output", "out", "train.py", str(tmp_path)]

    (tmp_path / "loss").write_text(loss, encoding="utf-8")
    with Command(laptop, *arguments, cwd=project) as command:
        wait_until(lambda: (tmp_path / "held-0").exists() or command.process.poll() is not None)
        assert command.process.poll() is None
        first = (tmp_path / "held-0").resolve()
        [lost] = [worker for worker in workers if not first.is_relative_to(worker.runtime_dir.resolve())]
        lost.stop_worker(signal.SIGKILL)
        try:
            assert f"The results of {lost.name} are missing" in command.finish(1)
            (tmp_path / "loss").write_text("", encoding="utf-8")
        finally:
            start(lost)
    with Command(laptop, *arguments, cwd=project) as command:
        assert command.finish().count("matched after the steps [4, 5, 6, 7]") == 2
