"""Metrics that are numerous, are not means or are not numbers equal those of the stock framework."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from importlib.util import find_spec

import pytest
import torch
from support.frameworks.tiny_llama import SGD, make_trainer
from support.team.members import SHORT_DISCOVERY

from frogzmq.team import evaluation
from frogzmq.team.context import use_context

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not (find_spec("trl") and find_spec("lightning")), reason="needs TRL and Lightning"),
]

LONG_NAME = "long/" * 60


def run_team_and_stock(members, function):
    *team, stock = members.start(*(partial(function, is_team) for is_team in (True, True, False)), others=1)
    members.finish()
    assert [member.error for member in members.all] == [None] * 3
    return team, stock.value


def evaluate_with_lists(directory, is_team):
    from frogzmq.integrations.transformers import prepare_trainer

    def compute_metrics(prediction):
        counts = (prediction.label_ids != -100).sum(axis=1)
        metrics = {"list": counts.tolist(), "report": {"first": [int(counts[0]), None]}, "text": "good"}
        if is_team:  # the stock Trainer could not save the array
            return metrics | {LONG_NAME: counts, "too_large": [0] * evaluation.MAX_RESULT_BYTES}
        return metrics | {LONG_NAME: counts.tolist()}

    evaluation.MAX_RESULT_BYTES = 10_000
    arguments = SGD | {"max_steps": 12, "eval_strategy": "steps", "eval_steps": 4, "save_strategy": "epoch"}
    trainer = make_trainer(directory / str(is_team), extras={"compute_metrics": compute_metrics}, **arguments)
    (prepare_trainer(trainer) if is_team else trainer).train()
    return [
        {name: value for name, value in entry.items() if not isinstance(value, float)}
        for entry in trainer.state.log_history
        if "eval_loss" in entry
    ]


def test_all_members_get_evaluation_metrics_that_are_not_numbers(members, tmp_path):
    team, stock = run_team_and_stock(members, partial(evaluate_with_lists, tmp_path))
    assert len(stock[2]["eval_list"]) == 18
    assert [member.value for member in team] == [stock, stock]
    # This also fails if evaluation_loop() no longer recognizes the frame of the stock evaluate().
    assert "eval_too_large is too large to share" in team[0].log + team[1].log


def fit_with_reductions(is_team):
    import lightning.pytorch as pl

    from frogzmq.integrations.lightning import TeamStrategy

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(40, 1)

        def training_step(self, batch):
            for name in ("min", "max", "sum"):
                self.log(name, getattr(batch, name)(), on_epoch=True, reduce_fx=name)
            self.log_dict({f"{LONG_NAME}{index}": mean for index, mean in enumerate(batch.mean(0))})
            assert len(batch) < 8 or not is_team
            return self.layer(batch).square().mean()

        def validation_step(self, batch):
            self.log(LONG_NAME, batch.mean())

        def record(self, *_):
            logs.append({name: float(value) for name, value in self.trainer.callback_metrics.items()})

        on_train_batch_end = on_train_epoch_end = record

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01)

    logs = []
    torch.manual_seed(0)
    loader = torch.utils.data.DataLoader(torch.randn(24, 40), 8)
    strategy = TeamStrategy(whole_batches=False) if is_team else "auto"
    trainer = pl.Trainer(
        accelerator="cpu", strategy=strategy, max_epochs=2, logger=False, enable_checkpointing=False
    )
    with use_context(replace(SHORT_DISCOVERY, speed=lambda *_: 20.0)):
        trainer.fit(Module(), loader, loader)
    return logs


@pytest.mark.table("trainers")
def test_lightning_logs_the_minimum_maximum_and_sum_of_the_global_batch(members):
    team, stock = run_team_and_stock(members, fit_with_reductions)
    assert {"max_step", "min_epoch", LONG_NAME} <= stock[-1].keys()
    for member in team:
        assert member.value == [pytest.approx(entry, abs=1e-4) for entry in stock]
