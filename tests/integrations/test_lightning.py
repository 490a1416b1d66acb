"""``TeamStrategy``: an ordinary Lightning script as a member of a team, compared with Lightning alone."""

from __future__ import annotations

import csv
import os
import signal
import subprocess
import sys
import time
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from support.team.loops import Flags
from support.team.members import note
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import frogzmq
from frogzmq.diloco import DiLoCo

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not find_spec("lightning"), reason="Lightning is not installed"),
]

WORDS, LENGTH, SAMPLES = 12, 6, 62
BATCH, ACCUMULATION = 4, 3
BATCHES_PER_EPOCH, STEPS_PER_EPOCH = 16, 6
KILL_STEP, JOIN_STEP = 4, 9
QUIET = {"accelerator": "cpu", "enable_model_summary": False}
BARE = QUIET | {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}


def sequences(count, seed):
    """Return sequences of different lengths in which the next word usually follows from the current one."""
    generator = torch.Generator().manual_seed(seed)
    words = torch.randint(WORDS, (count, LENGTH), generator=generator)
    labels = (words + 1 + (torch.rand(count, LENGTH, generator=generator) < 0.2)) % WORDS
    labels[torch.arange(LENGTH) > torch.randint(LENGTH, (count, 1), generator=generator)] = -100
    return TensorDataset(words, labels)


TRAIN, VALIDATION = sequences(SAMPLES, 0), sequences(24, 1)


class Step(NamedTuple):
    """What a member notes after each optimizer step."""

    global_step: int
    epoch: int
    batch_idx: int
    team_step: int
    team_epoch: int
    indices: list[int]
    lr: float


def make_module(adam=False, weighted=True):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self, width=8):
            super().__init__()
            self.save_hyperparameters({"width": width})
            self.embedding = nn.Embedding(WORDS, width)
            self.block = nn.Sequential(nn.Linear(width, width), nn.Tanh())
            self.head = nn.Linear(width, WORDS)
            self.embedding.requires_grad_(False)

        def forward(self, words):
            return self.head(checkpoint(self.block, self.embedding(words), use_reentrant=False))

        def loss(self, batch):
            return nn.functional.cross_entropy(self(batch[0]).flatten(0, 1), batch[1].flatten())

        def on_train_epoch_start(self):
            self.block.requires_grad_(self.current_epoch != 2)

        def training_step(self, batch, batch_idx):
            loss = self.loss(batch)
            self.log("loss", loss, on_epoch=True, prog_bar=True)
            self.log("word", batch[0].float().mean(), on_epoch=True)
            return {"loss": loss, "loss_weight": (batch[1] != -100).sum()} if weighted else loss

        def on_validation_epoch_start(self):
            self.losses = []

        def validation_step(self, batch, batch_idx):
            self.losses.append(self.loss(batch))
            self.log("val_loss", self.losses[-1], prog_bar=True)

        def on_validation_epoch_end(self):
            self.log("val_worst", torch.stack(self.losses).max())

        def test_step(self, batch, batch_idx):
            self.log("test_loss", self.loss(batch))

        def predict_step(self, batch, batch_idx):
            return self(batch[0]).argmax(-1)

        def configure_optimizers(self):
            schedulers = torch.optim.lr_scheduler
            if adam:
                optimizer = torch.optim.AdamW(self.parameters(), lr=0.03)
            else:
                optimizer = torch.optim.SGD(self.parameters(), lr=0.8, momentum=0.5)
            plateau = schedulers.ReduceLROnPlateau(optimizer, factor=0.8, patience=0, threshold=0.9)
            return [optimizer], [
                {"scheduler": schedulers.ExponentialLR(optimizer, 0.99), "interval": "step"},
                schedulers.ExponentialLR(optimizer, 0.9),
                {"scheduler": plateau, "monitor": "val_loss"},
            ]

    torch.manual_seed(0)
    return Module()


def suffer(team, flags):
    """Lose the leader in ``KILL_STEP``, and do not reach the end of the run before a member has joined."""
    if team.step == KILL_STEP and team.size == 3:
        flags.set(f"ready{team.rank}")  # this member has the result of the previous step
        if team.is_leader:
            for rank in range(3):
                flags.wait(f"ready{rank}")
            os.kill(os.getpid(), signal.SIGKILL)
    if team.step == JOIN_STEP:
        flags.wait("loaded")
    if team.step > JOIN_STEP and team.size < 3:
        time.sleep(0.5 * (team.step - JOIN_STEP))  # joining takes steps, so waiting for it would deadlock


def make_observer(pl, flags, delay_s, faults):
    """Return a callback that notes each step, slows the member down, and causes or awaits ``faults``."""

    class Observer(pl.Callback):
        epochs_started = 0

        def state_dict(self):
            return {"epochs_started": self.epochs_started}

        def load_state_dict(self, state):
            self.epochs_started = state["epochs_started"]

        def on_fit_start(self, trainer, module):
            if faults == "joins":
                trainer.optimizers[0].register_load_state_dict_post_hook(lambda _: flags.set("loaded"))

        def on_train_epoch_start(self, trainer, module):
            self.epochs_started += 1

        def on_train_batch_start(self, trainer, module, batch, batch_idx):
            team = trainer.strategy.team
            self.step_before = trainer.global_step
            flags.set(f"began{team.step}")
            time.sleep(delay_s * len(batch[0]))
            if faults == "suffers":
                suffer(team, flags)
            if faults == "hangs" and team.step == JOIN_STEP:
                note("hanging")
                flags.wait("never")

        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            team = trainer.strategy.team
            if trainer.global_step > self.step_before:
                counters = trainer.global_step, trainer.current_epoch, batch_idx, team.step, team.epoch
                note(Step(*counters, team.global_indices, trainer.optimizers[0].param_groups[0]["lr"]))
                if faults == "stops" and trainer.global_step == JOIN_STEP:
                    flags.wait(f"began{JOIN_STEP}")  # so that the other member has a step to discard
                    trainer.should_stop = True

    return Observer()


def outcome(trainer, module):
    return {
        "weights": [x for each in module.parameters() for x in each.flatten().tolist()],
        "counters": (trainer.global_step, trainer.current_epoch),
        "metrics": {name: float(value) for name, value in trainer.callback_metrics.items()},
    }


def member(directory, delay_s=0.0, faults=None, *, adam=False, diloco=False, patience=99, disk="", **options):
    import lightning.pytorch as pl

    from frogzmq.integrations.lightning import TeamStrategy

    module = make_module(adam=adam)
    team_options = {"exchange": DiLoCo(module, every=3)} if diloco else {}
    if disk:
        team_options["checkpoint"] = frogzmq.Checkpoint(directory / disk / "team", steps=1)
        team_options["resume"] = options.pop("resume", None)
    observer = make_observer(pl, Flags(directory), delay_s, faults)
    best = pl.callbacks.ModelCheckpoint(monitor="val_loss")
    stopping = pl.callbacks.EarlyStopping("val_loss", min_delta=9.0, patience=patience)
    trainer = pl.Trainer(
        strategy=TeamStrategy(whole_batches=False, **team_options),
        callbacks=[observer, best, stopping],
        logger=[pl.loggers.CSVLogger(directory / disk), pl.loggers.TensorBoardLogger(directory / "board")],
        log_every_n_steps=2 if diloco else 1,
        accumulate_grad_batches=ACCUMULATION,
        gradient_clip_val=0.3,
        **QUIET | options,
    )
    validation = DataLoader(VALIDATION, 8)
    trainer.fit(module, DataLoader(TRAIN, BATCH, shuffle=True), validation)
    result = outcome(trainer, module) | {"epochs_started": observer.epochs_started}
    trainer.save_checkpoint(path := directory / f"{os.getpid()}.ckpt")
    result["saved_step"] = torch.load(path, weights_only=False)["global_step"]
    result["held_out"] = trainer.validate(module, validation, verbose=False)[0]["val_loss"]
    result["predictions"] = len(trainer.predict(module, validation))
    if best.best_model_path:
        result["best"] = trainer.test(module, validation, "best", verbose=False)[0]["test_loss"]
    return result


def single_process(directory, steps, adam=False, **options):
    """Run Lightning without frogzmq on the team's global batches."""
    import lightning.pytorch as pl

    module = make_module(adam=adam)
    module.train_dataloader = lambda: DataLoader(
        TRAIN, batch_sampler=[step.indices for step in steps if step.epoch == module.current_epoch]
    )
    trainer = pl.Trainer(
        max_epochs=steps[-1].epoch + 1,
        reload_dataloaders_every_n_epochs=1,
        gradient_clip_val=0.3,
        log_every_n_steps=1,
        **BARE | {"logger": pl.loggers.CSVLogger(directory / "single")} | options,
    )
    trainer.fit(module, val_dataloaders=DataLoader(VALIDATION, 8))
    return outcome(trainer, module)


def steps_of(*members):
    by_number = {each.global_step: each for one in members for each in one.notes if isinstance(each, Step)}
    return [by_number[number] for number in sorted(by_number)]


def values_of(members, *started):
    members.finish(*started)
    assert [each.error for each in started] == [None] * len(started)
    return [each.value for each in started]


def logged(directory, name):
    """Return ``(step, value)`` for each row of the only run in ``directory``."""
    (path,) = directory.glob("lightning_logs/*/metrics.csv")
    rows = csv.DictReader(path.read_text().splitlines())
    return [(int(row["step"]), float(row[name])) for row in rows if row[name]]


def run_with_faults(members, directory, **options):
    """Start three members, let the leader die, and add a member. Return the three that finish."""
    run = partial(member, directory, **options)
    first = members.start(*(partial(run, delay_s, "suffers") for delay_s in (0.001, 0.005, 0.02)))
    members.collect_until(
        lambda: len(steps_of(*first)) >= JOIN_STEP or all(each.has_exited for each in first)
    )
    (late,) = members.start(partial(run, 0.002, "joins"), others=2)
    members.finish()
    survivors = [each for each in first if each.process.returncode != -signal.SIGKILL]
    assert len(survivors) == 2
    return [*survivors, late]


def test_a_team_with_a_kill_and_a_late_join_equals_a_single_process(members, tmp_path):
    finishers = run_with_faults(members, tmp_path, max_epochs=9, patience=3)
    results = values_of(members, *finishers)
    steps = steps_of(*members.all)
    (expected,) = values_of(members, *members.start(partial(single_process, tmp_path, steps)))

    assert [step.global_step for step in steps] == list(range(1, len(steps) + 1))
    for epoch in range(4):
        assert sorted(i for step in steps if step.epoch == epoch for i in step.indices) == [*range(SAMPLES)]
    assert len(steps[0].indices) == BATCH * ACCUMULATION
    for result in results:
        assert result["weights"] == pytest.approx(expected["weights"], abs=1e-4)
        assert result["metrics"] == pytest.approx(expected["metrics"], abs=1e-4)
        assert result["counters"] == expected["counters"] == (len(steps), 4)  # stopped early
        assert (result["epochs_started"], result["saved_step"], result["predictions"]) == (4, len(steps), 3)
        assert result["best"] == pytest.approx(min(x for _, x in logged(tmp_path, "val_loss")), abs=1e-4)

    late = steps_of(finishers[-1])
    assert late[0].global_step > JOIN_STEP
    assert late == steps[-len(late) :]
    assert all((step.global_step - 1, step.epoch) == (step.team_step, step.team_epoch) for step in steps)
    assert [step.batch_idx for step in steps if step.epoch == 3] == [2, 5, 8, 11, 14, BATCHES_PER_EPOCH - 1]

    for name in ("loss_step", "loss_epoch", "word_step", "word_epoch", "val_worst"):
        ours = logged(tmp_path, name)
        expected_log = logged(tmp_path / "single", name)
        if name == "val_worst":
            ours.pop()  # from validate() after fit()
        assert [step for step, _ in ours] == [step for step, _ in expected_log], name
        assert [x for _, x in ours] == pytest.approx([x for _, x in expected_log], abs=1e-4), name
    (run,) = (tmp_path / "board" / "lightning_logs").iterdir()
    assert len({path.name.split(".")[-2] for path in run.glob("events.*")}) == 2  # the two leaders' pids
    assert "width: 8" in (run / "hparams.yaml").read_text()


@pytest.mark.soak
def test_adamw_with_bf16_reaches_the_held_out_loss_of_a_single_process(members, tmp_path):
    options = {"adam": True, "precision": "bf16-mixed"}
    finishers = run_with_faults(members, tmp_path, max_epochs=4, val_check_interval=0.5, **options)
    results = values_of(members, *finishers)
    steps = steps_of(*members.all)
    (expected,) = values_of(members, *members.start(partial(single_process, tmp_path, steps, **options)))
    for result in results:
        assert result["weights"] == results[0]["weights"]
        assert result["held_out"] == pytest.approx(expected["metrics"]["val_loss"], rel=0.01)
    assert results[0]["held_out"] < 1.5
    validated = [steps[step].batch_idx for step, _ in logged(tmp_path, "val_loss")[:-1]]
    assert validated == [8, 15] * 4  # at the end of the steps that contain the batches 7 and 15


@pytest.mark.table("trainers")
def test_training_resumes_after_all_members_were_killed(members, tmp_path):
    run = partial(member, tmp_path, max_epochs=3)
    killed = members.start(*(partial(run, faults="hangs", disk=disk) for disk in "ab"))
    members.collect_until(lambda: all("hanging" in each.notes for each in killed))
    members.collect_until(lambda: any(tmp_path.glob(f"a/team/step-*0{JOIN_STEP}.json")))
    for each in killed:
        each.process.kill()
    members.finish()

    resumed = members.start(partial(run, disk="a"), partial(run, disk="new"))
    results = values_of(members, *resumed)
    assert steps_of(*resumed)[0].global_step == JOIN_STEP + 1
    steps = steps_of(*killed, *resumed)
    (expected,) = values_of(members, *members.start(partial(single_process, tmp_path, steps)))
    for result in results:
        assert result["weights"] == pytest.approx(expected["weights"], abs=1e-4)
        assert (result["counters"], result["epochs_started"]) == ((3 * STEPS_PER_EPOCH, 3), 3)

    (again,) = members.start(partial(run, disk="a", resume="always"))  # it stays finished
    (result,) = values_of(members, again)
    assert not again.notes
    assert f"The run has already ended at step {3 * STEPS_PER_EPOCH}" in again.log
    for key in ("weights", "counters", "best"):
        assert result[key] == results[0][key]
    assert len(list(tmp_path.glob("a/lightning_logs/*/checkpoints/*.ckpt"))) == 1


def fit_until_sigterm(directory, name, crashes=False, **options):
    """With ``crashes``, die in step 3 once the other member has begun it."""
    import lightning.pytorch as pl

    from frogzmq.integrations.lightning import TeamStrategy

    flags = Flags(directory)

    class Observer(pl.Callback):
        def on_train_batch_start(self, trainer, *_):
            if trainer.global_step == 3 and crashes:
                flags.wait("began")
                os.kill(os.getpid(), signal.SIGKILL)
            if trainer.global_step == 3:
                flags.set("began")

        def on_exception(self, trainer, module, exception):
            note(type(exception).__name__)

    strategy = TeamStrategy(whole_batches=False, follow=False, checkpoint=directory / name, **options)
    trainer = pl.Trainer(strategy=strategy, callbacks=[Observer()], max_epochs=1, **BARE)
    trainer.fit(make_module(), DataLoader(TRAIN, BATCH))


@pytest.mark.parametrize("has_trained", [False, True], ids=["at the start", "after a loss"])
def test_a_waiting_member_obeys_sigterm(members, tmp_path, has_trained):
    run = partial(fit_until_sigterm, tmp_path)
    if has_trained:
        waiting, _ = members.start(
            partial(run, "a", alone="wait"), partial(run, "b", crashes=True, alone="wait")
        )
    else:
        (waiting,) = members.start(partial(run, "a", nnodes="2:4"))
    members.collect_until(lambda: "Waiting for more" in waiting.log or waiting.has_exited)
    waiting.process.terminate()
    members.finish()
    assert waiting.notes == ["SIGTERMException"]
    assert "Traceback" not in waiting.log
    assert any(tmp_path.glob("a/step-*03.json")) == has_trained


@pytest.mark.soak
def test_one_member_can_stop_all_within_an_epoch(members, tmp_path):
    run = partial(member, tmp_path, max_epochs=3)
    started = members.start(partial(run, faults="stops"), run)
    results = values_of(members, *started)
    for each, result in zip(started, results, strict=True):
        assert result["weights"] == results[0]["weights"]
        assert result["counters"] == (JOIN_STEP, 2)
        assert len(each.notes) == JOIN_STEP
        assert result["metrics"]["val_loss"] == pytest.approx(result["held_out"])


@pytest.mark.soak
def test_diloco_learns_and_its_schedule_follows_the_teams_step(members, tmp_path):
    run = partial(member, tmp_path, adam=True, diloco=True, max_epochs=12)
    started = members.start(partial(run, 0.003), partial(run, 0.006))
    results = values_of(members, *started)
    for result in results:
        assert result["weights"] == results[0]["weights"]
        assert result["counters"] == (result["saved_step"], 12)
        assert result["metrics"]["val_loss"] == pytest.approx(result["held_out"])  # of the merged model
        assert result["held_out"] < 1.8
    notes = [each for one in started for each in one.notes]
    assert len(notes) >= results[0]["saved_step"] > max(len(one.notes) for one in started)
    for step in notes:
        scheduled = 0.03 * 0.99 ** (step.global_step - 1) * 0.9 ** ((step.global_step - 1) // STEPS_PER_EPOCH)
        reductions = torch.tensor(step.lr / scheduled).log() / torch.tensor(0.8).log()  # by the plateau
        assert float(reductions) == pytest.approx(round(float(reductions)), abs=1e-3)
    assert logged(tmp_path, "loss_step")


def lose_files(directory):
    """Delete listed files, as a DiLoCo member with other scores does if it uses the same directory."""
    import lightning.pytorch as pl

    from frogzmq.integrations.lightning import TeamStrategy

    def fit(*callbacks):
        best = pl.callbacks.ModelCheckpoint(directory / "models", monitor="val_loss", save_top_k=3)
        strategy = TeamStrategy(checkpoint=directory / "team", resume="always")
        options = BARE | {"enable_checkpointing": True, "callbacks": [best, *callbacks], "max_epochs": 3}
        trainer = pl.Trainer(strategy=strategy, **options)
        trainer.fit(make_module(), DataLoader(TRAIN, 32), DataLoader(VALIDATION, 8))
        (result,) = trainer.test(dataloaders=DataLoader(VALIDATION, 8), ckpt_path="best", verbose=False)
        assert result["test_loss"] == pytest.approx(float(min(best.best_k_models.values())))
        return best

    def remove_best(trainer, _):
        os.remove(trainer.checkpoint_callback.best_model_path)

    first = fit(pl.callbacks.LambdaCallback(on_train_end=remove_best))
    os.remove(first.best_model_path)
    directory = directory.rename(directory.with_name("moved"))  # as in the next job on a worker
    return len(first.best_k_models), len(fit().best_k_models)


@pytest.mark.soak
def test_the_best_checkpoint_is_a_file_that_still_exists(members, tmp_path):
    assert values_of(members, *members.start(partial(lose_files, tmp_path / "run"))) == [(2, 1)]


class Stream(IterableDataset):
    def __iter__(self):
        return (TRAIN[index] for index in range(SAMPLES))


def fit_alone_and_as_a_team():
    """Return Lightning's own outcome and a team's for several ways to limit a run."""
    import lightning.pytorch as pl

    from frogzmq.integrations.lightning import TeamStrategy

    def skip_second_batch(module):
        step = module.training_step
        module.training_step = lambda batch, batch_idx: None if batch_idx == 1 else step(batch, batch_idx)

    cases = {
        "max_steps": ({"max_steps": 20, "val_check_interval": 7}, DataLoader(TRAIN, BATCH)),
        "drop_last": ({"max_epochs": 2}, DataLoader(TRAIN, 8, drop_last=True, num_workers=1)),
        "limit": ({"max_epochs": 2, "limit_train_batches": 4}, DataLoader(TRAIN, BATCH)),
        "stream": ({"max_epochs": 2}, DataLoader(Stream(), 8)),
        "skip": ({"max_epochs": 1}, DataLoader(TRAIN, 16)),
        "fast_dev_run": ({"fast_dev_run": True}, DataLoader(TRAIN, BATCH)),
    }
    outcomes = {}
    for name, (options, loader) in cases.items():
        for strategy in ("auto", TeamStrategy(job=name)):
            module = make_module(weighted=False)
            if name == "skip":
                skip_second_batch(module)
            trainer = pl.Trainer(strategy=strategy, **BARE | options)
            trainer.fit(module, loader, DataLoader(VALIDATION, 8))
            outcomes.setdefault(name, []).append(outcome(trainer, module))
    return outcomes


@pytest.mark.soak
def test_one_member_keeps_the_meaning_of_lightnings_options(members):
    (outcomes,) = values_of(members, *members.start(fit_alone_and_as_a_team))
    for name, (expected, result) in outcomes.items():
        assert result["counters"] == expected["counters"], name
        assert result["weights"] == pytest.approx(expected["weights"], abs=1e-5), name
        assert result["metrics"] == pytest.approx(expected["metrics"], abs=1e-5), name


def make_mistakes(directory):
    import lightning.pytorch as pl

    from frogzmq.integrations.lightning import TeamStrategy

    loader = DataLoader(TRAIN, BATCH)

    def fit(data=loader, ckpt_path=None, module=None, **options):
        trainer = pl.Trainer(**BARE | {"strategy": TeamStrategy(), "max_steps": 1} | options)
        trainer.fit(module or make_module(), data, ckpt_path=ckpt_path)

    manual = make_module()
    manual.automatic_optimization = False
    plain = make_module()
    team = frogzmq.Team(plain, torch.optim.SGD(plain.parameters(), lr=0.1))
    fit(strategy="auto", enable_checkpointing=True, default_root_dir=directory)
    (saved,) = directory.glob("checkpoints/*.ckpt")
    mistakes = {
        "There is no option chekpoint": lambda: TeamStrategy(chekpoint="x"),
        "--nproc-per-node 2": lambda: fit(devices=2),
        "TeamStrategy(nnodes=2)": lambda: fit(num_nodes=2),
        "TeamStrategy(checkpoint=": lambda: fit(ckpt_path=saved),
        "manual optimization": lambda: fit(module=manual),
        "one plain torch.utils.data.DataLoader": lambda: fit([loader, loader]),
        "custom batch_sampler": lambda: fit(
            DataLoader(TRAIN, batch_sampler=[[0, 1]]), strategy=TeamStrategy(whole_batches=False)
        ),
        "same step": lambda: fit(val_check_interval="00:00:01:00"),
        "WeightAveraging": lambda: fit(callbacks=[pl.callbacks.WeightAveraging()]),
        "strategy=frogzmq.integrations.lightning.TeamStrategy()": lambda: fit(
            team.batches(TRAIN, BATCH), module=plain, strategy="auto"
        ),
    }
    for advice, mistake in mistakes.items():
        with pytest.raises(frogzmq.ConfigError) as caught:
            mistake()
        assert advice in str(caught.value)


@pytest.mark.soak
def test_unsupported_features_say_what_to_do(members, tmp_path):
    values_of(members, *members.start(partial(make_mistakes, tmp_path)))


LAUNCHED_SCRIPT = """
import {package} as pl
import torch
import frogzmq

class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        loss = self.layer(batch).square().mean()
        self.log("loss", loss)
        return loss

    def on_train_batch_end(self, *_):
        self.trainer.should_stop = len(self.trainer.strategy.team.local_batch_sizes) == 2

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1e-4)

module = Module()
strategy = frogzmq.integrations.lightning.TeamStrategy()
trainer = pl.Trainer(strategy=strategy, accelerator="cpu", max_epochs=-1, enable_progress_bar=False)
trainer.fit(module, torch.utils.data.DataLoader(torch.ones(4096, 2), 8))
assert not torch.distributed.is_initialized()
print(f"result {{trainer.global_step}} {{module.layer.weight.tolist()}}\\n", end="", flush=True)
"""


@pytest.mark.soak
def test_torchrun_starts_members_of_the_other_package(peer, tmp_path):
    package = "pytorch_lightning" if find_spec("pytorch_lightning") else "lightning.pytorch"
    (tmp_path / "train.py").write_text(LAUNCHED_SCRIPT.format(package=package))
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    finished = subprocess.run(
        [*launcher, "--nproc-per-node", "2", "train.py"],
        cwd=tmp_path,
        env=os.environ | {"FROGZMQ_RUNTIME_DIR": os.fspath(peer.runtime_dir), "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert finished.returncode == 0, finished.stderr
    first, second = (line for line in finished.stdout.splitlines() if line.startswith("result"))
    assert first == second
    assert len(list(Path(tmp_path, "lightning_logs").iterdir())) == 1


def save_every_fourth_step(directory):
    import lightning.pytorch as pl

    from frogzmq.integrations.lightning import TeamStrategy

    module = make_module()
    periodic = pl.callbacks.ModelCheckpoint(directory, "{step}", every_n_train_steps=4, save_top_k=-1)
    options = BARE | {"enable_checkpointing": True, "callbacks": [periodic], "max_epochs": 3}
    trainer = pl.Trainer(strategy=TeamStrategy(exchange=DiLoCo(module, every=3)), **options)
    trainer.fit(module, DataLoader(TRAIN, len(TRAIN) // 3, drop_last=True), DataLoader(VALIDATION, 8))
    return trainer.global_step, trainer.current_epoch


@pytest.mark.table("trainers")
def test_diloco_saves_once_every_n_train_steps(members, tmp_path):
    directory = tmp_path / "models"
    assert values_of(members, *members.start(partial(save_every_fourth_step, directory))) == [(9, 3)]
    assert sorted(path.stem for path in directory.glob("*.ckpt")) == ["step=4", "step=8"]
