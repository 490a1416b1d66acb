"""With ``resume="unfinished"``, each integration trains a new model for another learning rate."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.ecosystem, pytest.mark.timeout(400)]

DATA = torch.ones(16, 1)


class Counter(torch.nn.Module):
    """Its weight gains the learning rate in each step."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return {"loss": -(self.weight * x).mean()}


def with_transformers(model, optimizer, directory, options):
    from transformers import Trainer, TrainingArguments

    from frogzmq.integrations.transformers import prepare_trainer

    arguments = TrainingArguments(
        directory,
        num_train_epochs=1,
        per_device_train_batch_size=4,
        lr_scheduler_type="constant",
        report_to=[],
    )
    trainer = Trainer(model, arguments, train_dataset=[{"x": x} for x in DATA], optimizers=(optimizer, None))
    prepare_trainer(trainer, **options).train()


def with_accelerate(model, optimizer, directory, options):
    from frogzmq.integrations.accelerate import TeamAccelerator

    accelerator = TeamAccelerator(**options)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(DATA, 4))
    for x in loader:
        accelerator.backward(model(x)["loss"])
        optimizer.step()
        optimizer.zero_grad()
    accelerator.end_training()


def with_lightning(model, optimizer, directory, options):
    from lightning.pytorch import LightningModule, Trainer

    from frogzmq.integrations.lightning import TeamStrategy

    class Module(LightningModule):
        def training_step(self, x):
            return self.model(x)["loss"]

        def configure_optimizers(self):
            return optimizer

    module = Module()
    module.model = model
    trainer = Trainer(strategy=TeamStrategy(**options), max_epochs=1, devices=1, default_root_dir=directory)
    trainer.fit(module, DataLoader(DATA, 4))


def experiments(train, directory):
    weights = []
    for lr, resume in [(1, "unfinished"), (2, "unfinished"), (3, "always"), (3, "never")]:
        model = Counter()
        options = {"checkpoint": directory / "checkpoint", "resume": resume}
        train(model, torch.optim.SGD(model.parameters(), lr=lr), directory, options)
        weights.append(model.weight.item())
    return weights


@pytest.mark.parametrize("train", [with_transformers, with_accelerate, with_lightning])
def test_only_always_returns_the_earlier_model(members, tmp_path, train):
    pytest.importorskip(train.__name__.removeprefix("with_"))
    (member,) = members.start(partial(experiments, train, tmp_path))
    members.finish()
    assert member.value == pytest.approx([4, 8, 8, 12], abs=1e-4)
