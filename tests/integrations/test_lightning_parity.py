"""``TeamStrategy`` trains what stock Lightning would, or says that it does not."""

from __future__ import annotations

import csv
import logging.handlers
import os
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from support.team.members import _wait_for_others
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from frogzmq.errors import ConfigError

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not all(map(find_spec, ["lightning", "jsonargparse"])), reason="needs lightning and jsonargparse"
    ),
]

INPUTS = torch.randn(30, 4, generator=torch.Generator().manual_seed(0))
POINTS = TensorDataset(INPUTS, INPUTS[:, :3].argmax(1))
UNEVEN_BATCHES = [list(range(start, stop)) for start, stop in [(0, 2), (2, 9), (9, 12), (12, 25), (25, 30)]]
QUIET = {
    "accelerator": "cpu",
    "max_epochs": 2,
    "log_every_n_steps": 1,
    "enable_model_summary": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
}
STRATEGY = "frogzmq.integrations.lightning.TeamStrategy"


class Case(NamedTuple):
    """``as_one_batch`` means that the team equals stock Lightning with one large batch per step."""

    accumulation: int = 1
    whole_batches: bool | None = True
    class_weights: tuple[float, ...] = (1.0, 5.0, 0.2)
    batch_sampler: list[list[int]] | None = None
    norm: type = nn.Identity
    skipped_sample: int | None = None
    is_weighted: bool = False
    trainer: tuple[tuple[str, object], ...] = ()
    as_one_batch: bool = False


PLAIN_MEAN = (1.0, 1.0, 1.0)
# With 4 samples per batch, an epoch has 7 full batches and one of 2 samples.
CASES = {
    "class weights": Case(),
    "class weights, a short last step": Case(3, trainer=(("gradient_clip_val", 0.5),)),
    "batch sampler": Case(2, None, batch_sampler=UNEVEN_BATCHES),
    "limited batch sampler": Case(2, batch_sampler=UNEVEN_BATCHES, trainer=(("limit_train_batches", 3),)),
    "skipped batch": Case(3, skipped_sample=16),
    "overfit_batches": Case(2, trainer=(("overfit_batches", 3),)),
    "explicit weights": Case(3, True, PLAIN_MEAN, is_weighted=True, as_one_batch=True),
    "sync_batchnorm": Case(2, None, norm=nn.BatchNorm1d, trainer=(("sync_batchnorm", True),)),
    "default": Case(1, None, PLAIN_MEAN),
    "default, class weights": Case(1, None),
    "default, a short last step": Case(3, None),
    "split short last step": Case(3, False, PLAIN_MEAN, as_one_batch=True),
}


@contextmanager
def logged_messages():
    handler = logging.handlers.BufferingHandler(10_000)
    logging.getLogger("frogzmq").addHandler(handler)
    yield lambda text: sum(text in record.getMessage() for record in handler.buffer)
    logging.getLogger("frogzmq").removeHandler(handler)


def module_class(case, batch_size=4):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.net = nn.Sequential(nn.Linear(4, 6), case.norm(6), nn.Tanh(), nn.Linear(6, 3))
            self.was_shared = False

        def train_dataloader(self):
            if case.batch_sampler:
                return DataLoader(POINTS, batch_sampler=case.batch_sampler)
            return DataLoader(POINTS, batch_size)

        def training_step(self, batch):
            if case.skipped_sample and batch[0][0].equal(INPUTS[case.skipped_sample]):
                return None
            loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1], torch.tensor(case.class_weights))
            self.log("loss", loss, on_epoch=True)
            return {"loss": loss, "loss_weight": len(batch[0])} if case.is_weighted else loss

        def on_before_optimizer_step(self, optimizer):
            if team := getattr(self.trainer.strategy, "team", None):
                self.was_shared |= team.size == 2

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    return Module


def outcome(trainer):
    module = trainer.lightning_module
    return {
        "weights": nn.utils.parameters_to_vector(module.parameters()).tolist(),
        "counters": (trainer.global_step, trainer.current_epoch, trainer.fit_loop.total_batch_idx),
        "was_shared": module.was_shared,
    }


def fit(case, strategy="auto", directory=None, batch_size=4, datamodule=None, **options):
    import lightning.pytorch as pl

    logger = pl.loggers.CSVLogger(directory) if directory else False
    options = QUIET | dict(case.trainer) | {"accumulate_grad_batches": case.accumulation} | options
    trainer = pl.Trainer(strategy=strategy, logger=logger, **options)
    trainer.fit(module_class(case, batch_size)(), datamodule=datamodule)
    return outcome(trainer)


def fit_all_cases(directory, runs_stock):
    from frogzmq.integrations.lightning import TeamStrategy

    results = {}
    for name, case in CASES.items():
        _wait_for_others(1)
        results[name] = fit(case, TeamStrategy(job=name, whole_batches=case.whole_batches), directory / name)
    stock = {}
    for name, case in CASES.items() if runs_stock else ():
        factor = case.accumulation if case.as_one_batch else 1
        stock_case = case._replace(accumulation=case.accumulation // factor)
        stock[name] = fit(stock_case, directory=directory / "stock" / name, batch_size=4 * factor)
    return results, stock


def logged(directory, name):
    (path,) = directory.glob("lightning_logs/*/metrics.csv")
    rows = [row for row in csv.DictReader(path.read_text().splitlines()) if row[name]]
    return [float(row[column]) for row in rows for column in ("epoch", "step", name)]


def test_two_members_equal_stock_lightning(members, tmp_path):
    team = members.start(partial(fit_all_cases, tmp_path, True), partial(fit_all_cases, tmp_path, False))
    members.finish()
    assert [member.error for member in team] == [None, None]
    for name, case in CASES.items():
        results, stock = [member.value[0][name] for member in team], team[0].value[1][name]
        assert any(result["was_shared"] for result in results), name
        for result in results:
            assert result["weights"] == pytest.approx(stock["weights"], abs=1e-5), name
            compared = 2 if case.as_one_batch else 3
            assert result["counters"][:compared] == stock["counters"][:compared], name
        # With accumulation, stock Lightning logs a step's last batch, and a team logs the mean of all.
        has_same_steps = case.accumulation == 1 or case.as_one_batch
        for metric in ["loss_epoch", "loss_step"][: 1 + has_same_steps] if not case.skipped_sample else ():
            expected = logged(tmp_path / "stock" / name, metric)
            assert logged(tmp_path / name, metric) == pytest.approx(expected, abs=1e-5), (name, metric)


def run_cli(*arguments):
    from lightning.pytorch.cli import LightningCLI

    defaults = QUIET | {"accumulate_grad_batches": 3}
    cli = LightningCLI(module_class(Case()), trainer_defaults=defaults, args=["fit", *arguments])
    return outcome(cli.trainer)


def run_cli_variants(directory):
    """The script itself does not import the integration."""
    os.chdir(directory)
    options = [f"--trainer.strategy={STRATEGY}", "--trainer.strategy.whole_batches=true"]
    results = [run_cli(*options, "--trainer.strategy.job=arguments", "--trainer.default_root_dir=arguments")]
    _wait_for_others(1)
    (saved,) = Path("arguments").glob("lightning_logs/*/config.yaml")
    assert len(list(saved.parents[1].iterdir())) == 1  # the directory of the run's logs
    results.append(
        run_cli(f"--config={saved}", "--trainer.strategy.job=saved", "--trainer.default_root_dir=saved")
    )
    for epochs in (1, 2):  # the second run resumes, and finds the config.yaml of the first one
        _wait_for_others(1)
        own = [f"--trainer.strategy.checkpoint={os.getpid()}", f"--trainer.max_epochs={epochs}"]
        own.append("--trainer.strategy.resume=always")
        result = run_cli("--config=team.yaml", *own, f"--trainer.strategy.job=file{epochs}")
    return [*results, result], run_cli("--trainer.logger=false", f"--trainer.default_root_dir={os.getpid()}")


@pytest.mark.table("trainers")
def test_lightning_cli_creates_the_strategy_and_saves_one_configuration(members, tmp_path):
    strategy = f"{{class_path: {STRATEGY}, init_args: {{whole_batches: true, nnodes: '1:8'}}}}"
    (tmp_path / "team.yaml").write_text(f"trainer: {{logger: false, strategy: {strategy}}}")
    team = members.start(*[partial(run_cli_variants, tmp_path)] * 2)
    members.finish()
    assert [member.error for member in team] == [None, None]
    for member in team:
        results, stock = member.value
        for result in results:
            assert result["was_shared"]
            assert result["weights"] == pytest.approx(stock["weights"], abs=1e-5)
    assert "max_epochs: 2" in (tmp_path / "config.yaml").read_text()


def check_settings():
    import lightning.pytorch as pl
    from lightning.pytorch.plugins.environments import LightningEnvironment

    from frogzmq.integrations.lightning import TeamStrategy

    class Backward(pl.plugins.Precision):
        def backward(self, *args, **kwargs):
            pass

    for text, (case, options) in {
        "although the Trainer has sync_batchnorm=True": (CASES["sync_batchnorm"], {}),
        "although the model has SyncBatchNorm": (Case(norm=nn.SyncBatchNorm), {}),
        "LightningEnvironment has no effect": (
            Case(),
            {"plugins": LightningEnvironment()},
        ),
    }.items():
        with logged_messages() as count:
            fit(case, TeamStrategy(whole_batches=False), max_steps=1, **options)
        assert (count(text), count("TeamStrategy:")) == (1, 1), text

    def on_start(change):
        return {"callbacks": pl.callbacks.LambdaCallback(on_train_start=lambda trainer, _: change(trainer))}

    with pytest.raises(ConfigError, match="overrides backward"):
        fit(Case(), TeamStrategy(), plugins=Backward())
    with pytest.raises(ConfigError, match="changing accumulate_grad_batches"):
        fit(
            Case(), TeamStrategy(), **on_start(lambda trainer: setattr(trainer, "accumulate_grad_batches", 2))
        )

    trainer = pl.Trainer(strategy=STRATEGY, logger=False, **QUIET)
    del trainer.fit_loop.epoch_loop._batches_that_stepped
    with pytest.raises(ConfigError, match="has no _batches_that_stepped"):
        trainer.fit(module_class(Case())())
    del type(trainer.fit_loop.epoch_loop)._should_accumulate
    with pytest.raises(ConfigError, match="has no _should_accumulate"):
        fit(Case(), TeamStrategy())


@pytest.mark.table("trainers")
def test_settings_are_honored_or_reported(members):
    (member,) = members.start(check_settings)
    members.finish()
    assert member.error is None


def check_data_module(directory):
    import lightning.pytorch as pl

    from frogzmq.integrations.lightning import TeamStrategy

    class Curriculum(pl.LightningDataModule):
        scale = 1.0

        def on_before_batch_transfer(self, batch, _):
            return batch[0] * self.scale, batch[1]

        def train_dataloader(self):
            return DataLoader(POINTS, 4)

        def state_dict(self):
            return {"scale": self.scale}

        def load_state_dict(self, state):
            self.scale = state["scale"]

    class Constant(Curriculum):
        def state_dict(self):
            return {"an object that a team cannot send": Case}

    def advance(trainer, _):
        trainer.datamodule.scale *= 2

    def run(strategy, epochs):
        callback = pl.callbacks.LambdaCallback(on_train_epoch_end=advance)
        return fit(Case(), strategy, datamodule=Curriculum(), callbacks=callback, max_epochs=epochs)[
            "weights"
        ]

    run(TeamStrategy(checkpoint=directory / "changing"), 1)
    resumed = run(TeamStrategy(checkpoint=directory / "changing", resume="always"), 3)
    assert resumed == pytest.approx(run("auto", 3), abs=1e-5)
    fit(Case(), TeamStrategy(checkpoint=directory / "constant"), datamodule=Constant())


def check_monitors():
    import lightning.pytorch as pl
    from torchmetrics import MeanMetric

    from frogzmq.integrations.lightning import TeamStrategy

    class Module(module_class(Case())):
        def __init__(self):
            super().__init__()
            self.mean = MeanMetric()

        def training_step(self, batch):
            loss = super().training_step(batch)
            self.mean(loss.detach())
            self.log("mean", self.mean, on_epoch=True)
            return loss

    def run(monitor):
        callback = pl.callbacks.EarlyStopping(monitor)
        pl.Trainer(strategy=TeamStrategy(), logger=False, callbacks=callback, **QUIET).fit(Module())

    run("loss_epoch")
    for monitor in ("mean", "mean_epoch"):
        with pytest.raises(ConfigError, match="monitoring the torchmetrics object 'mean'"):
            run(monitor)


def check_schedulers():
    import lightning.pytorch as pl

    from frogzmq.integrations.lightning import TeamStrategy

    class Module(module_class(Case())):
        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            self.schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
            return optimizer

    with pytest.raises(ConfigError, match="a StepLR that Lightning does not know"):
        pl.Trainer(strategy=TeamStrategy(), logger=False, **QUIET).fit(Module())


def check_state(directory):
    check_schedulers()
    check_data_module(directory)
    check_monitors()


def test_state_outside_the_module_is_shared_or_refused(members, tmp_path):
    (member,) = members.start(partial(check_state, tmp_path))
    members.finish()
    assert member.error is None
