"""Training programs whose weights count their steps, and a ``Probe`` that watches and disturbs them.

A program trains on the letter in ``data.txt`` and the number of its ``--variant``, which together are a
*label* such as ``a1``. Each step adds 1 to the label's weight. ``read_model`` thus returns ``{"a1": STEPS}``
for a complete run, and ``{"a1": 12, "b1": STEPS - 12}`` if it continued on other data after step 12.
Other weights record how often, and in which step, each sample was used.
"""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import NamedTuple

import torch
from support.running.waiting import DEADLINE_S, wait_until

STEPS = 150
BATCH_SIZE = 4
HELD_STEP = 12
LABELS = ["a1", "a2", "b1", "b2"]
NEW_RUN = "is set aside in"  # what a new run says about the earlier one

_COMMON = f"""
import argparse, json, os, sys, time, torch
from importlib.util import find_spec
from pathlib import Path

STEPS, BATCH_SIZE, HELD_STEP, LABELS = {STEPS}, {BATCH_SIZE}, {HELD_STEP}, {LABELS}
"""
_COMMON += """
parser = argparse.ArgumentParser()
parser.add_argument("--data", default="data.txt")
parser.add_argument("--config")
parser.add_argument("--variant", nargs="+", default=["1"], help="one training for each")
parser.add_argument("--directory", default="out", help="may contain {variant} and {date}")
parser.add_argument("--from-checkpoint", action="store_true")
parser.add_argument("--save-in-hook", action="store_true")
args = parser.parse_args()
probe, machine = Path(os.environ["PROBE"]), os.environ.get("MACHINE", "")

def setting(name):
    return json.loads((probe / "settings").read_text()).get(name)

def after_step(step):
    package = os.path.dirname(find_spec("frogzmq").origin)
    with open(probe / "steps", "a") as file:
        file.write(json.dumps([step, label, machine, os.getpid(), package]) + "\\n")
    if machine == setting("slow_machine"):
        time.sleep(1.5)
    elif step >= HELD_STEP and label == setting("held_label"):
        time.sleep(0.4)

def save(model):
    if setting("save_raises"):
        raise OSError("No space left for the model")
    directory.mkdir(parents=True, exist_ok=True)
    torch.save(dict(model.named_parameters()), directory / "model.pt")

class Counter(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.steps = torch.nn.Parameter(torch.zeros(len(LABELS)))
        self.uses = torch.nn.Parameter(torch.zeros(STEPS * BATCH_SIZE))
        self.times = torch.nn.Parameter(torch.zeros(STEPS * BATCH_SIZE))

    def forward(self, x):
        if setting("step_raises"):
            raise RuntimeError("Out of memory in the first step")
        per_sample = self.uses[x[:, 1]] + self.steps.sum().detach() * self.times[x[:, 1]]
        return {"loss": -(self.steps[x[:, 0]] + BATCH_SIZE * per_sample).mean()}
"""
_MAIN = """
for variant in args.variant:
    label = Path(args.data).read_text() + variant
    directory = Path(args.directory.format(variant=variant, date=time.strftime("%Y-%m-%d_%H-%M-%S")))
    torch.manual_seed(5)
    train(torch.tensor([[LABELS.index(label), index] for index in range(STEPS * BATCH_SIZE)]))
"""
_TEAM = """
import frogzmq

def train(rows):
    model = Counter()
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    team = frogzmq.Team(model, optimizer, checkpoint=directory / "checkpoint", config={"width": 1})
    for x in team.batches(rows, BATCH_SIZE, steps=STEPS):
        step = team.step + 1
        team.backward(model(x)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        after_step(step)
    if team.is_leader and not team.is_paused:
        save(model)
"""
_ACCELERATE = """
from frogzmq.integrations.accelerate import TeamAccelerator

def train(rows):
    accelerator = TeamAccelerator(checkpoint=directory / "checkpoint", config={"width": 1}, cpu=True)
    model = Counter()
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    loader = torch.utils.data.DataLoader(rows, BATCH_SIZE, shuffle=True)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    for x in loader:
        accelerator.backward(model(x)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        after_step(accelerator.global_step)
    accelerator.end_training()
    if accelerator.is_main_process:
        save(model)
"""
_TRAINER = """
from transformers import Trainer, TrainerCallback, TrainingArguments

class Callback(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        after_step(state.global_step)

def train(rows):
    config = json.loads(Path(args.config).read_text()) if args.config else {}
    arguments = TrainingArguments(
        str(directory), max_steps=STEPS, per_device_train_batch_size=BATCH_SIZE, optim="sgd", learning_rate=1,
        lr_scheduler_type="constant", max_grad_norm=0, save_steps=50, disable_tqdm=True, report_to=[],
        use_cpu=True, adam_beta1=0.9, **config
    )
    trainer = Trainer(Counter(), arguments, train_dataset=[{"x": x} for x in rows], callbacks=[Callback()])
    trainer.train(resume_from_checkpoint=args.from_checkpoint or None)
    if trainer.is_world_process_zero():
        save(trainer.model)
"""
_LIGHTNING = """
import lightning

class Module(lightning.LightningModule):
    def __init__(self, width):
        super().__init__()
        self.save_hyperparameters()
        self.counter = Counter()

    def training_step(self, x, _):
        return self.counter(x)["loss"]

    def on_train_batch_end(self, *_):
        after_step(self.global_step)

    def on_train_end(self):
        if args.save_in_hook:
            save(self.counter)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1)

def train(rows):
    module = Module(width=1)
    saver = lightning.pytorch.callbacks.ModelCheckpoint(directory, save_last=True, every_n_train_steps=10)
    trainer = lightning.Trainer(
        max_epochs=1, accelerator="cpu", logger=False, enable_progress_bar=False, enable_model_summary=False,
        enable_checkpointing=args.from_checkpoint, callbacks=[saver] if args.from_checkpoint else [],
    )
    loader = torch.utils.data.DataLoader(rows, BATCH_SIZE, shuffle=True)
    trainer.fit(module, loader, ckpt_path="last" if args.from_checkpoint else None)
    if not args.save_in_hook:
        save(module.counter)
"""
_IMPORT_PREPARE = "from frogzmq.integrations.transformers import prepare_trainer\n"
_IMPORT_STRATEGY = "from frogzmq.integrations.lightning import TeamStrategy\n"
_STRATEGY = 'strategy=TeamStrategy(whole_batches=True, checkpoint=directory / "checkpoint"), devices=1, '

TEAM = _COMMON + _TEAM + _MAIN
ACCELERATE = _COMMON + _ACCELERATE + _MAIN
TRAINER = _COMMON + _TRAINER + _MAIN  # for --team
LIGHTNING = _COMMON + _LIGHTNING + _MAIN  # for --team
PREPARED_TRAINER = _IMPORT_PREPARE + TRAINER.replace("trainer.train(", "prepare_trainer(trainer).train(")
TEAM_STRATEGY = _IMPORT_STRATEGY + LIGHTNING.replace("max_epochs=", f"{_STRATEGY}max_epochs=")


class Step(NamedTuple):
    """A step that a process has trained. ``package`` is the directory of the frogzmq that it has imported."""

    number: int
    label: str
    machine: str
    pid: int
    package: str


class Probe:
    """Shares a directory with the programs, which are started with ``variables``."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.variables = {"PROBE": os.fspath(directory), "HF_HUB_OFFLINE": "1"}
        self._directory = directory
        self._log = directory / "steps"
        self._log.touch()
        self.set()

    def set(self, **settings: object) -> None:
        """Replace all settings, also for the programs that are running.

        Args:
            held_label: From ``HELD_STEP``, this training is so slow that it needs a minute to finish. It
                cannot simply wait, because a team acts on a stop or on a new member only between steps.
            slow_machine: Each step takes over a second where the variable ``MACHINE`` has this value.
            step_raises: The forward pass raises.
            save_raises: Saving the model raises.
        """
        draft = self._directory / "draft"
        draft.write_text(json.dumps(settings))
        draft.replace(self._directory / "settings")

    def steps(self) -> list[Step]:
        return [Step(*json.loads(line)) for line in self._log.read_text().split("\n")[:-1]]

    def take_steps(self) -> list[Step]:
        """Return the steps, and forget them."""
        steps = self.steps()
        self._log.write_text("")
        return steps

    def wait_until_held(self, launch, label: str = "a1") -> None:
        """Wait until the program that ``launch`` runs has reached ``HELD_STEP``."""

        def is_held() -> bool:
            assert launch.process.poll() is None, launch.text
            return any(step.label == label and step.number >= HELD_STEP for step in self.steps())

        wait_until(is_held, lambda: launch.text)


def preempt(launch) -> int:
    """Send SIGTERM, as Slurm and a paused worker do, and return the step of the resulting checkpoint."""
    launch.process.terminate()
    assert launch.process.wait(DEADLINE_S) != 0, launch.text
    saved = re.search(r"Saving a checkpoint for step (\d+) before exiting", launch.text)
    assert saved, launch.text
    return int(saved[1])


def write_project(directory: Path, program: str) -> None:
    (directory / "train.py").write_text(program)
    (directory / "data.txt").write_text("a")


def numbers(steps: list[Step]) -> list[int]:
    return [step.number for step in steps]


def steps_after(step: int) -> list[int]:
    """Return the numbers of the steps that finish a run that has taken this many."""
    return list(range(step + 1, STEPS + 1))


def read_model(directory: Path) -> dict[str, float] | None:
    """Return the number of steps for each label that has any, or None if there is no model."""
    if not (directory / "model.pt").exists():
        return None
    counts = [round(count, 2) for count in read_weights(directory)["steps"].tolist()]
    return {label: count for label, count in zip(LABELS, counts, strict=True) if count}


def read_weights(directory: Path) -> dict[str, torch.Tensor]:
    return {name: weight.detach() for name, weight in torch.load(directory / "model.pt").items()}


def assert_complete(directory: Path, label: str = "a1") -> None:
    """Check that the model has had all steps on this label, and has seen each sample exactly once."""
    assert read_model(directory) == {label: STEPS}
    uses = read_weights(directory)["uses"]
    torch.testing.assert_close(uses, torch.ones_like(uses))
