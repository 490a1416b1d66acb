"""Scripts for scripted members that train an adapter on a model from ``load_model``, one for each framework.

All of them compute the same thing as ``single_process``. Importing this module loads no framework.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import torch
from support.frameworks.saved_models import add_adapter, nf4
from support.frameworks.tiny_llama import VOCABULARY, make_tokenizer
from support.team.members import note
from support.team.scripted import hold
from torch.utils.data import DataLoader

from frogzmq import Team
from frogzmq.diloco import DiLoCo
from frogzmq.streaming.tensor import streams_of

SAMPLES = 36
BATCH = 6
LEARNING_RATE = 0.2
TOKENS = torch.randint(2, VOCABULARY, (SAMPLES, 8), generator=torch.Generator().manual_seed(0))
ADAPTER = {"r": 4, "target_modules": ["q_proj", "down_proj"]}


@dataclass(frozen=True)
class Script:
    """The behavior of one member.

    Attributes:
        budget: The bytes for weights, or None for the ordinary ``from_pretrained``.
        prepares: Whether to call ``prepare_model_for_kbit_training``, which casts weights to float32.
        max_steps: Replaces ``epochs`` in the Trainer, whose runs do not get longer after a failure.
        joins: Whether the member starts with another adapter, so that it needs the team's state, and is held
            once it has loaded that.
        evaluates_at: The step after which it notes a loss that it computes without gradients.
        team: The options of the team.
    """

    base: Path
    output: Path
    budget: int | None = None
    four_bits: bool = False
    prepares: bool = False
    epochs: int = 1
    max_steps: int = -1
    joins: bool = False
    evaluates_at: int = -1
    team: dict[str, Any] = field(default_factory=dict)

    @property
    def is_strict(self) -> bool:
        """torch's strict loading rejects the scales of any 4-bit model, even an ordinary one."""
        return not self.four_bits

    def load(self):
        from peft import prepare_model_for_kbit_training
        from transformers import AutoModelForCausalLM

        from frogzmq.integrations.transformers import load_model

        options = {"device_map": "cpu"} | ({"quantization_config": nf4()} if self.four_bits else {})
        if self.budget is None:
            model = AutoModelForCausalLM.from_pretrained(self.base, **options)
        else:
            options |= {"max_memory": {"cpu": self.budget}, "offload_folder": self.output}
            model = load_model(AutoModelForCausalLM, self.base, **options)
        return prepare_model_for_kbit_training(model, False) if self.prepares else model

    def load_with_adapter(self):
        return add_adapter(self.load(), **ADAPTER).train()


class Step(NamedTuple):
    """What a member notes after each optimizer step. The bytes are totals since the model was loaded."""

    number: int
    epoch: int
    indices: list[int]
    bytes_before: int
    bytes_after: int
    evaluation: float | None


class Result(NamedTuple):
    adapter: torch.Tensor
    streamed_blocks: int
    bytes_read: int


def bytes_read(model) -> int:
    """Wait for the reads that have been started, and return the total."""
    for stream in streams_of(model):
        stream._prefetcher._reader.submit(int).result()
    return sum(stream.bytes_read for stream in streams_of(model))


def adapter_of(model) -> torch.Tensor:
    return torch.cat([each.detach().flatten() for each in model.parameters() if each.requires_grad])


def clear_adapter(model) -> None:
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data.zero_()


def result_of(model) -> Result:
    return Result(adapter_of(model), sum(len(each.blocks) for each in streams_of(model)), bytes_read(model))


def loss_of(model, tokens):
    return model(input_ids=tokens, labels=tokens).loss


def make_optimizer(model):
    return torch.optim.SGD([each for each in model.parameters() if each.requires_grad], LEARNING_RATE)


class Observer:
    """Notes a member's steps."""

    def __init__(self, script: Script, model) -> None:
        self._script = script
        self._model = model
        self._before = 0

    def prepare_to_join(self) -> None:
        if self._script.joins:
            clear_adapter(self._model)
            self._model.register_load_state_dict_post_hook(self._hold_with_state)

    def _hold_with_state(self, *_) -> None:
        if adapter_of(self._model).any():  # a new team also loads the model's own state, as a check
            hold()

    def begin_step(self, team: Team) -> None:
        self._before = bytes_read(self._model)
        self._evaluation = None
        if team.step == self._script.evaluates_at:
            with torch.no_grad():
                self._evaluation = loss_of(self._model, TOKENS[:2]).item()

    def end_step(self, team: Team) -> None:
        counters = team.step, team.epoch, team.global_indices
        note(Step(*counters, self._before, bytes_read(self._model), self._evaluation))


def single_process(model, batches: list[list[int]], loss_scale: float = 1.0) -> torch.Tensor:
    """Train on these global batches without a team or a framework, and return the adapter."""
    optimizer = make_optimizer(model.train())
    for indices in batches:
        (loss_of(model, TOKENS[indices]) * loss_scale).backward()
        optimizer.step()
        optimizer.zero_grad()
    return adapter_of(model)


# ----------------------------------------------------------------------------------------------- plain loops
def plain_loop(script: Script, diloco: dict[str, Any] | None = None) -> Result:
    model = script.load_with_adapter()
    optimizer = make_optimizer(model)
    observer = Observer(script, model)
    observer.prepare_to_join()
    team = Team(model, optimizer, exchange=DiLoCo(model, **diloco) if diloco else None, **script.team)
    for tokens in team.batches(TOKENS, BATCH, script.epochs, seed=0):
        observer.begin_step(team)
        team.backward(loss_of(model, tokens))
        optimizer.step()
        optimizer.zero_grad()
        observer.end_step(team)
    return result_of(model)


# --------------------------------------------------------------------------------------------------- Trainer
def make_trainer(script: Script):
    from datasets import Dataset
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    arguments = {"use_cpu": True, "bf16": False, "report_to": [], "disable_tqdm": True, "save_steps": 2}
    arguments |= {"optim": "sgd", "learning_rate": LEARNING_RATE, "lr_scheduler_type": "constant"}
    arguments |= {"max_grad_norm": 0.0, "per_device_train_batch_size": BATCH, "max_steps": script.max_steps}
    model = script.load()
    torch.manual_seed(1)
    trainer = SFTTrainer(
        model,
        SFTConfig(str(script.output), num_train_epochs=script.epochs, **arguments),
        train_dataset=Dataset.from_dict({"input_ids": TOKENS.tolist()}),
        processing_class=make_tokenizer(),
        peft_config=LoraConfig(**ADAPTER),
    )
    for parameter in trainer.model.parameters():
        if parameter.requires_grad:  # for QLoRA, TRL chooses bfloat16, whose rounding would hide differences
            parameter.data = parameter.data.float()
    return trainer


def sft_trainer(script: Script, resume: bool = False) -> Result:
    from transformers import TrainerCallback

    from frogzmq.integrations.transformers import prepare_trainer

    class Callback(TrainerCallback):
        def on_step_begin(self, *args, **kwargs):
            observer.begin_step(trainer.team)

        def on_step_end(self, *args, **kwargs):
            observer.end_step(trainer.team)

    trainer = prepare_trainer(make_trainer(script), **script.team)
    observer = Observer(script, trainer.model)
    observer.prepare_to_join()
    trainer.add_callback(Callback)
    trainer.train(resume_from_checkpoint=resume)
    return result_of(trainer.model)


# ------------------------------------------------------------------------------------------------ Accelerate
def accelerate_loop(script: Script) -> Result:
    """Save a state after each step. At the end, clear the adapter and load it from the last one."""
    from frogzmq.integrations.accelerate import TeamAccelerator

    model = script.load_with_adapter()
    observer = Observer(script, model)
    accelerator = TeamAccelerator(cpu=True, whole_batches=False, **script.team)
    model, optimizer, loader = accelerator.prepare(model, make_optimizer(model), DataLoader(TOKENS, BATCH))
    for _ in range(script.epochs):
        for tokens in loader:
            observer.begin_step(accelerator.team)
            accelerator.backward(loss_of(model, tokens))
            optimizer.step()
            optimizer.zero_grad()
            observer.end_step(accelerator.team)
            accelerator.save_state(script.output / "state")
    accelerator.end_training()
    if accelerator.is_main_process:
        accelerator.save_state(script.output / "state")
        clear_adapter(model)
        accelerator.load_state(script.output / "state", strict=script.is_strict)
    return result_of(model)


# ------------------------------------------------------------------------------------------------- Lightning
def module_class(script: Script):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = script.load_with_adapter()
            if not script.is_strict:
                self.strict_loading = False

        def training_step(self, tokens):
            return loss_of(self.model, tokens)

        def test_step(self, tokens):
            self.log("loss", loss_of(self.model, tokens))

        def configure_optimizers(self):
            return make_optimizer(self.model)

    return Module


def lightning_trainer(script: Script, **options):
    import lightning.pytorch as pl

    quiet = {"accelerator": "cpu", "logger": False, "enable_progress_bar": False}
    return pl.Trainer(default_root_dir=script.output, max_epochs=script.epochs, **quiet, **options)


def lightning_fit(script: Script) -> Result:
    """Use the default ``ModelCheckpoint``. At the end, clear the adapter and load it from that file."""
    import lightning.pytorch as pl

    from frogzmq.integrations.lightning import TeamStrategy

    class Callback(pl.Callback):
        def on_train_batch_start(self, trainer, *args):
            observer.begin_step(trainer.strategy.team)

        def on_train_batch_end(self, trainer, *args):
            observer.end_step(trainer.strategy.team)

    module = module_class(script)()
    observer = Observer(script, module.model)
    strategy = TeamStrategy(whole_batches=False, **script.team)
    trainer = lightning_trainer(script, strategy=strategy, callbacks=[Callback()])
    trainer.fit(module, DataLoader(TOKENS, BATCH))
    clear_adapter(module)
    trainer.test(module, DataLoader(TOKENS[:2], 2), ckpt_path="best", verbose=False)
    return result_of(module)
