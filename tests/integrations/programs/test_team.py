"""``frogzmq run --team`` runs programs that use a trainer, and that know nothing about frogzmq."""

from __future__ import annotations

import signal
from importlib.util import find_spec

import pytest
import torch

from frogzmq.fleet.commands import EXIT_INTERRUPTED

pytestmark = [
    pytest.mark.integration,
    pytest.mark.ecosystem,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not all(map(find_spec, ["transformers", "lightning"])), reason="needs the frameworks"),
]

# With HOLD_S, the program slows down from step 3, so that it cannot finish before it is interrupted.
COMMON = """
import os, sys, time, torch

def pace(step):
    if step >= 3 and "HOLD_S" in os.environ:
        print("holding", flush=True)
        time.sleep(float(os.environ["HOLD_S"]))

torch.manual_seed(0)
rows = torch.randn(400, 3)
"""
LIGHTNING = """
import lightning

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(3, 1)

    def training_step(self, x, _):
        pace(self.global_step)
        return self.layer(x).std() + self.layer.bias.square().sum()  # not a plain mean

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)

for fold in range(2):
    torch.manual_seed(fold)
    module = Module()
    trainer = lightning.Trainer(max_epochs=1, accumulate_grad_batches=2, barebones=True)
    trainer.fit(module, torch.utils.data.DataLoader(rows, batch_size=4))
    torch.save(module.state_dict(), f"{sys.argv[1]}-{fold}.pt")
"""
TRAINER = """
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x):
        pace(trainer.state.global_step)
        return {"loss": super().forward(x).square().mean()}

class WrappingTrainer(Trainer):
    def train(self, *args, **kwargs):
        print("in the wrapper")
        return super().train(*args, **kwargs)

directory = f"out/{time.time_ns()}"
batch = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2}
arguments = TrainingArguments(directory, max_steps=50, save_strategy="no", learning_rate=0.01, **batch)
trainer = WrappingTrainer(Model(3, 1), arguments, train_dataset=[{"x": row} for row in rows])
trainer.train()
torch.save(trainer.model.state_dict(), f"{sys.argv[1]}.pt")
"""
PARENT = "import subprocess, sys\nsubprocess.run([sys.executable, 'train.py', *sys.argv[1:]], check=True)"
ACCELERATE = """
from accelerate import Accelerator

accelerator = Accelerator()
model = torch.nn.Linear(3, 1)
model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
accelerator.backward(model(rows[accelerator.process_index]).sum())
optimizer.step()
print("updated among", accelerator.num_processes, "by", torch.distributed.get_backend())
"""


def assert_same_weights(directory, name, stock_name):
    torch.testing.assert_close(
        torch.load(directory / f"{name}.pt"), torch.load(directory / f"{stock_name}.pt")
    )


def test_a_trainer_in_a_child_process_resumes_after_ctrl_c_until_it_has_finished(frogzmq, tmp_path):
    (tmp_path / "train.py").write_text(COMMON + TRAINER)
    (tmp_path / "parent.py").write_text(PARENT)
    frogzmq("run", "train.py", "stock").finish()
    command = ("run", "--team", "--checkpoint", "out", "parent.py", "team")
    first = frogzmq(*command, HOLD_S="600")
    first.wait_for("holding")
    assert "Another run is training in" in frogzmq(*command[:4], "train.py", "other").finish(2)
    first.process.send_signal(signal.SIGINT)
    text = first.finish(EXIT_INTERRUPTED)
    assert "The global batch is 8 samples (4 times gradient_accumulation_steps=2)" in text
    assert text.count("in the wrapper") == 1
    assert "Continuing the unfinished run" in frogzmq(*command).finish()
    assert_same_weights(tmp_path, "team", "stock")
    text = frogzmq(*command[:2], "--exchange", "diloco", *command[2:]).finish()
    assert "because it has finished" in text
    assert "joined at step 0" in text


@pytest.mark.table("trainers")
def test_lightning_trains_on_two_members_and_resumes_after_a_stop(frogzmq, tmp_path):
    (tmp_path / "train.py").write_text(COMMON + LIGHTNING)
    frogzmq("run", "train.py", "stock").finish()
    command = ("run", "--team", "--no-follow", "--nproc-per-node", "2", "train.py", "team")
    first = frogzmq(*command, HOLD_S="5")
    first.wait_for("holding")
    first.wait_for("[1] holding")
    frogzmq("stop", "train.py").finish()
    text = first.finish(EXIT_INTERRUPTED)
    assert "The global batch is 8 samples (4 times accumulate_grad_batches=2)" in text
    assert "The seed is 0" in text
    assert "the script's next training run does not begin" in text
    assert not (tmp_path / "team-1.pt").exists()
    assert "Continuing the unfinished run" in frogzmq("run", "--team", *command[-2:]).finish()
    for fold in range(2):
        assert_same_weights(tmp_path, f"team-{fold}", f"stock-{fold}")


@pytest.mark.table("trainers")
def test_an_accelerate_loop_is_refused_as_a_team_and_runs_on_the_backend(frogzmq, tmp_path):
    (tmp_path / "train.py").write_text(COMMON + ACCELERATE)
    text = frogzmq("run", "--team", "train.py").finish(2)
    assert "Use --as-backend" in text
    assert "TeamAccelerator" in text
    assert "updated" not in text
    text = frogzmq("run", "--as-backend", "--nproc-per-node", "2", "train.py").finish()
    assert text.count("updated among 2 by frogzmq") == 2


# Another member could take the lock at once, unless this one has its turn.
HAS_TURN = """
def has_turn():
    import filelock
    from frogzmq.integrations.turns import _lock_path
    try:
        with filelock.FileLock(_lock_path(), timeout=0):
            return False
    except filelock.Timeout:
        return True
"""
UNSEEDED_LIGHTNING = """
import sys, time, torch, lightning

is_stock = sys.argv[1] == "stock"
lightning.seed_everything(3 if is_stock else None)
classes = list(set("abcdefgh"))

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(3, 8), torch.nn.BatchNorm1d(8))

    def prepare_data(self):
        assert is_stock or has_turn()
        torch.save([(torch.randn(3), classes.index(name)) for name in "abcdefgh" * 12], "rows.pt")

    def setup(self, stage):
        assert is_stock or has_turn()
        self.rows, _ = torch.utils.data.random_split(torch.load("rows.pt"), [76, 20])

    def train_dataloader(self):
        return torch.utils.data.DataLoader(self.rows, batch_size=4)

    def training_step(self, batch, _):
        print("computing")
        if not is_stock:
            team = self.trainer.strategy.team
            while team.step == 0 and len(team._loop.member.active_members()) < 2:
                time.sleep(0.05)
        return torch.nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)

module = Module()
module.prepare_data()
accumulation = {"accumulate_grad_batches": 2} if is_stock else {}
trainer = lightning.Trainer(max_epochs=3, barebones=True, **accumulation)
trainer.fit(module)
if is_stock or trainer.strategy.team.is_leader:
    torch.save(dict(module.named_parameters()), f"{sys.argv[1]}.pt")
"""
MAIN_PROCESS_FIRST = """
from accelerate import PartialState

for block in (PartialState().main_process_first, PartialState().local_main_process_first):
    with block():
        assert has_turn()

from transformers import TrainingArguments

with TrainingArguments("out").main_process_first(desc="tokenizing"):
    assert has_turn()
assert not has_turn()
"""


@pytest.mark.cold_start  # The hooks of --team are installed before Lightning is imported.
def test_two_members_of_an_unseeded_lightning_program_match_the_stock_accumulation(frogzmq, tmp_path):
    (tmp_path / "train.py").write_text(HAS_TURN + UNSEEDED_LIGHTNING)
    frogzmq("run", "train.py", "stock", PYTHONHASHSEED="3").finish()
    flags = ("--seed", "3", "--batches-per-step", "2", "--nproc-per-node", "2")
    text = frogzmq("run", "--team", *flags, "train.py", "team").finish()
    assert "[0] computing" in text
    assert "[1] computing" in text
    assert "can work at a time" not in text
    assert_same_weights(tmp_path, "team", "stock")


@pytest.mark.table("trainers")
def test_an_idle_member_of_a_lightning_program_names_the_flag(frogzmq, tmp_path):
    (tmp_path / "train.py").write_text(HAS_TURN + UNSEEDED_LIGHTNING)
    text = frogzmq("run", "--team", "--nproc-per-node", "2", "train.py", "team").finish()
    assert text.index("To use all members, pass --split-batches") < text.index("pass --batches-per-step N")
    assert "enlarges the global batch" in text


def test_a_trainer_program_takes_turns_and_refuses_batches_per_step(frogzmq, tmp_path):
    (tmp_path / "train.py").write_text(HAS_TURN + MAIN_PROCESS_FIRST + COMMON + TRAINER)
    text = frogzmq("run", "--team", "--batches-per-step", "3", "train.py", "team").finish(2)
    assert "multiply gradient_accumulation_steps by 3" in text


@pytest.mark.table("trainers")
def test_batches_per_step_is_refused_if_the_program_overrides_it(frogzmq, tmp_path):
    program = LIGHTNING.replace(
        "    trainer.fit(", "    trainer.accumulate_grad_batches = 2\n    trainer.fit("
    )
    (tmp_path / "train.py").write_text(COMMON + program)
    text = frogzmq("run", "--team", "--batches-per-step", "3", "train.py", "team").finish(2)
    assert "--batches-per-step has no effect" in text


@pytest.mark.table("trainers")
def test_repeats_of_a_lightning_program_keep_their_own_checkpoints(frogzmq, tmp_path):
    (tmp_path / "train.py").write_text(COMMON + LIGHTNING)
    for seed in ("1", "2"):
        frogzmq("run", "--team", "--seed", seed, "train.py", "team").finish()
    assert len(list(tmp_path.glob("lightning_logs/team_*/_team"))) == 2


DATED_BEST = """
from lightning.pytorch.callbacks import ModelCheckpoint

class Worsening(Module):
    def on_train_epoch_end(self):
        self.log("error", float(self.current_epoch))

best = ModelCheckpoint(f"out/{time.time_ns()}", monitor="error", save_top_k=2)
trainer = lightning.Trainer(max_epochs=int(sys.argv[1]), callbacks=best, logger=False)
trainer.fit(Worsening(), torch.utils.data.DataLoader(rows, batch_size=100))
print("best epoch", torch.load(best.best_model_path)["epoch"])
"""


@pytest.mark.table("trainers")
def test_the_best_file_survives_a_resume_into_a_dated_directory(frogzmq, tmp_path):
    (tmp_path / "train.py").write_text(COMMON + LIGHTNING.partition("for fold")[0] + DATED_BEST)
    for epochs in ("2", "4", "6"):
        text = frogzmq("run", "--team", "--resume", "--checkpoint", "out", "train.py", epochs).finish()
        assert "best epoch 0" in text
    assert "Loaded the checkpoint for step 16" in text
