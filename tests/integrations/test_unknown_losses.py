"""Accelerate and Lightning undo a split step whose loss is unknown, and end with one process's weights."""

from contextlib import closing
from importlib.util import find_spec

import pytest
import torch
from support.team.members import Members
from torch import nn
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.ecosystem]
ROWS = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
BATCH_SIZE, STEPS = 8, 4


def make_model():
    torch.manual_seed(0)
    return nn.Linear(4, 4)


def make_optimizer(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)


def loss_of(model, x, step):
    loss = nn.functional.mse_loss(model(x), x)
    return loss.sqrt() if step >= 2 else loss


def one_process():
    model = make_model()
    optimizer, scheduler = make_optimizer(model)
    for step, x in enumerate(ROWS.split(BATCH_SIZE)):
        loss_of(model, x, step).backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    return model.weight.detach()


def with_accelerate():
    """Return the weights, and the steps as the script has counted them."""
    from frogzmq.integrations.accelerate import TeamAccelerator

    accelerator, model = TeamAccelerator(cpu=True), make_model()
    accelerator.scaler = torch.amp.GradScaler("cpu")
    model, optimizer, scheduler, loader = accelerator.prepare(
        model, *make_optimizer(model), DataLoader(ROWS, BATCH_SIZE)
    )
    steps = []
    for x in loader:
        accelerator.backward(loss_of(model, x, len(steps)))
        accelerator.scaler.unscale_(optimizer.optimizer)  # as clipping does with float16
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if accelerator.sync_gradients:
            steps.append(accelerator.global_step)
    accelerator.end_training()
    return model.weight.detach(), steps


def with_lightning():
    import lightning

    from frogzmq.integrations.lightning import TeamStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = make_model()

        def training_step(self, x):
            return loss_of(self.model, x, self.global_step)

        def on_train_batch_end(self, *_):
            steps.append(self.global_step)

        def configure_optimizers(self):
            optimizer, scheduler = make_optimizer(self.model)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    steps, module = [], Module()
    trainer = lightning.Trainer(strategy=TeamStrategy(), accelerator="cpu", max_epochs=1, barebones=True)
    trainer.fit(module, DataLoader(ROWS, BATCH_SIZE))
    return module.model.weight.detach(), steps


@pytest.mark.parametrize(
    ("train", "package", "advice"),
    [
        (with_accelerate, "accelerate", "accelerator.backward(loss, weight="),
        (with_lightning, "lightning", "loss_weight"),
    ],
    ids=["Accelerate", "Lightning"],
)
def test_a_step_is_undone_and_does_not_count(peer, tmp_path, train, package, advice):
    if not find_spec(package):
        pytest.skip(f"needs {package}")
    with closing(Members(peer.runtime_dir, tmp_path, frameworks=True)) as members:
        members.start(train, train)
        members.finish()
        for member in members.all:
            assert member.error is None, member.log
            torch.testing.assert_close(member.value[0], one_process())
            assert member.value[1] == [*range(1, STEPS + 1)]
            assert member.log.count("Step 2 is undone") == 1
            assert advice in member.log
