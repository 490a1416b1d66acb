"""What a framework's hook changes in the dataset reaches the loader's workers as it does without a team."""

from __future__ import annotations

from functools import partial
from importlib.util import find_spec

import pytest
import torch
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.ecosystem, pytest.mark.timeout(400)]


class Staged:
    stage = 0

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return {"stage": torch.tensor([float(self.stage)])}


class Model(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        self.seen = []

    def forward(self, stage):
        self.seen += stage.flatten().tolist()
        return {"loss": super().forward(stage).square().mean()}


def fit_lightning(directory, in_team):
    import lightning

    from frogzmq.integrations.lightning import TeamStrategy

    dataset, model = Staged(), Model()

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(**batch)

        def on_train_epoch_end(self):
            dataset.stage += 1

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    module = Module()
    module.model = model
    strategy = TeamStrategy() if in_team else "auto"
    trainer = lightning.Trainer(
        accelerator="cpu", strategy=strategy, max_epochs=3, barebones=True, default_root_dir=directory
    )
    trainer.fit(module, DataLoader(dataset, 4, num_workers=1))
    return model.seen


def fit_transformers(directory, in_team):
    import transformers

    from frogzmq.integrations.transformers import prepare_trainer

    dataset, model = Staged(), Model()

    class NextStage(transformers.TrainerCallback):
        def on_epoch_begin(self, *args, **kwargs):
            dataset.stage += 1

    arguments = transformers.TrainingArguments(
        str(directory),
        use_cpu=True,
        num_train_epochs=3,
        per_device_train_batch_size=4,
        dataloader_num_workers=1,
        save_strategy="no",
        report_to=[],
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=dataset, callbacks=[NextStage()])
    if in_team:
        trainer = prepare_trainer(trainer)
    trainer.train()
    return model.seen


@pytest.mark.parametrize(
    ("package", "fit"), [("lightning", fit_lightning), ("transformers", fit_transformers)]
)
def test_workers_see_the_dataset_of_their_epoch(members, tmp_path, package, fit):
    if not find_spec(package):
        pytest.skip(f"needs {package}")
    (stock,) = members.start(partial(fit, tmp_path / "stock", in_team=False))
    (member,) = members.start(partial(fit, tmp_path / "team", in_team=True), others=0)
    members.finish(stock, member)
    assert (stock.error, member.error) == (None, None)
    assert len(set(stock.value)) == 3
    assert member.value == stock.value
